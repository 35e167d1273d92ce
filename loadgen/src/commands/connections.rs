//! `loadgen connections`: holds many idle connections, optionally closing and reopening them.
//!
//! A connection counts as open once the broker has responded to its first request. Open connections are
//! checked periodically, and those that the broker has closed count as lost.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use reactor::{Instant, Priority};

use super::per_second;
use crate::args::ConnectionsArgs;
use crate::arrivals::ArrivalPattern;
use crate::client::{ClientError, ConnectConfig, Connection};
use crate::limits::CONCURRENT_CONNECTS_MAX;
use crate::part::{Context, UsageMeter};
use crate::report::{Latency, Report, WorkTotals};
use crate::tally::{Goal, Tally};
use crate::threads;

const CONNECT: &str = "connect";

#[derive(Clone)]
struct Plan {
    connect_config: ConnectConfig,
    hold_time: Duration,
    rate: f64,
    churn: f64,
    threads: usize,
    seed: u64,
}

/// A thread's index and the number of connections it holds.
#[derive(Clone, Copy)]
struct ConnectionAssignment {
    thread: usize,
    count: usize,
}

/// The results of one thread.
#[derive(Clone, Copy, Debug, Default)]
struct ConnectionStats {
    opened: u64,
    failed: u64,
    lost: u64,
    churned: u64,
    max_open: u64,
    /// Time taken to open the initial connections.
    ramp_up_time: Duration,
}

pub(super) fn run(args: &ConnectionsArgs, context: &Context) -> Result<Report, ClientError> {
    let threads = args.cluster.threads.min(args.count);
    let plan = Plan {
        connect_config: args.cluster.connect_config()?,
        hold_time: Duration::from_secs_f64(args.seconds),
        rate: args.rate / threads as f64,
        churn: args.churn,
        threads,
        seed: context.seed,
    };
    let assignment = |thread| ConnectionAssignment {
        thread,
        count: args.count / threads + usize::from(thread < args.count % threads),
    };
    let meter = UsageMeter::start(context)?;
    context.link.begin(Goal { records: None, seconds: (args.rate == 0.0).then_some(args.seconds) });
    let assignments = (0..threads).map(assignment).collect();
    let (results, totals) =
        threads::run(assignments, &args.cluster.pin, &context.link, |assignment, tally| {
            run_worker(assignment, tally, plan)
        })?;
    let mut all = ConnectionStats::default();
    for thread in results {
        all.opened += thread.opened;
        all.failed += thread.failed;
        all.lost += thread.lost;
        all.churned += thread.churned;
        all.max_open += thread.max_open;
        all.ramp_up_time = all.ramp_up_time.max(thread.ramp_up_time);
    }

    let mut report = Report::new();
    report.put("threads", threads);
    report.put("connections_wanted", args.count);
    report.put("connections_open_max", all.max_open);
    report.put("opened", all.opened);
    report.put("failed", all.failed);
    report.put("lost", all.lost);
    report.put("churned", all.churned);
    report.put("opening_seconds", all.ramp_up_time.as_secs_f64());
    report.put("opened_per_s_at_first", per_second(all.opened - all.churned, all.ramp_up_time.as_secs_f64()));
    let histogram = totals.latencies.get(CONNECT);
    let to = "the response to the first request";
    let from = if args.churn > 0.0 || args.rate > 0.0 { "intended time" } else { "sending" };
    report.put_latency(Latency { name: CONNECT, from, to, histogram });
    meter.stop(&mut report, WorkTotals { requests: all.opened, ..WorkTotals::default() })?;
    if all.failed + all.lost > 0 {
        report.fail(format!("{} connections could not be opened, {} were lost", all.failed, all.lost));
    }
    Ok(report)
}

async fn run_worker(
    assignment: ConnectionAssignment,
    tally: Rc<Tally>,
    plan: Plan,
) -> Result<ConnectionStats, ClientError> {
    let started = reactor::now();
    let mut stats = ConnectionStats::default();
    let mut connections = VecDeque::new();
    let pattern = ArrivalPattern::new(None, plan.rate).map_err(ClientError::Usage)?;
    let mut arrivals = pattern.map(|pattern| pattern.start(started, (0, 1), plan.seed));
    while connections.len() + (stats.failed as usize) < assignment.count && !tally.is_stopping() {
        let batch_size =
            (assignment.count - connections.len() - stats.failed as usize).min(CONCURRENT_CONNECTS_MAX);
        match arrivals.as_mut().map(|arrivals| (arrivals.next_due(), arrivals.take(reactor::now()))) {
            None => {
                let opening: Vec<_> = (0..batch_size)
                    .map(|_| {
                        reactor::spawn(
                            Priority::Latency,
                            "connect",
                            open(plan.connect_config.clone(), reactor::now()),
                        )
                    })
                    .collect();
                for task in opening {
                    record_attempt(task.await, &mut connections, &mut stats, &tally);
                }
            }
            Some((_, Some(intended))) => {
                record_attempt(
                    open(plan.connect_config.clone(), intended).await,
                    &mut connections,
                    &mut stats,
                    &tally,
                );
            }
            Some((next, None)) => tally.sleep_until(next.unwrap_or_else(reactor::now)).await,
        }
    }
    stats.ramp_up_time = started.elapsed();
    stats.max_open = connections.len() as u64;
    hold(assignment, &plan, &tally, &mut connections, &mut stats).await?;
    Ok(stats)
}

/// Holds the connections for the configured time, replacing them at the churn rate.
async fn hold(
    assignment: ConnectionAssignment,
    plan: &Plan,
    tally: &Tally,
    connections: &mut VecDeque<Connection>,
    stats: &mut ConnectionStats,
) -> Result<(), ClientError> {
    /// How often to check for connections that the broker has closed.
    const CHECK_INTERVAL: Duration = Duration::from_millis(500);
    let started = reactor::now();
    let end = started + plan.hold_time;
    let pattern = ArrivalPattern::new(None, plan.churn).map_err(ClientError::Usage)?;
    let mut schedule =
        pattern.map(|pattern| pattern.start(started, (assignment.thread, plan.threads), plan.seed));
    let mut last_check = started;
    while reactor::now() < end && !tally.is_stopping() {
        let now = reactor::now();
        if now.since(last_check) >= CHECK_INTERVAL {
            last_check = now;
            let before = connections.len();
            connections.retain(|connection| !connection.is_closed());
            for _ in connections.len()..before {
                stats.lost += 1;
                tally.count_error();
            }
        }
        let next = (last_check + CHECK_INTERVAL).min(end);
        let Some(arrivals) = &mut schedule else {
            tally.sleep_until(next).await;
            continue;
        };
        if let Some(intended) = arrivals.take(now) {
            drop(connections.pop_front());
            let before = stats.opened;
            record_attempt(open(plan.connect_config.clone(), intended).await, connections, stats, tally);
            stats.churned += stats.opened - before;
        } else {
            tally.sleep_until(arrivals.next_due().map_or(next, |due| due.min(next))).await;
        }
    }
    Ok(())
}

/// Opens a connection and returns it with the latency measured from `latency_start`.
async fn open(
    connect_config: ConnectConfig,
    intended: Instant,
) -> Result<(Connection, Duration), ClientError> {
    let connection = Connection::open(&connect_config.bootstrap, &connect_config.security).await?;
    Ok((connection, intended.elapsed()))
}

/// Records the outcome of a connection attempt and keeps the connection if it succeeded.
fn record_attempt(
    opened: Result<(Connection, Duration), ClientError>,
    connections: &mut VecDeque<Connection>,
    stats: &mut ConnectionStats,
    tally: &Tally,
) {
    if let Ok((connection, latency)) = opened {
        stats.opened += 1;
        tally.count_request();
        tally.record(CONNECT, latency, 1);
        connections.push_back(connection);
    } else {
        stats.failed += 1;
        tally.count_error();
    }
}
