//! `DescribeLogDirs`: bytes on disk by partition (KIP-113), asked of every shard of the broker. A folder whose disk is full or
//! has failed, so that records are refused, has `KAFKA_STORAGE_ERROR`, as an offline folder of Kafka's. So has, as a folder of its
//! own, each partition's that is offline, and each file that could not be read lately; and the folder of all partitions, without any,
//! while it takes no new files.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::rc::Rc;

use futures_util::future::join_all;
use reactor::Pace;
use wire::kafka::describe_log_dirs::{
    DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult,
    DescribeLogDirsTopic,
};
use wire::kafka::{ErrorCode, Str};

use crate::config::whole_path;
use crate::handlers::response::{Response, answer_long};
use crate::handlers::{Context, Incoming, Refusal};
use crate::limits;
use crate::metadata::view::{Operation, TopicRef};
use crate::shard::PartitionId;

/// Answers a `DescribeLogDirs` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeLogDirsRequest,
) -> Result<Response, Refusal> {
    let wanted = wanted(context, &body).await;
    let things = context.shard.image().partition_count();
    let _long = request.long_turn(context, things).await?;
    let folders = context.shards_of_broker().map(|shard| {
        context.on_shard(shard, |owner| async move {
            let store = &owner.shard.store;
            let stats = store.stats();
            let refuses = stats.no_space || store.poisoned().is_some();
            let partitions = (owner.shard.log_sizes().await, owner.shard.failed_files().await);
            ((refuses, stats.few_inodes), partitions)
        })
    });
    let (states, partitions): (Vec<_>, Vec<_>) = join_all(folders).await.into_iter().flatten().unzip();
    let (refuse, few_inodes): (Vec<_>, Vec<_>) = states.into_iter().unzip();
    let (sizes, failed): (Vec<_>, Vec<_>) = partitions.into_iter().unzip();
    let mut topics: BTreeMap<Str, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    let image = context.shard.image();
    let find =
        |id: PartitionId| image.seen_by_operator().find(TopicRef::Id(id.topic), Operation::Describe).ok();
    let is_wanted = |id: &PartitionId| wanted.as_ref().is_none_or(|wanted| wanted.contains(id));
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for (id, bytes) in sizes.into_iter().flatten() {
        pace.step().await;
        let Some(topic) = find(id) else { continue };
        if is_wanted(&id) {
            topics.entry(topic.name.clone()).or_default().push(partition_of(id.index, bytes));
        }
    }
    let mut described = Vec::with_capacity(topics.len());
    for (name, mut partitions) in topics {
        partitions.sort_unstable_by_key(|partition| partition.partition_index);
        described.push(DescribeLogDirsTopic { name, partitions });
        pace.step().await;
    }
    let dir = context.config.data_dir();
    let space = reactor::fs::space(dir).ok();
    let result = DescribeLogDirsResult {
        error_code: if refuse.contains(&true) { ErrorCode::KafkaStorageError as i16 } else { 0 },
        log_dir: Str::from(context.config.whole_data_dir().display().to_string()),
        topics: described,
        total_bytes: space.map_or(-1, |space| space.total_bytes as i64),
        usable_bytes: space.map_or(-1, |space| space.free_bytes as i64),
        is_cordoned: false,
    };
    let failed = failed.into_iter().flatten().filter(|(id, _)| is_wanted(id)).filter_map(|(id, file)| {
        let name = find(id)?.name.clone();
        let topic = DescribeLogDirsTopic { name, partitions: vec![partition_of(id.index, 0)] };
        Some(failed_folder(&file, vec![topic]))
    });
    let without_inodes = few_inodes.contains(&true).then(|| failed_folder(&dir.join("topics"), Vec::new()));
    let results = std::iter::once(result).chain(without_inodes).chain(failed).collect();
    answer_long(context, request, DescribeLogDirsResponse { results, ..Default::default() }).await
}

fn partition_of(index: i32, bytes: u64) -> DescribeLogDirsPartition {
    DescribeLogDirsPartition {
        partition_index: index,
        partition_size: bytes as i64,
        offset_lag: 0,
        is_future_key: false,
    }
}

/// What has failed, as if it were a folder of Kafka's.
fn failed_folder(file: &Path, topics: Vec<DescribeLogDirsTopic>) -> DescribeLogDirsResult {
    DescribeLogDirsResult {
        error_code: ErrorCode::KafkaStorageError as i16,
        log_dir: Str::from(whole_path(file).display().to_string()),
        topics,
        total_bytes: -1,
        usable_bytes: -1,
        is_cordoned: false,
    }
}

/// The partitions asked for, of topics that there are; `None` for all.
async fn wanted(context: &Context, body: &DescribeLogDirsRequest) -> Option<HashSet<PartitionId>> {
    let topics = body.topics.as_ref()?;
    let image = context.shard.image();
    let view = image.seen_by_operator();
    // A table that grows goes through all that it has.
    let mut wanted = HashSet::with_capacity(topics.iter().map(|topic| topic.partitions.len()).sum());
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for asked in topics {
        pace.step().await;
        let Ok(topic) = view.find(TopicRef::Name(&asked.topic), Operation::Describe) else { continue };
        for index in &asked.partitions {
            wanted.insert(PartitionId { topic: topic.id, index: *index });
            pace.step().await;
        }
    }
    Some(wanted)
}
