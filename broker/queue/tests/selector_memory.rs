//! Measures the memory of the records that a selector has skipped.

use std::sync::Arc;

use broker_queue::{BatchContent, Clock, LogEpoch, Outcome, Policy, Queue, Stamp, StateEncoder, StoredState};

use resident::resident_bytes;

mod resident;

#[test]
fn selecting_every_second_of_two_million_records_takes_less_than_a_megabyte() {
    const RECORDS: i64 = 2_000_000;
    let before = resident_bytes().unwrap();
    let (mut queue, consumer) = (Queue::new(Stamp(0, 0), 0, Policy::default()), Arc::from("consumer"));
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
