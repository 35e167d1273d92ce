//! Fills the logs of one shard's replicas from a backup.
//!
//! The log end offset is the only progress state, so a restarted node continues where it was. All replicas of a
//! partition end up with the same bytes, including the markers that abort the transactions that were open at the cut.

use std::rc::Rc;

use broker_bucket::{Bucket, Manifest, ObjectEntry};
use broker_server::context::Context;
use bytes::Bytes;
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{Append, AppendSource, Log, Weight};
use wire::kafka::marker::TransactionResult;
use wire::kafka::record_batch::{self, BatchHeader, Batches};

use crate::admin::{self, Arguments};
use crate::error::{Result, failed};
use crate::format::{Index, StoredPartition};
use crate::job::{self, Job, Progress};
use crate::limits::READ_BYTES;

struct Filler {
    context: Rc<Context>,
    job: Rc<Job>,
    source: Bucket,
    /// The timestamp of the abort markers.
    created_ms: i64,
}

/// Fills all replicas on this shard that are being restored.
pub(crate) async fn run(context: Rc<Context>, job: Rc<Job>) -> Result<Vec<String>> {
    let arguments: Arguments = serde_json::from_str(&job.operation.arguments).map_err(failed)?;
    let source = admin::open_bucket(&context, arguments.url.as_deref())?;
    let index = Index::read(&source, &arguments.backup().root_key()).await?;
    let (filler, mut replicas) = (Filler { context, job, source, created_ms: index.created_ms }, Vec::new());
    for key in &index.partitions {
        let page = StoredPartition::read_page(&filler.source, key).await?.into_iter();
        replicas.extend(page.filter_map(|stored| Some((filler.local_log(&arguments, &stored)?, stored))));
    }
    filler.job.advance(Progress::expected(replicas.iter().map(|(_, stored)| stored.bytes).sum()));
    let tasks = replicas.iter().map(async |(log, stored)| {
        let StoredPartition { topic, index, .. } = stored;
        let filled = filler.fill(*log, stored).await;
        filled.map_err(|error| failed(format!("Cannot restore partition {topic}-{index}: {error}")))
    });
    if !job::run_all(tasks).await?.is_empty() {
        // This makes the high watermarks durable.
        filler.context.shard.store.checkpoint().await.map_err(failed)?;
    }
    Ok(Vec::new())
}

impl Filler {
    fn local_log(&self, arguments: &Arguments, stored: &StoredPartition) -> Option<LogId> {
        let image = self.context.shard.image();
        let topic = image
            .topic(arguments.restored_name(&stored.topic)?)
            .filter(|topic| topic.config.is_restoring())?;
        Some(image.replica_at(topic.partition(stored.index)?, self.context.shard.index)?.log)
    }

    async fn fill(&self, id: LogId, stored: &StoredPartition) -> Result {
        let log = &self.context.shard.store.log(id).ok_or_else(|| failed("its log is not available"))?;
        for object in Manifest::load(&self.source, &stored.manifest).await?.entries(&self.source).await? {
            if object.end > log.end_offset().0 {
                self.append_object(log, stored, &object).await?;
            }
            self.job.advance(Progress::done(object.bytes));
        }
        self.job.check(&self.context)?;
        if stored.start == stored.end {
            start_at(log, stored, stored.start).await?;
        }
        if log.end_offset().0 < stored.end {
            return Err(failed(format!("the backup lacks the records from offset {}", log.end_offset())));
        }
        let mut after = None;
        while let Some((producer, open)) = log.next_open_transaction(after) {
            let marker = TransactionResult::Abort.to_marker(producer.0, open.epoch.0, 0, self.created_ms);
            let mut marker = marker.map_err(failed)?.to_vec();
            record_batch::set_base_offset(&mut marker, log.end_offset().0);
            record_batch::set_leader_epoch(&mut marker, stored.leader_epoch);
            append(log, stored, &BatchHeader::parse(&marker).map_err(failed)?, &marker.into()).await?;
            after = Some(producer);
        }
        commit(log).await?;
        if log.start_offset().0 < stored.start {
            log.delete_records(Offset(stored.start)).await.map_err(failed)?;
        }
        Ok(())
    }

    async fn append_object(&self, log: &Log, stored: &StoredPartition, object: &ObjectEntry) -> Result {
        let (footer, (read_bytes, _memory)) =
            (self.source.read_footer(object).await?, job::reserve_transfer(&self.context));
        for blocks in footer.blocks.chunks(read_bytes.div_ceil(READ_BYTES)) {
            let blocks = self.source.read_blocks(&object.key, blocks).await?;
            self.job.check(&self.context)?;
            for batch in blocks.into_iter().flat_map(Batches::new) {
                let batch = batch.map_err(failed)?;
                if batch.header.next_offset() <= log.end_offset().0.max(stored.start) {
                    continue;
                }
                start_at(log, stored, batch.header.base_offset.min(stored.start)).await?;
                append(log, stored, &batch.header, &batch.bytes).await?;
                reactor::yield_if_needed().await;
            }
            commit(log).await?;
        }
        Ok(())
    }
}

/// Moves a log that has no records yet to its first offset.
async fn start_at(log: &Log, stored: &StoredPartition, offset: i64) -> Result {
    if log.end_offset().0 < offset {
        log.truncate_fully_and_start_at(Offset(offset), LeaderEpoch(stored.leader_epoch))
            .await
            .map_err(failed)?;
    }
    Ok(())
}

/// Stages a batch with the offset and leader epoch in its header. Fails unless it continues the log.
async fn append(log: &Log, stored: &StoredPartition, header: &BatchHeader, bytes: &Bytes) -> Result {
    header.verify_crc(bytes).map_err(failed)?;
    let source =
        AppendSource::Follower { base: Offset(header.base_offset), epoch: LeaderEpoch(stored.leader_epoch) };
    let staged = log.append(Append { weight: Weight::Heavy, ..Append::new(bytes, header) }, source).await;
    staged
        .map(drop)
        .map_err(|error| failed(format!("cannot append at offset {}: {error}", header.base_offset)))
}

async fn commit(log: &Log) -> Result {
    let end = log.end_offset();
    log.wait_flushed_above(Offset(end.0 - 1)).await.map_err(failed)?;
    log.advance_high_watermark(end);
    Ok(())
}
