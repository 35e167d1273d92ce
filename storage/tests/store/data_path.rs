//! Tests of the data path: commits, commit log reuse, carried blocks and segments. Reads must return the same
//! bytes wherever the data is.

use std::time::Duration;

use storage::types::{Offset, Timestamp};
use storage::{StoreOptions, Weight};

use crate::support::*;

/// Appends `rounds` batches to each of `logs` logs, and verifies them before and after a restart.
fn write_and_check(options: StoreOptions, logs: u64, rounds: u64, length: usize) {
    let specs: Vec<_> = (1..=logs).map(spec).collect();
    let (reopen_options, reopen_specs) = (options.clone(), specs.clone());
    run(move || async move {
        let (store, _) = open(options, &specs).await;
        for round in 0..rounds {
            let mut staged = Vec::new();
            for spec in &specs {
                let log = store.create_log(spec.clone()).unwrap();
                let bytes = batch(&value(round * 1000 + spec.id.0, length));
                let ticket = stage_admitted(&store, &log, &bytes).await;
                staged.push((log, ticket.ticket));
            }
            for (log, ticket) in staged {
                log.wait_durable(ticket).await.unwrap();
            }
        }
        check(&store, &specs, rounds, length).await;
        let stats = store.stats();
        assert!(stats.checkpoints > 0 && stats.writeback_bytes > 0, "{stats:?}");
    });
    run(move || async move {
        let (store, report) = open(reopen_options, &reopen_specs).await;
        assert!(report.bytes <= 1 << 20, "{report:?}");
        check(&store, &reopen_specs, rounds, length).await;
        store.close().await.unwrap();
    });
}

async fn check(store: &storage::Store, specs: &[storage::LogSpec], rounds: u64, length: usize) {
    for spec in specs {
        let log = store.create_log(spec.clone()).unwrap();
        for read_bytes in [1, 10_000, 1 << 20] {
            let all = read_all(&log, read_bytes).await;
            assert_eq!(all.len() as u64, rounds);
            for (round, (offset, bytes)) in all.iter().enumerate() {
                assert_eq!(*offset, round as i64);
                assert!(contains(bytes, &value(round as u64 * 1000 + spec.id.0, length)));
            }
        }
    }
}

#[test]
fn commit_log_wraps_with_one_busy_log() {
    let dir = temp_dir();
    write_and_check(options(dir.path()), 1, 600, 9_000);
}

#[test]
fn commit_log_wraps_with_carried_blocks_of_many_slow_logs() {
    let dir = temp_dir();
    let options = options(dir.path());
    write_and_check(options, 40, 60, 700);
}

#[test]
fn commit_log_wraps_without_direct_io() {
    let dir = temp_dir();
    let options = StoreOptions { direct: storage::DirectIo::Off, ..options(dir.path()) };
    write_and_check(options, 3, 150, 5_000);
}

#[test]
fn idle_log_block_is_carried_then_written_and_survives_restart() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    let specs = [spec(1), spec(2)];
    let reopen_specs = specs.clone();
    run(move || async move {
        let (store, _) = open(first, &specs).await;
        let idle = store.create_log(spec(1)).unwrap();
        let busy = store.create_log(spec(2)).unwrap();
        append(&store, &idle, &batch(&value(7, 100))).await;
        for number in 0..800 {
            append(&store, &busy, &batch(&value(number, 8_000))).await;
        }
        assert!(store.stats().carried_blocks >= 1, "{:?}", store.stats());
        assert!(contains(&read_all(&idle, 1000).await[0].1, &value(7, 100)));
        append(&store, &idle, &batch(&value(8, 100))).await;
        assert_eq!(read_all(&idle, 1000).await.len(), 2);
    });
    run(move || async move {
        let (store, _) = open(second, &reopen_specs).await;
        let idle = store.create_log(spec(1)).unwrap();
        let all = read_all(&idle, 1000).await;
        assert!(contains(&all[0].1, &value(7, 100)) && contains(&all[1].1, &value(8, 100)));
    });
}

#[test]
fn append_larger_than_commit_is_split_and_reassembled() {
    let dir = temp_dir();
    let (first, second) = (options(dir.path()), options(dir.path()));
    run(move || async move {
        let (store, _) = open(first, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for (number, length) in [(0, 100), (1, 300_000), (2, 70_000), (3, 100)] {
            append(&store, &log, &batch(&value(number, length))).await;
        }
        let all = read_all(&log, 1000).await;
        assert!(contains(&all[1].1, &value(1, 300_000)) && contains(&all[3].1, &value(3, 100)));
    });
    run(move || async move {
        let (store, _) = open(second, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        assert_eq!(log.end_offset(), Offset(4));
        let all = read_all(&log, 1000).await;
        assert!(contains(&all[1].1, &value(1, 300_000)) && contains(&all[2].1, &value(2, 70_000)));
        let newest = log.max_timestamp(Offset::MAX).await.unwrap().unwrap();
        assert_eq!(newest.timestamp, Timestamp(1_700_000_000_000));
        store.close().await.unwrap();
    });
}

#[test]
fn smallest_commit_log_wraps() {
    let dir = temp_dir();
    let options = StoreOptions { commit_log_bytes: 1, ..options(dir.path()) };
    write_and_check(options, 2, 200, 3_000);
}

#[test]
fn ten_thousand_idle_logs_are_recovered() {
    let dir = temp_dir();
    let small = StoreOptions {
        commit_log_bytes: 64 << 20,
        ring_first_file_bytes: 8 << 20,
        ring_file_bytes: 8 << 20,
        dirty_bytes: 32 << 20,
        ..options(dir.path())
    };
    let reopen_options = small.clone();
    let specs: Vec<_> = (1..=10_000).map(spec).collect();
    let reopen_specs = specs.clone();
    run(move || async move {
        let (store, _) = open(small, &specs).await;
        let mut last = None;
        for spec in &specs {
            let log = store.create_log(spec.clone()).unwrap();
            last = Some((stage_admitted(&store, &log, &batch(b"one")).await.ticket, log));
        }
        let (ticket, log) = last.unwrap();
        log.wait_durable(ticket).await.unwrap();
    });
    run(move || async move {
        let (store, report) = open(reopen_options, &reopen_specs).await;
        assert_eq!(report.logs, 10_000);
        for id in [1, 5_000, 10_000] {
            let log = store.create_log(spec(id)).unwrap();
            assert_eq!(read_all(&log, 100).await.len(), 1);
        }
    });
}

/// Appends batches of `length` bytes. Returns how many bytes writeback wrote, and how many of those it
/// copied.
fn copied_by_writeback(length: usize) -> (u64, u64) {
    let dir = temp_dir();
    let options = StoreOptions {
        commit_log_bytes: 32 << 20,
        dirty_bytes: 16 << 20,
        tail_bytes: 16 << 20,
        ..options(dir.path())
    };
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        for number in 0..(2 << 20) / length as u64 {
            append(&store, &log, &batch(&value(number, length))).await;
        }
        store.close().await.unwrap();
        let stats = store.stats();
        (stats.writeback_bytes, stats.writeback_copied_bytes)
    })
}

#[test]
fn writeback_copies_small_batches_but_only_edges_of_large_ones() {
    let (written, copied) = copied_by_writeback(100_000);
    assert!(written >= 2_000_000 && copied < written / 30, "{copied} of {written}");
    let (written, copied) = copied_by_writeback(5_000);
    assert!(written >= 2_000_000 && copied == written, "{copied} of {written}");
}

/// Returns the number of writes that writeback needs for 4 MB from a heavy producer while a second producer
/// of `weight` is active.
fn writeback_writes_with(weight: Weight) -> u64 {
    let dir = temp_dir();
    let options = StoreOptions {
        commit_log_bytes: 64 << 20,
        ring_first_file_bytes: 16 << 20,
        ring_file_bytes: 16 << 20,
        dirty_bytes: 16 << 20,
        tail_bytes: 16 << 20,
        ..options(dir.path())
    };
    run(move || async move {
        let (store, _) = open(options, &[spec(1), spec(2)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let length = 100_000;
        for number in 0..40 {
            store.admit(length, Weight::Heavy).await.unwrap();
            let staged = stage_as(&log, &batch(&value(number, length)), Weight::Heavy).unwrap();
            log.wait_durable(staged.ticket).await.unwrap();
        }
        let other = store.create_log(spec(2)).unwrap();
        let other_producer = reactor::spawn(reactor::Priority::Latency, "other-producer", async move {
            while let Ok(staged) = stage_as(&other, &batch(b"one"), weight) {
                let _ = other.wait_durable(staged.ticket).await;
            }
        });
        // A light producer is recognized once it has been active for 100 ms.
        let started = reactor::now();
        while store.stats().commits.commits < 50 || started.elapsed() < Duration::from_millis(200) {
            reactor::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(store.stats().writeback_writes, 0);
        store.checkpoint().await.unwrap();
        drop(other_producer);
        store.stats().writeback_writes
    })
}

#[test]
fn writeback_uses_small_writes_only_with_light_producer() {
    let (with_heavy, with_light) =
        (writeback_writes_with(Weight::Heavy), writeback_writes_with(Weight::Light));
    assert!(with_heavy <= 8, "{with_heavy}");
    assert!(with_light >= 15, "{with_light}");
}

/// Returns the addresses of those parts of a read that are in memory.
async fn memory_addresses(log: &storage::Log) -> Vec<*const u8> {
    let read = log.read(Offset(0), 5_000, Offset::MAX).await.unwrap();
    let address = |part: &storage::ReadPart| match part {
        storage::ReadPart::Memory(bytes) => Some(bytes.as_ptr()),
        storage::ReadPart::File { .. } => None,
    };
    read.parts.iter().filter_map(address).collect()
}

#[test]
fn reads_share_commit_buffer_or_return_file_ranges() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let bytes = batch(&value(1, 5_000));
        append(&store, &log, &bytes).await;
        let first = memory_addresses(&log).await;
        assert_eq!(first.len(), 1);
        assert_ne!(first[0], bytes.as_ptr(), "staging should copy the batch");
        assert_eq!(memory_addresses(&log).await, first, "readers should share one buffer");
        // Once the batch has left the tail cache and the page cache, the first read is validated in the buffer that
        // it is sent from. So is the second, if the first bypassed the page cache. Later reads return a file range,
        // which is sent without a copy through user space.
        for _ in 0..200 {
            append(&store, &log, &batch(&value(1, 5_000))).await;
        }
        evict_from_page_cache(&log.dir().join("00000000000000000000.log"));
        assert_eq!(memory_addresses(&log).await.len(), 1);
        memory_addresses(&log).await;
        assert!(memory_addresses(&log).await.is_empty());
        store.close().await.unwrap();
    });
}

#[test]
fn read_limits_part_count_and_reports_more_data() {
    let dir = temp_dir();
    let capacity = 8 << 20;
    let options = StoreOptions {
        tail_bytes: capacity,
        dirty_bytes: capacity,
        commit_log_bytes: capacity,
        ..options(dir.path())
    };
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let bytes = batch(b"v");
        for _ in 1..10_000 {
            stage_admitted(&store, &log, &bytes).await;
        }
        append(&store, &log, &bytes).await;
        let read = log.read(Offset::ZERO, usize::MAX, Offset::MAX).await.unwrap();
        // The first batches may have been written to the segment by now, which adds one part.
        assert!(read.parts.len() < 4200, "{}", read.parts.len());
        assert_eq!(read.has_more, read.bytes < 10_000 * bytes.len());
        assert_eq!(read.bytes % bytes.len(), 0, "the read should contain only whole batches");
        assert_eq!(read_all(&log, 1 << 20).await.len(), 10_000);
    });
}

#[test]
fn slow_readers_are_bounded_by_read_buffer_pool() {
    let dir = temp_dir();
    let options = options(dir.path());
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let batches = 3 * u64::from(reactor::limits::READ_BUFFERS);
        for number in 0..batches {
            append(&store, &log, &batch(&value(number, 100_000))).await;
        }
        evict_from_page_cache(&log.dir().join("00000000000000000000.log"));
        let mut held = Vec::new();
        let mut in_memory = 0;
        // Read backwards, because sequential reads share the buffers of readahead.
        for number in (0..batches - 30).rev() {
            let read = log.read(Offset(number as i64), 1, Offset::MAX).await.unwrap();
            if read.parts.iter().any(|part| matches!(part, storage::ReadPart::Memory(_))) {
                in_memory += 1;
            }
            held.push(read);
        }
        // A 100 kB batch occupies one or two buffers.
        let buffers = u64::from(reactor::limits::READ_BUFFERS);
        assert!(in_memory >= buffers / 2 && in_memory <= buffers, "{in_memory}");
        for (number, read) in held.into_iter().rev().enumerate() {
            let bytes = read.into_bytes().await.unwrap();
            assert!(contains(&bytes, &value(number as u64, 100_000)), "{number}");
        }
        store.close().await.unwrap();
    });
}

#[test]
fn old_batches_are_intact_for_any_batch_and_read_size() {
    let sizes = [10, 3_000, 4_000, 70_000, 262_144, 400_000, 900_000];
    for read_bytes in [1, 5_000, 300_000, 3 << 20] {
        let dir = temp_dir();
        let options = StoreOptions { commit_log_bytes: 8 << 20, dirty_bytes: 4 << 20, ..options(dir.path()) };
        let reopen_options = options.clone();
        let total = 60;
        run(move || async move {
            let (store, _) = open(options, &[spec(1)]).await;
            let log = store.create_log(spec(1)).unwrap();
            for number in 0..total {
                let size = sizes[number as usize * 5 % sizes.len()];
                append(&store, &log, &batch(&value(number, size))).await;
            }
            store.close().await.unwrap();
        });
        run(move || async move {
            let (store, _) = open(reopen_options, &[spec(1)]).await;
            let log = store.create_log(spec(1)).unwrap();
            // The first round validates the batches, and the second finds them already validated.
            for round in 0..2 {
                let all = read_all(&log, read_bytes).await;
                assert_eq!(all.len() as u64, total, "read size {read_bytes}, round {round}");
                for (number, (offset, bytes)) in all.iter().enumerate() {
                    let size = sizes[number * 5 % sizes.len()];
                    assert!(
                        *offset == number as i64 && contains(bytes, &value(number as u64, size)),
                        "{number}"
                    );
                }
            }
        });
    }
}

#[test]
fn memory_use_is_independent_of_commit_log_size() {
    let dir = temp_dir();
    // No checkpoint is due until the commit log holds 32 MiB.
    let options = StoreOptions {
        commit_log_bytes: 128 << 20,
        ring_first_file_bytes: 64 << 20,
        ring_file_bytes: 64 << 20,
        dirty_bytes: 2 << 20,
        tail_bytes: 1 << 20,
        ..options(dir.path())
    };
    let memory = (options.dirty_bytes + options.tail_bytes) as usize;
    run(move || async move {
        let (store, _) = open(options, &[spec(1)]).await;
        let log = store.create_log(spec(1)).unwrap();
        let mut peak = 0;
        for number in 0..240 {
            append(&store, &log, &batch(&value(number, 100_000))).await;
            peak = peak.max(store.stats().tail_bytes);
        }
        // Data written during a sync stays in memory until the next one.
        assert!(
            peak <= 2 * memory + (4 << 20),
            "tail cache peaked at {peak} bytes with a budget of {memory}"
        );
    });
}
