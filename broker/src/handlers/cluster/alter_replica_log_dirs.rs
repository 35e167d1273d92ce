//! `AlterReplicaLogDirs` (KIP-113). A node has one data folder: a replica is there already, and no other folder is known.

use std::path::Path;
use std::rc::Rc;

use wire::kafka::ErrorCode;
use wire::kafka::alter_replica_log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
};

use crate::handlers::response::{Response, answer_long};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::view::{AskedPartition, Operation, TopicRef};

/// Answers an `AlterReplicaLogDirs` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: AlterReplicaLogDirsRequest,
) -> Result<Response, Refusal> {
    let _long = request.long_turn(context, request.frame_bytes / limits::THING_NAMED_BYTES).await?;
    let own = context.config.whole_data_dir();
    let mut results = Vec::new();
    for dir in body.dirs {
        let is_own = Path::new(dir.path.as_str()) == own;
        for topic in dir.topics {
            let outcome = |index: &i32| {
                let asked = AskedPartition {
                    topic: TopicRef::Name(&topic.name),
                    index: *index,
                    operation: Operation::Describe,
                };
                let code = if is_own { presence(context, asked) } else { ErrorCode::LogDirNotFound };
                AlterReplicaLogDirPartitionResult { partition_index: *index, error_code: code.code() }
            };
            let partitions = paced::collect(topic.partitions.iter().map(outcome)).await;
            if !partitions.is_empty() {
                results.push(AlterReplicaLogDirTopicResult { topic_name: topic.name, partitions });
            }
            reactor::give_way().await;
        }
        reactor::give_way().await;
    }
    answer_long(context, request, AlterReplicaLogDirsResponse { results, ..Default::default() }).await
}

/// Whether the broker that is asked has a replica.
fn presence(context: &Context, asked: AskedPartition<'_>) -> ErrorCode {
    let image = context.shard.image();
    match image.seen_by_operator().find_partition(asked) {
        Ok((_, partition)) => match partition.replica_on(image.local_node()) {
            Some(replica) if context.answers_for(image.shard_of(replica)) => ErrorCode::None,
            _ => ErrorCode::ReplicaNotAvailable,
        },
        Err(denied) => denied.code,
    }
}
