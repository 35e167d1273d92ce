//! Tests of delayed records, half messages and deduplication on three nodes. Every record has a unique number as
//! its value, and the checker knows for each whether and from when it may be delivered.
//!
//! `TIMER_ROUNDS` sets the number of faults, and `SEED` reproduces their timing and the mix of records.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::producer::BaseProducer;
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::Admin;
use testkit::records::{
    DeliveryCollector, DeliveryOutcome, Record, client_config, now_ms, poll, producer, reader, send_polling,
};
use testkit::{Broker, SetOnDrop, eventually, run_to_exit};
use wire::kafka::reserved_headers::{
    DELAY, DELIVER_AT, HALF, HALF_COMMIT, HALF_ROLLBACK, MESSAGE_ID, ORIGIN_OFFSET, TIMER_CANCEL,
};

use crate::membership::cluster_command_ok;
use crate::queues::{env_number, leader_index};
use crate::{FAST_RETRY, TOPIC, start_cluster};

const PARTITIONS: i32 = 3;
const SETTINGS: [&str; 2] = ["min.insync.replicas=2", "leader.imbalance.check.interval.seconds=1"];
/// The number of timers that partition 0 starts with, and the size of their keys. They are enough for each replica
/// to write a file of timers and a snapshot.
const BACKLOG: i64 = 80_000;
const BACKLOG_KEY_BYTES: usize = 850;
/// About the time that a round takes. The backlog is spread over all rounds.
const ROUND_MS: i64 = 4_000;
/// The time until the first timer of the backlog is due, which allows a debug build to store all of them.
const BACKLOG_DELAY_MS: i64 = 20_000;
const POLL_INTERVAL: Duration = Duration::from_millis(3);
const DELAY_MS_MAX: i64 = 8_000;
/// The value of the records that must never be delivered, whatever happens: commands and duplicates.
const HIDDEN: &str = "hidden";

/// What may happen to a record.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fate {
    /// It is delivered once, and not before this time.
    DeliveredFrom(i64),
    /// It is never delivered: it was canceled or rolled back, or it is a half message without a decision.
    Hidden,
}

/// A record as the consumer has received it.
struct Delivery {
    record: Record,
    received_ms: i64,
}

/// A command that the workload will send.
struct Planned {
    header: &'static str,
    number: usize,
    offset: i64,
}

/// The producers, and the fate of every record that they have sent.
struct Workload {
    idempotent: BaseProducer<DeliveryCollector>,
    /// This producer's retries are stored again, so its records rely on their message IDs.
    repeating: BaseProducer<DeliveryCollector>,
    random: Rng,
    /// Indexed by the number in the record's value.
    fates: Vec<Fate>,
    /// The commands for each partition, by the time at which they are sent.
    planned: [BTreeMap<(i64, usize), Planned>; PARTITIONS as usize],
    /// The partition and the number of each record with a message ID.
    identified: Vec<(i32, usize)>,
    counts: BTreeMap<&'static str, usize>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Kill,
    Pause,
    KillAndDeleteTimerFiles,
}

fn record(partition: i32, value: impl ToString, headers: &[(&str, String)]) -> Record {
    let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), Some(value.clone().into_bytes())));
    Record { headers: headers.collect(), ..Record::new(partition, value.to_string().into_bytes()) }
}

fn send_all(producer: &BaseProducer<DeliveryCollector>, records: &mut [Record]) {
    let failure =
        send_polling(producer, TOPIC, records, POLL_INTERVAL).into_iter().find(DeliveryOutcome::is_err);
    assert_eq!(failure, None);
}

impl Workload {
    fn new(bootstrap: &str, seed: u64) -> Self {
        let producer = |is_idempotent| {
            let own = [
                ("enable.idempotence", is_idempotent),
                ("socket.timeout.ms", "1000"),
                ("request.timeout.ms", "1000"),
                ("batch.num.messages", "1000"),
            ];
            producer(bootstrap, &[&FAST_RETRY[..], &own].concat())
        };
        Self {
            idempotent: producer("true"),
            repeating: producer("false"),
            random: Rng::with_seed(seed),
            fates: Vec::new(),
            planned: Default::default(),
            identified: Vec::new(),
            counts: BTreeMap::new(),
        }
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn send_backlog(&mut self, duration_ms: i64) {
        let start_ms = now_ms() + BACKLOG_DELAY_MS;
        for _ in 0..BACKLOG / 5_000 {
            let mut records = Vec::new();
            for _ in 0..5_000 {
                // A delivery reads the whole batch of its original, so a wider scatter would overload a debug build.
                let due_ms =
                    start_ms + duration_ms * self.fates.len() as i64 / BACKLOG + self.random.i64(0..500);
                let delayed = record(0, self.fates.len(), &[(DELIVER_AT, due_ms.to_string())]);
                records.push(Record { key: Some(vec![b'k'; BACKLOG_KEY_BYTES]), ..delayed });
                self.fates.push(Fate::DeliveredFrom(due_ms));
            }
            send_all(&self.idempotent, &mut records);
        }
    }

    /// Sends ordinary records, delayed records and half messages, and plans commands for some of them.
    fn send_records(&mut self, has_ids: bool) {
        let (mut records, mut commands) = (Vec::new(), Vec::new());
        for index in 0..20 * PARTITIONS {
            let (partition, number, sent_ms) = (index % PARTITIONS, self.fates.len(), now_ms());
            let delay_ms = self.random.i64(1..DELAY_MS_MAX);
            let delayed = (Some((DELAY, delay_ms.to_string())), Fate::DeliveredFrom(sent_ms + delay_ms));
            let half = (Some((HALF, "checkers".to_owned())), Fate::Hidden);
            let ((header, fate), command) = match self.random.u32(..200) {
                0..20 => ((None, Fate::DeliveredFrom(sent_ms)), None),
                20..22 => (half, Some(HALF_COMMIT)),
                22 => (half, Some(HALF_ROLLBACK)),
                23 => (half, None),
                24..29 => (delayed, Some(TIMER_CANCEL)),
                _ => (delayed, None),
            };
            let id = has_ids.then(|| (MESSAGE_ID, format!("id-{number}")));
            let headers: Vec<_> = header.into_iter().chain(id).collect();
            records.push(record(partition, number, &headers));
            self.fates.push(fate);
            self.identified.extend(has_ids.then_some((partition, number)));
            // A cancel is sent near the due time, so that it races with the delivery.
            commands
                .push(command.map(|header| (header, number, sent_ms + delay_ms - self.random.i64(0..1_000))));
        }
        send_all(if has_ids { &self.repeating } else { &self.idempotent }, &mut records);
        for (record, command) in records.iter().zip(commands) {
            if let Some((header, number, send_ms)) = command {
                let planned = Planned { header, number, offset: record.offset.unwrap() };
                self.planned[record.partition as usize].insert((send_ms, number), planned);
            }
        }
    }

    /// Repeats the message IDs of earlier records, which may have been sent to an earlier leader.
    fn send_duplicates(&mut self) {
        let mut records = Vec::new();
        for delay_ms in 0..10 {
            let (partition, number) = self.identified[self.random.usize(..self.identified.len())];
            let headers = [(MESSAGE_ID, format!("id-{number}")), (DELAY, (delay_ms % 2).to_string())];
            records.push(record(partition, HIDDEN, &headers));
            self.count("duplicates");
        }
        send_all(&self.idempotent, &mut records);
    }

    /// Sends the commands that are due. A batch has only one, because a rejection applies to the whole batch.
    fn send_commands(&mut self) {
        loop {
            let (mut records, mut commands, sent_ms) = (Vec::new(), Vec::new(), now_ms());
            for (partition, planned) in (0..).zip(&mut self.planned) {
                if let Some(entry) = planned.first_entry().filter(|entry| entry.key().0 <= sent_ms) {
                    let command = entry.remove();
                    records.push(record(partition, HIDDEN, &[(command.header, command.offset.to_string())]));
                    commands.push(command);
                }
            }
            if commands.is_empty() {
                return;
            }
            let outcomes = send_polling(&self.repeating, TOPIC, &mut records, POLL_INTERVAL);
            for (Planned { header, number, offset }, outcome) in commands.into_iter().zip(outcomes) {
                match (header, outcome) {
                    (HALF_COMMIT, Ok(_)) => self.fates[number] = Fate::DeliveredFrom(sent_ms),
                    (_, Ok(_)) => self.fates[number] = Fate::Hidden,
                    (TIMER_CANCEL, Err(RDKafkaErrorCode::InvalidRecord)) => self.count("late cancels"),
                    (_, Err(error)) => panic!("{header}={offset} for record {number} failed: {error}"),
                }
                self.count(header);
            }
        }
    }

    fn run(&mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::SeqCst) {
            self.send_records(false);
            self.send_records(true);
            self.send_duplicates();
            self.send_commands();
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn due_times(&self) -> impl Iterator<Item = i64> {
        self.fates.iter().filter_map(|fate| match fate {
            Fate::DeliveredFrom(due_ms) => Some(*due_ms),
            Fate::Hidden => None,
        })
    }

    /// Checks that exactly the records that must be delivered were delivered, once each and not early.
    fn verify(&self, deliveries: &[Delivery]) {
        let mut offsets = vec![None; self.fates.len()];
        for Delivery { record, received_ms } in deliveries {
            let value = std::str::from_utf8(record.value.as_deref().unwrap_or_default()).unwrap();
            let number: usize =
                value.parse().unwrap_or_else(|_| panic!("a hidden record was fetched: {record:?}"));
            let Fate::DeliveredFrom(due_ms) = self.fates[number] else {
                panic!("record {number} was canceled or not committed, but was delivered: {record:?}");
            };
            let delivered_ms = if is_copy(record) { record.timestamp_ms } else { *received_ms };
            assert!(delivered_ms.min(*received_ms) >= due_ms, "delivered before {due_ms}: {record:?}");
            let earlier = offsets[number].replace(record.offset.unwrap());
            assert_eq!(earlier, None, "record {number} was delivered twice: {record:?}");
        }
        let is_lost = |number: &usize| offsets[*number].is_none() && self.fates[*number] != Fate::Hidden;
        let lost: Vec<_> = (0..self.fates.len()).filter(is_lost).collect();
        assert!(lost.is_empty(), "{} records were lost: {:?}", lost.len(), &lost[..lost.len().min(20)]);
    }
}

fn consume(bootstrap: &str, deliveries: &Mutex<Vec<Delivery>>, stop: &AtomicBool) {
    let own = [
        ("group.id", "unused"),
        ("enable.auto.commit", "false"),
        ("fetch.wait.max.ms", "50"),
        ("fetch.error.backoff.ms", "20"),
        ("socket.timeout.ms", "1100"),
    ];
    let consumer: BaseConsumer =
        client_config(bootstrap, &[&FAST_RETRY[..], &own].concat()).create().unwrap();
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_range(TOPIC, 0, PARTITIONS - 1);
    partitions.set_all_offsets(Offset::Beginning).unwrap();
    consumer.assign(&partitions).unwrap();
    while !stop.load(Ordering::SeqCst) {
        if let Some(Ok(message)) = consumer.poll(Duration::from_millis(50)) {
            let delivery = Delivery { record: Record::from_message(&message), received_ms: now_ms() };
            deliveries.lock().unwrap().push(delivery);
        }
    }
}

/// Returns whether a record is the delivered copy of a hidden one.
fn is_copy(record: &Record) -> bool {
    record.headers.iter().any(|(name, _)| name == ORIGIN_OFFSET)
}

/// Waits until each partition has delivered a copy that was appended after this call began.
fn await_deliveries(deliveries: &Mutex<Vec<Delivery>>, what: &str) {
    let (started_ms, first) = (now_ms(), deliveries.lock().unwrap().len());
    for partition in 0..PARTITIONS {
        eventually(&format!("{what}: partition {partition} delivers a delayed record"), || {
            deliveries.lock().unwrap()[first..].iter().any(|Delivery { record, .. }| {
                record.partition == partition && record.timestamp_ms > started_ms && is_copy(record)
            })
        });
    }
}

/// Deletes the timer files of a node that is down, or only about half of them. Returns their number.
fn delete_timer_files(node: &Broker, deletes_all: bool, random: &mut Rng) -> usize {
    let list = |dir| std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    let logs = list(node.data_dir().join("topics")).filter(|entry| entry.path().is_dir());
    let files = logs.flat_map(|log| list(log.path()));
    files
        .filter(|file| {
            file.file_name().to_string_lossy().starts_with("timers") && (deletes_all || random.bool())
        })
        .map(|file| std::fs::remove_file(file.path()).unwrap())
        .count()
}

/// Returns the longest interval between two of `times_ms` that overlaps `window_ms`.
fn longest_gap(times_ms: &[i64], window_ms: (i64, i64)) -> i64 {
    let overlapping = times_ms.windows(2).filter(|pair| pair[1] > window_ms.0 && pair[0] < window_ms.1);
    overlapping.map(|pair| pair[1] - pair[0]).max().unwrap()
}

/// Prints how long partition 0 appended no copy, and how long the consumer received none, after each kind of fault.
/// `TIMER_PAUSE_MS_MAX` limits the median pause after the leader's death. Single pauses are longer if the new
/// leader is still rebuilding deleted timer files. The default tolerates a debug build on a busy machine.
fn report_pauses(deliveries: &[Delivery], faults: &BTreeMap<&str, Vec<(i64, i64)>>) {
    let copies = deliveries.iter().filter(|Delivery { record, .. }| record.partition == 0 && is_copy(record));
    let (appended, received): (Vec<_>, Vec<_>) =
        copies.map(|copy| (copy.record.timestamp_ms, copy.received_ms)).unzip();
    for (fault, windows) in faults {
        for (what, times_ms) in [("appended", &appended), ("received", &received)] {
            let mut gaps: Vec<_> = windows.iter().map(|window| longest_gap(times_ms, *window)).collect();
            gaps.sort_unstable();
            let (count, median, longest) = (gaps.len(), gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
            println!(
                "{fault}, {count} times: no copy was {what} for {median} ms (median), {longest} ms (longest)"
            );
            if (*fault, what) == ("leader killed", "appended") {
                assert!(median as u64 <= env_number("TIMER_PAUSE_MS_MAX").unwrap_or(10_000));
            }
        }
    }
}

/// Injects each fault into the leader of partition 0 and into one of its followers, which leads another partition.
/// Returns the start and the end of each fault by its kind.
fn inject_faults(
    nodes: &mut [Broker; 3],
    deliveries: &Mutex<Vec<Delivery>>,
    rounds: usize,
    random: &mut Rng,
) -> BTreeMap<&'static str, Vec<(i64, i64)>> {
    let (mut windows, mut deleted_files) = (BTreeMap::<_, Vec<_>>::new(), 0);
    await_deliveries(deliveries, "start");
    for round in 0..rounds {
        let fault = [Fault::KillAndDeleteTimerFiles, Fault::Kill, Fault::Pause][round % 3];
        let is_leader = round.is_multiple_of(2);
        std::thread::sleep(Duration::from_millis(random.u64(..1_500)));
        let victim = (leader_index(&nodes[0], TOPIC) + if is_leader { 0 } else { random.usize(1..3) }) % 3;
        let kind = match (is_leader, fault) {
            (true, Fault::Pause) => "leader paused",
            (true, _) => "leader killed",
            (false, Fault::Pause) => "follower paused",
            (false, _) => "follower killed",
        };
        let (what, node) = (format!("round {round}: {kind}, node {}", victim + 1), &mut nodes[victim]);
        let started_ms = now_ms();
        if fault == Fault::Pause {
            node.pause();
        } else {
            node.kill();
        }
        await_deliveries(deliveries, &what);
        windows.entry(kind).or_default().push((started_ms, now_ms()));
        println!("{what}: all partitions delivered after {} ms", now_ms() - started_ms);
        if fault == Fault::KillAndDeleteTimerFiles {
            deleted_files += delete_timer_files(node, round % 12 < 6, random);
        }
        if fault == Fault::Pause {
            node.resume();
        } else {
            node.restart();
        }
        cluster_command_ok(node, &["wait"]);
        await_deliveries(deliveries, &format!("after {what}"));
    }
    println!("deleted {deleted_files} timer files");
    assert!(deleted_files > 0, "the nodes have written no timer files");
    windows
}

#[test]
fn timers_fire_once_and_never_early_when_any_node_is_killed_or_paused() {
    let seed = env_number("SEED").unwrap_or(now_ms() as u64);
    println!("seed {seed}");
    let rounds = env_number("TIMER_ROUNDS").unwrap_or(6);
    let mut nodes: [Broker; 3] = start_cluster(&SETTINGS);
    let bootstrap = nodes.each_ref().map(Broker::bootstrap).join(",");
    let replicas = TopicReplication::Variable(&[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]);
    let topic = NewTopic::new(TOPIC, PARTITIONS, replicas)
        .set("delay.enable", "true")
        .set("dedup.window.ms", "86400000")
        .set("half.check.max", "1000000");
    Admin::new(&nodes[0]).try_create(&topic).unwrap();
    let (mut workload, deliveries) = (Workload::new(&bootstrap, seed), Mutex::new(Vec::new()));
    let (stop_producing, stop_consuming) = (AtomicBool::new(false), AtomicBool::new(false));
    let faults = std::thread::scope(|scope| {
        let _consumer_guard = SetOnDrop(&stop_consuming);
        scope.spawn(|| consume(&bootstrap, &deliveries, &stop_consuming));
        workload.send_backlog(rounds.cast_signed() * ROUND_MS);
        let faults = std::thread::scope(|scope| {
            let _producer_guard = SetOnDrop(&stop_producing);
            scope.spawn(|| workload.run(&stop_producing));
            inject_faults(&mut nodes, &deliveries, rounds as usize, &mut Rng::with_seed(!seed))
        });
        let (expected, last_due_ms) = (workload.due_times().count(), workload.due_times().max().unwrap());
        // Canceled records are due within `DELAY_MS_MAX`. A lost record ends the wait at the deadline.
        let settled_ms = last_due_ms.max(now_ms() + DELAY_MS_MAX) + 1_000;
        while now_ms() < settled_ms + if deliveries.lock().unwrap().len() < expected { 30_000 } else { 0 } {
            std::thread::sleep(Duration::from_millis(100));
        }
        faults
    });
    let deliveries = deliveries.into_inner().unwrap();
    println!("{} records, {} delivered; {:?}", workload.fates.len(), deliveries.len(), workload.counts);
    workload.verify(&deliveries);
    assert!(workload.counts.len() == 5 && workload.counts["late cancels"] < workload.counts[TIMER_CANCEL]);
    report_pauses(&deliveries, &faults);

    // What the consumer has received must still be in the log, at the same offsets.
    let mut stored = poll(&reader(&bootstrap, TOPIC, PARTITIONS), deliveries.len());
    let mut received: Vec<_> = deliveries.into_iter().map(|delivery| delivery.record).collect();
    for records in [&mut stored, &mut received] {
        records.sort_by_key(|record| (record.partition, record.offset));
    }
    assert_eq!(stored.iter().zip(&received).find(|(stored, received)| stored != received), None);
}

#[test]
fn record_delayed_by_kcat_arrives_once_although_its_leader_dies() {
    let mut nodes: [Broker; 3] = start_cluster(&SETTINGS);
    let topic = NewTopic::new(TOPIC, 1, TopicReplication::Fixed(3)).set("delay.enable", "true");
    Admin::new(&nodes[0]).try_create(&topic).unwrap();
    let leader = leader_index(&nodes[0], TOPIC);
    let survivor = nodes[(leader + 1) % 3].bootstrap().to_owned();
    let shell = |command: &str| {
        let output = run_to_exit(Command::new("sh").args(["-c", &command.replace("localhost", &survivor)]));
        assert!(output.status.success(), "{command}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let started = Instant::now();
    shell("echo hi | kcat -P -b localhost -t orders -H x-delay=5000");
    std::thread::sleep(Duration::from_secs(1));
    nodes[leader].kill();
    assert_eq!(shell("kcat -C -b localhost -t orders -c 1"), "hi\n");
    println!("the record arrived after {} ms", started.elapsed().as_millis());
    assert!(started.elapsed() >= Duration::from_secs(5));

    // The former leader must not deliver the record again when it leads again.
    nodes[leader].restart();
    eventually("the preferred leader is elected", || leader_index(&nodes[leader], TOPIC) == leader);
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(shell("kcat -C -b localhost -t orders -e"), "hi\n");
}
