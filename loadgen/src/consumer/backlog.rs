//! Builds a backlog by pausing the consumers, and notices when they have drained it.
//!
//! Every thread adds the growth of its lag to a counter, and all resume when the sum is large enough. The backlog
//! is drained when every thread has been within its share of the lag that may remain.

use reactor::Instant;

use super::Shared;
use crate::client::ClientError;

/// The lag in records that counts as drained at any `--drain-ratio`, as in the `OpenMessaging` Benchmark.
const DRAINED_LAG: u64 = 1000;

/// The team's count of the records in the backlog.
const BUILT: &str = "backlog built";
/// The team's count of the consumers whose thread has caught up.
const DRAINED: &str = "backlog drained";

/// One thread's view of the backlog.
pub(super) struct Backlog<'a> {
    shared: &'a Shared,
    /// The size of the backlog in records, summed over the groups.
    records: u64,
    phase: Phase,
    phase_started: Instant,
}

enum Phase {
    Warmup,
    Building { own_lag: u64, total: u64, grew_at: Instant },
    Draining { has_caught_up: bool },
    Drained,
}

impl<'a> Backlog<'a> {
    /// Returns `None` unless the options ask for a backlog.
    pub(super) fn new(shared: &'a Shared) -> Option<Self> {
        let args = &shared.plan.args;
        let records = args.backlog_records?.saturating_mul(args.group.groups as u64);
        Some(Self { shared, records, phase: Phase::Warmup, phase_started: shared.started })
    }

    /// Moves on to the next phase if it is due. Returns when the backlog was drained, once it is.
    pub(super) fn advance(&mut self) -> Option<Instant> {
        let (shared, now) = (self.shared, reactor::now());
        let (args, team, lag) = (&shared.plan.args, &shared.plan.team, shared.tally.lag());
        let elapsed = Some(now.since(self.phase_started));
        match &mut self.phase {
            Phase::Warmup if shared.tally.is_counting() => {
                self.enter(Phase::Building { own_lag: 0, total: 0, grew_at: now });
            }
            Phase::Warmup => {}
            Phase::Building { own_lag, total, grew_at } => {
                team.add(BUILT, lag.saturating_sub(*own_lag));
                *own_lag = lag.max(*own_lag);
                let built = team.total(BUILT);
                if built >= self.records {
                    shared.stats.borrow_mut().backlog_build = elapsed;
                    self.enter(Phase::Draining { has_caught_up: false });
                } else if built > *total {
                    (*total, *grew_at) = (built, now);
                } else if now.since(*grew_at) > args.target.timeout() {
                    let message = format!(
                        "the backlog stopped growing at {built} of {} records; it needs a producer that keeps running",
                        self.records
                    );
                    shared.fail(ClientError::Usage(message));
                }
            }
            Phase::Draining { has_caught_up } => {
                let remaining = (((1.0 - args.drain_ratio) * self.records as f64) as u64).max(DRAINED_LAG);
                if !*has_caught_up && lag <= remaining / shared.all_consumers * shared.own_consumers {
                    *has_caught_up = true;
                    team.add(DRAINED, shared.own_consumers);
                }
                if team.total(DRAINED) >= shared.all_consumers {
                    shared.stats.borrow_mut().backlog_drain = elapsed;
                    self.enter(Phase::Drained);
                }
            }
            Phase::Drained => return Some(self.phase_started),
        }
        None
    }

    fn enter(&mut self, phase: Phase) {
        self.shared.is_paused.set(matches!(phase, Phase::Building { .. }));
        self.shared.changed.notify_all();
        (self.phase, self.phase_started) = (phase, reactor::now());
    }
}
