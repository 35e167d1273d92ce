//! Measures the memory of a queue in its worst case.

use broker_queue::{
    Acknowledgement, BatchContent, Clock, Horizon, LogEpoch, Outcome, Policy, Queue, Stamp, StateEncoder,
};

use resident::resident_bytes;

mod resident;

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
