//! Runs each workload with constant moves and without faults, on one node and on three.
//!
//! Clients retry, so a run with faults cannot show whether a move disturbs them. Here, a run fails on any error,
//! disconnect, duplicate, reordering or redelivery that a client notices, and on any pause above [`PAUSE_MAX`].
//!
//! * `FAULT_FREE_SEEDS=50 cargo test --profile sim -p broker --test sim moves_disturb_no_client` runs that many seeds
//!   of each workload, starting at `SIM_FROM`. `SCENARIO` selects a workload by its index.
//! * With `MOVES=0`, the same runs show whether a failure has another cause.

mod kafka;

use std::fmt;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use reactor::injected_bugs::InjectedBug;
use reactor::{Instant, sleep};
use wire::kafka::{ApiKey, ErrorCode, Request};

use super::clients::Shared;
use super::harness::{self, Scenario};
use super::{amqp, hidden_records, mqtt, queues, rocketmq};
use crate::env_number;
use crate::mover::{self, Moves};

/// Each workload, with the injected bugs that it detects.
pub(crate) const SCENARIOS: [(Scenario, &[InjectedBug]); 7] = [
    (
        kafka::run,
        &[
            InjectedBug::MoveSkipsGate,
            InjectedBug::MoveOpensOnTarget,
            InjectedBug::MoveFailsLateWaiter,
            InjectedBug::MovedFollowerKeepsStream,
        ],
    ),
    (queues::run_fault_free, &[InjectedBug::MoveReloadsQueues]),
    (hidden_records::run_fault_free, &[InjectedBug::MoveForgetsMessageIds, InjectedBug::MoveOmitsDueTimers]),
    (amqp::run_fault_free, &[InjectedBug::MoveInterruptsForwarding]),
    (mqtt::run_fault_free, &[]),
    (rocketmq::run_fault_free, &[]),
    (amqp::transfers::run_fault_free, &[]),
];

/// The longest time that a request or a delivery may take. It is below the backoffs of replication and of queue hosts.
const PAUSE_MAX: Duration = Duration::from_millis(80);
/// The time in which clients connect, and internal topics are created.
const WARM_UP: Duration = Duration::from_secs(2);
const DURATION: Duration = Duration::from_secs(4);
/// The number of moves that must complete after the warm-up.
const MOVES_MIN: u64 = 10;

impl Shared {
    /// Returns a client that moves partitions on all nodes until the run drains, if the run has moves.
    pub(super) fn mover(&self, moves: Moves) -> Option<LocalBoxFuture<'static, ()>> {
        let shared = self.clone();
        let is_over = move || shared.ledger.borrow().is_draining;
        moves.is_on().then(|| moves.run(self.addresses.clone(), is_over).boxed_local())
    }

    /// Lets the clients warm up, and then fails the run on everything that they [notice](Self::notice).
    pub(super) async fn run_without_faults(&self) {
        sleep(WARM_UP).await;
        let before = mover::times_reached(mover::COMPLETED);
        self.ledger.borrow_mut().fault_free_since = Some(reactor::now());
        sleep(DURATION).await;
        self.ledger.borrow_mut().fault_free_since = None;
        let completed = mover::times_reached(mover::COMPLETED) - before;
        let is_enough = completed >= MOVES_MIN || env_number("MOVES") == Some(0);
        assert!(is_enough, "seed {}: only {completed} moves have completed", self.seed);
    }

    /// Reports something that only a fault can excuse.
    pub(super) fn notice(&self, event: fmt::Arguments<'_>) {
        let is_excused = self.ledger.borrow().fault_free_since.is_none();
        assert!(is_excused, "seed {}: without a fault, {event} at {:?}", self.seed, reactor::now());
    }

    /// Reports the error code of a response, unless it is 0.
    pub(super) fn notice_error(&self, api: ApiKey, code: i16) {
        if code != 0 {
            self.notice(format_args!("{api:?} has failed with {:?}", ErrorCode::from_code(code)));
        }
    }

    /// Reports the end of a request that was sent at `sent`.
    pub(super) fn notice_response<R: Request>(&self, sent: Instant, has_arrived: bool) {
        if !has_arrived {
            self.notice(format_args!("{:?} got no response", R::API_KEY));
        } else if R::API_KEY == ApiKey::Produce || R::API_KEY == ApiKey::ListOffsets {
            self.notice_delay(&format!("{:?}", R::API_KEY), sent);
        }
    }

    /// Reports that `what`, which waits for no other client, began at `started` and has just ended.
    pub(super) fn notice_delay(&self, what: &str, started: Instant) {
        let is_checked = self.ledger.borrow().fault_free_since.is_some_and(|since| since <= started);
        if is_checked && started.elapsed() > PAUSE_MAX {
            self.notice(format_args!("{what} has taken {:?}", started.elapsed()));
        }
    }
}

#[test]
fn moves_disturb_no_client() {
    harness::run_scenarios("FAULT_FREE_SEEDS", &SCENARIOS);
}
