//! `DescribeLogDirs` (KIP-113): reports the size of each partition, collected from every shard of the broker.
//!
//! One of several disks that is offline is reported as in Kafka: with `KAFKA_STORAGE_ERROR` and nothing else.
//!
//! If a disk is full or has failed, so that appends are rejected, the data directory is reported with
//! `KAFKA_STORAGE_ERROR`, like an offline log directory in Kafka. The following are reported with the same
//! error, each as a log directory of its own:
//!
//! - the directory of each offline partition;
//! - each file that recently could not be read;
//! - the `topics` directory, with no partitions, while no new files can be created in it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::absolute_path;
use broker_config::ids::ShardId;
use broker_metadata::view::{Operation, TopicRef};
use broker_metrics::activity::Rates;
use broker_server::join::join_all;
use broker_shard::PartitionId;
use broker_shard::shard::{LogSelection, OTHER_LOGS};
use reactor::YieldBudget;
use wire::kafka::describe_log_dirs::{
    DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult,
    DescribeLogDirsTopic,
};
use wire::kafka::types::Float64;
use wire::kafka::{ErrorCode, Str};

use crate::handlers::brokers::AsBroker as _;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits;

/// Handles a `DescribeLogDirs` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeLogDirsRequest,
) -> Result<Response, RequestError> {
    let requested = requested_partitions(context, &body).await;
    let mut results = Vec::new();
    for (disk, dir) in context.config.data_dirs().iter().enumerate() {
        let shards: Vec<ShardId> =
            context.shards_of_broker().filter(|shard| context.config.disk_of(*shard) == disk).collect();
        // With `listen=direct`, a broker has only the disk of its shard.
        let Some(first) = shards.first() else { continue };
        let is_offline = |owner: Rc<Context>| async move { owner.is_disk_offline() };
        if context.config.disk_count() > 1 && context.on_shard(*first, is_offline).await.unwrap_or(false) {
            results.push(failed_log_dir(dir, Vec::new()));
        } else {
            results.extend(describe_dir(context, request, &body, &requested, dir, &shards).await);
        }
    }
    respond_yielding(request, DescribeLogDirsResponse { results, ..Default::default() }).await
}

/// Describes the data directory of `shards`, followed by the paths in it that have failed.
async fn describe_dir(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: &DescribeLogDirsRequest,
    requested: &LogSelection,
    dir: &Path,
    shards: &[ShardId],
) -> Vec<DescribeLogDirsResult> {
    let calls = shards.iter().map(|&shard| {
        let requested = requested.clone();
        context.on_shard(shard, move |owner| async move {
            let store = &owner.shard.store;
            let stats = store.stats();
            let rejects_appends = stats.no_space || store.poisoned().is_some();
            let partitions =
                (owner.shard.log_sizes(&requested).await, owner.shard.failed_files(&requested).await);
            ((rejects_appends, stats.low_inodes), partitions)
        })
    });
    let (states, partitions): (Vec<_>, Vec<_>) = join_all(calls).await.into_iter().flatten().unzip();
    let (rejects_appends, few_inodes): (Vec<_>, Vec<_>) = states.into_iter().unzip();
    let (sizes, failed): (Vec<_>, Vec<_>) = partitions.into_iter().unzip();
    let mut topics: BTreeMap<Str, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    let image = context.shard.image();
    let find = |id: PartitionId| image.operator_view().find(TopicRef::Id(id.topic), Operation::Describe).ok();
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    let view = image.view_for(&request.session).unaudited();
    for (id, bytes, rates) in sizes.into_iter().flatten() {
        yield_budget.step().await;
        let name = find(id).map(|topic| topic.name.clone());
        let Some(name) = name.or((id.topic == OTHER_LOGS).then(Str::default)) else { continue };
        let shows_rates =
            body.include_rates && view.find(TopicRef::Id(id.topic), Operation::Describe).is_ok();
        let result = partition_result(id.index, bytes, if shows_rates { rates } else { Rates::default() });
        topics.entry(name).or_default().push(result);
    }
    let mut described = Vec::with_capacity(topics.len());
    for (name, mut partitions) in topics {
        partitions.sort_unstable_by_key(|partition| partition.partition_index);
        described.push(DescribeLogDirsTopic { name, partitions });
        yield_budget.step().await;
    }
    let space = reactor::fs::space(dir).ok().filter(|space| space.total_bytes > 0);
    let result = DescribeLogDirsResult {
        error_code: if rejects_appends.contains(&true) { ErrorCode::KafkaStorageError as i16 } else { 0 },
        log_dir: Str::from(absolute_path(dir).display().to_string()),
        topics: described,
        total_bytes: space.map_or(-1, |space| space.total_bytes as i64),
        usable_bytes: space.map_or(-1, |space| space.free_bytes as i64),
        is_cordoned: false,
    };
    let failed = failed.into_iter().flatten().filter_map(|(id, file)| {
        let name = find(id)?.name.clone();
        let topic =
            DescribeLogDirsTopic { name, partitions: vec![partition_result(id.index, 0, Rates::default())] };
        Some(failed_log_dir(&file, vec![topic]))
    });
    let without_inodes = few_inodes.contains(&true).then(|| failed_log_dir(&dir.join("topics"), Vec::new()));
    std::iter::once(result).chain(without_inodes).chain(failed).collect()
}

fn partition_result(index: i32, bytes: u64, rates: Rates) -> DescribeLogDirsPartition {
    DescribeLogDirsPartition {
        partition_index: index,
        partition_size: bytes as i64,
        offset_lag: 0,
        is_future_key: false,
        bytes_in_rate: Float64(rates.bytes_in.into()),
        records_in_rate: Float64(rates.records_in.into()),
        bytes_out_rate: Float64(rates.bytes_out.into()),
    }
}

/// Reports a failed file or directory as an offline log directory.
fn failed_log_dir(file: &Path, topics: Vec<DescribeLogDirsTopic>) -> DescribeLogDirsResult {
    DescribeLogDirsResult {
        error_code: ErrorCode::KafkaStorageError as i16,
        log_dir: Str::from(absolute_path(file).display().to_string()),
        topics,
        total_bytes: -1,
        usable_bytes: -1,
        is_cordoned: false,
    }
}

/// Returns the requested partitions of existing topics.
async fn requested_partitions(context: &Context, body: &DescribeLogDirsRequest) -> LogSelection {
    let Some(topics) = &body.topics else {
        return if body.summarize { LogSelection::Busiest } else { LogSelection::All };
    };
    let image = context.shard.image();
    let view = image.operator_view();
    let mut partitions = BTreeSet::new();
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for requested in topics {
        yield_budget.step().await;
        let Ok(topic) = view.find(TopicRef::Name(&requested.topic), Operation::Describe) else { continue };
        for index in &requested.partitions {
            partitions
                .extend(topic.partition(*index).map(|_| PartitionId { topic: topic.id, index: *index }));
            yield_budget.step().await;
        }
    }
    LogSelection::Only(Arc::new(partitions))
}
