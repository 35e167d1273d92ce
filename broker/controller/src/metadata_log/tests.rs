//! Tests of the metadata log: recovery, corruption, snapshots and disk faults.

use std::cell::RefCell;
use std::fs;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{Fault, FaultOp, MachineId, Options, Simulation};

use super::*;

fn batch(number: i64) -> MetadataBatch {
    vec![Record::NextLogId { next: number.unsigned_abs() }, Record::Cluster { id: format!("{number}") }]
}

/// The size of a seal.
const SEAL_BYTES: usize = crate::metadata_log::frame::FRAME_HEADER_BYTES;

fn append(dir: &Path, batches: &[MetadataBatch]) {
    let (mut log, _) = MetadataLog::open(dir).unwrap();
    for batch in batches {
        log.append(std::slice::from_ref(batch)).unwrap();
    }
}

fn only_log(dir: &Path) -> PathBuf {
    let bases = list_bases(dir, "log").unwrap();
    assert_eq!(bases.len(), 1);
    path_of(dir, bases[0], "log")
}

#[test]
fn batches_are_recovered_in_order() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[batch(1), batch(2)]);
    append(dir.path(), &[batch(3)]);
    let (mut log, contents) = MetadataLog::open(dir.path()).unwrap();
    assert_eq!(
        contents,
        LogContents { batches: vec![batch(1), batch(2), batch(3)], ..LogContents::default() }
    );
    log.append(&[batch(4), batch(5)]).unwrap();
    assert_eq!(MetadataLog::open(dir.path()).unwrap().1.batches.len(), 5);
}

#[test]
fn recovery_discards_torn_frame_of_any_length() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[batch(1)]);
    let path = only_log(dir.path());
    let whole = fs::read(&path).unwrap();
    append(dir.path(), &[batch(2)]);
    let longer = fs::read(&path).unwrap();
    for end in whole.len()..longer.len() - SEAL_BYTES {
        fs::write(&path, &longer[..end]).unwrap();
        let (mut log, contents) = MetadataLog::open(dir.path()).unwrap();
        assert_eq!((contents.batches, contents.torn_bytes), (vec![batch(1)], (end - whole.len()) as u64));
        log.append(&[batch(3)]).unwrap();
        assert_eq!(MetadataLog::open(dir.path()).unwrap().1.batches, [batch(1), batch(3)]);
    }
    for end in longer.len() - SEAL_BYTES..longer.len() {
        fs::write(&path, &longer[..end]).unwrap();
        let (_, contents) = MetadataLog::open(dir.path()).unwrap();
        assert_eq!(contents.batches, [batch(1), batch(2)], "only the seal is torn");
    }
}

#[test]
fn recovery_restores_seal_lost_before_next_frame() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[batch(1), batch(2)]);
    let path = only_log(dir.path());
    let good = fs::read(&path).unwrap();
    let first = HEADER_BYTES + (good.len() - HEADER_BYTES) / 2;
    let mut lost = good.clone();
    lost[first - SEAL_BYTES..first].fill(0);
    for end in [good.len() - SEAL_BYTES, good.len()] {
        fs::write(&path, &lost[..end]).unwrap();
        let contents = MetadataLog::open(dir.path()).unwrap().1;
        assert_eq!((contents.batches, contents.torn_bytes), (vec![batch(1), batch(2)], 0));
    }
    fs::write(&path, &lost[..good.len() - SEAL_BYTES]).unwrap();
    MetadataLog::open(dir.path()).unwrap();
    assert_eq!(fs::read(&path).unwrap(), good, "the lost seal and the final seal are both rewritten");
}

#[test]
fn bit_flip_in_sealed_last_frame_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[batch(1)]);
    let path = only_log(dir.path());
    let good = fs::read(&path).unwrap();
    for bit in HEADER_BYTES * 8..(good.len() - SEAL_BYTES) * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, &bad).unwrap();
        assert!(matches!(MetadataLog::open(dir.path()), Err(MetadataLogError::Corrupt(..))), "bit {bit}");
    }
}

#[test]
fn invalid_frame_before_valid_frames_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[batch(1)]);
    let path = only_log(dir.path());
    let first = fs::read(&path).unwrap().len();
    append(dir.path(), &[batch(2), batch(3)]);
    let good = fs::read(&path).unwrap();
    for at in HEADER_BYTES..first - SEAL_BYTES {
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&path, &bad).unwrap();
        let error = MetadataLog::open(dir.path()).unwrap_err();
        assert!(error.to_string().contains("is corrupt: invalid frame at byte 48"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), bad, "the file must not be modified");
    }
    let mut with_gap = good[..HEADER_BYTES].to_vec();
    with_gap.extend_from_slice(&good[first..]);
    fs::write(&path, &with_gap).unwrap();
    let error = MetadataLog::open(dir.path()).unwrap_err();
    assert!(error.to_string().contains("frame 3 follows frame 0"), "{error}");
    for at in 0..HEADER_BYTES {
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&path, &bad).unwrap();
        assert!(matches!(MetadataLog::open(dir.path()), Err(MetadataLogError::Corrupt(..))));
    }
}

#[test]
fn snapshot_replaces_earlier_batches() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = MetadataLog::open(dir.path()).unwrap();
    log.append(&[batch(1), batch(2)]).unwrap();
    log.snapshot(2, batch(2)).unwrap();
    log.append(&[batch(3)]).unwrap();
    let expected = LogContents {
        snapshot: vec![batch(2)],
        snapshot_version: 2,
        batches: vec![batch(3)],
        ..LogContents::default()
    };
    assert_eq!(MetadataLog::open(dir.path()).unwrap().1, expected);
    log.snapshot(3, batch(3)).unwrap();
    log.snapshot(3, batch(3)).unwrap();
    let contents = MetadataLog::open(dir.path()).unwrap().1;
    assert_eq!(
        (contents.snapshot, contents.snapshot_version, contents.batches.len()),
        (vec![batch(3)], 3, 0)
    );
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "one snapshot and one log remain");
}

#[test]
fn crash_at_any_snapshot_step_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[batch(1)]);
    let old = fs::read(only_log(dir.path())).unwrap();
    let (mut log, _) = MetadataLog::open(dir.path()).unwrap();
    log.snapshot(1, batch(1)).unwrap();
    let (log_path, snapshot_path) = (only_log(dir.path()), path_of(dir.path(), 2, "snapshot"));
    let (log_bytes, snapshot_bytes) = (fs::read(&log_path).unwrap(), fs::read(&snapshot_path).unwrap());
    let files: [(&str, &[u8]); 5] = [
        ("00000000000000000000.log", &old),
        ("00000000000000000002.snapshot.new", &snapshot_bytes[..snapshot_bytes.len() / 2]),
        ("00000000000000000002.snapshot", &snapshot_bytes),
        ("00000000000000000002.log.new", &log_bytes[..HEADER_BYTES / 2]),
        ("00000000000000000002.log", &log_bytes),
    ];
    for step in [
        &files[..1],
        &files[..2],
        &files[..1],
        &[files[0], files[2]],
        &[files[0], files[2], files[3]],
        &[files[0], files[2], files[4]],
    ] {
        let crashed = tempfile::tempdir().unwrap();
        for (name, bytes) in step {
            fs::write(crashed.path().join(name), bytes).unwrap();
        }
        let (mut log, contents) = MetadataLog::open(crashed.path()).unwrap();
        let all: Vec<_> = contents.snapshot.into_iter().chain(contents.batches).collect();
        assert_eq!(all, [batch(1)]);
        log.append(&[batch(2)]).unwrap();
        let contents = MetadataLog::open(crashed.path()).unwrap().1;
        assert_eq!(contents.batches.last(), Some(&batch(2)));
    }
}

#[test]
fn snapshot_frames_are_limited_by_bytes_and_records() {
    let long = |bytes: usize| Record::Cluster { id: "x".repeat(bytes) };
    let limit = SNAPSHOT_FRAME_TEXT_BYTES;
    let state = [long(limit / 2), long(limit / 2), long(1), long(limit + 1), long(limit), long(0)];
    assert_eq!(split_into_frames(state).map(|frame| frame.len()).collect::<Vec<_>>(), [2, 1, 1, 2]);
    let state = vec![Record::NextLogId { next: 1 }; SNAPSHOT_FRAME_RECORDS + 1];
    assert_eq!(
        split_into_frames(state).map(|frame| frame.len()).collect::<Vec<_>>(),
        [SNAPSHOT_FRAME_RECORDS, 1]
    );
    assert_eq!(split_into_frames([]).count(), 0);
}

#[test]
fn failed_snapshot_leaves_log_intact() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = MetadataLog::open(dir.path()).unwrap();
    log.append(&[batch(1)]).unwrap();
    let obstacle = path_of(dir.path(), 2, "snapshot.new");
    fs::create_dir(&obstacle).unwrap();
    assert!(matches!(log.snapshot(1, batch(1)), Err(MetadataLogError::Io(..))));
    log.append(&[batch(2)]).unwrap();
    fs::remove_dir(&obstacle).unwrap();
    drop(log);
    assert_eq!(MetadataLog::open(dir.path()).unwrap().1.batches, [batch(1), batch(2)]);
}

/// Runs `main` as one process on a simulated machine, whose disk can fill up or fail, and then kills the
/// process.
fn run_process<T: 'static>(
    simulation: &Simulation,
    machine: MachineId,
    main: impl FnOnce() -> T + 'static,
) -> T {
    let outcome = Rc::new(RefCell::new(None));
    let slot = outcome.clone();
    simulation.start(machine, move || async move { *slot.borrow_mut() = Some(main()) });
    let until = reactor::now() + Duration::from_secs(60);
    assert!(simulation.run_until(until, || outcome.borrow().is_some()));
    simulation.kill(machine);
    outcome.take().unwrap()
}

#[test]
fn disk_full_during_snapshot_does_not_prevent_startup() {
    const BLOCK: u64 = 4096;
    const DIR: &str = "/metadata";
    let mut rejected = 0;
    for free_blocks in [0, 1, 2, 3, 4, 2 * RESERVE_BYTES / BLOCK] {
        let simulation = Simulation::new(Options::new(1));
        let machine = simulation.machine(u64::MAX, None);
        let create = || MetadataLog::open(Path::new(DIR)).unwrap().0.append(&[batch(1)]).is_ok();
        assert!(run_process(&simulation, machine, create));
        simulation.set_capacity(machine, simulation.used(machine) + free_blocks * BLOCK);
        let snapshot = || {
            let (mut log, _) = MetadataLog::open(Path::new(DIR)).unwrap();
            log.snapshot(1, batch(1)).is_ok()
        };
        rejected += u32::from(!run_process(&simulation, machine, snapshot));
        let opened = run_process(&simulation, machine, || MetadataLog::open(Path::new(DIR)).is_ok());
        assert!(opened, "{free_blocks} free blocks");
    }
    assert_eq!(rejected, 5);
}

#[test]
fn log_appends_and_opens_on_full_disk() {
    const DIR: &str = "/metadata";
    let append_many = |log: &mut MetadataLog| (0..200).all(|number| log.append(&[batch(number)]).is_ok());
    for seed in 0..20 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        simulation.set_fallocate(machine, seed > 1);
        assert!(run_process(&simulation, machine, move || {
            let mut log = MetadataLog::open(Path::new(DIR)).unwrap().0;
            append_many(&mut log) && log.snapshot(1, batch(1)).is_ok() && append_many(&mut log)
        }));
        simulation.set_noisy_neighbor(machine, true);
        for run in 0..6 {
            let contents = run_process(&simulation, machine, move || {
                let (mut log, contents) = MetadataLog::open(Path::new(DIR)).unwrap();
                // An oversized change is partially written before it fails.
                let too_large = vec![Record::Cluster { id: "x".repeat(2 * RESERVE_BYTES as usize) }];
                assert!(matches!(log.append(&[too_large]), Err(MetadataLogError::Io(..))));
                assert!(log.snapshot(2, batch(2)).is_err(), "there is no space for another snapshot");
                assert!(append_many(&mut log));
                contents.batches.len()
            });
            assert_eq!(contents, 200 * (run + 1));
            if run % 2 == 0 {
                simulation.power_cut(machine);
            }
        }
    }
}

#[test]
fn config_changes_leave_space_for_deletions_on_full_disk() {
    for has_fallocate in [true, false] {
        fill_with_config_changes(has_fallocate);
    }
}

fn fill_with_config_changes(has_fallocate: bool) {
    const DIR: &str = "/metadata";
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    simulation.set_fallocate(machine, has_fallocate);
    assert_eq!(
        run_process(&simulation, machine, || MetadataLog::open(Path::new(DIR)).unwrap().0.capacity()),
        Capacity::Unrestricted
    );
    simulation.set_noisy_neighbor(machine, true);
    for run in 0..3 {
        run_process(&simulation, machine, move || {
            let mut log = MetadataLog::open(Path::new(DIR)).unwrap().0;
            let settings = vec![Record::Cluster { id: "x".repeat(32 << 10) }];
            let mut appended = 0;
            while log.capacity() == Capacity::Changes {
                log.append(std::slice::from_ref(&settings)).unwrap();
                appended += 1;
            }
            assert_eq!(appended > 8, run == 0, "{appended} appends in run {run}");
            assert_eq!(log.capacity(), Capacity::DeletionsOnly);
            for _ in 0..500 {
                log.append(&[vec![Record::RemoveTopic { topic: [0; 16] }]]).unwrap();
            }
        });
    }
}

/// Fails `times` syncs of a second append and then applies `end`. Returns the append's error and the batches
/// that are recovered.
fn after_failed_syncs(
    seed: u64,
    times: u64,
    end: fn(&Simulation, MachineId),
) -> (MetadataLogError, Vec<MetadataBatch>) {
    const DIR: &str = "/metadata";
    let open = || MetadataLog::open(Path::new(DIR)).unwrap();
    let simulation = Simulation::new(Options::new(seed));
    let machine = simulation.machine(u64::MAX, None);
    run_process(&simulation, machine, move || open().0.append(&[batch(1)]).unwrap());
    // Skip the first sync, which opening the log performs.
    simulation.fail(machine, Fault { on: FaultOp::Sync, path: ".log".to_owned(), errno: 5, after: 1, times });
    let error =
        run_process(&simulation, machine, move || open().0.append(&[batch(2), batch(3)]).unwrap_err());
    end(&simulation, machine);
    let contents = run_process(&simulation, machine, move || open().1.batches);
    simulation.power_cut(machine);
    assert_eq!(
        run_process(&simulation, machine, move || open().1.batches),
        contents,
        "recovered batches must survive a power cut"
    );
    (error, contents)
}

#[test]
fn failed_sync_is_rolled_back_or_reported_indeterminate() {
    for seed in 0..40 {
        for end in [Simulation::kill, Simulation::power_cut] {
            let (error, contents) = after_failed_syncs(seed, 1, end);
            assert!(matches!(error, MetadataLogError::Io(..)), "{error:?}");
            assert_eq!(contents, [batch(1)]);
            let (error, contents) = after_failed_syncs(seed, 2, end);
            assert!(matches!(error, MetadataLogError::Indeterminate(..)), "{error:?}");
            assert!(contents == [batch(1)] || contents == [batch(1), batch(2), batch(3)], "{contents:?}");
        }
    }
}

/// Returns whether an append that follows a failed sync, in the same process (`runs` is 1) or the next,
/// survives a power cut. The first append holds a string of `bytes` bytes.
fn survives_after_failed_sync(bytes: usize, runs: u32, bug: Option<InjectedBug>) -> bool {
    let open = || MetadataLog::open(Path::new("/metadata"));
    let simulation = Simulation::new(Options::new(bytes as u64));
    if let Some(bug) = bug {
        simulation.inject_bug(bug);
    }
    let machine = simulation.machine(u64::MAX, None);
    simulation.set_loses_new_blocks(machine, true);
    run_process(&simulation, machine, move || drop(open().unwrap()));
    // Skip the syncs of opening the log and of the first append.
    simulation
        .fail(machine, Fault { on: FaultOp::Sync, path: ".log".to_owned(), errno: 5, after: 2, times: 1 });
    run_process(&simulation, machine, move || {
        let mut log = open().unwrap().0;
        log.append(&[vec![Record::Cluster { id: "x".repeat(bytes) }]]).unwrap();
        if runs == 1 {
            log.append(&[batch(2)]).unwrap_err();
        } else {
            // The kernel fails to write the seal, and the process exits before it truncates anything.
            log.file.sync_data().unwrap_err();
            log = open().unwrap().0;
        }
        log.append(&[batch(3)]).unwrap();
    });
    simulation.power_cut(machine);
    run_process(&simulation, machine, move || {
        open().is_ok_and(|(_, contents)| contents.batches.last() == Some(&batch(3)))
    })
}

#[test]
fn appends_avoid_blocks_whose_first_sync_failed() {
    for runs in [1, 2] {
        let lost = |bug| {
            (3700..4100).step_by(4).filter(|bytes| !survives_after_failed_sync(*bytes, runs, bug)).count()
        };
        assert_eq!(lost(None), 0);
        assert!(
            lost(Some(InjectedBug::FailedBlocksReused)) > 0,
            "no seal started a new block, so the test is vacuous"
        );
    }
}

#[test]
fn corrupt_or_missing_snapshot_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = MetadataLog::open(dir.path()).unwrap();
    log.append(&[batch(1)]).unwrap();
    log.snapshot(1, batch(1)).unwrap();
    let path = path_of(dir.path(), 2, "snapshot");
    let log_path = only_log(dir.path());
    let log_bytes = fs::read(&log_path).unwrap();
    fs::remove_file(&log_path).unwrap();
    let error = MetadataLog::open(dir.path()).unwrap_err().to_string();
    assert!(error.contains("the log that follows it is missing"), "{error}");
    fs::write(&log_path, log_bytes).unwrap();
    let good = fs::read(&path).unwrap();
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        fs::write(&path, &bad).unwrap();
        assert!(matches!(MetadataLog::open(dir.path()), Err(MetadataLogError::Corrupt(..))), "byte {at}");
        fs::write(&path, &good[..at]).unwrap();
        assert!(
            matches!(MetadataLog::open(dir.path()), Err(MetadataLogError::Corrupt(..))),
            "truncated at {at}"
        );
    }
    fs::remove_file(&path).unwrap();
    let error = MetadataLog::open(dir.path()).unwrap_err().to_string();
    assert!(error.contains("its snapshot is missing"), "{error}");
}

#[test]
fn descriptor_exhaustion_during_snapshot_is_never_indeterminate() {
    const DIR: &str = "/metadata";
    const EMFILE: i32 = 24;
    let mut rejected = 0;
    for after in 0..16 {
        let simulation = Simulation::new(Options::new(1));
        let machine = simulation.machine(u64::MAX, None);
        let open = || MetadataLog::open(Path::new(DIR));
        run_process(&simulation, machine, move || open().unwrap().0.append(&[batch(1)]).unwrap());
        simulation.fail(
            machine,
            Fault { on: FaultOp::Open, path: DIR.to_owned(), errno: EMFILE, after, times: u64::MAX },
        );
        let written = run_process(&simulation, machine, move || Some(open().ok()?.0.snapshot(1, batch(1))));
        assert!(
            !matches!(written, Some(Err(MetadataLogError::Indeterminate(..)))),
            "after {after} files: {written:?}"
        );
        rejected += usize::from(matches!(written, Some(Err(_))));
    }
    assert!(rejected >= 3, "{rejected}");
}
