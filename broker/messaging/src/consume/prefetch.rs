//! Turns the prefetch limits of a channel into credit for its subscriptions.
//!
//! Limits are enforced when messages arrive: messages beyond the free capacity ([`Prefetch::room`]) are requeued.
//! Credit only makes that rare. A subscription that does not share its limit gets all the room as credit, so none of
//! its messages are requeued.
//!
//! Subscriptions that share a limit wait in line, and each *reserves* a share of the room in its turn. Its host
//! either uses the credit or reports that it is idle, which ends the reservation. An idle subscription keeps the
//! credit, so that its next message needs no round trip.
//!
//! A consumer can have *link credit* instead of a prefetch limit, as in AMQP 1.0. Its deliveries use up room in the same
//! way, but settlements do not restore it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::ConsumerId;
use super::protocol::{Credit, SubscriptionId};
use crate::limits::{CHANNEL_UNSETTLED_MAX, CHECKED_ITEMS_MAX, CREDIT_BYTES_MAX, CREDIT_MESSAGES_MAX};

const BYTES_MAX: i64 = CREDIT_BYTES_MAX as i64;

/// The prefetch state of one channel.
#[derive(Default)]
pub(super) struct Prefetch {
    shared: Limit,
    /// The unsettled results of `basic.get`, to which prefetch limits do not apply.
    unsettled_gets: u32,
    consumers: BTreeMap<ConsumerId, Consumer>,
    accounts: BTreeMap<SubscriptionId, Account>,
    /// The subscriptions that may need credit, and whose deliveries need room.
    line: VecDeque<SubscriptionId>,
    /// The subscriptions with `no_ack` that may need credit.
    no_ack_line: VecDeque<SubscriptionId>,
    /// Whether the lines may contain closed subscriptions.
    has_closed_in_line: bool,
}

#[derive(Default)]
struct Limit {
    /// 0 means no limit.
    prefetch: u16,
    /// The remaining link credit, which replaces `prefetch`.
    link_credit: Option<u32>,
    unsettled: u32,
    reserved: u32,
}

#[derive(Default)]
struct Consumer {
    limit: Limit,
    no_ack: bool,
    subscriptions: BTreeSet<SubscriptionId>,
    /// The subscriptions that have left the line until this consumer has room.
    parked: VecDeque<SubscriptionId>,
    /// The number of subscriptions that are in line or parked.
    waiting: u32,
}

/// The credit that a subscription's host has, or has used for deliveries that are on their way.
struct Account {
    consumer: ConsumerId,
    messages: u32,
    bytes: i64,
    reserved: u32,
    is_waiting: bool,
    /// Whether messages were requeued. To keep the order, later messages are requeued too until the host has paused.
    is_pausing: bool,
}

impl Limit {
    fn room(&self) -> u32 {
        match (self.link_credit, self.prefetch) {
            (Some(messages), _) => messages,
            (None, 0) => u32::MAX,
            (None, prefetch) => u32::from(prefetch).saturating_sub(self.unsettled),
        }
    }

    fn unreserved(&self) -> u32 {
        self.room().saturating_sub(self.reserved)
    }
}

impl Prefetch {
    pub(super) fn add_consumer(&mut self, id: ConsumerId, prefetch: u16, no_ack: bool) {
        let limit = Limit { prefetch, ..Limit::default() };
        let replaced = self.consumers.insert(id, Consumer { limit, no_ack, ..Consumer::default() });
        assert!(replaced.is_none(), "consumer IDs are not reused");
    }

    /// Removes a consumer with its subscriptions. Its unsettled deliveries still count for the channel.
    pub(super) fn remove_consumer(&mut self, id: ConsumerId) {
        for subscription in self.consumers.remove(&id).into_iter().flat_map(|consumer| consumer.subscriptions)
        {
            self.close(subscription);
        }
    }

    pub(super) fn set_limit(&mut self, id: ConsumerId, prefetch: u16) {
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.limit.prefetch = prefetch;
            self.on_room(id);
        }
    }

    /// Returns the link credit that a consumer has not used.
    pub(super) fn link_credit(&self, id: ConsumerId) -> u32 {
        self.consumers.get(&id).and_then(|consumer| consumer.limit.link_credit).unwrap_or(0)
    }

    /// Replaces the link credit of a consumer. Returns the subscriptions that the caller must pause, because their hosts
    /// would exceed it.
    pub(super) fn set_link_credit(&mut self, id: ConsumerId, messages: u32) -> Vec<SubscriptionId> {
        let mut excessive = Vec::new();
        let Some(consumer) = self.consumers.get_mut(&id) else { return excessive };
        if consumer.limit.link_credit.replace(messages).is_some_and(|previous| messages < previous) {
            excessive.extend(consumer.subscriptions.iter().copied());
            excessive.retain(|id| self.accounts[id].messages > messages && self.returned(*id));
        }
        self.on_room(id);
        excessive
    }

    pub(super) fn set_shared_limit(&mut self, prefetch: u16) {
        self.shared.prefetch = prefetch;
    }

    /// Starts to give credit to a subscription.
    pub(super) fn open(&mut self, id: SubscriptionId, consumer: ConsumerId) {
        // A subscription that resumes at a new host keeps its ID, and must not be in line twice.
        self.remove_closed_from_lines();
        if self.consumers.get_mut(&consumer).is_some_and(|consumer| consumer.subscriptions.insert(id)) {
            let account = Account {
                consumer,
                messages: 0,
                bytes: 0,
                reserved: 0,
                is_waiting: false,
                is_pausing: false,
            };
            self.accounts.insert(id, account);
            self.enqueue(id);
        }
    }

    /// Forgets a subscription and its credit.
    pub(super) fn close(&mut self, id: SubscriptionId) {
        self.release(id, u32::MAX);
        let Some(account) = self.accounts.remove(&id) else { return };
        if let Some(consumer) = self.consumers.get_mut(&account.consumer) {
            consumer.subscriptions.remove(&id);
            consumer.parked.retain(|parked| *parked != id);
            consumer.waiting -= u32::from(account.is_waiting);
            self.unpark(account.consumer);
        }
        self.has_closed_in_line |= account.is_waiting;
        // The lines skip closed subscriptions, but do not move while the channel is blocked.
        if self.line.len() + self.no_ack_line.len() > 2 * self.accounts.len() {
            self.remove_closed_from_lines();
        }
    }

    fn remove_closed_from_lines(&mut self) {
        if std::mem::take(&mut self.has_closed_in_line) {
            self.line.retain(|id| self.accounts.contains_key(id));
            self.no_ack_line.retain(|id| self.accounts.contains_key(id));
        }
    }

    /// Returns how many messages of a subscription may be delivered now.
    pub(super) fn room(&self, id: SubscriptionId) -> u32 {
        let account = self.accounts.get(&id).filter(|account| !account.is_pausing);
        match account.and_then(|account| self.consumers.get(&account.consumer)) {
            Some(consumer) if consumer.no_ack => u32::MAX,
            Some(consumer) => consumer.limit.room().min(self.channel_room()),
            None => 0,
        }
    }

    /// Counts messages that were delivered to the consumer of a subscription.
    pub(super) fn delivered(&mut self, id: SubscriptionId, count: u32, bytes: usize) {
        let Some(account) = self.accounts.get_mut(&id).filter(|_| count > 0) else { return };
        account.messages = account.messages.saturating_sub(count);
        account.bytes -= bytes as i64;
        let released = if account.bytes > BYTES_MAX / 2 { count } else { u32::MAX };
        if let Some(consumer) = self.consumers.get_mut(&account.consumer).filter(|consumer| !consumer.no_ack)
        {
            assert!(
                count <= consumer.limit.room().min(self.shared.room()),
                "deliveries stay within the prefetch limits"
            );
            consumer.limit.unsettled += count;
            consumer.limit.link_credit = consumer.limit.link_credit.map(|messages| messages - count);
            self.shared.unsettled += count;
        }
        self.release(id, released);
        self.enqueue(id);
    }

    /// Records that messages return to their queue. Returns whether the caller must pause the subscription.
    pub(super) fn returned(&mut self, id: SubscriptionId) -> bool {
        self.release(id, u32::MAX);
        self.accounts.get_mut(&id).is_some_and(|account| !std::mem::replace(&mut account.is_pausing, true))
    }

    /// Records that the host has dropped the credit of a subscription.
    pub(super) fn paused(&mut self, id: SubscriptionId) {
        if let Some(account) = self.accounts.get_mut(&id) {
            (account.messages, account.bytes, account.is_pausing) = (0, 0, false);
            self.enqueue(id);
        }
    }

    /// Records that the host has no use for the reserved credit of a subscription.
    pub(super) fn idle(&mut self, id: SubscriptionId) {
        self.release(id, u32::MAX);
    }

    /// Returns whether the channel may have another unsettled delivery.
    pub(super) fn may_get(&self) -> bool {
        self.shared.unsettled + self.unsettled_gets < CHANNEL_UNSETTLED_MAX
    }

    /// Counts an unsettled result of `basic.get`.
    pub(super) fn got(&mut self) {
        self.unsettled_gets += 1;
    }

    /// Counts the settlement of deliveries to a consumer, or of results of `basic.get`.
    pub(super) fn settled(&mut self, consumer: Option<ConsumerId>, count: u32) {
        let Some(id) = consumer else {
            self.unsettled_gets = self.unsettled_gets.saturating_sub(count);
            return;
        };
        self.shared.unsettled = self.shared.unsettled.saturating_sub(count);
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.limit.unsettled = consumer.limit.unsettled.saturating_sub(count);
            self.on_room(id);
        }
    }

    /// Returns whether any subscription may need credit.
    pub(super) fn has_waiting(&self) -> bool {
        !self.line.is_empty() || !self.no_ack_line.is_empty()
    }

    /// Returns the next credit to send.
    pub(super) fn next_credit(&mut self) -> Option<(SubscriptionId, Credit)> {
        loop {
            let room = self.channel_room().saturating_sub(self.shared.reserved);
            let id = match self.no_ack_line.pop_front() {
                Some(id) => id,
                None if room > 0 => self.line.pop_front()?,
                None => return None,
            };
            let credit = self.grant(id, room);
            self.check_invariants();
            if let Some(credit) = credit {
                return Some((id, credit));
            }
        }
    }

    fn grant(&mut self, id: SubscriptionId, channel_room: u32) -> Option<Credit> {
        let is_channel_contended =
            self.accounts.len() > 1 && (self.shared.prefetch > 0 || channel_room < CREDIT_MESSAGES_MAX);
        let account = self.accounts.get_mut(&id)?;
        let consumer = self.consumers.get_mut(&account.consumer)?;
        assert!(
            account.is_waiting && account.reserved == 0,
            "a subscription is in line once, without a reservation"
        );
        let consumer_room = consumer.limit.unreserved();
        if !consumer.no_ack && consumer_room == 0 {
            consumer.parked.push_back(id);
            return None;
        }
        let waiting = consumer.waiting;
        consumer.waiting -= 1;
        account.is_waiting = false;
        if account.is_pausing {
            let consumer = account.consumer;
            self.unpark(consumer);
            return None;
        }
        let is_limited = consumer.limit.prefetch > 0 || consumer.limit.link_credit.is_some();
        let is_consumer_contended = is_limited && consumer.subscriptions.len() > 1;
        let is_reserved = !consumer.no_ack && (is_channel_contended || is_consumer_contended);
        let mut target = CREDIT_MESSAGES_MAX;
        if is_reserved {
            let channel_share = channel_room.div_ceil(self.line.len() as u32 + 1);
            target = target.min(channel_share).min(consumer_room.div_ceil(waiting));
            account.reserved = target;
            consumer.limit.reserved += target;
            self.shared.reserved += target;
        } else if !consumer.no_ack {
            target = target.min(channel_room).min(consumer_room);
        }
        let has_enough =
            account.messages >= target.min(CREDIT_MESSAGES_MAX / 2) && account.bytes > BYTES_MAX / 2;
        if has_enough && !is_reserved {
            return None;
        }
        let messages = target.saturating_sub(account.messages);
        let credit = Credit { messages, bytes: BYTES_MAX - account.bytes, is_reserved };
        (account.messages, account.bytes) = (account.messages + messages, BYTES_MAX);
        Some(credit)
    }

    /// Checks the totals and the lines against the accounts, in debug builds.
    fn check_invariants(&self) {
        if !cfg!(debug_assertions) || self.accounts.len() + self.consumers.len() > CHECKED_ITEMS_MAX {
            return;
        }
        let (mut channel_reserved, mut in_line) = (0, 0);
        for consumer in self.consumers.values() {
            let (mut reserved, mut waiting) = (0, 0);
            for id in &consumer.subscriptions {
                let account = &self.accounts[id];
                reserved += account.reserved;
                waiting += u32::from(account.is_waiting);
            }
            assert_eq!(
                (consumer.limit.reserved, consumer.waiting),
                (reserved, waiting),
                "a consumer's totals match its subscriptions"
            );
            channel_reserved += reserved;
            in_line += waiting as usize - consumer.parked.len();
        }
        assert_eq!(self.shared.reserved, channel_reserved, "a reservation ends with its subscription");
        let open = self.line.iter().chain(&self.no_ack_line).filter(|id| self.accounts.contains_key(id));
        assert_eq!(open.count(), in_line, "a waiting subscription is either in line or parked");
    }

    fn channel_room(&self) -> u32 {
        self.shared
            .room()
            .min(CHANNEL_UNSETTLED_MAX.saturating_sub(self.shared.unsettled + self.unsettled_gets))
    }

    /// Puts a subscription in line, unless it is waiting already or has a reservation.
    fn enqueue(&mut self, id: SubscriptionId) {
        let Some(account) = self.accounts.get_mut(&id) else { return };
        let Some(consumer) = self.consumers.get_mut(&account.consumer) else { return };
        if account.reserved == 0 && !std::mem::replace(&mut account.is_waiting, true) {
            consumer.waiting += 1;
            if consumer.no_ack { &mut self.no_ack_line } else { &mut self.line }.push_back(id);
        }
    }

    /// Ends the reservation of up to `count` messages.
    fn release(&mut self, id: SubscriptionId, count: u32) {
        let Some(account) = self.accounts.get_mut(&id).filter(|account| account.reserved > 0) else { return };
        let (count, consumer_id) = (count.min(account.reserved), account.consumer);
        account.reserved -= count;
        self.shared.reserved -= count;
        if let Some(consumer) = self.consumers.get_mut(&consumer_id) {
            consumer.limit.reserved -= count;
            self.unpark(consumer_id);
        }
    }

    /// Offers the new room of a consumer to its subscriptions. A sole subscription gets more credit before it runs out.
    fn on_room(&mut self, id: ConsumerId) {
        self.unpark(id);
        let only = self.consumers.get(&id).filter(|consumer| consumer.subscriptions.len() == 1);
        if let Some(&subscription) = only.and_then(|consumer| consumer.subscriptions.first()) {
            self.enqueue(subscription);
        }
    }

    /// Returns as many parked subscriptions to the line as the consumer has room for.
    fn unpark(&mut self, id: ConsumerId) {
        if let Some(consumer) = self.consumers.get_mut(&id) {
            let count = consumer.parked.len().min(consumer.limit.unreserved() as usize);
            self.line.extend(consumer.parked.drain(..count));
        }
    }
}

#[cfg(test)]
mod tests;
