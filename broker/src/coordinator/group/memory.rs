//! What groups hold of a shard's memory: one budget in bytes for all coordinators of the shard.
//!
//! Positions are kept for days, so nothing that is here can give way to what comes. Therefore each client is bounded by what it
//! leaves to others ([`Shares`]). The last eighth of the budget is for clients that hold little, for their first groups and for those to
//! grow, and for what exists: a member that says more than before, a larger assignment, and another member in the place of one that has
//! left, for a client may have again what it had. Otherwise whoever holds much has seven eighths for new members and partitions, and
//! three quarters for new groups. What a group has already is never refused, whatever is used: a position in a partition where it has
//! one, a member that joins again, an assignment as large as the last.
//!
//! Bytes are counted by size and kind, not measured. Most groups have one topic, few partitions and few members, so what a tree
//! of one costs is what counts.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use storage::{Origin, Shares};
use tracing::warn;

use super::record_pace::RecordPace;
use crate::coordinator::limits;
use crate::shard::budgets::log_pace::LogPace;

/// A group without members and positions, its id not counted.
pub(super) const GROUP_BYTES: usize = 2_048;
/// A topic in which a group has positions, its name not counted.
pub(super) const TOPIC_BYTES: usize = 448;
/// A position, with room for a short text.
pub(super) const POSITION_BYTES: usize = 192;
/// Of a position's text, what [`POSITION_BYTES`] has room for.
pub(super) const POSITION_TEXT_BYTES: usize = 32;
/// What finds a position within a transaction, beside its record.
pub(super) const UNSTABLE_INDEX_BYTES: usize = 160;
/// A member, its texts not counted.
pub(super) const MEMBER_BYTES: usize = 2_048;
/// What is set aside for each member's assignment, so that it fits when it comes.
pub(super) const ASSIGNMENT_BYTES: usize = 1_024;
/// An id that was given to a member that has not joined with it, the id not counted.
pub(super) const PENDING_MEMBER_BYTES: usize = 256;

/// A client holds little with one part in so many of the budget.
const LITTLE_ONE_IN: usize = 64;
/// Those that [`Shares`] tells apart.
const ADDRESSES: u64 = 1_023;

/// The budget of one shard.
#[derive(Debug)]
pub struct GroupMemory {
    shares: Shares,
    /// The most that each client has held, by its number.
    most: RefCell<BTreeMap<usize, usize>>,
    /// Bytes on their way to the logs.
    pub(crate) pending: Shares,
    /// Records of groups on their way there.
    pub(super) records: RecordPace,
    /// See [`Self::spare`].
    spare: OnceCell<Rc<GroupMemory>>,
    logged: Cell<bool>,
    /// Groups of other nodes may come here, whatever is left.
    pub(crate) inherits: Cell<bool>,
    /// Of all groups of the shard.
    pub(super) lines: LogPace,
}

impl GroupMemory {
    /// Nothing is used yet.
    pub fn new(limit: usize) -> Rc<GroupMemory> {
        Rc::new(GroupMemory {
            shares: Shares::new(limit),
            most: RefCell::default(),
            pending: Shares::new(limits::PENDING_BYTES_MAX),
            records: RecordPace::default(),
            spare: OnceCell::new(),
            logged: Cell::new(false),
            inherits: Cell::new(false),
            lines: LogPace::default(),
        })
    }

    /// Bytes that groups hold. May be above the limit after a start: what the log keeps is kept.
    pub fn used(&self) -> usize {
        self.shares.used()
    }

    /// Who holds what.
    #[cfg(test)]
    pub(crate) fn shares(&self) -> &Shares {
        &self.shares
    }

    /// Bytes that they may.
    pub fn limit(&self) -> usize {
        self.shares.limit()
    }

    /// An eighth more, with shares of its own, for transactions that move positions which groups have: these go on when all else is used,
    /// and what they take then is taken from nobody else.
    pub(super) fn spare(&self) -> &Rc<GroupMemory> {
        self.spare.get_or_init(|| {
            let spare = Self::new(self.limit() / 8);
            spare.inherits.set(true);
            spare
        })
    }

    /// Whether one more group of a client is taken.
    pub(super) fn takes_new(&self, origin: Origin) -> bool {
        let limit = self.limit();
        let holds_little = self.held_with(origin, GROUP_BYTES) <= limit / LITTLE_ONE_IN;
        let open = if holds_little { limit } else { limit / 4 * 3 };
        self.log_if_full(self.allows(origin, GROUP_BYTES, open))
    }

    /// Whether groups that exist may have new members or partitions that take so much for a client.
    pub(crate) fn takes_more(&self, origin: Origin, bytes: usize) -> bool {
        self.log_if_full(self.has_room(origin, bytes))
    }

    /// Who is charged for so many bytes that were `holder`'s when `user` has used them. One without room takes over nothing of others:
    /// these would make as much again.
    pub(super) fn next_holder(&self, holder: Origin, user: Origin, bytes: usize) -> Origin {
        if holder.is_another_client(user) && !self.has_room(user, bytes) { holder } else { user }
    }

    /// Whether what takes so many bytes of `holder`'s may take `more` for `user`, who is charged for all of it then.
    pub(super) fn lets_grow_for(&self, (holder, bytes): (Origin, usize), user: Origin, more: usize) -> bool {
        more == 0 || (self.next_holder(holder, user, bytes + more) == user && self.lets_grow(user, more))
    }

    /// Whether a client who wants so many bytes may have what is `spare` with other addresses for them. Not beyond his share: these
    /// would take as much again.
    pub(super) fn lets_take_over(&self, origin: Origin, wanted: usize, spare: usize) -> bool {
        let holds_little = self.shares.held_by_address(origin) + wanted <= self.limit() / LITTLE_ONE_IN;
        holds_little || self.shares.allow(origin, wanted, self.limit() + spare.min(wanted))
    }

    fn has_room(&self, origin: Origin, bytes: usize) -> bool {
        let limit = self.limit();
        let most = self.most.borrow().get(&origin.client().0).copied().unwrap_or(0);
        let is_open = self.held_with(origin, bytes) <= most.max(limit / LITTLE_ONE_IN);
        let open = if is_open { limit } else { limit / 8 * 7 };
        self.allows(origin, bytes, open)
    }

    /// Whether members and positions that exist may take so much more for a client.
    pub(super) fn lets_grow(&self, origin: Origin, bytes: usize) -> bool {
        bytes == 0 || self.log_if_full(self.allows(origin, bytes, self.limit()))
    }

    /// The same where a timer or a load may ask, for nobody: that has no share, and must leave some.
    pub(super) fn lets_anybody_grow(&self, origin: Origin, bytes: usize) -> bool {
        let leaves_some =
            bytes == 0 || origin != Origin::UNKNOWN || self.used() + bytes <= self.limit() / 4 * 3;
        leaves_some && self.lets_grow(origin, bytes)
    }

    /// The same where no address may have more than half.
    pub(super) fn lets_grow_to_half(&self, origin: Origin, bytes: usize) -> bool {
        self.shares.held_by_address(origin) + bytes <= self.limit() / 2 && self.lets_grow(origin, bytes)
    }

    /// What all addresses hold that hold little.
    fn held_by_little_ones(&self) -> usize {
        let all = (0..ADDRESSES).map(|address| self.shares.held_by_address(Origin::new([0, 0, address])));
        all.filter(|held| *held <= self.limit() / LITTLE_ONE_IN).sum()
    }

    /// What is inherited is of no known client, and one of several nodes could fill this one by it: against an address that holds little
    /// it does not count.
    fn allows(&self, origin: Origin, bytes: usize, open: usize) -> bool {
        let holds_little =
            self.shares.held_by_address(origin).saturating_add(bytes) <= self.limit() / LITTLE_ONE_IN;
        let spared = if holds_little && self.inherits.get() {
            self.shares.held_by_address(Origin::UNKNOWN)
        } else {
            0
        };
        // What is never refused may take all that there is, and more. Their eighth is theirs all the same.
        let has_a_part = holds_little && origin != Origin::UNKNOWN && self.used() / 2 < self.limit();
        self.shares.allow(origin, bytes, open.saturating_add(spared))
            || (has_a_part && self.held_by_little_ones() + bytes <= self.limit() / 8)
    }

    /// What a client holds, with so much more.
    fn held_with(&self, origin: Origin, bytes: usize) -> usize {
        self.shares.held_by_client(origin).saturating_add(bytes)
    }

    fn take(&self, origin: Origin, bytes: usize) {
        self.shares.take(origin, bytes);
        let held = self.shares.held_by_client(origin);
        let mut most = self.most.borrow_mut();
        let most = most.entry(origin.client().0).or_default();
        *most = held.max(*most);
    }

    /// Says once that something is refused, and again when it was better in between.
    fn log_if_full(&self, fits: bool) -> bool {
        let (used, limit) = (self.used(), self.limit());
        if !fits && !self.logged.replace(true) {
            warn!(used, limit, "a client has no memory left for new groups");
        }
        if used < limit / 4 {
            self.logged.set(false);
        }
        fits
    }
}

/// Bytes that one part of a coordinator holds, by who is charged for them; given back when it is dropped.
#[derive(Debug)]
pub(crate) struct Held {
    memory: Rc<GroupMemory>,
    by_origin: BTreeMap<Origin, usize>,
    /// Of all.
    bytes: usize,
}

impl Held {
    pub(crate) fn nothing(memory: &Rc<GroupMemory>) -> Self {
        Self { memory: Rc::clone(memory), by_origin: BTreeMap::new(), bytes: 0 }
    }

    pub(super) fn memory(&self) -> &Rc<GroupMemory> {
        &self.memory
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn take(&mut self, origin: Origin, bytes: usize) {
        if bytes > 0 {
            *self.by_origin.entry(origin).or_default() += bytes;
            self.bytes += bytes;
            self.memory.take(origin, bytes);
        }
    }

    pub(super) fn give_back(&mut self, origin: Origin, bytes: usize) {
        let held = self.by_origin.remove(&origin).unwrap_or(0);
        assert!(bytes <= held, "groups give back {bytes} bytes and hold {held}");
        if bytes < held {
            self.by_origin.insert(origin, held - bytes);
        }
        self.bytes -= bytes;
        self.memory.shares.give_back(origin, bytes);
    }

    /// What the address of `origin` holds, and nobody who is known.
    pub(super) fn of_address_or_nobody(&self, origin: Origin) -> usize {
        let own = self.by_origin.range(origin.of_same_address()).filter(|(one, _)| **one != Origin::UNKNOWN);
        own.map(|(_, bytes)| bytes).chain(self.by_origin.get(&Origin::UNKNOWN)).sum()
    }

    /// Holds so much from now on: more or less for `origin`; when that is not enough less for its address, for nobody, and for others.
    pub(super) fn resize(&mut self, origin: Origin, bytes: usize) {
        self.take(origin, bytes.saturating_sub(self.bytes));
        while self.bytes > bytes {
            let own = self.by_origin.get_key_value(&origin);
            let next = own.or_else(|| self.by_origin.range(origin.of_same_address()).next());
            let Some((&holder, &held)) = next.or_else(|| self.by_origin.first_key_value()) else { break };
            self.give_back(holder, held.min(self.bytes - bytes));
        }
    }

    pub(super) fn give_all_back(&mut self) {
        self.bytes = 0;
        for (origin, bytes) in std::mem::take(&mut self.by_origin) {
            self.memory.shares.give_back(origin, bytes);
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.give_all_back();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whose_groups_have_grown_keeps_nobody_from_a_first_one() {
        let memory = GroupMemory::new(24 << 20);
        let (greedy, other) = (|connection| Origin::new([connection, 1, 1]), Origin::new([2, 2, 2]));
        let mut held = Held::nothing(&memory);
        for connection in 3..40 {
            while memory.takes_more(greedy(connection), 10_000) {
                held.take(greedy(connection), 10_000);
            }
        }
        assert!(memory.used() > memory.limit() / 4 * 3 && !memory.takes_new(greedy(50)));
        for _ in 0..20 {
            assert!(memory.takes_new(other) && memory.takes_more(other, 4_000), "{} are used", memory.used());
            held.take(other, GROUP_BYTES + 4_000);
        }
    }

    #[test]
    fn those_who_hold_little_have_an_eighth_of_a_memory_that_is_overdrawn() {
        let memory = GroupMemory::new(24 << 20);
        let mut held = Held::nothing(&memory);
        held.take(Origin::new([1, 1, 1]), 30 << 20);
        for client in (1..100).map(|address| Origin::new([address; 3])) {
            held.take(client, if memory.takes_more(client, 128 << 10) { 128 << 10 } else { 0 });
        }
        assert_eq!(memory.used(), 33 << 20);
    }

    #[test]
    fn what_is_inherited_keeps_nobody_from_a_first_group_and_is_no_room_for_more() {
        let (memory, client) = (GroupMemory::new(24 << 20), Origin::new([2, 2, 2]));
        let mut held = Held::nothing(&memory);
        held.take(Origin::UNKNOWN, memory.limit());
        assert!(memory.takes_new(client), "of the eighth of those who hold little");
        (3..11).for_each(|other| held.take(Origin::new([other; 3]), memory.limit() / LITTLE_ONE_IN));
        assert!(!memory.takes_new(client));
        memory.inherits.set(true);
        assert!(memory.takes_new(client));
        held.take(client, memory.limit() / LITTLE_ONE_IN);
        assert!(!memory.takes_new(client));
    }
}
