use std::cell::RefCell;
use std::fs;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{Fault, MachineId, On, Options, Simulation};

use super::*;

fn group(number: i64) -> Group {
    vec![Record::ProducerIds { next: number }, Record::Cluster { id: format!("{number}") }]
}

/// Bytes of a seal.
const SEAL: usize = crate::control::metadata_log::frame::FRAME_HEADER_BYTES;

fn append(dir: &Path, groups: &[Group]) {
    let (mut log, _) = MetadataLog::open(dir).unwrap();
    for group in groups {
        log.append(std::slice::from_ref(group)).unwrap();
    }
}

fn only_log(dir: &Path) -> PathBuf {
    let bases = bases(dir, "log").unwrap();
    assert_eq!(bases.len(), 1);
    path_of(dir, bases[0], "log")
}

#[test]
fn groups_come_back_in_order() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[group(1), group(2)]);
    append(dir.path(), &[group(3)]);
    let (mut log, found) = MetadataLog::open(dir.path()).unwrap();
    assert_eq!(found, Found { groups: vec![group(1), group(2), group(3)], ..Found::default() });
    log.append(&[group(4), group(5)]).unwrap();
    assert_eq!(MetadataLog::open(dir.path()).unwrap().1.groups.len(), 5);
}

#[test]
fn a_torn_last_frame_is_cut_at_every_length() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[group(1)]);
    let path = only_log(dir.path());
    let whole = fs::read(&path).unwrap();
    append(dir.path(), &[group(2)]);
    let longer = fs::read(&path).unwrap();
    for end in whole.len()..longer.len() - SEAL {
        fs::write(&path, &longer[..end]).unwrap();
        let (mut log, found) = MetadataLog::open(dir.path()).unwrap();
        assert_eq!((found.groups, found.cut_bytes), (vec![group(1)], (end - whole.len()) as u64));
        log.append(&[group(3)]).unwrap();
        assert_eq!(MetadataLog::open(dir.path()).unwrap().1.groups, [group(1), group(3)]);
    }
    for end in longer.len() - SEAL..longer.len() {
        fs::write(&path, &longer[..end]).unwrap();
        let (_, found) = MetadataLog::open(dir.path()).unwrap();
        assert_eq!(found.groups, [group(1), group(2)], "only the seal is torn");
    }
}

#[test]
fn a_seal_that_was_lost_before_the_frame_behind_it_is_made_again() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[group(1), group(2)]);
    let path = only_log(dir.path());
    let good = fs::read(&path).unwrap();
    let first = HEADER_BYTES + (good.len() - HEADER_BYTES) / 2;
    let mut lost = good.clone();
    lost[first - SEAL..first].fill(0);
    for end in [good.len() - SEAL, good.len()] {
        fs::write(&path, &lost[..end]).unwrap();
        let found = MetadataLog::open(dir.path()).unwrap().1;
        assert_eq!((found.groups, found.cut_bytes), (vec![group(1), group(2)], 0));
    }
    fs::write(&path, &lost[..good.len() - SEAL]).unwrap();
    MetadataLog::open(dir.path()).unwrap();
    assert_eq!(
        fs::read(&path).unwrap(),
        good,
        "it is on disk again, and what it lacked behind the last frame"
    );
}

#[test]
fn the_newest_frame_was_durable_when_its_seal_is_there() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[group(1)]);
    let path = only_log(dir.path());
    let good = fs::read(&path).unwrap();
    for bit in HEADER_BYTES * 8..(good.len() - SEAL) * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, &bad).unwrap();
        assert!(matches!(MetadataLog::open(dir.path()), Err(LogError::Corrupt(..))), "bit {bit}");
    }
}

#[test]
fn damage_with_whole_frames_behind_it_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[group(1)]);
    let path = only_log(dir.path());
    let first = fs::read(&path).unwrap().len();
    append(dir.path(), &[group(2), group(3)]);
    let good = fs::read(&path).unwrap();
    for at in HEADER_BYTES..first - SEAL {
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&path, &bad).unwrap();
        let error = MetadataLog::open(dir.path()).unwrap_err();
        assert!(error.to_string().contains("is corrupt, at byte 48"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), bad, "nothing was changed");
    }
    let mut cut = good[..HEADER_BYTES].to_vec();
    cut.extend_from_slice(&good[first..]);
    fs::write(&path, &cut).unwrap();
    let error = MetadataLog::open(dir.path()).unwrap_err();
    assert!(error.to_string().contains("frame 3 follows frame 0"), "{error}");
    for at in 0..HEADER_BYTES {
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&path, &bad).unwrap();
        assert!(matches!(MetadataLog::open(dir.path()), Err(LogError::Corrupt(..))));
    }
}

#[test]
fn a_snapshot_replaces_the_groups_before_it() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = MetadataLog::open(dir.path()).unwrap();
    log.append(&[group(1), group(2)]).unwrap();
    log.snapshot(2, &group(2)).unwrap();
    log.append(&[group(3)]).unwrap();
    let expected =
        Found { snapshot: vec![group(2)], snapshot_version: 2, groups: vec![group(3)], ..Found::default() };
    assert_eq!(MetadataLog::open(dir.path()).unwrap().1, expected);
    log.snapshot(3, &group(3)).unwrap();
    log.snapshot(3, &group(3)).unwrap();
    let found = MetadataLog::open(dir.path()).unwrap().1;
    assert_eq!((found.snapshot, found.snapshot_version, found.groups.len()), (vec![group(3)], 3, 0));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "one of each");
}

#[test]
fn a_crash_at_any_step_of_a_snapshot_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    append(dir.path(), &[group(1)]);
    let old = fs::read(only_log(dir.path())).unwrap();
    let (mut log, _) = MetadataLog::open(dir.path()).unwrap();
    log.snapshot(1, &group(1)).unwrap();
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
        let (mut log, found) = MetadataLog::open(crashed.path()).unwrap();
        let all: Vec<_> = found.snapshot.into_iter().chain(found.groups).collect();
        assert_eq!(all, [group(1)]);
        log.append(&[group(2)]).unwrap();
        let found = MetadataLog::open(crashed.path()).unwrap().1;
        assert_eq!(found.groups.last(), Some(&group(2)));
    }
}

#[test]
fn a_snapshot_is_cut_into_frames_by_its_bytes_too() {
    let long = |bytes: usize| Record::Cluster { id: "x".repeat(bytes) };
    let limit = SNAPSHOT_FRAME_TEXT_BYTES;
    let state = [long(limit / 2), long(limit / 2), long(1), long(limit + 1), long(limit), long(0)];
    assert_eq!(frames(&state).map(<[_]>::len).collect::<Vec<_>>(), [2, 1, 1, 2]);
    let state = vec![Record::NextLogId { next: 1 }; SNAPSHOT_FRAME_RECORDS + 1];
    assert_eq!(frames(&state).map(<[_]>::len).collect::<Vec<_>>(), [SNAPSHOT_FRAME_RECORDS, 1]);
    assert_eq!(frames(&[]).count(), 0);
}

#[test]
fn a_snapshot_that_cannot_be_written_leaves_the_log_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = MetadataLog::open(dir.path()).unwrap();
    log.append(&[group(1)]).unwrap();
    let obstacle = path_of(dir.path(), 2, "snapshot.new");
    fs::create_dir(&obstacle).unwrap();
    assert!(matches!(log.snapshot(1, &group(1)), Err(LogError::Io(..))));
    log.append(&[group(2)]).unwrap();
    fs::remove_dir(&obstacle).unwrap();
    drop(log);
    assert_eq!(MetadataLog::open(dir.path()).unwrap().1.groups, [group(1), group(2)]);
}

/// What fills up or fails on this disk is one simulated machine's.
fn live<T: 'static>(simulation: &Simulation, machine: MachineId, main: impl FnOnce() -> T + 'static) -> T {
    let outcome = Rc::new(RefCell::new(None));
    let told = outcome.clone();
    simulation.start(machine, move || async move { *told.borrow_mut() = Some(main()) });
    let until = reactor::now() + Duration::from_secs(60);
    assert!(simulation.run_until(until, || outcome.borrow().is_some()));
    simulation.kill(machine);
    outcome.take().unwrap()
}

#[test]
fn a_disk_that_fills_up_during_a_snapshot_refuses_no_start() {
    const BLOCK: u64 = 4096;
    const DIR: &str = "/metadata";
    let mut refused = 0;
    for room in [0, 1, 2, 3, 4, 2 * RESERVE_BYTES / BLOCK] {
        let simulation = Simulation::new(Options::new(1));
        let machine = simulation.machine(u64::MAX, None);
        let made = || MetadataLog::open(Path::new(DIR)).unwrap().0.append(&[group(1)]).is_ok();
        assert!(live(&simulation, machine, made));
        simulation.set_capacity(machine, simulation.used(machine) + room * BLOCK);
        let snapshot = || {
            let (mut log, _) = MetadataLog::open(Path::new(DIR)).unwrap();
            log.snapshot(1, &group(1)).is_ok()
        };
        refused += u32::from(!live(&simulation, machine, snapshot));
        let opened = live(&simulation, machine, || MetadataLog::open(Path::new(DIR)).is_ok());
        assert!(opened, "{room} blocks of room");
    }
    assert_eq!(refused, 5);
}

#[test]
fn a_log_takes_changes_and_opens_while_others_take_every_free_block() {
    const DIR: &str = "/metadata";
    let many = |log: &mut MetadataLog| (0..200).all(|number| log.append(&[group(number)]).is_ok());
    for seed in 0..20 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(u64::MAX, None);
        assert!(live(&simulation, machine, move || {
            let mut log = MetadataLog::open(Path::new(DIR)).unwrap().0;
            many(&mut log) && log.snapshot(1, &group(1)).is_ok() && many(&mut log)
        }));
        simulation.set_neighbour(machine, true);
        for life in 0..6 {
            let found = live(&simulation, machine, move || {
                let (mut log, found) = MetadataLog::open(Path::new(DIR)).unwrap();
                // Of a change that is too large something is written.
                let too_large = vec![Record::Cluster { id: "x".repeat(2 * RESERVE_BYTES as usize) }];
                assert!(matches!(log.append(&[too_large]), Err(LogError::Io(..))));
                assert!(log.snapshot(2, &group(2)).is_err(), "there is no space for another");
                assert!(many(&mut log));
                found.groups.len()
            });
            assert_eq!(found, 200 * (life + 1));
            if life % 2 == 0 {
                simulation.power_cut(machine);
            }
        }
    }
}

#[test]
fn new_settings_leave_room_for_deletions_on_a_full_disk() {
    const DIR: &str = "/metadata";
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    assert_eq!(
        live(&simulation, machine, || MetadataLog::open(Path::new(DIR)).unwrap().0.room()),
        Room::ForAll
    );
    simulation.set_neighbour(machine, true);
    for life in 0..3 {
        live(&simulation, machine, move || {
            let mut log = MetadataLog::open(Path::new(DIR)).unwrap().0;
            let settings = vec![Record::Cluster { id: "x".repeat(32 << 10) }];
            let mut taken = 0;
            while log.room() == Room::ForChanges {
                log.append(std::slice::from_ref(&settings)).unwrap();
                taken += 1;
            }
            assert_eq!(taken > 8, life == 0, "{taken} in life {life}");
            assert_eq!(log.room(), Room::ForDeletions);
            for _ in 0..500 {
                log.append(&[vec![Record::RemoveTopic { topic: [0; 16] }]]).unwrap();
            }
        });
    }
}

/// What became of a second change of which so many syncs failed, and what is found when the process or the power ends then.
fn after_failed_syncs(seed: u64, times: u64, end: fn(&Simulation, MachineId)) -> (LogError, Vec<Group>) {
    const DIR: &str = "/metadata";
    let open = || MetadataLog::open(Path::new(DIR)).unwrap();
    let simulation = Simulation::new(Options::new(seed));
    let machine = simulation.machine(u64::MAX, None);
    live(&simulation, machine, move || open().0.append(&[group(1)]).unwrap());
    // The first sync is the start's.
    simulation.fail(machine, Fault { on: On::Sync, path: ".log".to_owned(), errno: 5, after: 1, times });
    let refused = live(&simulation, machine, move || open().0.append(&[group(2), group(3)]).unwrap_err());
    end(&simulation, machine);
    let found = live(&simulation, machine, move || open().1.groups);
    simulation.power_cut(machine);
    assert_eq!(live(&simulation, machine, move || open().1.groups), found, "what was found stays");
    (refused, found)
}

#[test]
fn a_change_whose_sync_failed_is_taken_back_or_its_outcome_is_unknown() {
    for seed in 0..40 {
        for end in [Simulation::kill, Simulation::power_cut] {
            let (refused, found) = after_failed_syncs(seed, 1, end);
            assert!(matches!(refused, LogError::Io(..)), "{refused:?}");
            assert_eq!(found, [group(1)]);
            let (refused, found) = after_failed_syncs(seed, 2, end);
            assert!(matches!(refused, LogError::Unknown(..)), "{refused:?}");
            assert!(found == [group(1)] || found == [group(1), group(2), group(3)], "{found:?}");
        }
    }
}

/// Whether a change is there after a power cut that followed a failed sync, in the same life or in the second. The first one has a text of `bytes`.
fn stays_behind_failed_syncs(bytes: usize, lives: u32, bug: Option<Planted>) -> bool {
    let open = || MetadataLog::open(Path::new("/metadata"));
    let simulation = Simulation::new(Options::new(bytes as u64));
    if let Some(bug) = bug {
        simulation.plant(bug);
    }
    let machine = simulation.machine(u64::MAX, None);
    simulation.set_loses_new_blocks(machine, true);
    live(&simulation, machine, move || drop(open().unwrap()));
    // Behind that of the start, and that of the first change.
    simulation.fail(machine, Fault { on: On::Sync, path: ".log".to_owned(), errno: 5, after: 2, times: 1 });
    live(&simulation, machine, move || {
        let mut log = open().unwrap().0;
        log.append(&[vec![Record::Cluster { id: "x".repeat(bytes) }]]).unwrap();
        if lives == 1 {
            log.append(&[group(2)]).unwrap_err();
        } else {
            // The kernel fails to write the seal, and the process ends before it cuts anything.
            log.file.sync_data().unwrap_err();
            log = open().unwrap().0;
        }
        log.append(&[group(3)]).unwrap();
    });
    simulation.power_cut(machine);
    live(&simulation, machine, move || open().is_ok_and(|(_, found)| found.groups.last() == Some(&group(3))))
}

#[test]
fn no_change_is_written_into_a_block_whose_first_sync_has_failed() {
    for lives in [1, 2] {
        let lost = |bug| {
            (3700..4100).step_by(4).filter(|bytes| !stays_behind_failed_syncs(*bytes, lives, bug)).count()
        };
        assert_eq!(lost(None), 0);
        assert!(lost(Some(Planted::FailedBlocksKept)) > 0, "no seal has begun a block");
    }
}

#[test]
fn a_folder_of_version_1_still_opens() {
    let dir = tempfile::tempdir().unwrap();
    let fixtures = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src/control/fixtures/v1"));
    for name in ["00000000000000000001.snapshot", "00000000000000000001.log"] {
        fs::copy(fixtures.join(name), dir.path().join(name)).unwrap();
    }
    let found = MetadataLog::open(dir.path()).unwrap().1;
    let expected =
        Found { snapshot: vec![group(1)], snapshot_version: 1, groups: vec![group(2)], ..Found::default() };
    assert_eq!(found, expected);
}

#[test]
fn damaged_or_missing_snapshots_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = MetadataLog::open(dir.path()).unwrap();
    log.append(&[group(1)]).unwrap();
    log.snapshot(1, &group(1)).unwrap();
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
        assert!(matches!(MetadataLog::open(dir.path()), Err(LogError::Corrupt(..))), "byte {at}");
        fs::write(&path, &good[..at]).unwrap();
        assert!(matches!(MetadataLog::open(dir.path()), Err(LogError::Corrupt(..))), "cut at {at}");
    }
    fs::remove_file(&path).unwrap();
    let error = MetadataLog::open(dir.path()).unwrap_err().to_string();
    assert!(error.contains("its snapshot is missing"), "{error}");
}

#[test]
fn a_want_of_descriptors_at_any_step_of_a_snapshot_leaves_nothing_unknown() {
    const DIR: &str = "/metadata";
    const EMFILE: i32 = 24;
    let mut refused = 0;
    for after in 0..16 {
        let simulation = Simulation::new(Options::new(1));
        let machine = simulation.machine(u64::MAX, None);
        let open = || MetadataLog::open(Path::new(DIR));
        live(&simulation, machine, move || open().unwrap().0.append(&[group(1)]).unwrap());
        simulation.fail(
            machine,
            Fault { on: On::Open, path: DIR.to_owned(), errno: EMFILE, after, times: u64::MAX },
        );
        let written = live(&simulation, machine, move || Some(open().ok()?.0.snapshot(1, &group(1))));
        assert!(!matches!(written, Some(Err(LogError::Unknown(..)))), "after {after} files: {written:?}");
        refused += usize::from(matches!(written, Some(Err(_))));
    }
    assert!(refused >= 3, "{refused}");
}
