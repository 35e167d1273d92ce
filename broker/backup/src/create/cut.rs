//! Chooses the *cut*: the offset in each partition at which a backup ends.
//!
//! 1. Every shard holds its store, defers commits, and waits for the markers and intents of earlier commits.
//! 2. The leaders record their high watermarks: first of `__consumer_offsets`, then of `__share_group_state`, then of
//!    all other topics. No committed offset or acknowledgement is therefore ahead of the records that led to it.
//! 3. Every shard confirms that it has deferred commits throughout, and lets them proceed.
//! 4. A metadata change proves that no leader or transaction coordinator had been replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker_config::ids::ShardAddress;
use broker_messaging::Messaging;
use broker_messaging::transaction::wait_for_commits;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::records::remote::RemotePointer;
use broker_metadata::topic_name::{OFFSETS_TOPIC, SHARE_TOPIC, TRANSACTIONS_TOPIC};
use broker_server::context::Context;
use broker_server::join::join_all;
use broker_shard::PartitionId;
use broker_shard::partition::Partition;
use futures_util::future::try_join_all;
use serde_derive::{Deserialize, Serialize};
use storage::Log;
use storage::types::{LeaderEpoch, Offset};
use wire::kafka::{ErrorCode, Uuid};

use crate::driver::steps::{DeferCommits, RecordOffsets, ResumeCommits};
use crate::driver::{self, Driver};
use crate::error::{Result, failed};
use crate::format::StoredPartition;
use crate::job::Job;
use crate::limits::{CUT_ATTEMPTS, CUT_TIME_PER_PARTITION, CUT_TIMEOUT, PAGE_ITEMS, RETRY_DELAY};

/// The driver's view of a cut. The offsets stay on the shards.
pub(super) struct Cut {
    pub(super) image: Arc<MetadataImage>,
    pub(super) shards: Vec<ShardAddress>,
    pub(super) time_ms: i64,
}

/// A leader's replica at the cut.
pub(crate) struct CutPartition {
    pub(super) log: Log,
    /// The partition's entry in the backup, still without its manifests.
    pub(super) stored: StoredPartition,
    /// The leader epoch of the last record. It changes if an unclean election truncates the log.
    pub(super) last_epoch: Option<LeaderEpoch>,
    pub(super) pointer: Option<Arc<RemotePointer>>,
    /// Whether the cleaner may have rewritten the log since an earlier backup.
    pub(super) is_rewritten: bool,
}

/// The topic id, index and leader epoch of a partition.
pub(crate) type Wanted = ([u8; 16], i32, i32);

/// The state of a shard after step 1.
#[derive(Serialize, Deserialize)]
pub(crate) struct Deferring {
    /// The number of the shard's transaction coordinators.
    coordinators: usize,
    image_version: u64,
}

/// Takes a cut, with several attempts.
pub(super) async fn take(driver: &Driver) -> Result<Cut> {
    for _ in 1..CUT_ATTEMPTS {
        match attempt(driver).await {
            Ok(cut) => return Ok(cut),
            Err(error) => tracing::debug!(%error, "repeating the cut of a backup"),
        }
        reactor::sleep(RETRY_DELAY).await;
    }
    attempt(driver).await
}

async fn attempt(driver: &Driver) -> Result<Cut> {
    let before = driver.context.shard.image();
    // Do not delay commits for an attempt that cannot succeed.
    group_by_leader(&before).await?;
    let shards = driver::shards_of(&before, |node| before.is_live(node));
    let recorded = reactor::timeout(time_limit(&before), record(driver, &before, &shards)).await;
    let time_ms = reactor::wall_clock_ms();
    let resume = ResumeCommits { token: driver.operation.token };
    let resumed = join_all(shards.iter().map(|shard| driver.call(*shard, &resume))).await;
    let too_slow =
        || failed("The nodes did not agree on the offsets of the backup in time. See `corelane status`.");
    let image = recorded.map_err(|_| too_slow())??;
    for was_deferring in resumed {
        if !was_deferring? {
            return Err(too_slow());
        }
    }
    driver.update(|_| ()).await?;
    let after = driver.context.shard.image();
    if before.transactions_topic().is_some() != after.transactions_topic().is_some() {
        return Err(failed("The transaction coordinators started during the backup."));
    }
    for topic in image.topics_unordered().chain(before.transactions_topic()) {
        if after.topic_by_id(&topic.id).is_some_and(|later| !has_same_leaders(topic, later)) {
            return Err(failed(format!("A leader of topic {} changed during the backup.", topic.name)));
        }
        reactor::yield_if_needed().await;
    }
    Ok(Cut { image, shards, time_ms })
}

/// Performs steps 1 and 2, and returns the metadata whose partitions the cut covers.
async fn record(
    driver: &Driver,
    before: &MetadataImage,
    shards: &[ShardAddress],
) -> Result<Arc<MetadataImage>> {
    let (shard, token) = (&driver.context.shard, driver.operation.token);
    let replies = driver.call_all(shards, &DeferCommits { token }).await?;
    let coordinators = before.transactions_topic().map_or(0, |topic| topic.partitions.len());
    if replies.iter().map(|reply| reply.coordinators).sum::<usize>() != coordinators {
        return Err(failed("A transaction coordinator is not available."));
    }
    // The cut must include every partition to which a committed transaction has written.
    shard.wait_for_image(replies.iter().map(|reply| reply.image_version).max().unwrap_or(0)).await;
    let image = shard.image();
    for stage in group_by_leader(&image).await? {
        let calls = stage.into_iter().map(async |(leader, partitions)| -> Result {
            for page in partitions.chunks(PAGE_ITEMS) {
                driver.call(leader, &RecordOffsets { token, partitions: page.to_vec() }).await?;
            }
            Ok(())
        });
        try_join_all(calls).await?;
    }
    Ok(image)
}

/// Returns the partitions of each stage of step 2. A backup has only the definition of a memory topic.
async fn group_by_leader(image: &MetadataImage) -> Result<[BTreeMap<ShardAddress, Vec<Wanted>>; 3]> {
    let mut stages: [BTreeMap<ShardAddress, Vec<Wanted>>; 3] = Default::default();
    for (topic, partition) in image.partitions().filter(|(topic, _)| !topic.config.is_in_memory()) {
        let leader = image.live_leader(partition);
        let leader = leader
            .ok_or_else(|| failed(format!("Partition {}-{} has no leader.", topic.name, partition.index)))?;
        let stage = match topic.name.as_str() {
            TRANSACTIONS_TOPIC => continue,
            OFFSETS_TOPIC => 0,
            SHARE_TOPIC => 1,
            _ => 2,
        };
        let wanted = (topic.id.0, partition.index, partition.leader_epoch.0);
        stages[stage].entry(image.address_of(leader)).or_default().push(wanted);
        reactor::yield_if_needed().await;
    }
    Ok(stages)
}

fn has_same_leaders(earlier: &Topic, later: &Topic) -> bool {
    earlier
        .partitions
        .iter()
        .zip(&later.partitions)
        .all(|(earlier, later)| (earlier.leader, earlier.leader_epoch) == (later.leader, later.leader_epoch))
}

fn time_limit(image: &MetadataImage) -> Duration {
    CUT_TIMEOUT + CUT_TIME_PER_PARTITION * image.partition_count() as u32
}

/// Performs step 1 on a shard.
pub(crate) async fn defer_commits(context: &Context) -> Result<Deferring> {
    let (limit, runtimes) = (time_limit(&context.shard.image()), context.transactions.leaders.all());
    context.transactions.deferral().begin(reactor::now() + limit);
    let markers = try_join_all(runtimes.iter().map(|runtime| runtime.wait_for_commit_markers()));
    reactor::timeout(limit, markers)
        .await
        .unwrap_or(Err(ErrorCode::RequestTimedOut))
        .map_err(|code| failed(format!("A transaction coordinator cannot complete its commits: {code}")))?;
    // This must fail before the driver gives up, which would hide the cause.
    if let Some(messaging) = context.services.get::<Messaging>()
        && reactor::timeout(limit / 4 * 3, wait_for_commits(&messaging)).await.ok() != Some(true)
    {
        return Err(failed(
            "A queue cannot complete the commits of its transactions. See `corelane status`.",
        ));
    }
    Ok(Deferring { coordinators: runtimes.len(), image_version: context.shard.image_version() })
}

/// Performs step 2 for some partitions that this shard leads.
pub(crate) async fn record_offsets(context: &Context, job: &Job, wanted: Vec<Wanted>) -> Result {
    let ids = wanted.iter().map(|&(topic, index, _)| PartitionId { topic: Uuid(topic), index });
    if !context.shard.settle_early_acks(ids).await {
        return Err(failed("Acknowledged records were not committed in time. See `corelane status`."));
    }
    job.check(context)?;
    let image = context.shard.image();
    for (topic, index, epoch) in wanted {
        let id = PartitionId { topic: Uuid(topic), index };
        let Some(topic) = image.topic_by_id(&id.topic) else { continue };
        let cut = context.shard.query_partition(id, |partition| cut_partition(topic, partition, epoch));
        let cut = cut.unwrap_or(Err(ErrorCode::NotLeaderOrFollower));
        let cut =
            cut.map_err(|code| failed(format!("Partition {}-{index} is not available: {code}", topic.name)))?;
        if cut.stored.end > 0 {
            job.cut.borrow_mut().insert(id, cut);
        }
        reactor::yield_if_needed().await;
    }
    Ok(())
}

fn cut_partition(topic: &Topic, partition: &Partition, leader_epoch: i32) -> Result<CutPartition, ErrorCode> {
    partition.check_epoch(leader_epoch)?;
    partition.check_end_known()?;
    let (log, end, pointer) = (&partition.log, partition.high_watermark(), partition.remote_pointer());
    let start = log.staged_start_offset().0.min(end);
    // Until tiering has reconciled the log with its pointer, they would not form one log after a restore.
    let is_detached =
        |pointer: &Arc<RemotePointer>| !pointer.is_empty() && !(start..=end).contains(&pointer.end);
    if log.is_offline() || pointer.as_ref().is_some_and(is_detached) {
        return Err(ErrorCode::KafkaStorageError);
    }
    Ok(CutPartition {
        // This handle also returns the empty batches that compaction has left.
        log: log.with_uncommitted(),
        stored: StoredPartition {
            topic: topic.name.to_string(),
            topic_id: topic.id.0,
            index: partition.id.index,
            leader_epoch,
            start,
            end,
            ..StoredPartition::default()
        },
        last_epoch: log.epoch_at(Offset(end - 1)),
        pointer,
        is_rewritten: log.config().compaction.is_some()
            || topic.config.retention_consumed
            || log.cleaned_up_to().0 > start,
    })
}
