use std::path::Path;

use super::*;
use crate::sim::Fault;

const PATH: &str = "/file";
const FIRST: Range<usize> = 0..PAGE;
const SECOND: Range<usize> = PAGE..2 * PAGE;

/// Returns a disk with a file of two durable, cached pages of ones, and a buffered handle for it.
fn disk_with_file() -> (Disk, u32) {
    let mut disk = Disk::new(u64::MAX, None);
    let (file, dir) = (open(&mut disk, libc::O_CREAT), disk.open(Path::new("/"), 0).unwrap());
    write(&mut disk, file, 0..2 * PAGE, 1);
    disk.sync(file, u64::MAX).unwrap();
    disk.sync(dir, u64::MAX).unwrap();
    (disk, file)
}

fn open(disk: &mut Disk, flags: i32) -> u32 {
    disk.open(Path::new(PATH), libc::O_RDWR | flags).unwrap()
}

fn node(disk: &Disk) -> InodeId {
    disk.node(Path::new(PATH)).unwrap()
}

fn write(disk: &mut Disk, file: u32, range: Range<usize>, value: u8) {
    disk.write(file, range.start as u64, &vec![value; range.len()], PAGE).unwrap();
}

/// Returns the first byte of each page.
fn read(disk: &mut Disk, file: u32) -> Vec<u8> {
    disk.read(file, 0, 4 * PAGE).unwrap().into_iter().step_by(PAGE).collect()
}

fn fail_next_writeback(disk: &mut Disk) {
    disk.faults.add(Fault {
        on: FaultOp::Writeback,
        path: PATH.into(),
        errno: libc::EIO,
        after: 0,
        times: 1,
    });
}

/// Returns the results of `read` after many different power cuts.
fn after_power_cuts(disk: &Disk) -> Vec<Vec<u8>> {
    let outcomes = (0..50).map(|seed| {
        let mut disk = disk.clone();
        disk.power_cut(&Random::new(seed, "test"));
        let file = open(&mut disk, 0);
        read(&mut disk, file)
    });
    outcomes.collect()
}

#[test]
fn only_whole_clean_pages_are_evicted() {
    let (mut disk, file) = disk_with_file();
    disk.evict(node(&disk), &(1..2 * PAGE - 1));
    assert!(disk.is_cached(file, &(0..2 * PAGE)).unwrap());
    write(&mut disk, file, PAGE + 7..PAGE + 8, 2);
    disk.evict(node(&disk), &WHOLE_FILE);
    assert!(!disk.is_cached(file, &FIRST).unwrap() && disk.is_cached(file, &SECOND).unwrap());
    disk.write_out(file, &SECOND, u64::MAX).unwrap();
    disk.evict(node(&disk), &WHOLE_FILE);
    assert!(!disk.is_cached(file, &SECOND).unwrap());
    assert_eq!(disk.read(file, PAGE as u64 + 6, 3).unwrap(), [1, 2, 1]);
}

#[test]
fn written_out_pages_survive_eviction_but_need_a_sync() {
    let (mut disk, file) = disk_with_file();
    write(&mut disk, file, 0..2 * PAGE, 2);
    disk.write_out(file, &FIRST, u64::MAX).unwrap();
    disk.evict(node(&disk), &WHOLE_FILE);
    assert!(!disk.is_cached(file, &FIRST).unwrap());
    assert!(disk.is_cached(file, &SECOND).unwrap(), "the page outside the range is still dirty");
    assert_eq!(read(&mut disk, file), [2, 2]);
    assert!(after_power_cuts(&disk).contains(&vec![1, 1]));
    disk.sync(file, u64::MAX).unwrap();
    assert!(after_power_cuts(&disk).iter().all(|pages| *pages == [2, 2]));
}

#[test]
fn failed_write_out_consumes_its_error_and_loses_the_page_on_eviction() {
    let (mut disk, file) = disk_with_file();
    let (other, direct) = (open(&mut disk, 0), open(&mut disk, libc::O_DIRECT));
    write(&mut disk, file, 0..2 * PAGE, 2);
    fail_next_writeback(&mut disk);
    disk.write_out(file, &FIRST, u64::MAX).unwrap_err();
    disk.sync(file, u64::MAX).unwrap();
    disk.sync(other, u64::MAX).unwrap_err();
    assert_eq!((read(&mut disk, file), read(&mut disk, direct)), (vec![2, 2], vec![1, 2]));
    disk.evict(node(&disk), &WHOLE_FILE);
    assert_eq!(read(&mut disk, file), [1, 2]);
}

#[test]
fn background_error_is_lost_only_with_the_inode() {
    for (is_closed, evicted) in [(true, WHOLE_FILE), (true, FIRST), (false, WHOLE_FILE)] {
        let (mut disk, file) = disk_with_file();
        let file_system = disk.open(Path::new("/"), 0).unwrap();
        write(&mut disk, file, FIRST, 2);
        if is_closed {
            disk.close(file);
        }
        fail_next_writeback(&mut disk);
        disk.write_back_in_background(node(&disk), PATH, &WHOLE_FILE);
        disk.evict(node(&disk), &evicted);
        let file = open(&mut disk, 0);
        assert_eq!(disk.sync(file, u64::MAX).is_ok(), is_closed && evicted == WHOLE_FILE);
        assert_eq!(read(&mut disk, file), [1, 1]);
        disk.sync_all(file_system, u64::MAX).unwrap_err();
    }
}

#[test]
fn direct_io_writes_dirty_pages_first_and_only_writes_invalidate() {
    let (mut disk, file) = disk_with_file();
    let direct = open(&mut disk, libc::O_DIRECT);
    write(&mut disk, file, FIRST, 2);
    assert_eq!(read(&mut disk, direct), [2, 1]);
    assert!(disk.is_cached(file, &(0..2 * PAGE)).unwrap());
    write(&mut disk, file, SECOND, 3);
    write(&mut disk, direct, PAGE + 512..PAGE + 1024, 4);
    assert!(disk.is_cached(file, &FIRST).unwrap() && !disk.is_cached(file, &SECOND).unwrap());
    assert_eq!(disk.read(file, PAGE as u64 + 511, 2).unwrap(), [3, 4]);
}

#[test]
fn corruption_is_invisible_while_the_page_is_cached() {
    let (mut disk, file) = disk_with_file();
    let direct = open(&mut disk, libc::O_DIRECT);
    disk.corrupt(node(&disk), PAGE);
    assert_eq!((read(&mut disk, file), read(&mut disk, direct)), (vec![1, 1], vec![1, !1]));
    assert!(after_power_cuts(&disk).iter().all(|pages| *pages == [1, !1]));
    disk.evict(node(&disk), &SECOND);
    assert_eq!(read(&mut disk, file), [1, !1]);
}

#[test]
fn cache_miss_reads_ahead_unless_that_is_disabled() {
    let (mut disk, file) = disk_with_file();
    for reads_ahead in [true, false] {
        disk.evict(node(&disk), &WHOLE_FILE);
        disk.read(file, 0, 1).unwrap();
        assert_eq!(disk.is_cached(file, &SECOND).unwrap(), reads_ahead);
        disk.disable_read_ahead(file);
    }
}

#[test]
fn truncation_discards_cached_bytes() {
    let (mut disk, file) = disk_with_file();
    disk.set_length(file, 1).unwrap();
    disk.set_length(file, 2 * PAGE as u64).unwrap();
    assert_eq!(disk.read(file, 0, 2).unwrap(), [1, 0]);
    assert_eq!(read(&mut disk, file), [1, 0]);
}

#[test]
fn cache_survives_a_kill_but_not_a_power_cut() {
    let (mut disk, _) = disk_with_file();
    disk.close_all();
    let file = open(&mut disk, 0);
    assert!(disk.is_cached(file, &FIRST).unwrap());
    disk.power_cut(&Random::new(1, "test"));
    let file = open(&mut disk, 0);
    assert!(!disk.is_cached(file, &FIRST).unwrap());
}

#[test]
fn memory_pressure_never_changes_the_content_of_a_healthy_disk() {
    let (mut disk, file) = disk_with_file();
    let (direct, random) = (open(&mut disk, libc::O_DIRECT), Random::new(1, "test"));
    let mut expected = vec![1; 2 * PAGE];
    disk.memory_pressure = Some(2);
    for step in 0..2_000 {
        let (handle, unit) = *random.pick(&[(file, 100), (file, 512), (direct, 512)]);
        let start = random.below(40) as usize * unit;
        let range = start..start + random.range(1..20) as usize * unit;
        match random.below(10) {
            0 => disk.sync(file, disk.last_sequence() - random.below(2)).unwrap(),
            1 => {
                disk.set_length(file, start as u64).unwrap();
                expected.resize(start, 0);
            }
            2..5 => assert!(disk.read(handle, 0, 16 * PAGE).unwrap() == expected, "step {step}"),
            _ => {
                write(&mut disk, handle, range.clone(), step as u8);
                expected.resize(expected.len().max(range.end), 0);
                expected[range].fill(step as u8);
            }
        }
        disk.run_kernel(&random);
    }
    assert!(disk.stats.evicted_pages > 0 && disk.stats.background_writebacks > 0);
    disk.sync(file, u64::MAX).unwrap();
    disk.power_cut(&random);
    let file = open(&mut disk, 0);
    assert!(disk.read(file, 0, 16 * PAGE).unwrap() == expected);
}
