//! Tells the controller in which topics a share group or POP group has queues, which only its coordinator knows.
//!
//! Deletion protection needs that for a protected group, and for one whose settings are about to change. The request
//! that changes them calls [`record`] first. From then on the group is *tracked*, and its coordinator records each change:
//! before it creates a share group's queues, and otherwise within [`SYNC_INTERVAL`].

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use broker_controller::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode};
use broker_metadata::records::{Record, TopicIdBytes};
use broker_metadata::version::PROTECTION;
use broker_server::context::Context;
use broker_server::operations::{self, Caller, Reply};
use broker_server::rpc::HasLeader as _;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::ErrorCode;

use super::registration::coordinator_partition;

/// The interval at which coordinators compare their tracked groups with the metadata.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits for a group's coordinator.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before an unavailable coordinator is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

broker_operations::operations! {
    "groups/topics": FindTopics => Option<Vec<TopicIdBytes>>;
}

/// Asks for the topics of the group with this ID. The response is `None` unless the shard is its coordinator.
#[derive(Serialize, Deserialize)]
struct FindTopics(String);

struct SetTopics {
    group: String,
    topics: Vec<TopicIdBytes>,
}

impl Command for SetTopics {
    type Response = ();

    fn decide(&self, _: &mut CommandContext<'_>) -> DecisionResult<()> {
        let record = Record::GroupTopics { group: self.group.clone(), topics: self.topics.clone() };
        Ok(Decision { records: vec![record], response: () })
    }
}

/// Brings the topics of some groups up to date in the metadata.
///
/// # Errors
/// Fails if a group's coordinator or the controller is unavailable.
pub async fn record(context: &Rc<Context>, groups: Vec<String>) -> Reply<()> {
    if !context.shard.with_image(|image| PROTECTION.is_open(image)) {
        return Ok(());
    }
    let mut changes = Vec::new();
    for group in groups {
        let topics = ask_coordinator(context, &group).await?;
        changes.extend(change(context, &group, topics));
        reactor::yield_if_needed().await;
    }
    commit(context, changes).await
}

/// Keeps the topics of this shard's tracked groups up to date, for the lifetime of the shard.
pub(crate) async fn run_sync(context: Rc<Context>) {
    loop {
        reactor::tick(SYNC_INTERVAL).await;
        let (image, mut changes) = (context.shard.image(), Vec::new());
        for group in image.tracked_groups() {
            changes.extend(local_topics(&context, group).and_then(|topics| change(&context, group, topics)));
            reactor::yield_if_needed().await;
        }
        drop(image);
        // After a failure, the next round finds the same changes.
        let _ = commit(&context, changes).await;
    }
}

pub(super) fn register(context: &Context) {
    context.operations.serve_peers(
        |Caller { context, .. }: Caller, FindTopics(group): FindTopics| async move {
            Ok(local_topics(&context, &group))
        },
    );
}

async fn ask_coordinator(context: &Rc<Context>, group: &str) -> Reply<Vec<TopicIdBytes>> {
    let (request, started) = (FindTopics(group.to_owned()), reactor::now());
    while started.elapsed() < QUERY_TIMEOUT {
        let Some(coordinator) = coordinator_partition(context, group) else { return Ok(Vec::new()) };
        let leader = Vec::from_iter(coordinator.leader(context).map(|leader| leader.address));
        let reply = operations::gather(context, leader, &request, QUERY_TIMEOUT).await.pop();
        if let Some((_, Ok(Some(topics)))) = reply {
            return Ok(topics);
        }
        reactor::sleep(RETRY_DELAY).await;
    }
    let text =
        format!("Cannot find the topics of group '{group:.255}', because its coordinator is unavailable.");
    Err(CommandError::new(ErrorCode::CoordinatorNotAvailable, text))
}

/// Returns the topics of a group in ascending order, if this shard is its coordinator.
fn local_topics(context: &Context, group: &str) -> Option<Vec<TopicIdBytes>> {
    let runtime = context.groups.get(coordinator_partition(context, group)?.index)?;
    let queues = runtime.with_coordinator(|groups, _| {
        groups.group_queues(group).unwrap_or_else(|_| groups.pop_queues(group))
    });
    let topics: BTreeSet<_> = queues.ok()?.by_topic().map(|(_, id, _)| id.0).collect();
    Some(Vec::from_iter(topics))
}

fn change(context: &Context, group: &str, topics: Vec<TopicIdBytes>) -> Option<SetTopics> {
    let is_current = context.shard.with_image(|image| image.topics_of_group(group) == topics);
    (!is_current).then(|| SetTopics { group: group.to_owned(), topics })
}

async fn commit(context: &Context, changes: Vec<SetTopics>) -> Reply<()> {
    if changes.is_empty() {
        return Ok(());
    }
    context.control.propose(changes, Mode::Apply).await?.into_iter().collect()
}
