//! Measures the memory of a queue in its worst case.

use std::rc::Rc;

use broker_queue::{
    Acknowledgement, BatchContent, Clock, Horizon, LogEpoch, Outcome, Policy, Queue, Stamp, StateEncoder,
    StoredState,
};

/// Returns the process's resident anonymous memory. The tests of this file run in separate processes, so
/// nothing else allocates.
fn resident_bytes() -> Option<usize> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.trim().strip_suffix(" kB")?;
    kib.parse().ok().map(|kib: usize| kib << 10)
}

#[test]
fn isolated_record_in_flight_takes_less_than_60_bytes() {
    const IN_FLIGHT: i64 = 100_000;
    let before = resident_bytes().unwrap();
    let mut queue = Queue::new(Stamp(0, 0), 0, Policy { locks_max: u64::MAX, ..Policy::default() });
    let horizon = Horizon { visible_end: 2 * IN_FLIGHT, admits_new: true, scans_ahead: true };
    for first in (0..2 * IN_FLIGHT).step_by(500) {
        let mut acquisition = queue.begin("consumer", 500, true, 0);
        queue.scan(first, first..first + 500, BatchContent::Opaque);
        queue.acquire(&mut acquisition, horizon, first, first..first + 500, &[], first);
        let accept = |offset| Acknowledgement { offsets: offset..offset + 1, outcome: Outcome::Accept };
        queue
            .acknowledge("consumer", &(first..first + 500).step_by(2).map(accept).collect::<Vec<_>>(), 0)
            .unwrap();
        let clock = Clock { now_ms: 0, wall_ms: 0 };
        StateEncoder::new(false, clock, LogEpoch { epoch: 0, start_offset: 0 })
            .add_queue("group", &mut queue);
    }
    let bytes = resident_bytes().unwrap() - before;
    assert_eq!(queue.depth(0).in_flight, IN_FLIGHT as u64);
    assert!(bytes < 60 * IN_FLIGHT as usize, "{bytes} bytes are in use");
    assert!((bytes / 2..bytes * 2).contains(&queue.memory_bytes()), "the estimate is far from {bytes} bytes");
}

#[test]
#[ignore = "slow; `.ci/long memory` runs it alone"]
fn selecting_every_second_of_two_million_records_takes_less_than_a_megabyte() {
    const RECORDS: i64 = 2_000_000;
    let before = resident_bytes().unwrap();
    let (mut queue, consumer) = (Queue::new(Stamp(0, 0), 0, Policy::default()), Rc::from("consumer"));
    let clock = Clock { now_ms: 0, wall_ms: 0 };
    let write = |queue: &mut Queue, is_snapshot| {
        let mut encoder = StateEncoder::new(is_snapshot, clock, LogEpoch { epoch: 0, start_offset: 0 });
        encoder.add_queue("group", queue);
        encoder.finish()
    };
    for first in (0..RECORDS).step_by(100) {
        assert!(queue.scan(first, first..first + 100, BatchContent::Opaque));
        for offset in (first..first + 100).step_by(2) {
            assert!(queue.skip(0, offset, true));
            queue.acquire_at(&consumer, offset + 1, 0);
        }
        queue.settle_held(&consumer, first..first + 100, Outcome::Accept, 0);
        assert!(write(&mut queue, false).len() < 100);
    }
    let (bytes, snapshot) = (resident_bytes().unwrap() - before, write(&mut queue, true));
    println!("{bytes} bytes in memory, and {} in a snapshot", snapshot.len());
    assert!(bytes.max(snapshot.len()) < 1_000_000);
    assert!((bytes / 2..bytes * 2).contains(&queue.memory_bytes()), "the estimate is far from {bytes} bytes");
    let mut stored = StoredState::default();
    stored.apply(&snapshot, clock).unwrap();
    assert!(stored.queues["group"].ready_records().map(|(offset, _)| offset).eq((0..RECORDS).step_by(2)));
}
