//! The memory budget for groups, shared by all coordinators of a shard.
//!
//! Committed offsets are retained for days and cannot be evicted. Each client is therefore limited by how
//! much it leaves for others ([`ClientUsage`]).
//!
//! - A client with high usage may create groups until three quarters of the budget is used, and may add
//!   members and offsets until seven eighths is used.
//! - The last eighth is reserved for clients with low usage and for existing state: larger member metadata,
//!   larger assignments, and members that replace departed ones (a client may return to its peak usage).
//! - An update that does not grow a group is never rejected. Examples are a commit to a partition that
//!   already has an offset, a member that rejoins, and an assignment no larger than the last.
//! - Offsets that never expire outlive the connections and addresses to which they are charged. Together they
//!   therefore have one [`Share`], beyond which no further such group is created.
//!
//! Sizes are estimated, not measured. Most groups have one topic and few partitions and members, so the
//! estimates are based on the cost of a tree with one element.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_config::memory::MemoryScale;
use broker_ledger::Budget;
use broker_shard::budgets::log_rate_limiter::LogRateLimiter;
use reactor::resource::{ClientKey, ClientUsage, Share};
use tracing::warn;

use super::write_throttle::WriteThrottle;

/// Estimated memory of a group, excluding its ID, members and offsets.
pub(super) const GROUP_BYTES: usize = 2_048;
/// Estimated memory of a topic in which a group has offsets, excluding its name.
pub(super) const TOPIC_BYTES: usize = 448;
/// Estimated memory of a committed offset, including short metadata.
pub(super) const OFFSET_BYTES: usize = 192;
/// The length of offset metadata that [`OFFSET_BYTES`] includes.
pub(super) const OFFSET_METADATA_INCLUDED_BYTES: usize = 32;
/// Estimated memory of the index entries for a pending transactional offset, excluding its record.
pub(super) const TXN_OFFSET_INDEX_BYTES: usize = 160;
/// Estimated memory of a member, excluding its strings and metadata.
pub(super) const MEMBER_BYTES: usize = 2_048;
/// Memory reserved for each member's assignment when it joins.
pub(super) const ASSIGNMENT_BYTES: usize = 1_024;
/// Estimated memory of a pending member ID, excluding the ID itself.
pub(super) const PENDING_MEMBER_BYTES: usize = 256;

/// A client is small if it uses at most the budget divided by this value.
const SMALL_CLIENT_DIVISOR: usize = 64;
/// The share of permanent offsets up to which a small address may add groups with them. Others stop at half.
const SMALL_ADDRESS_PERMANENT_SHARE: Share = Share::times_free(2);
/// The number of address buckets that [`ClientUsage`] distinguishes.
const ADDRESS_BUCKETS: u64 = 1_023;

/// The group memory budget of one shard.
#[derive(Debug)]
pub struct GroupMemory {
    usage: ClientUsage,
    /// The part of the usage that belongs to permanent offsets and their groups.
    permanent_bytes: Cell<usize>,
    /// The peak usage of each client, by client index.
    peak_by_client: RefCell<BTreeMap<usize, usize>>,
    /// The bytes in flight to the logs.
    pub(crate) pending: ClientUsage,
    /// Throttles group metadata writes per address.
    pub(super) write_throttle: WriteThrottle,
    /// See [`Self::txn_reserve`].
    txn_reserve: OnceCell<Rc<GroupMemory>>,
    has_warned: Cell<bool>,
    /// Whether groups from other nodes may fail over to this shard, regardless of the remaining budget.
    pub(crate) inherits_groups: Cell<bool>,
    /// Rate-limits the log messages of all groups on the shard.
    pub(super) log_limiter: LogRateLimiter,
}

impl GroupMemory {
    /// Creates an unused budget of `limit` bytes.
    pub fn new(limit: usize) -> Rc<GroupMemory> {
        Rc::new(GroupMemory {
            usage: ClientUsage::new(limit),
            permanent_bytes: Cell::new(0),
            peak_by_client: RefCell::default(),
            // This budget has the same size at every scale.
            pending: ClientUsage::new(Budget::OffsetCommits.bytes_at(MemoryScale::MIN)),
            write_throttle: WriteThrottle::default(),
            txn_reserve: OnceCell::new(),
            has_warned: Cell::new(false),
            inherits_groups: Cell::new(false),
            log_limiter: LogRateLimiter::default(),
        })
    }

    /// Returns the bytes in use. This may exceed the limit after a load, because durable state is never
    /// dropped.
    pub fn used(&self) -> usize {
        self.usage.used()
    }

    /// Returns the usage per client.
    #[cfg(test)]
    pub(crate) fn usage(&self) -> &ClientUsage {
        &self.usage
    }

    /// Returns the size of the budget, in bytes.
    pub fn limit(&self) -> usize {
        self.usage.limit()
    }

    /// Returns a separate budget, one eighth the size, for transactions that update existing offsets.
    ///
    /// It lets those transactions proceed when the main budget is exhausted, without taking memory from other
    /// clients.
    pub(super) fn txn_reserve(&self) -> &Rc<GroupMemory> {
        self.txn_reserve.get_or_init(|| {
            let reserve = Self::new(self.limit() / 8);
            reserve.inherits_groups.set(true);
            reserve
        })
    }

    /// Returns whether a client may create another group.
    pub(super) fn admits_group(&self, client_key: ClientKey) -> bool {
        let limit = self.limit();
        let is_small_client = self.usage_with(client_key, GROUP_BYTES) <= limit / SMALL_CLIENT_DIVISOR;
        let threshold = if is_small_client { limit } else { limit / 4 * 3 };
        self.log_if_full(self.allows(client_key, GROUP_BYTES, threshold))
    }

    /// Returns whether permanent offsets leave room for another group with such offsets.
    pub(super) fn admits_permanent_group(&self, client_key: ClientKey) -> bool {
        let small_bytes = self.limit() / SMALL_CLIENT_DIVISOR;
        let is_small_address = self.usage.held_by_address(client_key) <= small_bytes;
        let share = if is_small_address { SMALL_ADDRESS_PERMANENT_SHARE } else { Share::HALF };
        let (held, free) = (self.permanent_bytes.get(), self.limit().saturating_sub(self.used()));
        self.log_if_full(held <= small_bytes || share.allows(held, free))
    }

    /// Returns whether a client may add members or offsets of `bytes` bytes to existing groups.
    pub(crate) fn admits_entry(&self, client_key: ClientKey, bytes: usize) -> bool {
        self.log_if_full(self.has_capacity(client_key, bytes))
    }

    /// Returns the client to charge for `bytes` that were charged to `owner` and are now used by `user`.
    ///
    /// A client without capacity does not take over the charge, because the previous owner could then
    /// allocate the same amount again.
    pub(super) fn next_owner(&self, owner: ClientKey, user: ClientKey, bytes: usize) -> ClientKey {
        if owner.is_different_client(user) && !self.has_capacity(user, bytes) { owner } else { user }
    }

    /// Returns whether an item of `bytes` charged to `owner` may grow by `extra_bytes` for `user`, who then
    /// owns all of it.
    pub(super) fn allows_growth_by(
        &self,
        owner: ClientKey,
        bytes: usize,
        user: ClientKey,
        extra_bytes: usize,
    ) -> bool {
        extra_bytes == 0
            || (self.next_owner(owner, user, bytes + extra_bytes) == user
                && self.allows_growth(user, extra_bytes))
    }

    /// Returns whether a client that needs `wanted` bytes may reuse the `retained` bytes charged to other
    /// addresses.
    ///
    /// It may not exceed its own limit that way, because those addresses could then allocate the same amount
    /// again.
    pub(super) fn allows_takeover(&self, client_key: ClientKey, wanted: usize, retained: usize) -> bool {
        let is_small_client =
            self.usage.held_by_address(client_key) + wanted <= self.limit() / SMALL_CLIENT_DIVISOR;
        is_small_client || self.usage.allows(client_key, wanted, self.limit() + retained.min(wanted))
    }

    fn has_capacity(&self, client_key: ClientKey, bytes: usize) -> bool {
        let limit = self.limit();
        let peak = self.peak_by_client.borrow().get(&client_key.client_buckets().0).copied().unwrap_or(0);
        let may_use_headroom = self.usage_with(client_key, bytes) <= peak.max(limit / SMALL_CLIENT_DIVISOR);
        let threshold = if may_use_headroom { limit } else { limit / 8 * 7 };
        self.allows(client_key, bytes, threshold)
    }

    /// Returns whether a client's existing members and offsets may grow by `bytes`.
    pub(super) fn allows_growth(&self, client_key: ClientKey, bytes: usize) -> bool {
        bytes == 0 || self.log_if_full(self.allows(client_key, bytes, self.limit()))
    }

    /// Like [`Self::allows_growth`], but also for timers and loads, which have no client.
    ///
    /// No per-client limit applies to those, so they may only fill three quarters of the budget.
    pub(super) fn allows_background_growth(&self, client_key: ClientKey, bytes: usize) -> bool {
        let leaves_headroom =
            bytes == 0 || client_key != ClientKey::UNKNOWN || self.used() + bytes <= self.limit() / 4 * 3;
        leaves_headroom && self.allows_growth(client_key, bytes)
    }

    /// Like [`Self::allows_growth`], but also limits each address to half of the budget.
    pub(super) fn allows_growth_up_to_half(&self, client_key: ClientKey, bytes: usize) -> bool {
        self.usage.held_by_address(client_key) + bytes <= self.limit() / 2
            && self.allows_growth(client_key, bytes)
    }

    /// Returns the combined usage of all addresses that count as small.
    fn small_clients_usage(&self) -> usize {
        let usages =
            (0..ADDRESS_BUCKETS).map(|address| self.usage.held_by_address(ClientKey::new([0, 0, address])));
        usages.filter(|charged| *charged <= self.limit() / SMALL_CLIENT_DIVISOR).sum()
    }

    /// Returns whether a client may allocate `bytes` if the budget is capped at `threshold`.
    ///
    /// Inherited groups have no known client, and another node could fill this one with them. They therefore
    /// do not count against a small address.
    fn allows(&self, client_key: ClientKey, bytes: usize, threshold: usize) -> bool {
        let is_small_client = self.usage.held_by_address(client_key).saturating_add(bytes)
            <= self.limit() / SMALL_CLIENT_DIVISOR;
        let inherited = if is_small_client && self.inherits_groups.get() {
            self.usage.held_by_address(ClientKey::UNKNOWN)
        } else {
            0
        };
        // Updates that are never rejected can overdraw the budget. Small clients keep their eighth even then.
        let may_use_reserved =
            is_small_client && client_key != ClientKey::UNKNOWN && self.used() / 2 < self.limit();
        self.usage.allows(client_key, bytes, threshold.saturating_add(inherited))
            || (may_use_reserved && self.small_clients_usage() + bytes <= self.limit() / 8)
    }

    /// Returns a client's usage after allocating `bytes` more.
    fn usage_with(&self, client_key: ClientKey, bytes: usize) -> usize {
        self.usage.held_by_client(client_key).saturating_add(bytes)
    }

    fn charge(&self, client_key: ClientKey, bytes: usize) {
        self.usage.charge(client_key, bytes);
        let charged = self.usage.held_by_client(client_key);
        let mut peak = self.peak_by_client.borrow_mut();
        let peak = peak.entry(client_key.client_buckets().0).or_default();
        *peak = charged.max(*peak);
    }

    /// Returns `fits`, and logs a warning on the first rejection. The warning is re-armed once usage has
    /// dropped.
    fn log_if_full(&self, fits: bool) -> bool {
        let (used, limit) = (self.used(), self.limit());
        if !fits && !self.has_warned.replace(true) {
            warn!(used, limit, "client reached its group memory limit; consider raising groups.bytes");
        }
        if used < limit / 4 {
            self.has_warned.set(false);
        }
        fits
    }
}

/// Memory that one component has charged to the budget, by client. It is released on drop.
#[derive(Debug)]
pub(crate) struct MemoryCharge {
    memory: Rc<GroupMemory>,
    by_client: BTreeMap<ClientKey, usize>,
    /// The total over all clients.
    bytes: usize,
    /// This charge's part of [`GroupMemory::permanent_bytes`].
    permanent_bytes: usize,
}

impl MemoryCharge {
    pub(crate) fn new(memory: &Rc<GroupMemory>) -> Self {
        Self { memory: Rc::clone(memory), by_client: BTreeMap::new(), bytes: 0, permanent_bytes: 0 }
    }

    pub(super) fn memory(&self) -> &Rc<GroupMemory> {
        &self.memory
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn add(&mut self, client_key: ClientKey, bytes: usize) {
        if bytes > 0 {
            *self.by_client.entry(client_key).or_default() += bytes;
            self.bytes += bytes;
            self.memory.charge(client_key, bytes);
        }
    }

    pub(super) fn release(&mut self, client_key: ClientKey, bytes: usize) {
        let charged = self.by_client.remove(&client_key).unwrap_or(0);
        assert!(bytes <= charged, "released {bytes} bytes of group memory, but only {charged} are charged");
        if bytes < charged {
            self.by_client.insert(client_key, charged - bytes);
        }
        self.bytes -= bytes;
        self.memory.usage.release(client_key, bytes);
    }

    /// Records that something in this charge had `old_bytes` of permanent state, and now has `new_bytes`.
    pub(super) fn update_permanent(&mut self, old_bytes: usize, new_bytes: usize) {
        self.permanent_bytes = self.permanent_bytes + new_bytes - old_bytes;
        self.memory.permanent_bytes.update(|bytes| bytes + new_bytes - old_bytes);
    }

    /// Returns the bytes charged to this client's address or to no client.
    pub(super) fn address_or_unattributed_bytes(&self, client_key: ClientKey) -> usize {
        let same_address =
            self.by_client.range(client_key.address_range()).filter(|(key, _)| **key != ClientKey::UNKNOWN);
        same_address.map(|(_, bytes)| bytes).chain(self.by_client.get(&ClientKey::UNKNOWN)).sum()
    }

    /// Changes the total charge to `bytes`.
    ///
    /// An increase is charged to the given client. A decrease is taken from that client first, then from its
    /// address, then from unattributed bytes, and then from other clients.
    pub(super) fn resize(&mut self, client_key: ClientKey, bytes: usize) {
        self.add(client_key, bytes.saturating_sub(self.bytes));
        while self.bytes > bytes {
            let own = self.by_client.get_key_value(&client_key);
            let next = own.or_else(|| self.by_client.range(client_key.address_range()).next());
            let Some((&owner, &charged)) = next.or_else(|| self.by_client.first_key_value()) else { break };
            self.release(owner, charged.min(self.bytes - bytes));
        }
    }

    pub(super) fn release_all(&mut self) {
        self.bytes = 0;
        self.update_permanent(self.permanent_bytes, 0);
        for (client_key, bytes) in std::mem::take(&mut self.by_client) {
            self.memory.usage.release(client_key, bytes);
        }
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.release_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_client_does_not_block_first_group_of_another() {
        let memory = GroupMemory::new(24 << 20);
        let (greedy, other) = (|connection| ClientKey::new([connection, 1, 1]), ClientKey::new([2, 2, 2]));
        let mut charged = MemoryCharge::new(&memory);
        for connection in 3..40 {
            while memory.admits_entry(greedy(connection), 10_000) {
                charged.add(greedy(connection), 10_000);
            }
        }
        assert!(memory.used() > memory.limit() / 4 * 3 && !memory.admits_group(greedy(50)));
        for _ in 0..20 {
            assert!(
                memory.admits_group(other) && memory.admits_entry(other, 4_000),
                "{} bytes used",
                memory.used()
            );
            charged.add(other, GROUP_BYTES + 4_000);
        }
    }

    #[test]
    fn small_clients_keep_an_eighth_of_overdrawn_budget() {
        let memory = GroupMemory::new(24 << 20);
        let mut charged = MemoryCharge::new(&memory);
        charged.add(ClientKey::new([1, 1, 1]), 30 << 20);
        for client in (1..100).map(|address| ClientKey::new([address; 3])) {
            charged.add(client, if memory.admits_entry(client, 128 << 10) { 128 << 10 } else { 0 });
        }
        assert_eq!(memory.used(), 33 << 20);
    }

    #[test]
    fn inherited_groups_do_not_count_against_small_clients() {
        let (memory, client) = (GroupMemory::new(24 << 20), ClientKey::new([2, 2, 2]));
        let mut charged = MemoryCharge::new(&memory);
        charged.add(ClientKey::UNKNOWN, memory.limit());
        assert!(memory.admits_group(client), "small clients can use their reserved eighth");
        (3..11)
            .for_each(|other| charged.add(ClientKey::new([other; 3]), memory.limit() / SMALL_CLIENT_DIVISOR));
        assert!(!memory.admits_group(client));
        memory.inherits_groups.set(true);
        assert!(memory.admits_group(client));
        charged.add(client, memory.limit() / SMALL_CLIENT_DIVISOR);
        assert!(!memory.admits_group(client));
    }
}
