//! Kafka clients of partitions that move between the shards of one node.
//!
//! The clients here never retry, so any error that a move causes fails its test.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use rdkafka::producer::Producer as _;
use testkit::faults::Faults;
use testkit::moves::{move_to_next_shard, shard_of, try_move};
use testkit::records::{self, Record, TIMEOUT};
use testkit::{SetOnDrop, eventually, metrics};
use wire::kafka::ErrorCode;
use wire::kafka::describe_producers::{DescribeProducersRequest, TopicRequest};

use super::*;

const TOPIC: &str = "moving";
const PARTITIONS: i32 = 2;
const SETTINGS: [&str; 2] = ["cores=3", "transaction.state.log.num.partitions=1"];
/// The number of moves that [`during_moves`] makes.
const MOVES: i32 = 20;
const REQUESTS_IN_FLIGHT: usize = 5;

fn start(configs: &[(&str, &str)]) -> Client {
    let mut client = Client::dedicated(&SETTINGS);
    client.create_with(TOPIC, PARTITIONS, configs);
    client
}

fn connect(other: &Client) -> Client {
    Client::connect(Arc::clone(&other.broker), "moves")
}

/// Runs `count` clients, while the partitions move in turn. Each gets its number, and a function that says whether the
/// moves continue.
fn during_moves<T: Send>(
    admin: &Client,
    count: usize,
    work: impl Fn(usize, Client, &dyn Fn() -> bool) -> T + Sync,
) -> Vec<T> {
    let (is_done, work) = (&AtomicBool::new(false), &work);
    std::thread::scope(|scope| {
        let spawn =
            |(number, client)| scope.spawn(move || work(number, client, &|| !is_done.load(Ordering::SeqCst)));
        let clients: Vec<_> = (0..count).map(|number| (number, connect(admin))).map(spawn).collect();
        let done = SetOnDrop(is_done);
        for turn in 0..MOVES {
            move_to_next_shard(&admin.broker, TOPIC, turn % PARTITIONS);
        }
        drop(done);
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    })
}

/// Returns a request with one record for each partition. Its value starts with `writer` and `sequence`.
fn numbered(
    writer: usize,
    sequence: i32,
    acks: i16,
    producer_id: Option<i64>,
    padding: usize,
) -> ProduceRequest {
    let mut builder = BatchBuilder::new(Codec::None);
    if let Some(id) = producer_id {
        builder = builder.producer(Producer { id, epoch: 0, base_sequence: sequence });
    }
    let records = Some(build(builder, &[&format!("<{writer} {sequence}>{}", "x".repeat(padding))]));
    let mut request = produce_request(TOPIC, 0, acks, None);
    request.topic_data[0].partition_data =
        (0..PARTITIONS).map(|index| PartitionProduceData { index, records: records.clone() }).collect();
    request
}

/// Produces [`numbered`] records without waiting for each response, and returns how many each partition has got.
fn pipeline(
    client: &mut Client,
    request: impl Fn(i32) -> ProduceRequest,
    continues: &dyn Fn() -> bool,
) -> i32 {
    let (mut sent, mut pending) = (0, VecDeque::new());
    while continues() || !pending.is_empty() {
        while continues() && pending.len() < REQUESTS_IN_FLIGHT {
            // An occasional response paces a producer with `acks=0`.
            let request = request(sent);
            let acks = if request.acks == 0 && sent % 4 == 3 { 1 } else { request.acks };
            let id = client.send(9, &ProduceRequest { acks, ..request });
            pending.extend((acks != 0).then_some(id));
            sent += 1;
        }
        if let Some(id) = pending.pop_front() {
            let response = client.receive::<ProduceRequest>(9, id);
            assert!(
                response.responses[0].partition_responses.iter().all(|it| it.error_code == 0),
                "{response:?}"
            );
        }
    }
    sent
}

/// A consumer of all partitions, which checks that each writer's records arrive once and in order.
struct Tail {
    client: Client,
    positions: [i64; PARTITIONS as usize],
    /// The number of records of each writer in each partition.
    counts: [Vec<i32>; PARTITIONS as usize],
}

impl Tail {
    fn new(client: Client, writers: usize) -> Self {
        Self { client, positions: [0; _], counts: std::array::from_fn(|_| vec![0; writers]) }
    }

    fn request(&self, min_bytes: i32, wait_ms: i32) -> FetchRequest {
        let mut request = FetchRequest { min_bytes, ..fetch_request(TOPIC, 0, wait_ms) };
        // A move does not change the leader epoch.
        let template = FetchPartition { current_leader_epoch: 0, ..request.topics[0].partitions.remove(0) };
        let at = |(partition, fetch_offset)| FetchPartition { partition, fetch_offset, ..template.clone() };
        request.topics[0].partitions = (0..).zip(self.positions).map(at).collect();
        request
    }

    fn fetch(&mut self, min_bytes: i32, wait_ms: i32) {
        let response = self.client.call(12, &self.request(min_bytes, wait_ms));
        self.check(&response);
    }

    fn check(&mut self, response: &FetchResponse) {
        for partition in &response.responses[0].partitions {
            assert_eq!(partition.error_code, 0);
            let (index, Records::Bytes(parts)) = (partition.partition_index as usize, &partition.records)
            else {
                continue;
            };
            for batch in Batches::new(Bytes::from(parts.concat())).map(Result::unwrap) {
                assert_eq!(batch.header.base_offset, self.positions[index]);
                self.positions[index] += 1;
                let text =
                    String::from_utf8_lossy(&batch.bytes[HEADER_LEN..batch.bytes.len().min(HEADER_LEN + 40)]);
                let numbers = text.rsplit_once('>').unwrap().0.rsplit_once('<').unwrap().1;
                let (writer, sequence) = numbers.split_once(' ').unwrap();
                let count = &mut self.counts[index][writer.parse::<usize>().unwrap()];
                assert_eq!(sequence.parse(), Ok(*count), "record of writer {writer} in partition {index}");
                *count += 1;
            }
        }
    }

    /// Reads until each partition has the given number of records of each writer.
    fn expect(&mut self, sent: &[i32]) {
        eventually("all records have arrived", || {
            self.fetch(1, 100);
            self.counts.iter().all(|counts| counts == sent)
        });
    }
}

fn moves_with_outcome(broker: &Broker, outcome: &str) -> i32 {
    let samples = metrics::samples(broker, "corelane_partition_moves_total");
    samples.iter().filter(|(labels, _)| labels.contains(outcome)).map(|(_, count)| *count as i32).sum()
}

/// Runs a producer of each kind, and two consumers that follow them.
fn produce_and_consume(configs: &[(&str, &str)]) {
    // The `acks` of each writer, whether it is idempotent, and the padding of some of its records.
    const WRITERS: [(i16, bool, usize); 7] = [
        (0, false, 0),
        (0, false, 0),
        (1, false, 0),
        (-1, false, 0),
        (-1, true, 0),
        (-1, true, 0),
        (1, false, 150_000),
    ];
    let admin = start(configs);
    let results = during_moves(&admin, WRITERS.len() + 2, |number, mut client, continues| {
        let Some((acks, is_idempotent, padding)) = WRITERS.get(number).copied() else {
            // Only a fetch that waits for any record uses subscriptions.
            let (mut tail, min_bytes) =
                (Tail::new(client, WRITERS.len()), [1, 2_000][number - WRITERS.len()]);
            while continues() {
                tail.fetch(min_bytes, 200);
            }
            return Err(Box::new(tail));
        };
        let request = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
        let producer_id = is_idempotent.then(|| client.call(4, &request).producer_id);
        let padding = |sequence| if sequence % 16 == 0 { padding } else { 0 };
        let request = |sequence| numbered(number, sequence, acks, producer_id, padding(sequence));
        Ok(pipeline(&mut client, request, continues))
    });
    let sent: Vec<i32> = results.iter().flatten().copied().collect();
    assert!(sent.iter().all(|count| *count > 0));
    for mut tail in results.into_iter().filter_map(Result::err) {
        tail.expect(&sent);
    }
    assert_eq!(moves_with_outcome(&admin.broker, "\"moved\""), MOVES);
}

#[test]
fn producers_and_consumers_do_not_notice_moves() {
    produce_and_consume(&[]);
}

#[test]
fn early_acknowledgements_survive_moves() {
    produce_and_consume(&[("durability", "async")]);
}

#[test]
fn parked_fetches_keep_waiting_across_moves() {
    let mut producer = start(&[]);
    // Connections land on different shards, so some fetches have a sole owner, a local one, or subscriptions.
    let mut tails: Vec<_> = (0..8).map(|_| Tail::new(connect(&producer), 1)).collect();
    for sequence in 0..6 {
        let send =
            |(number, tail): (i32, &mut Tail)| tail.client.send(12, &tail.request(1 + number % 2, 60_000));
        let ids: Vec<_> = (0..).zip(&mut tails).map(send).collect();
        for _ in 0..=sequence % 3 {
            move_to_next_shard(&producer.broker, TOPIC, sequence % PARTITIONS);
        }
        producer.call(9, &numbered(0, sequence, -1, None, 0));
        for (tail, id) in tails.iter_mut().zip(ids) {
            let (before, response) = (tail.positions, tail.client.receive::<FetchRequest>(12, id));
            tail.check(&response);
            assert_ne!(tail.positions, before, "a fetch should wait for records");
            tail.expect(&[sequence + 1]);
        }
    }
}

#[test]
fn slow_reader_gets_its_response_after_a_move() {
    const RECORDS: i32 = 40;
    let mut producer = start(&[]);
    for sequence in 0..RECORDS {
        producer.call(9, &numbered(0, sequence, -1, None, 300_000));
    }
    let mut tail = Tail::new(connect(&producer), 1);
    let mut request = FetchRequest { max_bytes: 50 << 20, ..tail.request(1, 0) };
    for partition in &mut request.topics[0].partitions {
        partition.partition_max_bytes = 50 << 20;
    }
    let id = tail.client.send(12, &request);
    // The response exceeds the socket buffers, so the broker releases its records and reads them again.
    std::thread::sleep(Duration::from_secs(1));
    for partition in 0..PARTITIONS {
        move_to_next_shard(&producer.broker, TOPIC, partition);
    }
    let response = tail.client.receive::<FetchRequest>(12, id);
    tail.check(&response);
    assert_eq!(tail.counts, [[RECORDS], [RECORDS]]);
}

#[test]
fn partition_calls_follow_moves() {
    let mut admin = start(&[]);
    for sequence in 0..3 {
        admin.call(9, &numbered(0, sequence, -1, Some(7), 0));
    }
    during_moves(&admin, 5, |number, mut client, continues| {
        while continues() {
            let (error, value) = match number {
                0 | 1 => {
                    let timestamp = [-1, 1_000][number];
                    let partitions = vec![ListOffsetsPartition {
                        timestamp,
                        current_leader_epoch: 0,
                        ..Default::default()
                    }];
                    let topics = vec![ListOffsetsTopic { name: TOPIC.into(), partitions }];
                    let response =
                        client.call(6, &ListOffsetsRequest { replica_id: -1, topics, ..Default::default() });
                    (response.topics[0].partitions[0].error_code, response.topics[0].partitions[0].offset)
                }
                2 => {
                    let partitions = vec![OffsetForLeaderPartition {
                        partition: 0,
                        current_leader_epoch: 0,
                        leader_epoch: 0,
                    }];
                    let topics = vec![OffsetForLeaderTopic { topic: TOPIC.into(), partitions }];
                    let response =
                        client.call(4, &OffsetForLeaderEpochRequest { topics, ..Default::default() });
                    (response.topics[0].partitions[0].error_code, response.topics[0].partitions[0].end_offset)
                }
                3 => {
                    let topics = vec![TopicRequest { name: TOPIC.into(), partition_indexes: vec![0] }];
                    let described = client
                        .call(0, &DescribeProducersRequest { topics })
                        .topics
                        .remove(0)
                        .partitions
                        .remove(0);
                    (described.error_code, described.active_producers.iter().map(|it| it.producer_id).sum())
                }
                _ => {
                    let partitions = vec![DeleteRecordsPartition { partition_index: 1, offset: 2 }];
                    let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
                    let response = client.call(2, &DeleteRecordsRequest { topics, timeout_ms: 5_000 });
                    (
                        response.topics[0].partitions[0].error_code,
                        response.topics[0].partitions[0].low_watermark,
                    )
                }
            };
            assert_eq!((error, value), (0, [3, 0, 3, 7, 2][number]), "call {number}");
        }
    });
}

#[test]
fn transactions_continue_across_moves() {
    let admin = start(&[]);
    let committed = during_moves(&admin, 1, |_, client, continues| {
        let settings = [("transactional.id", "moving"), ("retry.backoff.ms", "5"), ("linger.ms", "0")];
        let (producer, mut committed) = (records::producer(client.broker.bootstrap(), &settings), Vec::new());
        producer.init_transactions(TIMEOUT).unwrap();
        for number in (0..).take_while(|number| *number < 3 || continues()) {
            producer.begin_transaction().unwrap();
            let values = [format!("{number}a"), format!("{number}b")];
            for value in &values {
                let mut sent: Vec<_> =
                    (0..PARTITIONS).map(|index| Record::new(index, value.clone().into())).collect();
                let outcomes = records::send_polling(&producer, TOPIC, &mut sent, Duration::from_millis(1));
                assert!(outcomes.iter().all(Result::is_ok));
            }
            if number % 3 == 1 {
                producer.abort_transaction(TIMEOUT).unwrap();
            } else {
                producer.commit_transaction(TIMEOUT).unwrap();
                committed.extend(values.map(String::into_bytes));
            }
        }
        committed
    });
    let (committed, broker) = (&committed[0], &admin.broker);
    let received =
        records::poll(&records::reader(broker.bootstrap(), TOPIC, PARTITIONS), 2 * committed.len());
    for index in 0..PARTITIONS {
        let values = received
            .iter()
            .filter(|record| record.partition == index)
            .map(|record| record.value.as_ref().unwrap());
        assert!(values.eq(committed));
    }
    // librdkafka would have retried a rejected batch.
    let (_, page) = metrics::get(broker, "/metrics");
    let is_produce_error =
        |line: &&str| line.starts_with("corelane_request_errors_total") && line.contains("\"Produce\"");
    assert_eq!(page.lines().find(is_produce_error), None);
}

#[test]
fn sequence_checks_survive_a_move() {
    let mut client = start(&[("durability", "async")]);
    let produce = |client: &mut Client, id, sequence| {
        let response = client.call(9, &numbered(0, sequence, -1, Some(id), 0));
        let first = &response.responses[0].partition_responses[0];
        (ErrorCode::from_code(first.error_code).unwrap(), first.base_offset)
    };
    assert_eq!(produce(&mut client, 7, 0), (ErrorCode::None, 0));
    move_to_next_shard(&client.broker, TOPIC, 0);
    // After a restart, the loss of acknowledged records could explain this gap.
    assert_eq!(produce(&mut client, 7, 2).0, ErrorCode::OutOfOrderSequenceNumber);
    assert_eq!(
        [0, 1].map(|sequence| produce(&mut client, 7, sequence)),
        [(ErrorCode::None, 0), (ErrorCode::None, 1)]
    );
}

#[test]
fn partition_that_was_never_opened_moves() {
    let mut client = Client::dedicated(&["cores=2"]);
    client.broker.cli().ok("topic create filler --partitions 2000");
    client.create(TOPIC, PARTITIONS);
    move_to_next_shard(&client.broker, TOPIC, 0);
    client.call(9, &numbered(0, 0, -1, None, 0));
    Tail::new(client.restarted(), 1).expect(&[1]);
}

#[test]
fn failed_handover_leaves_the_partition_where_it_was() {
    let faults = Faults::none();
    let mut client = Client::connect(Arc::new(Broker::spawn_in(None, &faults.env(), &SETTINGS)), "moves");
    client.create(TOPIC, PARTITIONS);
    let broker = Arc::clone(&client.broker);
    let source = shard_of(&broker, TOPIC, 0);
    faults.set(&["write */handover-* ENOSPC"]);
    assert!(!try_move(&broker, TOPIC, 0, (source + 1) % 3).unwrap_err().contains("abandoned"));
    let is_done = AtomicBool::new(false);
    let sent = std::thread::scope(|scope| {
        let continues = || !is_done.load(Ordering::SeqCst);
        let writer = scope.spawn(move || {
            (pipeline(&mut client, |sequence| numbered(0, sequence, 1, None, 0), &continues), client)
        });
        let done = SetOnDrop(&is_done);
        for round in 0..5 {
            // The first sync creates the file, before the slot is committed.
            faults.set(&[&format!("# round {round}"), "sync */handover-* EIO after=1 times=1"]);
            let reason = try_move(&broker, TOPIC, 0, (source + 1) % 3).unwrap_err();
            assert!(reason.contains("abandoned"), "{reason}");
            assert_eq!(shard_of(&broker, TOPIC, 0), source);
        }
        drop(done);
        writer.join().unwrap()
    });
    assert_eq!(moves_with_outcome(&broker, "\"abandoned\""), 5);
    broker.await_log("failed to move a partition");
    faults.set(&[]);
    move_to_next_shard(&broker, TOPIC, 0);
    drop(broker);
    Tail::new(sent.1.restarted(), 1).expect(&[sent.0]);
}

#[test]
fn partition_follows_a_slot_that_is_committed_late_or_cannot_be_restored() {
    let faults = Faults::none();
    let mut client = Client::connect(Arc::new(Broker::spawn_in(None, &faults.env(), &SETTINGS)), "moves");
    client.create(TOPIC, PARTITIONS);
    let cases: [(&[&str], &str); 2] = [
        (&["sync */metadata/* HELD=6000 times=1"], "could not be committed"),
        (&["sync */handover-* EIO after=1 times=1", "sync */metadata/* EIO after=1 times=1"], "abandoned"),
    ];
    for (sequence, (rules, expected)) in (0..).zip(cases) {
        let target = (shard_of(&client.broker, TOPIC, 0) + 1) % 3;
        faults.set(rules);
        let reason = try_move(&client.broker, TOPIC, 0, target).unwrap_err();
        assert!(reason.contains(expected), "{reason}");
        client.call(9, &numbered(0, sequence, -1, None, 0));
        client.broker.await_log(&format!("target={target} reason=\"metadata\" pause_ms"));
        assert_eq!(shard_of(&client.broker, TOPIC, 0), target);
    }
    Tail::new(client.restarted(), 1).expect(&[2]);
}

#[test]
fn topics_can_be_deleted_while_they_move() {
    let mut client = Client::dedicated(&SETTINGS);
    let broker = Arc::clone(&client.broker);
    for round in 0..8 {
        client.create(TOPIC, PARTITIONS);
        client.call(9, &numbered(0, 0, -1, None, 0));
        let (is_done, first) = (AtomicBool::new(false), shard_of(&broker, TOPIC, 0));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for step in (1..).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                    let _ = try_move(&broker, TOPIC, 0, (first + step) % 3);
                }
            });
            let _done = SetOnDrop(&is_done);
            std::thread::sleep(Duration::from_millis(5 * round));
            broker.cli().ok("topic delete moving");
        });
    }
    assert_eq!(metrics::discarded(&broker, "deleted"), 8 * PARTITIONS as u64);
    eventually("the directories of the partitions are removed", || {
        let files = testkit::files_under(&broker.data_dir());
        !files.iter().any(|file| file.to_string_lossy().contains("moving-"))
    });
}

#[test]
fn node_stops_cleanly_while_partitions_move() {
    let mut broker = Broker::spawn(&SETTINGS);
    broker.cli().ok("topic create moving --partitions 2");
    for sequence in 0..5 {
        testkit::client::Client::connect(broker.bootstrap()).call(9, &numbered(0, sequence, -1, None, 0));
        let (cli, is_done) = (broker.cli(), &AtomicBool::new(false));
        std::thread::scope(|scope| {
            for shard in 0..3 {
                let (cli, order) = (&cli, format!("topic move moving --partition 0 --shard {shard}"));
                scope.spawn(move || {
                    while !is_done.load(Ordering::SeqCst) {
                        let _ = cli.attempt(&order);
                    }
                });
            }
            let _done = SetOnDrop(is_done);
            broker.await_log("moved a partition");
            let started = Instant::now();
            broker.stop();
            assert!(
                started.elapsed() < Duration::from_secs(4),
                "a shard has waited for a gate that never opened"
            );
            assert!(!broker.log().contains("ERROR"));
            broker.restart();
        });
    }
    Tail::new(Client::connect(Arc::new(broker), "moves"), 1).expect(&[5]);
}
