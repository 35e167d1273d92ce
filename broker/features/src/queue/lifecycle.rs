//! Sends the commands with which group coordinators create and delete queues, until they succeed.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_coordinator::runtime::QueueJob;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::queues::QueueCommand;
use futures_util::{StreamExt as _, stream};
use reactor::Priority;
use reactor::sync::Semaphore;
use tracing::warn;
use wire::kafka::ErrorCode;

use super::{commands, group_topics};

/// The maximum number of commands that the coordinators of one shard have in flight.
const COMMANDS_PER_SHARD: u64 = 1_024;
/// The maximum number of commands that one job has in flight.
const COMMANDS_PER_JOB: usize = 256;
/// How long a result waits for others, so that the coordinator can record them together.
const REPORT_DELAY: Duration = Duration::from_millis(50);
/// The first and the longest delay before failed commands are sent again.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];
/// The interval at which a job that keeps failing is logged.
const STUCK_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the queue jobs of this shard's group coordinators for the lifetime of the shard.
pub(crate) async fn run_jobs(context: Rc<Context>) {
    let permits = Rc::new(Semaphore::new(COMMANDS_PER_SHARD));
    while let Some(job) = context.groups.next_queue_job().await {
        reactor::spawn(
            Priority::Latency,
            "queue-job",
            run_job(Rc::clone(&context), job, Rc::clone(&permits)),
        )
        .detach();
        reactor::yield_if_needed().await;
    }
}

async fn run_job(context: Rc<Context>, job: QueueJob, permits: Rc<Semaphore>) {
    let ([mut delay, delay_max], mut logged_at) = (RETRY_DELAYS, reactor::now());
    while let Some(commands) = job.next_commands().await {
        if context.shard.with_image(|image| image.is_group_tracked(job.group())) {
            // Consumers must not depend on the controller, so a failure is left to the periodic comparison.
            let _ = Box::pin(group_topics::record(&context, vec![job.group().to_string()])).await;
        }
        let Err((partition, code)) = Box::pin(attempt(&context, &job, commands, &permits)).await else {
            continue;
        };
        if logged_at.elapsed() >= STUCK_LOG_INTERVAL && context.shard.log_limiter.allows() {
            logged_at = reactor::now();
            let topic = context.shard.image().topic_by_id(&partition.topic).map(|topic| topic.name.clone());
            let (group, topic, partition) = (job.group(), topic.unwrap_or_default(), partition.index);
            warn!(%group, %topic, partition, ?code, "cannot create or delete a queue of a share group; retrying");
        }
        reactor::sleep(delay).await;
        delay = (2 * delay).min(delay_max);
    }
}

/// Sends each command once, and reports those that succeed. Returns one of the failures, if there are any.
///
/// Each command is a call of its own, so that a partition that does not respond delays no other.
async fn attempt(
    context: &Rc<Context>,
    job: &QueueJob,
    commands: Vec<(PartitionId, QueueCommand)>,
    permits: &Semaphore,
) -> Result<(), (PartitionId, ErrorCode)> {
    let send = async |command: (PartitionId, QueueCommand)| {
        let _permit = permits.acquire(1).await;
        (command, Box::pin(commands::execute(context, job.group(), &[command])).await.remove(0))
    };
    let mut results = pin!(stream::iter(commands).map(send).buffer_unordered(COMMANDS_PER_JOB).fuse());
    let mut outcome = Ok(());
    while let Some(first) = results.next().await {
        let (mut next, mut succeeded) = (Some(first), Vec::new());
        let deadline = reactor::now() + REPORT_DELAY;
        while let Some((command, result)) = next {
            match result {
                Ok(_) => succeeded.push(command),
                Err(code) => outcome = Err((command.0, code)),
            }
            reactor::yield_if_needed().await;
            let time_left = deadline.since(reactor::now());
            next = reactor::timeout(time_left, results.next()).await.ok().flatten();
        }
        job.report(&succeeded);
    }
    outcome
}
