//! Decides which consumer of a queue is served next, and with how many messages.
//!
//! Consumers with credit wait in one line, ordered by priority and then by the time at which they were last served.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::consume::protocol::Credit;
use crate::limits::{CHECKED_ITEMS_MAX, TURN_MESSAGES_MAX};
use crate::store::HolderId;

/// How the consumers of a queue share its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sharing {
    /// Each message goes to one of them.
    Competing,
    /// All messages go to the oldest one among the highest priority.
    SingleActive,
    /// Each reads all messages, as from a stream.
    Independent,
}

/// A position in the line: a priority and a ticket number.
type Place = (Reverse<i64>, u64);

/// The consumers of one host, with their credit.
pub(super) struct Schedule {
    sharing: Sharing,
    /// The value of `sharing` while there are no `claimants`.
    default_sharing: Sharing,
    /// The consumers that have asked to be the single active one. The others stand by until all of these have left.
    claimants: BTreeSet<HolderId>,
    members: BTreeMap<HolderId, Member>,
    line: BTreeMap<Place, HolderId>,
    last_ticket: u64,
    /// The place of the consumer whose selector has found nothing in the last turn.
    passed: Option<Place>,
    /// The sum of the members' `usable_messages`.
    credit: u64,
    /// The consumers that have left the line until their sessions have room.
    blocked: BTreeSet<HolderId>,
    /// The single active consumer.
    active: Option<HolderId>,
    /// The consumer that should be active. It takes over once the active one has settled its messages.
    preferred: Option<HolderId>,
    /// Whether no consumer may be served.
    is_suspended: bool,
    /// The number of turns so far.
    turns: u64,
    /// The size of each turn in the current round, and the turn at which the round ends.
    round: (u32, u64),
    /// The consumers with reserved credit, and the turn by which each should have used it.
    reservations: VecDeque<(HolderId, u64)>,
}

#[derive(Default)]
struct Member {
    priority: i64,
    /// The order of its subscription among the consumers of the previous host, or `u64::MAX` for a later consumer.
    rank: u64,
    messages: u32,
    /// Equal to `messages` while the consumer is in line and has no selector, and otherwise 0.
    usable_messages: u64,
    is_selecting: bool,
    bytes: i64,
    unsettled: u64,
    place: Option<Place>,
}

impl Schedule {
    pub(super) fn new(sharing: Sharing) -> Self {
        Self {
            sharing,
            default_sharing: sharing,
            claimants: BTreeSet::new(),
            members: BTreeMap::new(),
            line: BTreeMap::new(),
            last_ticket: 0,
            passed: None,
            credit: 0,
            blocked: BTreeSet::new(),
            active: None,
            preferred: None,
            is_suspended: false,
            turns: 0,
            round: (1, 0),
            reservations: VecDeque::new(),
        }
    }

    /// Adds a consumer without credit. A later consumer must have a higher ID.
    pub(super) fn add(&mut self, id: HolderId, priority: i64) {
        let replaced = self.members.insert(id, Member { priority, rank: u64::MAX, ..Member::default() });
        assert!(replaced.is_none(), "a consumer joins once");
        self.elect();
    }

    /// Makes a consumer a candidate for the single active one, even if the consumers of the queue otherwise compete.
    pub(super) fn claim(&mut self, id: HolderId) {
        if self.sharing != Sharing::Independent && self.members.contains_key(&id) {
            self.claimants.insert(id);
            self.set_sharing(Sharing::SingleActive);
            self.elect();
        }
    }

    /// Gives a consumer the seniority and the unsettled messages that it had at the previous host.
    pub(super) fn restore(&mut self, id: HolderId, rank: Option<u64>, unsettled: u64) {
        let Some(member) = self.members.get_mut(&id) else { return };
        (member.rank, member.unsettled) = (rank.unwrap_or(u64::MAX), unsettled);
        if (self.default_sharing == Sharing::SingleActive || self.claimants.contains(&id))
            && unsettled > 0
            && let Some(previous) = self.active.replace(id)
        {
            self.update_place(previous);
        }
        self.elect();
    }

    /// Returns the consumers from the oldest to the newest.
    pub(super) fn by_seniority(&self) -> Vec<HolderId> {
        let mut ids: Vec<_> = self.members.keys().copied().collect();
        ids.sort_by_key(|id| self.members[id].rank);
        ids
    }

    /// Returns the consumers with credit, in the order of their next turns.
    pub(super) fn line(&self) -> Vec<HolderId> {
        self.line.values().copied().collect()
    }

    /// Moves a consumer to the end of its priority.
    pub(super) fn move_to_back(&mut self, id: HolderId) {
        if let Some(place) = self.members.get_mut(&id).and_then(|member| member.place.take()) {
            self.line.remove(&place);
        }
        self.update_place(id);
    }

    /// Returns whether a consumer is active, or about to take over from the active one.
    pub(super) fn is_elected(&self, id: HolderId) -> bool {
        self.is_active(id) || self.preferred == Some(id)
    }

    /// Stops or continues serving all consumers.
    pub(super) fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
        for id in self.by_seniority() {
            self.update_place(id);
        }
    }

    /// Removes a consumer, and returns whether it existed.
    pub(super) fn remove(&mut self, id: HolderId) -> bool {
        self.pause(id);
        self.blocked.remove(&id);
        let existed = self.members.remove(&id).is_some();
        if self.claimants.remove(&id) && self.claimants.is_empty() {
            self.set_sharing(self.default_sharing);
        }
        self.elect();
        existed
    }

    pub(super) fn consumer_count(&self) -> usize {
        self.members.len()
    }

    /// Returns whether a consumer is not a standby.
    pub(super) fn is_active(&self, id: HolderId) -> bool {
        self.sharing != Sharing::SingleActive || self.active == Some(id)
    }

    /// Returns whether a consumer receives nothing because another is, or is about to be, the single active one.
    pub(super) fn is_standby(&self, id: HolderId) -> bool {
        !self.is_active(id) || self.active != self.preferred
    }

    /// Sets whether a consumer has a selector. Its credit then counts neither as demand nor in [`Self::credit`], because
    /// the messages that it does not select must still expire and overflow.
    pub(super) fn set_selecting(&mut self, id: HolderId, is_selecting: bool) {
        if let Some(member) = self.members.get_mut(&id) {
            member.is_selecting = is_selecting;
            self.update_place(id);
        }
    }

    /// Returns whether any consumer has credit for whichever message is next.
    pub(super) fn has_demand(&self) -> bool {
        self.credit > 0
            || self.blocked.iter().any(|id| self.members.get(id).is_some_and(|it| !it.is_selecting))
    }

    /// Returns whether a consumer would be served if it had credit, and has none.
    pub(super) fn lacks_credit(&self, id: HolderId) -> bool {
        self.is_allowed(id) && self.members.get(&id).is_some_and(|member| member.place.is_none())
    }

    /// Returns the number of messages that the consumers in line could take together.
    pub(super) fn credit(&self) -> u64 {
        self.credit
    }

    pub(super) fn add_credit(&mut self, id: HolderId, credit: Credit) {
        let Some(member) = self.members.get_mut(&id) else { return };
        member.messages = member.messages.saturating_add(credit.messages);
        member.bytes = member.bytes.saturating_add(credit.bytes);
        if credit.is_reserved {
            self.reservations.push_back((id, self.turns + self.members.len() as u64));
        }
        self.update_place(id);
    }

    /// Removes the credit of a consumer.
    pub(super) fn pause(&mut self, id: HolderId) {
        if let Some(member) = self.members.get_mut(&id) {
            (member.messages, member.bytes) = (0, 0);
            self.update_place(id);
        }
    }

    pub(super) fn set_blocked(&mut self, id: HolderId, is_blocked: bool) {
        if is_blocked {
            self.blocked.insert(id);
        } else {
            self.blocked.remove(&id);
        }
        self.update_place(id);
    }

    /// Returns whether all messages go to one consumer at a time.
    pub(super) fn is_single_active(&self) -> bool {
        self.sharing == Sharing::SingleActive
    }

    /// Returns the first consumer in line for which there are messages. An empty queue is not checked once for each of
    /// its consumers.
    pub(super) fn next(
        &mut self,
        has_messages: impl Fn(HolderId) -> bool,
        ready: impl FnOnce() -> u64,
    ) -> Option<HolderId> {
        self.check_invariants();
        if let Some((priority, ticket)) = self.passed.take() {
            let behind = self.line.range((priority, ticket + 1)..=(priority, u64::MAX));
            let mut rest = self.line.range(..(priority, 0)).chain(behind).map(|(_, id)| *id);
            if let Some(id) = rest.find(|id| has_messages(*id)) {
                return Some(id);
            }
        }
        let mut line = self.line.values().copied();
        match line.next()? {
            first if has_messages(first) => Some(first),
            _ if self.sharing != Sharing::Independent && (line.len() == 0 || ready() == 0) => None,
            _ => line.find(|id| has_messages(*id)),
        }
    }

    /// Returns the messages and bytes that a consumer may take in its turn, or `None` if it is not in line.
    ///
    /// All turns of a round have the same size, so that a burst is divided evenly. A short queue is dealt out one
    /// message at a time, as in RabbitMQ.
    pub(super) fn start_turn(&mut self, id: HolderId, ready: impl FnOnce() -> u64) -> Option<(u32, usize)> {
        let member = self.members.get(&id).filter(|member| member.place.is_some())?;
        assert!(member.messages > 0 && member.bytes > 0, "a consumer in line has credit");
        assert!(self.is_active(id), "a standby consumer is not served");
        let (mut messages, consumers) = (member.messages, self.members.len() as u64);
        if self.sharing == Sharing::Competing && consumers > 1 {
            let (ready, size_max) = (ready(), u64::from(TURN_MESSAGES_MAX));
            let size = if ready <= size_max { 1 } else { (ready / consumers).clamp(1, size_max) as u32 };
            if self.turns >= self.round.1 {
                self.round = (size, self.turns + self.line.len() as u64);
            }
            messages = messages.min(self.round.0);
        }
        Some((messages, member.bytes as usize))
    }

    /// Ends the turn of a consumer that has found no message, and keeps its place.
    ///
    /// If it has a selector, [`Self::next`] continues behind it within its priority. Every selector examines every
    /// message, so starting at the front again would take quadratic time, and new messages would starve the back.
    pub(super) fn pass(&mut self, id: HolderId) {
        self.passed =
            self.members.get(&id).filter(|member| member.is_selecting).and_then(|member| member.place);
    }

    /// Charges a consumer for its turn, and moves it to the end of its priority.
    pub(super) fn end_turn(&mut self, id: HolderId, messages: u32, bytes: usize) {
        self.turns += 1;
        let Some(member) = self.members.get_mut(&id) else { return };
        member.messages = member.messages.saturating_sub(messages);
        member.bytes -= bytes as i64;
        member.unsettled += u64::from(messages);
        self.move_to_back(id);
    }

    pub(super) fn settled(&mut self, id: HolderId, count: u64) {
        if let Some(member) = self.members.get_mut(&id) {
            member.unsettled = member.unsettled.saturating_sub(count);
            self.hand_over();
        }
    }

    /// Returns a consumer that has not used its reserved credit, although the host is idle or has served a full round.
    pub(super) fn next_unused_reservation(&mut self, is_idle: bool) -> Option<HolderId> {
        loop {
            let (id, _) = *self.reservations.front().filter(|(_, due)| is_idle || *due <= self.turns)?;
            self.reservations.pop_front();
            if self.members.get(&id).is_some_and(|member| member.messages > 0) {
                return Some(id);
            }
        }
    }

    /// Checks the line against the state of every consumer, in debug builds.
    fn check_invariants(&self) {
        if !cfg!(debug_assertions) || self.members.len() > CHECKED_ITEMS_MAX {
            return;
        }
        for (id, member) in &self.members {
            let is_eligible = self.is_allowed(*id) && member.messages > 0 && member.bytes > 0;
            let in_line = member.place.and_then(|place| self.line.get(&place));
            assert_eq!(in_line, is_eligible.then_some(id), "exactly the eligible consumers are in line");
        }
        let places = self.members.values().filter(|member| member.place.is_some()).count();
        assert_eq!(self.line.len(), places, "each place in line has its consumer");
        let mut named = self.blocked.iter().chain(&self.active).chain(&self.preferred);
        assert!(named.all(|id| self.members.contains_key(id)), "a removed consumer has no role");
    }

    /// Returns whether a consumer may be served if it has credit.
    fn is_allowed(&self, id: HolderId) -> bool {
        !self.is_suspended && !self.is_standby(id) && !self.blocked.contains(&id)
    }

    fn set_sharing(&mut self, sharing: Sharing) {
        if std::mem::replace(&mut self.sharing, sharing) != sharing {
            (self.active, self.preferred) = (None, None);
            for id in self.by_seniority() {
                self.update_place(id);
            }
        }
    }

    fn elect(&mut self) {
        if self.sharing == Sharing::SingleActive {
            let best = self.members.iter().max_by_key(|(id, member)| {
                (self.claimants.contains(*id), member.priority, Reverse((member.rank, **id)))
            });
            self.preferred = best.map(|(id, _)| *id);
            self.hand_over();
            if let Some(active) = self.active {
                self.update_place(active);
            }
        }
    }

    fn hand_over(&mut self) {
        let is_busy =
            self.active.and_then(|id| self.members.get(&id)).is_some_and(|member| member.unsettled > 0);
        if self.active != self.preferred && !is_busy {
            let previous = std::mem::replace(&mut self.active, self.preferred);
            for id in previous.into_iter().chain(self.active) {
                self.update_place(id);
            }
        }
    }

    /// Makes a consumer join or leave the line, according to whether it may be served.
    fn update_place(&mut self, id: HolderId) {
        let is_allowed = self.is_allowed(id);
        let Some(member) = self.members.get_mut(&id) else { return };
        match (member.place, is_allowed && member.messages > 0 && member.bytes > 0) {
            (None, true) => {
                self.last_ticket += 1;
                self.line.insert(*member.place.insert((Reverse(member.priority), self.last_ticket)), id);
            }
            (Some(place), false) => {
                self.line.remove(&place);
                member.place = None;
            }
            _ => {}
        }
        self.credit -= member.usable_messages;
        member.usable_messages =
            if member.place.is_some() && !member.is_selecting { member.messages.into() } else { 0 };
        self.credit += member.usable_messages;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a schedule from the priority and the credit of each consumer.
    fn schedule(sharing: Sharing, consumers: &[(i64, u32)]) -> Schedule {
        let mut schedule = Schedule::new(sharing);
        for (id, (priority, messages)) in (0..).zip(consumers) {
            schedule.add(HolderId(id), *priority);
            schedule.add_credit(HolderId(id), credit(*messages, false));
        }
        schedule
    }

    fn credit(messages: u32, is_reserved: bool) -> Credit {
        Credit { messages, bytes: 1_000, is_reserved }
    }

    /// Dispatches messages, and returns the consumer and the size of each turn.
    fn dispatch(schedule: &mut Schedule, mut ready: u32) -> Vec<(u64, u32)> {
        let mut turns = Vec::new();
        while let Some(id) = schedule.next(|_| ready > 0, || ready.into()) {
            let count = schedule.start_turn(id, || ready.into()).unwrap().0.min(ready);
            schedule.end_turn(id, count, 1);
            ready -= count;
            turns.push((id.0, count));
        }
        turns
    }

    #[test]
    fn short_queue_alternates_and_burst_is_divided_evenly() {
        let mut schedule = schedule(Sharing::Competing, &[(0, 100), (0, 100)]);
        assert_eq!(dispatch(&mut schedule, 1), [(0, 1)]);
        assert_eq!(dispatch(&mut schedule, 3), [(1, 1), (0, 1), (1, 1)]);
        assert_eq!(dispatch(&mut schedule, 100), [(0, 32), (1, 32), (0, 18), (1, 18)]);
    }

    #[test]
    fn selecting_consumer_is_served_but_is_not_demand() {
        let mut schedule = schedule(Sharing::Competing, &[(0, 5)]);
        schedule.set_selecting(HolderId(0), true);
        assert_eq!((schedule.has_demand(), schedule.credit()), (false, 0));
        assert_eq!(dispatch(&mut schedule, 2), [(0, 2)]);
        schedule.set_blocked(HolderId(0), true);
        assert!(!schedule.has_demand());
    }

    #[test]
    fn selectors_without_a_match_take_turns_and_keep_their_places() {
        let mut schedule = schedule(Sharing::Competing, &[(0, 1), (0, 1), (0, 1), (1, 1), (-1, 1)]);
        for id in [0, 1, 2, 0].map(HolderId) {
            assert_eq!(schedule.next(|id| id != HolderId(3), || 1), Some(id));
            schedule.set_selecting(id, true);
            schedule.pass(id);
        }
        assert_eq!(dispatch(&mut schedule, 3), [(3, 1), (0, 1), (1, 1)]);
    }

    #[test]
    fn only_consumer_takes_all_of_its_credit() {
        assert_eq!(dispatch(&mut schedule(Sharing::Competing, &[(0, 100)]), 500), [(0, 100)]);
    }

    #[test]
    fn lower_priority_is_served_when_higher_has_no_credit() {
        let mut schedule = schedule(Sharing::Competing, &[(-1, 5), (3, 2)]);
        assert_eq!(dispatch(&mut schedule, 3), [(1, 1), (1, 1), (0, 1)]);
    }

    #[test]
    fn blocked_consumer_and_one_without_messages_are_skipped() {
        let mut schedule = schedule(Sharing::Independent, &[(0, 1), (0, 1), (0, 1)]);
        schedule.set_blocked(HolderId(1), true);
        assert_eq!(schedule.next(|id| id.0 > 0, || 1), Some(HolderId(2)));
    }

    #[test]
    fn standby_takes_over_only_when_the_active_consumer_leaves() {
        let mut schedule = schedule(Sharing::SingleActive, &[(0, 2), (0, 5)]);
        assert_eq!(dispatch(&mut schedule, 5), [(0, 2)]);
        assert!(!schedule.has_demand());
        schedule.remove(HolderId(0));
        assert_eq!(dispatch(&mut schedule, 3), [(1, 3)]);
    }

    #[test]
    fn standby_does_not_lack_credit() {
        let mut schedule = schedule(Sharing::SingleActive, &[(0, 1), (0, 0)]);
        assert_eq!([0, 1].map(|id| schedule.lacks_credit(HolderId(id))), [false, false]);
        dispatch(&mut schedule, 1);
        assert_eq!([0, 1].map(|id| schedule.lacks_credit(HolderId(id))), [true, false]);
    }

    #[test]
    fn competing_consumers_stand_by_until_all_claimants_have_left() {
        let mut schedule = schedule(Sharing::Competing, &[(1, 5), (0, 5), (0, 5), (1, 5)]);
        schedule.claim(HolderId(1));
        schedule.claim(HolderId(2));
        assert_eq!(dispatch(&mut schedule, 2), [(1, 2)]);
        schedule.remove(HolderId(1));
        assert_eq!(dispatch(&mut schedule, 2), [(2, 2)]);
        schedule.remove(HolderId(2));
        assert_eq!(dispatch(&mut schedule, 2), [(0, 1), (3, 1)]);
    }

    #[test]
    fn restored_claimant_stays_active_although_a_standby_has_messages() {
        let mut schedule = schedule(Sharing::Competing, &[(0, 5), (0, 5), (0, 5)]);
        schedule.claim(HolderId(0));
        schedule.claim(HolderId(1));
        for (id, rank, unsettled) in [(0, Some(1), 0), (1, Some(0), 1), (2, None, 1)] {
            schedule.restore(HolderId(id), rank, unsettled);
        }
        assert_eq!(dispatch(&mut schedule, 1), [(1, 1)]);
    }

    #[test]
    fn higher_priority_becomes_active_after_the_messages_are_settled() {
        let mut schedule = schedule(Sharing::SingleActive, &[(0, 10)]);
        dispatch(&mut schedule, 2);
        schedule.add(HolderId(1), 5);
        schedule.add_credit(HolderId(1), credit(10, false));
        assert_eq!(dispatch(&mut schedule, 1), []);
        schedule.settled(HolderId(0), 2);
        assert_eq!(dispatch(&mut schedule, 1), [(1, 1)]);
    }

    #[test]
    fn restored_consumers_keep_their_seniority() {
        let mut schedule = schedule(Sharing::SingleActive, &[(0, 5), (0, 5), (0, 5)]);
        for (id, rank) in [(0, 2), (1, 1), (2, 0)] {
            schedule.restore(HolderId(id), Some(rank), 0);
        }
        assert_eq!(dispatch(&mut schedule, 1), [(2, 1)]);
        schedule.set_suspended(true);
        schedule.remove(HolderId(2));
        assert_eq!(dispatch(&mut schedule, 1), []);
        schedule.set_suspended(false);
        assert_eq!(dispatch(&mut schedule, 1), [(1, 1)]);
    }

    #[test]
    fn restored_consumer_finishes_its_messages_before_a_higher_priority_starts() {
        let mut schedule = schedule(Sharing::SingleActive, &[(0, 5), (1, 5)]);
        schedule.restore(HolderId(0), Some(0), 2);
        schedule.restore(HolderId(1), Some(1), 0);
        assert_eq!(dispatch(&mut schedule, 1), []);
        schedule.settled(HolderId(0), 2);
        assert_eq!(dispatch(&mut schedule, 1), [(1, 1)]);
    }

    #[test]
    fn reservation_is_reported_while_a_higher_priority_is_busy() {
        let mut schedule = schedule(Sharing::Competing, &[(1, 100), (0, 0)]);
        schedule.add_credit(HolderId(1), credit(1, true));
        assert_eq!(schedule.next_unused_reservation(false), None);
        dispatch(&mut schedule, 2);
        assert_eq!(schedule.next_unused_reservation(false), Some(HolderId(1)));
    }

    #[test]
    fn arbitrary_operations_never_serve_a_consumer_beyond_its_credit() {
        for seed in 0..90 {
            println!("seed {seed}");
            let sharing =
                [Sharing::Competing, Sharing::SingleActive, Sharing::Independent][seed as usize % 3];
            let (mut random, mut schedule) = (fastrand::Rng::with_seed(seed), Schedule::new(sharing));
            let mut credits = vec![0];
            for _ in 0..300 {
                let index = random.usize(credits.len().saturating_sub(6)..credits.len());
                let (id, count) = (HolderId(index as u64), random.u32(..5));
                match random.u8(..10) {
                    0 => {
                        schedule.add(HolderId(credits.len() as u64), random.i64(-1..2));
                        credits.push(0);
                    }
                    1 => {
                        schedule.remove(id);
                        credits[index] = 0;
                    }
                    2 => {
                        schedule.pause(id);
                        credits[index] = 0;
                    }
                    3 => {
                        let is_next = schedule.next(|_| true, || 1) == Some(id);
                        schedule.set_blocked(id, is_next);
                    }
                    4 | 5 => schedule.settled(id, count.into()),
                    _ => {
                        schedule.add_credit(id, credit(count, random.bool()));
                        credits[index] += count;
                    }
                }
                for (served, count) in dispatch(&mut schedule, random.u32(..2)) {
                    assert!(count <= credits[served as usize]);
                    credits[served as usize] -= count;
                }
            }
        }
    }
}
