//! `corelane amqp shovel`: moves the messages of queues from one AMQP broker to another.
//!
//! A message is acknowledged at the source only after the target has confirmed it. The source queue is therefore the
//! only state, and running the command again resumes it.
//!
//! `inventory` lists the queues. Each is then drained by a `mover`, which has a thread and two connections.

pub mod args;
mod connection;
mod delivery_limit;
mod endpoint;
mod inventory;
mod limits;
mod mover;
mod report;
mod target;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use broker_client::args::ServerArgs;
use broker_client::error::CliError;
use broker_client::retry::RETRY_TIMEOUT;
use broker_client::{interrupt, progress};
use wire::amqp::method::{Method, QueueDeclare};

use self::args::ShovelArgs;
use self::connection::{Connection, Failure};
use self::endpoint::Endpoint;
use self::limits::{FOLLOWED_QUEUES_MAX, PARALLEL_QUEUES, POLL_INTERVAL};
use self::mover::Plan;
use self::report::{Queue, Reporter, State};

/// Runs the command. `vhost` is the value of `--vhost`, and `server` has the default credentials for the target.
pub fn run(args: &ShovelArgs, vhost: Option<&str>, server: &ServerArgs) -> Result<(), CliError> {
    interrupt::install()?;
    progress::start();
    let plan = Plan {
        source: Endpoint::source(args, vhost)?,
        target: Endpoint::target(args, server)?,
        prefetch: args.prefetch,
        follows: args.follow,
        timeout: args.timeout.map(Duration::from_millis).or((!args.follow).then_some(RETRY_TIMEOUT)),
    };
    if plan.source.vhost.is_none() && plan.target.vhost.is_some() {
        return Err(CliError::Usage(
            "--to names one virtual host, so select one of the source with --vhost".to_owned(),
        ));
    }
    let queues = inventory::list(&plan.source, args)?;
    let movable =
        || queues.iter().filter(|queue| matches!(queue.status().state, State::Unfinished | State::Drained));
    if args.follow && movable().count() > FOLLOWED_QUEUES_MAX {
        return Err(CliError::Usage(format!(
            "one command can follow {FOLLOWED_QUEUES_MAX} queues, but {} are selected; divide them among several",
            movable().count()
        )));
    }
    for vhost in movable().map(|queue| &queue.vhost).collect::<BTreeSet<_>>() {
        check_brokers(&plan, vhost)?;
    }

    // A queue can dead-letter into another that is already drained, so the last pass must find all of them empty.
    let mut reporter = Reporter::new(&queues);
    loop {
        let moved = reporter.moved();
        run_pass(&plan, &movable().collect::<Vec<_>>(), &mut reporter);
        if reporter.moved() == moved || interrupt::is_interrupted() {
            return reporter.finish();
        }
    }
}

/// Drains each queue once, and reports the progress meanwhile.
fn run_pass(plan: &Plan, queues: &[&Queue], reporter: &mut Reporter<'_>) {
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(queue) = queues.get(next.fetch_add(1, Ordering::Relaxed))
            && !interrupt::is_interrupted()
        {
            mover::run(plan, queue);
        }
    };
    let threads = if plan.follows { queues.len() } else { PARALLEL_QUEUES };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        while !workers.iter().all(thread::ScopedJoinHandle::is_finished) {
            thread::sleep(POLL_INTERVAL);
            reporter.update();
        }
    });
}

/// Checks that both brokers accept a connection, and that they are not the same, which would move messages in a circle.
fn check_brokers(plan: &Plan, vhost: &str) -> Result<(), Failure> {
    let mut source = Connection::open(&plan.source, vhost)?;
    let mut target = Connection::open(&plan.target, vhost)?;
    let is_other_vhost = plan.target.vhost.as_ref().is_some_and(|other| other != vhost);
    if is_other_vhost || target::has_extension(&source) != target::has_extension(&target) {
        return Ok(());
    }
    // Addresses and cluster names can mislead, but only the same broker knows a queue with a random name.
    let probe = source.call(QueueDeclare { exclusive: true, ..Default::default() }.into())?;
    let Method::QueueDeclareOk(probe) = probe else { return Err(source.unexpected(&probe)) };
    match target.inspect(&probe.queue) {
        Err(Failure::NoQueue(_)) => Ok(()),
        Ok(_) | Err(Failure::Exclusive(_)) => Err(Failure::Permanent(format!(
            "--from and --to are the same broker and virtual host, '{vhost}'"
        ))),
        Err(failure) => Err(failure),
    }
}
