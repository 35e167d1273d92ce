//! Estimates for how long the client of a connection may still send requests to this node.
//!
//! A client does not close its old connection when its routes change, but it sends its heartbeats only to its current
//! broker. An overdue heartbeat therefore shows that both the client and its group memberships have moved.

use std::cell::Cell;
use std::time::Duration;

use reactor::Instant;
use wire_rocketmq::request_code;

use crate::limits::DRAIN_QUIET_TIME;

/// The time until which a stopping node must keep serving one connection.
pub(crate) struct Reliance {
    /// The client's interval between heartbeats and between route refreshes, plus a margin.
    interval: Duration,
    until: Cell<Option<Instant>>,
    has_heartbeats: Cell<bool>,
}

impl Reliance {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, until: Cell::new(None), has_heartbeats: Cell::new(false) }
    }

    /// Returns whether the client may still use this node as its broker.
    pub(crate) fn is_active(&self, now: Instant) -> bool {
        self.until.get().is_some_and(|until| now < until)
    }

    pub(crate) fn on_request(&self, code: i32, now: Instant) {
        match code {
            // These count only if their response names this node.
            request_code::GET_ROUTEINFO_BY_TOPIC | request_code::GET_BROKER_CLUSTER_INFO => {}
            request_code::HEART_BEAT => {
                self.has_heartbeats.set(true);
                self.extend(now + self.interval);
            }
            _ if self.has_heartbeats.get() => self.extend(now + DRAIN_QUIET_TIME.min(self.interval)),
            // Apache's proxy and the VIP channel have connections without heartbeats.
            _ => self.extend(now + self.interval),
        }
    }

    /// Records that the client has received this node's address.
    pub(crate) fn on_named(&self, now: Instant) {
        self.extend(now + self.interval);
    }

    fn extend(&self, until: Instant) {
        self.until.set(self.until.get().max(Some(until)));
    }
}

#[cfg(test)]
mod tests {
    use request_code::{GET_ROUTEINFO_BY_TOPIC, HEART_BEAT, SEND_MESSAGE};

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_ns(0) + Duration::from_secs(seconds)
    }

    fn after(requests: &[(i32, u64)]) -> Reliance {
        let reliance = Reliance::new(Duration::from_secs(35));
        for &(code, seconds) in requests {
            reliance.on_request(code, at(seconds));
        }
        reliance
    }

    fn end(reliance: &Reliance) -> Option<u64> {
        (0..100).find(|&seconds| !reliance.is_active(at(seconds)))
    }

    #[test]
    fn client_has_left_once_its_heartbeat_is_overdue_and_it_is_quiet() {
        assert_eq!(end(&after(&[(HEART_BEAT, 1), (SEND_MESSAGE, 30)])), Some(36));
        assert_eq!(end(&after(&[(HEART_BEAT, 1), (SEND_MESSAGE, 40)])), Some(43));
        assert_eq!(end(&after(&[(HEART_BEAT, 1), (HEART_BEAT, 31)])), Some(66));
    }

    #[test]
    fn client_without_heartbeats_has_left_after_a_silent_interval() {
        assert_eq!(end(&after(&[(SEND_MESSAGE, 20)])), Some(55));
    }

    #[test]
    fn route_counts_only_if_it_names_this_node() {
        let reliance = after(&[(GET_ROUTEINFO_BY_TOPIC, 1)]);
        assert_eq!(end(&reliance), Some(0));
        reliance.on_named(at(1));
        assert_eq!(end(&reliance), Some(36));
    }
}
