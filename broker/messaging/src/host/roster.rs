//! The record from which the next host of a queue learns whom to wait for.
//!
//! The *roster* is stored with the queue's state. A gateway is committed to it before its first subscription is
//! confirmed, so every message that was ever delivered is known to the stored state or to a gateway in the roster.
//! Deliveries therefore need no write.

use std::collections::BTreeMap;

use broker_config::ids::ShardAddress;
use reactor::Instant;
use rkyv::{Archive, Deserialize, Serialize};

use crate::consume::protocol::{ProcessId, SubscriptionId};
use crate::limits::ROSTER_LINGER;

/// The stored roster. Its layout is part of the data format.
#[derive(Archive, Serialize, Deserialize, Debug, Default)]
pub(super) struct Roster {
    /// The gateways that may hold messages or uncommitted settlements.
    pub(super) gateways: Vec<Gateway>,
    /// The exclusive consumer, or the candidates for the single active consumer from the oldest to the newest.
    pub(super) sole_consumers: Vec<SoleConsumer>,
    /// The messages below this offset may have been delivered by a gateway that has failed.
    pub(super) uncertain_end: i64,
    /// Whether the host was waiting for the lease of a sole consumer to expire.
    pub(super) is_suspended: bool,
    /// Whether the queue is auto-delete and has had a consumer.
    pub(super) has_had_consumer: bool,
}

/// One run of a shard that has subscriptions.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gateway {
    pub(super) address: ShardAddress,
    pub(super) process: ProcessId,
}

/// A consumer that must never work at the same time as another consumer of its queue.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub(super) struct SoleConsumer {
    pub(super) gateway: Gateway,
    pub(super) subscription: SubscriptionId,
    /// Whether it is active, or about to take over from the active one.
    pub(super) is_elected: bool,
}

/// The gateways of a running host, and the progress of writing its roster.
#[derive(Default)]
pub(super) struct RosterTracker {
    /// For each gateway, the number of its subscriptions and the time at which it is removed if that is zero. A client
    /// that polls with `basic.get` would otherwise cause two writes for each call.
    gateways: BTreeMap<Gateway, (usize, Instant)>,
    /// No gateway is due for removal before this time.
    pub(super) next_removal: Option<Instant>,
    /// The number of changes to the roster.
    pub(super) version: u64,
    /// The last version that was passed to the store.
    pub(super) saved_version: u64,
    pub(super) committed_version: u64,
}

impl RosterTracker {
    pub(super) fn gateways(&self) -> Vec<Gateway> {
        self.gateways.keys().copied().collect()
    }

    pub(super) fn mark_changed(&mut self) {
        self.version += 1;
    }

    pub(super) fn is_saved(&self) -> bool {
        self.saved_version == self.version
    }

    pub(super) fn add_subscription(&mut self, gateway: Gateway) {
        if !self.gateways.contains_key(&gateway) {
            self.mark_changed();
        }
        self.gateways.entry(gateway).or_default().0 += 1;
    }

    pub(super) fn remove_subscription(&mut self, gateway: Gateway, now: Instant) {
        let Some((count, due)) = self.gateways.get_mut(&gateway) else {
            unreachable!("the gateway of every subscription is in the roster")
        };
        (*count, *due) = (*count - 1, now + ROSTER_LINGER);
        self.next_removal.get_or_insert(*due);
    }

    /// Removes the gateways without subscriptions that `is_done` selects. It is also given their time of removal.
    pub(super) fn remove_idle(&mut self, is_done: impl Fn(Gateway, Instant) -> bool) {
        let count = self.gateways.len();
        self.gateways.retain(|gateway, (subscriptions, due)| *subscriptions > 0 || !is_done(*gateway, *due));
        if self.gateways.len() < count {
            self.mark_changed();
        }
        self.next_removal =
            self.gateways.values().filter(|(count, _)| *count == 0).map(|(_, due)| *due).min();
    }
}

#[cfg(test)]
mod tests {
    use broker_config::ids::{NodeId, ShardId};

    use super::*;

    #[test]
    fn polling_gateway_changes_the_roster_only_when_it_starts_and_stops() {
        let gateway = Gateway { address: ShardAddress::new(NodeId(1), ShardId(0)), process: ProcessId(7) };
        let (mut tracker, mut now) = (RosterTracker::default(), Instant::default());
        for _ in 0..5 {
            tracker.add_subscription(gateway);
            tracker.remove_idle(|_, _| true);
            tracker.remove_subscription(gateway, now);
            now = now + ROSTER_LINGER / 2;
            tracker.remove_idle(|_, due| due <= now);
        }
        assert_eq!((tracker.version, tracker.next_removal), (1, Some(now + ROSTER_LINGER / 2)));
        tracker.remove_idle(|_, due| due <= now + ROSTER_LINGER);
        assert_eq!((tracker.version, tracker.gateways(), tracker.next_removal), (2, vec![], None));
    }

    #[test]
    fn roster_keeps_its_format() {
        let gateway = Gateway { address: ShardAddress::new(NodeId(1), ShardId(2)), process: ProcessId(3) };
        let roster = Roster {
            gateways: vec![gateway],
            sole_consumers: vec![SoleConsumer { gateway, subscription: SubscriptionId(4), is_elected: true }],
            uncertain_end: 5,
            is_suspended: false,
            has_had_consumer: true,
        };
        golden::assert_bytes!("roster", [golden::archive(&roster)]);
    }
}
