//! The scrubber, which finds corruption in data that nobody reads.
//!
//! A *pass* [verifies](crate::verify) all logs of a shard in the order of their ids, with one small direct read
//! at a time. The scrubber only reports corruption. Replacing a corrupt replica is up to the broker.
//!
//! The position in the pass is saved, so that the scrubber also makes progress on a node that restarts often:
//!
//! ```text
//! shard-<n>/scrub: 0 magic u64 | 8 start of the pass, ms i64 | 16 end of the last complete pass, ms i64
//!                  | 24 log id u64 | 32 offset i64 | 40 crc u64 (of the preceding bytes)
//! ```
//!
//! The file is overwritten in place and never synced. If it is missing or torn, a new pass starts.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use reactor::{File, Instant, OpenOptions, Priority};

use crate::error::StorageError;
use crate::limits::{
    HOUSEKEEPING_INTERVAL, SCRUB_ATTEMPTS_MAX, SCRUB_READ_COST_BYTES_MIN, SCRUB_SAVE_INTERVAL,
    VALIDATION_READ_BYTES,
};
use crate::options::ScrubberConfig;
use crate::shard_state::StoreInner;
use crate::shard_state::handle::Log;
use crate::shard_state::scrubber::Finding;
use crate::types::{LogId, Offset};
use crate::verify::{VerifyCursor, VerifyOutcome};
use crate::writeback::scheduling::sleep_unless_closed;

const MAGIC: u64 = u64::from_le_bytes(*b"CLscrub1");
const FILE_BYTES: usize = 48;
/// The log id in [`Progress`] between two passes.
const PASS_COMPLETE: LogId = LogId(u64::MAX);

/// Sets the scrubber's configuration, and spawns its task when it is first enabled.
pub(crate) fn configure(store: &Rc<StoreInner>, config: Option<ScrubberConfig>) {
    store.scrubber.config.set(config);
    if config.is_some() && !store.is_closed() && !store.scrubber.is_started.replace(true) {
        let task = reactor::spawn(Priority::Background, "scrubber", run(Rc::clone(store)));
        store.tasks.borrow_mut().push(task);
    }
}

impl Log {
    /// Returns the file in which the scrubber has found corruption, until the corrupt records are deleted or a
    /// later pass finds the log intact.
    pub fn corrupt_file(&self) -> Option<PathBuf> {
        let findings = self.store.scrubber.findings.borrow();
        let finding = findings.get(&self.id()).filter(|finding| self.store.retains(self.id(), finding))?;
        Some(finding.file.clone())
    }
}

/// Runs passes until the store is closed.
async fn run(store: Rc<StoreInner>) {
    let path = store.options.shard_dir().join("scrub");
    let progress = Progress::load(&path).await.unwrap_or_else(|| Progress::start_pass(0));
    let mut task = ScrubTask { store, path, progress, saved: None, has_warned: false };
    while task.wait_for_pass().await.is_ok() && task.finish_pass().await.is_ok() {}
    task.save().await;
}

/// The scrubber's saved state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Progress {
    started_ms: i64,
    /// When the last complete pass ended, or 0 if there has been none.
    completed_ms: i64,
    /// The pass has verified all logs with lower ids, and this log below `offset`.
    log: LogId,
    offset: Offset,
}

impl Progress {
    fn start_pass(completed_ms: i64) -> Self {
        Self { started_ms: reactor::wall_clock_ms(), completed_ms, log: LogId(0), offset: Offset::ZERO }
    }

    async fn load(path: &std::path::Path) -> Option<Self> {
        let file = File::open(path, &OpenOptions::new().read(true)).await.ok()?;
        let (read, bytes) = file.read_at(BytesMut::with_capacity(FILE_BYTES), FILE_BYTES, 0).await;
        read.ok().and_then(|_| Self::decode(&bytes))
    }

    fn encode(self) -> Vec<u8> {
        let fields =
            [MAGIC, self.started_ms as u64, self.completed_ms as u64, self.log.0, self.offset.0 as u64];
        let mut bytes = fields.map(u64::to_le_bytes).concat();
        bytes.extend(u64::from(wire::checksum::crc32c(&bytes)).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let field = |index: usize| Some(u64::from_le_bytes(*bytes.get(8 * index..)?.first_chunk()?));
        let progress = Self {
            started_ms: field(1)? as i64,
            completed_ms: field(2)? as i64,
            log: LogId(field(3)?),
            offset: Offset(field(4)? as i64),
        };
        (progress.encode() == bytes).then_some(progress)
    }
}

/// The store was closed, so the task must end.
struct Closed;

struct ScrubTask {
    store: Rc<StoreInner>,
    path: PathBuf,
    progress: Progress,
    /// The progress that was last saved, and the time of that save.
    saved: Option<(Progress, Instant)>,
    has_warned: bool,
}

impl ScrubTask {
    /// Waits until a pass is in progress or due.
    async fn wait_for_pass(&mut self) -> Result<(), Closed> {
        let Progress { started_ms, completed_ms, log, .. } = self.progress;
        self.store.counters.scrub_completed_us.set(completed_ms as u64 * 1000);
        if log == PASS_COMPLETE {
            // The absolute difference keeps a clock that was once far ahead from postponing the pass.
            let elapsed = || Duration::from_millis(reactor::wall_clock_ms().abs_diff(started_ms));
            self.wait(|config| config.interval.saturating_sub(elapsed())).await?;
            self.progress = Progress::start_pass(completed_ms);
        }
        Ok(())
    }

    /// Verifies the logs that remain in the current pass.
    async fn finish_pass(&mut self) -> Result<(), Closed> {
        loop {
            let next =
                self.store.logs.borrow().range(self.progress.log..).next().map(|(_, cell)| Rc::clone(cell));
            let Some(log) = next.map(|cell| Log::new(&self.store, cell)) else { break };
            if log.id() != self.progress.log {
                (self.progress.log, self.progress.offset) = (log.id(), Offset::ZERO);
            }
            if !log.is_in_memory() {
                self.scrub_log(&log).await?;
            }
            (self.progress.log, self.progress.offset) = (LogId(log.id().0 + 1), Offset::ZERO);
            reactor::yield_if_needed().await;
        }
        (self.progress.log, self.progress.completed_ms) = (PASS_COMPLETE, reactor::wall_clock_ms());
        self.store.scrubber.findings.borrow_mut().retain(|log, finding| self.store.retains(*log, finding));
        self.save().await;
        Ok(())
    }

    /// Verifies a log from the saved offset up to its current end.
    async fn scrub_log(&mut self, log: &Log) -> Result<(), Closed> {
        let (mut cursor, end) = (VerifyCursor::new(self.progress.offset), log.flushed_offset());
        let (mut is_intact, mut attempts) = (true, 0);
        while cursor.offset().max(log.start_offset()) < end.min(log.flushed_offset()) {
            // An offline log is already reported as failed.
            if log.is_gone() || log.is_offline() {
                return if self.store.is_closed() { Err(Closed) } else { Ok(()) };
            }
            let started = reactor::now();
            let read_bytes = match log.verify(&mut cursor, VALIDATION_READ_BYTES).await {
                VerifyOutcome::Intact { file_bytes } => {
                    self.store.counters.scrub_read_bytes.add(file_bytes as u64);
                    attempts = 0;
                    file_bytes
                }
                VerifyOutcome::Corrupt { below, cause } => {
                    report_corruption(log, below, &cause);
                    (is_intact, cursor) = (false, VerifyCursor::new(segment_end(log, cursor.offset())));
                    VALIDATION_READ_BYTES
                }
                VerifyOutcome::Inconclusive(cause) => {
                    attempts += 1;
                    if attempts == SCRUB_ATTEMPTS_MAX {
                        tracing::warn!(partition = %log.name(), %cause, "scrubber skipped a partition that it could not read");
                        return Ok(());
                    }
                    sleep_unless_closed(&self.store, HOUSEKEEPING_INTERVAL).await;
                    0
                }
            };
            self.progress.offset = cursor.offset();
            if self.saved.is_none_or(|(_, at)| at.elapsed() >= SCRUB_SAVE_INTERVAL) {
                self.save().await;
            }
            self.pause_after_read(read_bytes, started).await?;
        }
        if is_intact {
            self.store.scrubber.findings.borrow_mut().remove(&log.id());
        }
        Ok(())
    }

    /// Enforces the rate limit. While commits are frequent, it also pauses for at least as long as the read
    /// took, which leaves a slow or busy device to them.
    async fn pause_after_read(&self, bytes: usize, started: Instant) -> Result<(), Closed> {
        let cost_bytes = if bytes == 0 { 0 } else { bytes.max(SCRUB_READ_COST_BYTES_MIN) };
        let is_busy = self.store.options.commit_activity.is_frequent(reactor::now());
        let period_min = if is_busy && bytes > 0 { 2 * started.elapsed() } else { Duration::ZERO };
        self.wait(|config| {
            let period = Duration::from_secs_f64(cost_bytes as f64 / config.bytes_per_second.get() as f64);
            period.max(period_min).saturating_sub(started.elapsed())
        })
        .await
    }

    /// Sleeps until the scrubber is enabled and `remaining` is zero for its current configuration.
    async fn wait(&self, remaining: impl Fn(ScrubberConfig) -> Duration) -> Result<(), Closed> {
        while !self.store.is_closed() {
            match self.store.scrubber.config.get().map_or(Duration::MAX, &remaining) {
                Duration::ZERO => return Ok(()),
                remaining => {
                    sleep_unless_closed(
                        &self.store,
                        remaining.min(reactor::until_tick(HOUSEKEEPING_INTERVAL)),
                    )
                    .await;
                }
            }
        }
        Err(Closed)
    }

    /// Writes the progress to its file if it has changed.
    async fn save(&mut self) {
        if self.saved.is_some_and(|(saved, _)| saved == self.progress) {
            return;
        }
        self.saved = Some((self.progress, reactor::now()));
        let write = async {
            let file = File::open(&self.path, &OpenOptions::new().write(true).create(true)).await?;
            file.write_at(self.progress.encode().into(), 0).await
        };
        if let Err(error) = write.await
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(%error, path = %self.path.display(), "failed to save the scrubber's progress");
        }
    }
}

/// Returns the offset after the segment that contains `offset`. The batches after a corrupt one cannot be
/// located reliably, so the scrubber resumes there.
fn segment_end(log: &Log, offset: Offset) -> Offset {
    let core = log.cell.core.borrow();
    core.segments[core.segment_index(offset)].next_offset.max(Offset(offset.0 + 1))
}

fn report_corruption(log: &Log, below: Offset, cause: &StorageError) {
    tracing::error!(partition = %log.name(), offset = below.0 - 1, %cause, "scrubber found corrupt data");
    let (scrubber, file) = (&log.store.scrubber, cause.path().map_or_else(|| log.dir(), PathBuf::from));
    log.store.counters.scrub_corruptions.add(1);
    scrubber.findings.borrow_mut().insert(log.id(), Finding { below, file });
    scrubber.unreported.borrow_mut().insert(log.id());
    scrubber.has_unreported.notify_one();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_or_truncated_progress_is_ignored() {
        let progress = Progress { started_ms: 5, completed_ms: 4, log: LogId(3), offset: Offset(2) };
        let bytes = progress.encode();
        assert_eq!((bytes.len(), Progress::decode(&bytes)), (FILE_BYTES, Some(progress)));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Progress::decode(&bad).or(Progress::decode(&bytes[..bit / 8])), None, "bit {bit}");
        }
    }
}
