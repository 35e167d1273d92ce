//! Saves the records that a follower is about to truncate, if they may have been committed.
//!
//! A leader lacks committed records only after an unclean election, or after more replicas have lost data than
//! its election tolerates. Records below the follower's high watermark are known to be committed. The high
//! watermark is durable only at checkpoints, so an unconfirmed replica saves everything that it truncates.
//!
//! Each truncation gets one file in the format of a Kafka segment, which is synced before the log is
//! truncated. The broker never reads it. Saving is best effort: the truncation proceeds even if it fails.
//!
//! If the records were committed, or precede a timed or unclean election, the truncation also waits until the
//! metadata has a [loss report](broker_metadata::losses), so that a crash cannot hide it.
//!
//! ```text
//! <data>/truncated/shard-<n>/<first offset>.<topic>-<partition>.<time in milliseconds>.log
//! ```

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_consensus::isr::election::may_be_lost;
use broker_controller::command::Mode;
use broker_controller::commands::losses::ReportLoss;
use broker_metadata::records::loss::LossReport;
use broker_metrics::discards::{Reason, Resource};
use reactor::sync::Semaphore;
use reactor::{File, Instant, OpenOptions, Priority, fs};
use storage::Log;
use storage::types::{LeaderEpoch, LogId, Offset};
use tracing::{error, info, warn};
use wire::kafka::record_batch::Batches;

use crate::limits::{
    LOSS_REPORT_RETRY_DELAY, STREAM_COLD_BYTES, TRUNCATED_BYTES_MAX, TRUNCATED_FILE_OVERHEAD_BYTES,
    TRUNCATED_RETENTION, TRUNCATED_WRITES_MAX,
};
use crate::{HostedReplica, ReplicaManager};

/// How long a measurement of the directory's size is used. Measuring blocks the shard.
const MEASURE_INTERVAL: Duration = Duration::from_secs(60);

/// One shard's directory of truncated records.
pub(crate) struct TruncatedRecords {
    dir: PathBuf,
    /// The logs with a pending truncation, and the offsets that have been saved. `None` while saving.
    pending: RefCell<BTreeMap<LogId, Option<Range<Offset>>>>,
    writes: Semaphore,
    /// The bytes that may still be written.
    available_bytes: Cell<u64>,
    measured_at: Cell<Option<Instant>>,
}

/// Returns whether the replica may now be truncated to `at`. If not, its records are being saved, and the
/// caller must try again later.
pub(crate) fn save_before_truncation(
    manager: &Rc<ReplicaManager>,
    replica: &HostedReplica,
    at: Offset,
) -> bool {
    let log = replica.partition.log.with_uncommitted();
    let offsets = at.max(log.start_offset())..log.end_offset();
    if offsets.is_empty() {
        return true;
    }
    let committed = (log.high_watermark().0 - offsets.start.0).max(0) as u64;
    let metadata = &replica.metadata.borrow().0;
    // Only the image that names the leader tells how it was elected.
    if metadata.leader.is_none() {
        return false;
    }
    let first_epoch = log.epochs().into_iter().rfind(|(_, start)| *start <= offsets.start);
    let first_epoch = first_epoch.map_or(LeaderEpoch::NONE, |(epoch, _)| epoch);
    let is_loss = committed > 0 || may_be_lost(first_epoch, metadata.unproven_epoch);
    if !is_loss && replica.is_confirmed() {
        if manager.shard.log_limiter.allows() {
            info!(partition = %log.name(), from = %offsets.start, to = %offsets.end, "truncating uncommitted records");
        }
        return true;
    }
    match manager.truncated_records.pending.borrow().get(&log.id()) {
        Some(None) => return false,
        Some(Some(saved)) if *saved == offsets => return true,
        _ => {}
    }
    manager.truncated_records.pending.borrow_mut().insert(log.id(), None);
    reactor::spawn(
        Priority::Background,
        "save-truncated",
        save_and_report(Rc::clone(manager), log, offsets, committed, is_loss),
    )
    .detach();
    false
}

async fn save_and_report(
    manager: Rc<ReplicaManager>,
    log: Log,
    offsets: Range<Offset>,
    committed: u64,
    is_loss: bool,
) {
    let (records, partition, from, to) = (&manager.truncated_records, log.name(), offsets.start, offsets.end);
    let _permit = records.writes.acquire(1).await;
    let time_ms = log.age_clock().stamp().0;
    // Long topic names are shortened to fit into a file name.
    let path = records.dir.join(format!("{:020}.{partition:.200}.{time_ms}.log", from.0));
    let saved = match records.save(&log, offsets.clone(), &path).await {
        Ok(()) => path.display().to_string(),
        Err(error) => format!("incomplete ({error}): {}", path.display()),
    };
    if committed > 0 {
        let topic = manager.shard.image().partition_of(log.id()).map(|(topic, _)| topic.name.clone());
        manager.shard.discards.count(
            Reason::Truncated,
            Resource::topic(&topic.unwrap_or_default()),
            committed,
        );
        error!(%partition, %from, %to, committed, saved, "truncating committed records that the leader lacks");
    } else if is_loss {
        error!(%partition, %from, %to, saved, "truncating records that may have been acknowledged before a timed or unclean election");
    } else {
        warn!(%partition, %from, %to, saved, "truncating records from before a restart that the leader lacks");
    }
    let image = manager.shard.image();
    let report = image.partition_of(log.id()).filter(|_| is_loss).map(|(topic, partition)| LossReport {
        topic: topic.name.to_string(),
        partition: partition.index,
        node: image.local_node().0,
        from: from.0,
        to: to.0,
        committed,
        time_ms,
        saved,
    });
    drop(image);
    if let Some(report) = report
        && !commit_report(&manager, report).await
    {
        return;
    }
    records.pending.borrow_mut().entry(log.id()).and_modify(|saved| *saved = Some(offsets));
}

/// Proposes `report` until it is committed. Returns `false` if the node shuts down first.
async fn commit_report(manager: &ReplicaManager, report: LossReport) -> bool {
    while let Ok(outcomes) = manager.control.propose(vec![ReportLoss(report.clone())], Mode::Apply).await {
        if outcomes.iter().all(Result::is_ok) {
            return true;
        }
        reactor::sleep(LOSS_REPORT_RETRY_DELAY).await;
    }
    false
}

impl TruncatedRecords {
    pub(crate) fn new(data_dir: &Path, shard: ShardId) -> Self {
        Self {
            dir: data_dir.join("truncated").join(format!("shard-{}", shard.0)),
            pending: RefCell::default(),
            writes: Semaphore::new(TRUNCATED_WRITES_MAX),
            available_bytes: Cell::new(0),
            measured_at: Cell::new(None),
        }
    }

    /// Returns whether records of `log` are being saved.
    pub(crate) fn is_saving(&self, log: LogId) -> bool {
        self.pending.borrow().get(&log) == Some(&None)
    }

    /// Forgets the pending truncation of a log that has been truncated or removed.
    pub(crate) fn forget(&self, log: LogId) {
        self.pending.borrow_mut().remove(&log);
    }

    /// Copies as many of the records as possible to a new file, oldest first.
    async fn save(&self, log: &Log, offsets: Range<Offset>, path: &Path) -> io::Result<()> {
        fs::create_dir_all(&self.dir).await?;
        for expired in self.measure(log.age_clock().now().0)? {
            fs::remove_file(&expired).await?;
        }
        self.charge(TRUNCATED_FILE_OVERHEAD_BYTES)?;
        let file = File::open(path, &OpenOptions::new().write(true).create_new(true)).await?;
        let copied = self.copy(log, offsets, &file).await;
        file.sync_data().await?;
        // The shard's directory and its parent may be new too.
        for dir in self.dir.ancestors().take(3) {
            fs::sync_dir(dir).await?;
        }
        copied
    }

    async fn copy(&self, log: &Log, mut offsets: Range<Offset>, file: &File) -> io::Result<()> {
        let mut position = 0;
        while !offsets.is_empty() {
            let read = log.read(offsets.start, STREAM_COLD_BYTES.count(), offsets.end).await;
            let bytes = read.map_err(|error| io::Error::other(error.to_string()))?.into_bytes().await?;
            // A read may end with part of a batch.
            let (length, next) = Batches::new(bytes.clone())
                .map_while(Result::ok)
                .fold((0, offsets.start), |(length, _), batch| {
                    (length + batch.bytes.len(), Offset(batch.header.next_offset()))
                });
            if next <= offsets.start {
                return Err(io::Error::other(format!("offset {} is unreadable", offsets.start)));
            }
            self.charge(length as u64)?;
            file.write_at(bytes.slice(..length), position).await?;
            (position, offsets.start) = (position + length as u64, next);
        }
        Ok(())
    }

    /// Recomputes the available space unless that was done recently. Returns the expired files, which the
    /// caller must delete.
    fn measure(&self, now_ms: i64) -> io::Result<Vec<PathBuf>> {
        if self.measured_at.get().is_some_and(|at| at.elapsed() < MEASURE_INTERVAL) {
            return Ok(Vec::new());
        }
        let (mut expired, mut used_bytes) = (Vec::new(), 0);
        for entry in fs::read_dir(&self.dir)? {
            let saved_ms = entry.name.to_str().and_then(|name| name.rsplit('.').nth(1)?.parse::<i64>().ok());
            if saved_ms.is_some_and(|at| now_ms.saturating_sub(at) > TRUNCATED_RETENTION.as_millis() as i64) {
                expired.push(self.dir.join(entry.name));
            } else {
                used_bytes += entry.len + TRUNCATED_FILE_OVERHEAD_BYTES;
            }
        }
        let half_of_free = fs::free_space(&self.dir)? / 2;
        self.available_bytes.set(TRUNCATED_BYTES_MAX.get().saturating_sub(used_bytes).min(half_of_free));
        self.measured_at.set(Some(reactor::now()));
        Ok(expired)
    }

    fn charge(&self, bytes: u64) -> io::Result<()> {
        let left = self.available_bytes.get().checked_sub(bytes);
        self.available_bytes
            .set(left.ok_or_else(|| io::Error::other("no space is left for truncated records"))?);
        Ok(())
    }
}
