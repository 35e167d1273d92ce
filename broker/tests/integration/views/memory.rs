//! The memory of filtered reads, which copy their records.

use testkit::{eventually, metrics};

use super::*;

const PARTITIONS: usize = 8;
const BATCHES_PER_PARTITION: usize = 16;
const RECORD_BYTES: usize = 64 << 10;
const STALLED_CLIENTS: usize = 40;
/// Enough fetches to fill the socket buffers of a client that does not read.
const PIPELINED_FETCHES_MAX: usize = 64;

fn peak_resident_bytes(broker: &Broker) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", broker.pid())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    kib.unwrap().parse::<usize>().unwrap() << 10
}

fn used_bytes(broker: &Broker, kind: &str) -> usize {
    let samples = metrics::samples(broker, "corelane_memory_used_bytes");
    samples.iter().filter(|(labels, _)| labels.contains(kind)).map(|(_, bytes)| *bytes as usize).sum()
}

/// Reads all partitions to their ends, and returns the number of records.
fn read_to_end(broker: &Broker, topic: &str) -> usize {
    let (mut client, mut next, mut records) = (connect(broker), [0; PARTITIONS], 0);
    loop {
        let response = client.call(12, &fetch_request(topic, Uuid::ZERO, &next, Duration::ZERO));
        records += positions(&response).len();
        let partitions = &response.responses[0].partitions;
        for (next, data) in next.iter_mut().zip(partitions) {
            *next = batches(data).last().map_or(*next, |batch| batch.header.next_offset());
        }
        if next.iter().zip(partitions).all(|(next, data)| *next == data.high_watermark) {
            return records;
        }
    }
}

/// Each partition has 2 MiB of records, and each of the stalled clients asks for all 16 MiB.
fn assert_stalled_clients_hold_little(broker: &Broker, topic: &str) {
    let batch = tagged(Codec::None, &["paid", "paid"], &vec![7; RECORD_BYTES]);
    for index in 0..PARTITIONS * BATCHES_PER_PARTITION {
        assert_eq!(try_produce(broker, SOURCE, (index % PARTITIONS) as i32, batch.clone()).error_code, 0);
    }
    let hidden = NewRecord { headers: &[("x-delay", Some(b"3600000"))], ..new_record(b"later") };
    for partition in (0..PARTITIONS as i32).filter(|_| topic == SOURCE) {
        assert_eq!(try_produce(broker, SOURCE, partition, build_batch(Codec::None, &[hidden])).error_code, 0);
    }
    let before = peak_resident_bytes(broker);
    let request = fetch_request(topic, Uuid::ZERO, &[0; PARTITIONS], Duration::ZERO);
    let mut stalled: Vec<_> = (0..STALLED_CLIENTS).map(|_| connect(broker)).collect();
    // On a busy machine, the time limit of filtering shortens the responses, and more of them fit into the sockets.
    let mut rounds = 0..PIPELINED_FETCHES_MAX;
    eventually("the copies are charged", || {
        if rounds.next().is_some() {
            for client in &mut stalled {
                _ = client.connection().send(12, &request);
            }
        }
        ["responses", "unread"].iter().all(|kind| used_bytes(broker, kind) > 1 << 20)
    });
    assert_eq!(read_to_end(broker, topic), 2 * PARTITIONS * BATCHES_PER_PARTITION);
    assert!(used_bytes(broker, "responses") <= 8 << 20);
    let growth = peak_resident_bytes(broker) - before;
    assert!(growth < 100 << 20, "the broker grew by {} MiB", growth >> 20);
    drop(stalled);
    eventually("the memory is released", || {
        used_bytes(broker, "responses") + used_bytes(broker, "unread") == 0
    });
}

#[test]
fn stalled_readers_of_a_view_hold_bounded_memory() {
    assert_stalled_clients_hold_little(&start(PARTITIONS as i32, &["cores=1"]).0, VIEW);
}

#[test]
fn stalled_readers_of_a_log_with_hidden_records_hold_bounded_memory() {
    let broker = Broker::spawn(&["cores=1"]);
    create_topic(broker.bootstrap(), SOURCE, PARTITIONS as i32, &[("delay.enable", "true")]);
    assert_stalled_clients_hold_little(&broker, SOURCE);
}
