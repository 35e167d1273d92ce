//! Aims faults at the nodes that own queues, store their state or receive their dead letters.

use std::rc::Rc;

use broker_features::queue::commands;
use broker_node::start::simulated;
use broker_server::context::Context;
use broker_shard::queues::{QueueCommand, QueueStamp, QueueStats};

use super::super::clients::TOPIC;
use super::super::fault_injector::{FaultProfile, Faults};
use super::super::inspect::partition_id;
use super::super::test_cluster::SECOND;
use super::DEAD_LETTER_TOPIC;
use super::owners::STATE_TOPIC;
use super::plan::{GroupPlan, Plan};

pub(super) fn profile(plan: &Plan) -> FaultProfile {
    FaultProfile {
        name: "queue faults",
        topics: &[TOPIC, TOPIC, STATE_TOPIC, DEAD_LETTER_TOPIC, "__consumer_offsets"],
        allows_unclean: plan.allows_unclean,
        special_fault: |faults, _| Box::pin(repeat_old_command(faults)),
    }
}

/// Delivers a command from before the first group's queues were created, as a deposed group coordinator might.
pub(super) async fn repeat_old_command(faults: &Faults) {
    let stamp = QueueStamp { epoch: -1, offset: 0 };
    let command = *faults.random.pick(&[QueueCommand::Delete(stamp), QueueCommand::Reset(stamp, 0)]);
    execute(GroupPlan::plain().name, command).await;
}

/// Runs a command on a group's queue of the first partition, without its group coordinator. Returns the state of
/// the queue, or `None` if it has none or the command fails.
pub(super) async fn execute(group: &'static str, command: QueueCommand) -> Option<QueueStats> {
    let partition = partition_id(TOPIC, 0)?;
    let run = move |context| async move { commands::execute(&context, group, &[(partition, command)]).await };
    on_shard(|_| true, run).await?.pop()?.ok()?
}

/// Runs `work` on a shard that matches `is_wanted`. The mesh is the only way to start a task there, so this
/// returns `None` if its node has no second shard, and also if that node does not respond.
pub(super) async fn on_shard<T: Send + 'static, Work: Future<Output = T> + 'static>(
    is_wanted: impl Fn(&Context) -> bool,
    work: impl FnOnce(Rc<Context>) -> Work + Send + 'static,
) -> Option<T> {
    let (contexts, node) = (simulated::contexts(), |context: &Context| context.config.listeners[0].address);
    let target = contexts.iter().find(|context| is_wanted(context))?;
    let neighbor = contexts.iter().find(|other| node(other) == node(target) && !Rc::ptr_eq(other, target))?;
    reactor::timeout(SECOND, neighbor.on_shard_uncounted(target.shard.index, work)).await.ok()?.ok()
}
