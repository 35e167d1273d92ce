//! `AlterReplicaLogDirs` (KIP-113). Replicas are never moved while the node runs, so a request succeeds only
//! for the directory that a replica is already in.

use std::path::Path;
use std::rc::Rc;

use broker_config::absolute_path;
use broker_metadata::view::{Operation, PartitionAccess, TopicRef};
use wire::kafka::ErrorCode;
use wire::kafka::alter_replica_log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
};

use crate::handlers::brokers::AsBroker as _;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Handles an `AlterReplicaLogDirs` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: AlterReplicaLogDirsRequest,
) -> Result<Response, RequestError> {
    let data_dirs: Vec<_> = context.config.data_dirs().iter().map(|dir| absolute_path(dir)).collect();
    let mut results = Vec::new();
    for dir in body.dirs {
        let disk = data_dirs.iter().position(|data_dir| Path::new(dir.path.as_str()) == data_dir);
        for topic in dir.topics {
            let outcome = |index: &i32| {
                let requested = PartitionAccess {
                    topic: TopicRef::Name(&topic.name),
                    index: *index,
                    operation: Operation::Describe,
                };
                let code = disk
                    .map_or(ErrorCode::LogDirNotFound, |disk| check_local_replica(context, requested, disk));
                AlterReplicaLogDirPartitionResult { partition_index: *index, error_code: code.code() }
            };
            let partitions = yielding::collect(topic.partitions.iter().map(outcome)).await;
            if !partitions.is_empty() {
                results.push(AlterReplicaLogDirTopicResult { topic_name: topic.name, partitions });
            }
            reactor::yield_if_needed().await;
        }
        reactor::yield_if_needed().await;
    }
    respond_yielding(request, AlterReplicaLogDirsResponse { results, ..Default::default() }).await
}

/// Returns `ErrorCode::None` if this broker has a replica of the partition on `disk`, or else the error to report.
fn check_local_replica(context: &Context, requested: PartitionAccess<'_>, disk: usize) -> ErrorCode {
    let image = context.shard.image();
    match image.operator_view().find_partition(requested) {
        Ok((_, partition)) => match partition.replica_on(image.local_node()) {
            Some(replica) if context.can_serve(image.shard_of(replica)) => {
                if context.config.disk_of(image.shard_of(replica)) == disk {
                    ErrorCode::None
                } else {
                    ErrorCode::PolicyViolation
                }
            }
            _ => ErrorCode::ReplicaNotAvailable,
        },
        Err(denied) => denied.code,
    }
}
