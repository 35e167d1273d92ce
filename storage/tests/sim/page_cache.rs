//! Tests buffered segment writes, alone and mixed with direct ones, with page cache faults that are far more frequent than in the random runs: failed
//! writeback under memory pressure, and corruption of the disk behind cached pages.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::join;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Fault, FaultOp, MachineId, Options, Random, Simulation};
use reactor::{File, OpenOptions};
use storage::limits::SEGMENT_WRITES_INVERSION_US;
use storage::types::Offset;
use storage::{Log, LogConfig, StorageError, Store, StoreOptions, VerifyCursor, VerifyOutcome, Weight};
use wire::kafka::record_batch::Batches;

use crate::commit_log_growth::{batch, stage_now, try_open};
use crate::{env_number, has_extension};

const LOGS: usize = 2;
/// The number of seeds per test, unless `SIM_SEEDS` is set.
const SEEDS: u64 = 10;
/// Each injected bug must be detected within this many seeds.
const INJECTED_BUG_SEEDS: u64 = 2000;
const PAGE: usize = 4096;

/// A description of the violated guarantee, if any.
type Verdict = Result<(), String>;

/// A change of the page cache that the store does not make. The store cannot notice an eviction that is followed by a
/// foreign read, so a run has only one of the two.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CacheChange {
    Eviction,
    /// Another program reads a segment.
    ForeignRead,
}

/// The state that the incarnations of one run share.
struct Run {
    simulation: Weak<Simulation>,
    machine: MachineId,
    random: Random,
    options: StoreOptions,
    config: LogConfig,
    /// The offset after the last acknowledged record of each log.
    acknowledged: [Cell<i64>; LOGS],
}

impl Run {
    fn new(seed: u64, injected_bug: Option<InjectedBug>) -> (Rc<Simulation>, Rc<Run>) {
        let simulation = Rc::new(Simulation::new(Options::new(seed)));
        injected_bug.inspect(|bug| simulation.inject_bug(*bug));
        let inversion_us = *Random::new(seed, "inversion").pick(&[0, 200, 2_000]);
        simulation.set_knob(&SEGMENT_WRITES_INVERSION_US, inversion_us);
        let (machine, random) = (simulation.machine(u64::MAX, None), Random::new(seed, "page cache"));
        simulation.set_loses_new_blocks(machine, random.one_in(2));
        let options = StoreOptions {
            commit_log_bytes: 1 << 20,
            ring_first_file_bytes: 256 << 10,
            ring_file_bytes: 256 << 10,
            dirty_bytes: 64 << 10,
            tail_bytes: 4 << 10,
            bypass_bytes_min: *random.pick(&[None, None, Some(1), Some(10_000)]),
            shared_sync_files_min: *random.pick(&[1, usize::MAX, usize::MAX]),
            ..StoreOptions::new(Path::new("/data"), 0)
        };
        let config = LogConfig { segment_bytes: *random.pick(&[40_000, 1 << 20]), ..LogConfig::default() };
        let weak = Rc::downgrade(&simulation);
        let run =
            Run { simulation: weak, machine, random, options, config, acknowledged: Default::default() };
        (simulation, Rc::new(run))
    }

    fn simulation(&self) -> Rc<Simulation> {
        self.simulation.upgrade().expect("the simulation should outlive its tasks")
    }

    /// Opens the store and runs `body` on it. The caller ends the incarnation.
    fn incarnation(
        self: &Rc<Self>,
        body: impl AsyncFnOnce(&Run, &Store, &[Log]) -> Verdict + 'static,
    ) -> Verdict {
        let verdict = Rc::new(RefCell::new(None));
        let (run, verdict_tx, simulation) = (Rc::clone(self), Rc::clone(&verdict), self.simulation());
        simulation.start(self.machine, move || async move {
            let opened = try_open(run.options.clone(), LOGS as u64, run.config.clone()).await;
            let result = match &opened {
                Ok((store, logs)) => body(&run, store, logs).await,
                Err(error) => Err(format!("startup failed: {error}")),
            };
            verdict_tx.replace(Some(result));
            std::future::pending::<()>().await;
        });
        simulation.run_until(reactor::now() + Duration::from_secs(600), || verdict.borrow().is_some());
        verdict.take().expect("the incarnation should not hang")
    }

    /// Appends a batch to a random log, unless a fault makes the store reject it.
    async fn append(&self, store: &Store, logs: &[Log]) {
        let index = self.random.below(LOGS as u64) as usize;
        let bytes_max = *self.random.pick(&[3_000, 20_000]);
        let bytes = batch(self.random.range(100..bytes_max) as usize);
        let admitted =
            reactor::timeout(Duration::from_secs(1), store.admit(bytes.len(), Weight::Heavy)).await;
        if matches!(admitted, Ok(Ok(())))
            && let Ok(staged) = stage_now(&logs[index], &bytes)
            && logs[index].wait_durable(staged.ticket).await.is_ok()
        {
            self.acknowledged[index].set(staged.last_offset.0 + 1);
        } else {
            reactor::sleep(Duration::from_millis(300)).await;
        }
    }

    /// Checks that every acknowledged record can be read.
    async fn read_all(&self, logs: &[Log]) -> Verdict {
        for (log, acknowledged) in logs.iter().zip(&self.acknowledged) {
            let mut from = 0;
            while from < acknowledged.get() {
                let lost = |reason: String| format!("offset {from} of {} is lost: {reason}", log.name());
                from = match check_batches(read(log, from).await.map_err(lost)?, from)? {
                    next if next > from => next,
                    _ => return Err(lost("the read is empty".into())),
                };
            }
        }
        Ok(())
    }

    /// Makes the writeback of some segments fail, and also some of the steps between a write and its sync.
    fn add_faults(&self) {
        let fail = |on, path: &str, errno, after_max| {
            let fault = Fault { on, path: path.into(), errno, after: self.random.below(after_max), times: 1 };
            self.simulation().fail(self.machine, fault);
        };
        for _ in 0..self.random.range(1..6) {
            let errno = if self.random.one_in(8) { libc::EIO } else { libc::ENOSPC };
            fail(FaultOp::Writeback, "/topics/", errno, 20);
            match self.random.below(4) {
                0 => fail(FaultOp::Open, "index", libc::EMFILE, 10),
                1 => fail(FaultOp::Write, "/topics/", libc::ENOSPC, 30),
                2 => fail(FaultOp::Sync, ".log", libc::ENOSPC, 300),
                _ => {}
            }
        }
    }

    /// Corrupts a byte, changes the page cache, takes a checkpoint, appends or reads.
    async fn corrupt_or_use(&self, store: &Store, logs: &[Log], change: CacheChange) -> Verdict {
        match (self.random.below(16), self.pick_position()) {
            (0 | 1, Some((path, position))) if change == CacheChange::ForeignRead => {
                self.simulation().corrupt(self.machine, &path, position);
                let file = File::open(path.as_ref(), &OpenOptions::new().read(true)).await.unwrap();
                file.read_at(BytesMut::with_capacity(1 << 20), 1 << 20, 0).await.0.unwrap();
            }
            (0, Some((path, position))) => {
                let (start, pages) = (position / PAGE * PAGE, self.random.below(3) as usize);
                self.simulation().corrupt(self.machine, &path, position);
                self.simulation().evict(self.machine, &path, start..start + pages * PAGE);
            }
            (1, Some((path, position))) => self.simulation().evict(self.machine, &path, 0..position),
            (2 | 3, _) => store.checkpoint().await.map_err(|error| error.to_string())?,
            (4..10, _) => self.append(store, logs).await,
            _ => {
                let log = self.random.pick(logs);
                let from = self.random.below(log.flushed_offset().0 as u64 + 1) as i64;
                if let Ok(bytes) = read(log, from).await {
                    check_batches(bytes, from)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the path of a random segment file and a position in it, which is often near its end.
    fn pick_position(&self) -> Option<(String, usize)> {
        let mut files = self.simulation().files(self.machine);
        files.retain(|(path, bytes)| path.contains("/topics/") && has_extension(path, "log") && *bytes > 0);
        let (path, bytes) = (!files.is_empty()).then(|| self.random.pick(&files).clone())?;
        let from = if self.random.one_in(2) { bytes.saturating_sub(PAGE as u64) } else { 0 };
        Some((path, self.random.range(from..bytes) as usize))
    }
}

async fn read(log: &Log, from: i64) -> Result<Bytes, String> {
    let read = log.read(Offset(from), 30_000, Offset::MAX).await.map_err(|error| error.to_string())?;
    read.into_bytes().await.map_err(|error| error.to_string())
}

/// Checks for a while that the scrubber does not take batches whose writeback fails for corruption.
async fn verify_newest(logs: &[Log]) -> Verdict {
    for log in logs.iter().cycle().take(20) {
        let mut cursor = VerifyCursor::new(Offset((log.flushed_offset().0 - 2).max(0)));
        // A direct read may also fail with the `EIO` of a dirty page that it had to write first.
        if let VerifyOutcome::Corrupt { cause: cause @ StorageError::Corrupt { .. }, .. } =
            log.verify(&mut cursor, 50_000).await
        {
            return Err(format!("an intact log was reported as corrupt: {cause}"));
        }
        reactor::sleep(Duration::from_micros(20)).await;
    }
    Ok(())
}

/// Verifies the complete batches of a read from offset `from`, and returns the offset after them.
fn check_batches(bytes: Bytes, from: i64) -> Result<i64, String> {
    Batches::new(bytes).map_while(Result::ok).try_fold(from, |next, batch| {
        let is_intact = batch.header.base_offset == next && batch.header.verify_crc(&batch.bytes).is_ok();
        is_intact.then_some(next + 1).ok_or_else(|| format!("a corrupt batch was returned at offset {next}"))
    })
}

/// Appends while writeback fails, then restarts and checks that no acknowledged record is lost.
fn fail_writeback(seed: u64, injected_bug: Option<InjectedBug>) -> Verdict {
    let (simulation, run) = Run::new(seed, injected_bug);
    simulation.set_memory_pressure(run.machine, Some(*run.random.pick(&[1, 3, 10])));
    for _ in 0..2 {
        run.incarnation(async |run, store, logs| {
            run.read_all(logs).await?;
            run.add_faults();
            for _ in 0..run.random.range(20..100) {
                run.append(store, logs).await;
                if run.random.one_in(30) {
                    let (_, verdict) = join(store.checkpoint(), verify_newest(logs)).await;
                    // An offline log may have its newest batches only in a salvage file.
                    if store.stats().offline_logs == 0 {
                        verdict?;
                    }
                }
            }
            Ok(())
        })?;
        simulation.heal(run.machine);
        // After a kill, the next process finds the clean pages that were never written.
        if run.random.one_in(3) { simulation.power_cut(run.machine) } else { simulation.kill(run.machine) }
    }
    run.incarnation(async |_, store, _| {
        // This may still report an error from an earlier process.
        let _ = store.checkpoint().await;
        Ok(())
    })?;
    simulation.power_cut(run.machine);
    run.incarnation(async |run, _, logs| run.read_all(logs).await)
}

fn corrupt_behind_cache(seed: u64, injected_bug: Option<InjectedBug>) -> Verdict {
    corrupt(seed, injected_bug, CacheChange::Eviction)
}

fn corrupt_and_load(seed: u64, injected_bug: Option<InjectedBug>) -> Verdict {
    corrupt(seed, injected_bug, CacheChange::ForeignRead)
}

/// Corrupts the disk between reads, and checks that a read either fails or returns intact batches.
///
/// Nothing is evicted during a read, because the store cannot detect that.
fn corrupt(seed: u64, injected_bug: Option<InjectedBug>, change: CacheChange) -> Verdict {
    let (simulation, run) = Run::new(seed, injected_bug);
    for _ in 0..4 {
        run.incarnation(async move |run, store, logs| {
            for _ in 0..50 {
                run.corrupt_or_use(store, logs, change).await?;
            }
            store.checkpoint().await.map_err(|error| error.to_string())
        })?;
        simulation.kill(run.machine);
    }
    Ok(())
}

fn assert_holds(scenario: fn(u64, Option<InjectedBug>) -> Verdict) {
    let seeds = env_number("SEED").map_or(0..env_number("SIM_SEEDS").unwrap_or(SEEDS), |seed| seed..seed + 1);
    let failures: Vec<_> = seeds.filter_map(|seed| Some((seed, scenario(seed, None).err()?))).collect();
    assert!(failures.is_empty(), "these seeds failed: {failures:#?}");
}

fn assert_detects(scenario: fn(u64, Option<InjectedBug>) -> Verdict, bug: InjectedBug) {
    let found = (0..INJECTED_BUG_SEEDS).find_map(|seed| Some((seed, scenario(seed, Some(bug)).err()?)));
    let (seed, violation) = found.unwrap_or_else(|| panic!("{bug:?} was not detected"));
    println!("{bug:?}: found by seed {seed}: {violation}");
}

#[test]
fn failed_writeback_loses_no_acknowledged_record() {
    assert_holds(fail_writeback);
}

/// In these runs, verification read bytes from the file after their writeback had failed.
#[test]
fn failed_writeback_is_not_reported_as_corruption() {
    for seed in [60, 70, 75] {
        assert_eq!(fail_writeback(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn corruption_behind_evicted_pages_is_never_returned() {
    assert_holds(corrupt_behind_cache);
}

#[test]
fn corruption_of_direct_writes_that_another_program_has_loaded_is_never_returned() {
    assert_holds(corrupt_and_load);
}

/// In this run, a validated page was evicted just before writeback read it to extend its block.
#[test]
fn extending_a_block_ends_its_validation() {
    assert_eq!(corrupt_behind_cache(498, None), Ok(()));
}

mod injected_bugs {
    use super::*;

    #[test]
    fn mishandled_dirty_pages_are_detected() {
        assert_detects(fail_writeback, InjectedBug::WriteOutTakenForSync);
        assert_detects(fail_writeback, InjectedBug::DirtyPagesLeftBehind);
    }

    #[test]
    fn mishandled_writeback_errors_are_detected() {
        assert_detects(fail_writeback, InjectedBug::WriteOutErrorIgnored);
        assert_detects(fail_writeback, InjectedBug::FailedJobResumed);
    }

    #[test]
    fn mishandled_retries_are_detected() {
        assert_detects(fail_writeback, InjectedBug::FailedSyncRetried);
        assert_detects(fail_writeback, InjectedBug::FailedBlocksReused);
    }

    #[test]
    fn mishandled_switches_are_detected() {
        assert_detects(corrupt_and_load, InjectedBug::DirectWritesTrusted);
        assert_detects(fail_writeback, InjectedBug::SwitchKeepsFailedBlocks);
    }

    #[test]
    fn mishandled_evictions_are_detected() {
        assert_detects(corrupt_behind_cache, InjectedBug::EvictedWritesTrusted);
        assert_detects(corrupt_behind_cache, InjectedBug::RewrittenPrefixTrusted);
    }
}
