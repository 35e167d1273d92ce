//! Quotas of clients on the real binary: set, kept, told; who is above is answered at once with how long to wait, is not read
//! for that long, and loses nothing (KIP-219, KIP-546).
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod support;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::Bytes;
use support::Broker;
use support::admin::Admin;
use wire::kafka::alter_client_quotas::{AlterClientQuotasRequest, EntityData, EntryData, OpData};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::describe_client_quotas::{ComponentData, DescribeClientQuotasRequest};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::header::ResponseHeader;
use wire::kafka::metadata::MetadataRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::{Float64, Message as _, Reader, Records, Request, Str, frame};

const PRODUCER: &str = "producer_byte_rate";
const CONSUMER: &str = "consumer_byte_rate";
const INVALID_REQUEST: i16 = 42;

/// A client id, or none for the default, and its quotas.
type Told = (Option<String>, Vec<(String, f64)>);

struct Client {
    id: &'static str,
    stream: TcpStream,
}

impl Client {
    fn new(broker: &Broker, id: &'static str) -> Self {
        let stream = TcpStream::connect(broker.bootstrap()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        stream.set_nodelay(true).unwrap();
        Self { id, stream }
    }

    fn ask<R: Request>(&mut self, version: i16, body: &R) -> R::Response {
        self.send(version, body);
        self.receive::<R>(version)
    }

    fn receive<R: Request>(&mut self, version: i16) -> R::Response {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).unwrap();
        let mut answer = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut answer).unwrap();
        let mut reader = Reader::new(Bytes::from(answer));
        ResponseHeader::decode(&mut reader, R::API_KEY, version).unwrap();
        R::Response::decode(&mut reader, version).unwrap()
    }

    fn send<R: Request>(&mut self, version: i16, body: &R) {
        let frame = frame::request(version, 7, Some(&Str::from(self.id)), body).into_contiguous();
        self.stream.write_all(&frame).unwrap();
    }

    /// How long the answer says to wait.
    fn produce(&mut self, topic: &str, bytes: usize) -> Duration {
        let answer = self.ask(9, &produce_request(topic, bytes, -1));
        assert_eq!(answer.responses[0].partition_responses[0].error_code, 0);
        Duration::from_millis(answer.throttle_time_ms as u64)
    }

    /// Sets quotas of one entity, or takes them away; the codes.
    fn alter(&mut self, entity: &[(&str, Option<&str>)], ops: &[(&str, Option<f64>)]) -> i16 {
        let part = |(kind, name): &(&str, Option<&str>)| EntityData {
            entity_type: Str::from(*kind),
            entity_name: name.map(Str::from),
        };
        let op = |(key, value): &(&str, Option<f64>)| OpData {
            key: Str::from(*key),
            value: Float64(value.unwrap_or_default()),
            remove: value.is_none(),
        };
        let entry =
            EntryData { entity: entity.iter().map(part).collect(), ops: ops.iter().map(op).collect() };
        let answer = self.ask(1, &AlterClientQuotasRequest { entries: vec![entry], validate_only: false });
        assert_eq!(answer.entries[0].entity.len(), entity.len(), "the entity is told again");
        answer.entries[0].error_code
    }

    fn set(&mut self, client_id: Option<&str>, ops: &[(&str, Option<f64>)]) {
        assert_eq!(self.alter(&[("client-id", client_id)], ops), 0);
    }

    /// What is set on the entities that match.
    fn describe(&mut self, components: Vec<ComponentData>) -> Vec<Told> {
        let answer = self.ask(1, &DescribeClientQuotasRequest { components, strict: false });
        assert_eq!(answer.error_code, 0);
        let told = answer.entries.unwrap().into_iter().map(|entry| {
            let values = entry.values.iter().map(|value| (value.key.to_string(), value.value.0));
            (entry.entity[0].entity_name.as_ref().map(ToString::to_string), values.collect())
        });
        told.collect()
    }
}

fn produce_request(topic: &str, bytes: usize, acks: i16) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&NewRecord { timestamp: 1, value: Some(&vec![7; bytes]), ..Default::default() });
    let data = PartitionProduceData { index: 0, records: Some(batch.build().unwrap()) };
    let topic = TopicProduceData { name: Str::from(topic), partition_data: vec![data], ..Default::default() };
    ProduceRequest { acks, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() }
}

fn of_clients(match_type: i8, name: Option<&str>) -> Vec<ComponentData> {
    let entity_type = Str::from("client-id");
    vec![ComponentData { entity_type, match_type, r#match: name.map(Str::from) }]
}

#[test]
fn quotas_are_told_as_they_were_set_also_after_a_restart() {
    let mut broker = Broker::spawn(&[]);
    let mut client = Client::new(&broker, "admin");
    client.set(Some("a"), &[(PRODUCER, Some(1000.0)), (CONSUMER, Some(2000.0))]);
    client.set(Some("b"), &[(PRODUCER, Some(5.0))]);
    client.set(None, &[(CONSUMER, Some(9e9))]);
    client.set(Some("b"), &[(PRODUCER, None)]);
    let all = |client: &mut Client| client.describe(Vec::new());
    let own = (Some("a".to_owned()), vec![(PRODUCER.to_owned(), 1000.0), (CONSUMER.to_owned(), 2000.0)]);
    let default = (None, vec![(CONSUMER.to_owned(), 9e9)]);
    assert_eq!(all(&mut client), [default.clone(), own.clone()]);
    assert_eq!(client.describe(of_clients(0, Some("a")))[..], all(&mut client)[1..]);
    assert_eq!(client.describe(of_clients(0, Some("b"))), []);
    assert_eq!(client.describe(of_clients(1, None))[..], all(&mut client)[..1]);
    assert_eq!(client.describe(of_clients(2, None)).len(), 2);
    broker.kill();
    broker.restart();
    assert_eq!(all(&mut Client::new(&broker, "admin")), [default, own]);
}

#[test]
fn quotas_that_cannot_hold_are_refused() {
    let broker = Broker::spawn(&[]);
    let mut client = Client::new(&broker, "admin");
    let one = [(PRODUCER, Some(1.0))];
    let (of_client, long) = ([("client-id", Some("a"))], "x".repeat(1025));
    for (entity, ops) in [
        (&[("client-id", Some(long.as_str()))][..], &one[..]),
        (&[], &one),
        (&[("client-id", Some(""))], &one),
        (&[("planet", Some("mars"))], &one),
        (&[("user", Some(""))], &one),
        (&[("user", Some(long.as_str()))], &one),
        (&[("user", Some("a")), ("user", Some("b"))], &one),
        (&[("ip", None)], &[("connection_creation_rate", Some(1.0))]),
        (&of_client, &[(PRODUCER, Some(0.0))]),
        (&of_client, &[(PRODUCER, Some(-1.0))]),
        (&of_client, &[(PRODUCER, Some(1.5))]),
        (&of_client, &[(PRODUCER, Some(f64::NAN))]),
        (&of_client, &[("speed", Some(1.0))]),
        (&of_client, &[("request_percentage", Some(1.0))]),
        (&of_client, &[(PRODUCER, Some(1.0)), (PRODUCER, Some(2.0))]),
    ] {
        assert_eq!(client.alter(entity, ops), INVALID_REQUEST, "{entity:?} {ops:?}");
    }
    assert_eq!(client.describe(Vec::new()), []);
    for bad in [of_clients(0, None), of_clients(1, Some("x")), of_clients(3, None)] {
        let answer = client.ask(1, &DescribeClientQuotasRequest { components: bad, strict: false });
        assert_eq!(answer.error_code, INVALID_REQUEST);
    }
}

#[test]
fn clients_that_ask_for_all_quotas_at_once_take_the_memory_of_a_few_answers() {
    const ENTITIES: usize = 3_000;
    let broker = Broker::spawn(&["cores=1"]);
    let set = |number: usize| EntryData {
        entity: vec![EntityData {
            entity_type: Str::from("client-id"),
            entity_name: Some(Str::from(format!("{number:01000}"))),
        }],
        ops: vec![OpData { key: Str::from(PRODUCER), value: Float64(1e9), remove: false }],
    };
    let entries = (0..ENTITIES).map(set).collect();
    let answer =
        Client::new(&broker, "admin").ask(1, &AlterClientQuotasRequest { entries, validate_only: false });
    assert!(answer.entries.iter().all(|entry| entry.error_code == 0));
    let before = peak_mb(&broker);
    let mut clients: Vec<Client> = (0..100).map(|_| Client::new(&broker, "curious")).collect();
    for client in &mut clients {
        client.send(1, &DescribeClientQuotasRequest::default());
    }
    for client in &mut clients {
        let answer = client.receive::<DescribeClientQuotasRequest>(1);
        assert_eq!(answer.entries.map(|entries| entries.len()), Some(ENTITIES));
    }
    let grown = peak_mb(&broker) - before;
    println!("{grown:.0} MB for answers of 3 MB");
    assert!(grown < 60.0, "{grown} MB");
}

/// The most that the broker has had in memory.
fn peak_mb(broker: &Broker) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", broker.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1e3
}

#[test]
fn a_producer_above_its_quota_is_told_to_wait_and_held_back_and_others_are_not() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    Client::new(&broker, "admin").set(Some("limited"), &[(PRODUCER, Some(100_000.0))]);
    // Several connections, so that both shards are met: together they have one quota.
    let mut limited: Vec<Client> = (0..4).map(|_| Client::new(&broker, "limited")).collect();
    let mut free = Client::new(&broker, "free");
    let started = Instant::now();
    let (mut told, mut slowest_free) = (Duration::ZERO, Duration::ZERO);
    for round in 0..8 {
        told += limited[round % 4].produce(&topic, 50_000);
        let free_started = Instant::now();
        assert_eq!(free.produce(&topic, 50_000), Duration::ZERO);
        slowest_free = slowest_free.max(free_started.elapsed());
    }
    // None is served before its wait is over.
    for client in &mut limited {
        client.ask(9, &MetadataRequest::default());
    }
    // 400 kB, of which 100 kB are free.
    let took = started.elapsed();
    println!("{took:?}, told to wait {told:?}, slowest without a quota {slowest_free:?}");
    assert!(told > Duration::from_secs(2), "{told:?}");
    assert!((Duration::from_millis(2800)..Duration::from_secs(15)).contains(&took), "{took:?}");
    assert!(slowest_free < Duration::from_secs(1), "{slowest_free:?}");
    // The connection that was told to wait is not read until then, and then served.
    let wait = limited[0].produce(&topic, 200_000);
    assert!(wait > Duration::from_millis(900), "{wait:?}");
    let muted = Instant::now();
    limited[0].ask(9, &MetadataRequest::default());
    let silent = muted.elapsed();
    assert!(silent + Duration::from_millis(50) >= wait, "{silent:?} of {wait:?}");
    // Nothing is left of it when the quota is gone.
    Client::new(&broker, "admin").set(Some("limited"), &[(PRODUCER, None)]);
    assert_eq!(limited[1].produce(&topic, 500_000), Duration::ZERO);
}

#[test]
fn the_quota_of_a_user_is_shared_by_its_clients_but_for_those_with_their_own() {
    let mut broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    let mut admin = Client::new(&broker, "admin");
    let (little, much) = ([(PRODUCER, Some(1000.0))], [(PRODUCER, Some(1e9))]);
    assert_eq!(admin.alter(&[("user", Some("somebody"))], &little), 0);
    assert_eq!(Client::new(&broker, "a").produce(&topic, 100_000), Duration::ZERO, "that is another user");
    assert_eq!(admin.alter(&[("user", None)], &little), 0);
    assert_eq!(admin.alter(&[("client-id", Some("own")), ("user", Some("ANONYMOUS"))], &much), 0);
    admin.set(Some("b"), &much);
    broker.kill();
    broker.restart();
    assert!(Client::new(&broker, "a").produce(&topic, 100_000) > Duration::from_secs(90));
    assert!(
        Client::new(&broker, "b").produce(&topic, 1) > Duration::from_secs(60),
        "it owes what the other took"
    );
    assert_eq!(Client::new(&broker, "own").produce(&topic, 100_000), Duration::ZERO);

    let mut admin = Client::new(&broker, "admin");
    let mut count = |kind: &str, match_type, name: Option<&str>, strict| {
        let components =
            vec![ComponentData { entity_type: kind.into(), match_type, r#match: name.map(Str::from) }];
        admin.ask(1, &DescribeClientQuotasRequest { components, strict }).entries.unwrap().len()
    };
    assert_eq!([false, true].map(|strict| count("user", 2, None, strict)), [3, 2]);
    assert_eq!([false, true].map(|strict| count("user", 0, Some("ANONYMOUS"), strict)), [1, 0]);
    assert_eq!([false, true].map(|strict| count("client-id", 2, None, strict)), [2, 1]);
    assert_eq!([count("user", 1, None, false), count("ip", 2, None, false)], [1, 0]);
}

#[test]
fn a_producer_that_wants_no_answers_is_held_back_too() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    Client::new(&broker, "admin").set(None, &[(PRODUCER, Some(100_000.0))]);
    let mut client = Client::new(&broker, "whoever");
    let started = Instant::now();
    for _ in 0..4 {
        client.send(9, &produce_request(&topic, 100_000, 0));
    }
    client.ask(9, &MetadataRequest::default());
    let took = started.elapsed();
    assert!(took > Duration::from_millis(2500), "{took:?}");
}

#[test]
fn a_consumer_above_its_quota_gets_its_records_at_the_rate_that_is_set() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    let mut producer = Client::new(&broker, "producer");
    let (count, each) = (12, 50_000);
    for _ in 0..count {
        assert_eq!(producer.produce(&topic, each), Duration::ZERO);
    }
    Client::new(&broker, "admin").set(None, &[(CONSUMER, Some(200_000.0))]);
    let mut consumer = Client::new(&broker, "consumer");
    let (started, mut told, mut offset, mut bytes) = (Instant::now(), 0, 0, 0);
    while offset < count {
        let partition = FetchPartition {
            partition: 0,
            current_leader_epoch: -1,
            fetch_offset: offset,
            log_start_offset: -1,
            partition_max_bytes: 10 << 20,
            ..Default::default()
        };
        let topic = FetchTopic {
            topic: Str::from(topic.as_str()),
            partitions: vec![partition],
            ..Default::default()
        };
        let body = FetchRequest {
            max_wait_ms: 1000,
            min_bytes: 1 << 20,
            max_bytes: 10 << 20,
            topics: vec![topic],
            ..Default::default()
        };
        let answer = consumer.ask(12, &body);
        told += answer.throttle_time_ms;
        let Records::Bytes(parts) = &answer.responses[0].partitions[0].records else { panic!("no records") };
        let got: usize = parts.iter().map(Bytes::len).sum();
        // A whole batch may be cut at the end; those that are whole count.
        let whole = got / each;
        assert!(whole > 0 && got <= 200_000 + each, "{got} bytes");
        offset += whole as i64;
        bytes += got;
    }
    let took = started.elapsed();
    println!("{bytes} bytes in {took:?}, told to wait {told} ms");
    assert!(told > 1000, "{told} ms");
    // 600 kB, of which 200 kB are free; the last wait is still to come.
    assert!(took > Duration::from_secs(1), "{took:?}");
}

/// Fetches the first records of a topic; how many bytes came, and how long to wait.
fn fetch(client: &mut Client, topic: &str) -> (usize, Duration) {
    let partition =
        FetchPartition { current_leader_epoch: -1, partition_max_bytes: 10 << 20, ..Default::default() };
    let topics =
        vec![FetchTopic { topic: Str::from(topic), partitions: vec![partition], ..Default::default() }];
    let answer = client.ask(12, &FetchRequest { max_bytes: 10 << 20, topics, ..Default::default() });
    let bytes_of = |records: &Records| match records {
        Records::Bytes(parts) => parts.iter().map(Bytes::len).sum(),
        _ => 0,
    };
    let partitions = answer.responses.iter().flat_map(|topic| &topic.partitions);
    let bytes = partitions.map(|partition| bytes_of(&partition.records)).sum();
    (bytes, Duration::from_millis(answer.throttle_time_ms as u64))
}

#[test]
fn a_consumer_gets_no_more_over_many_connections() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    assert_eq!(Client::new(&broker, "producer").produce(&topic, 500_000), Duration::ZERO);
    Client::new(&broker, "admin").set(None, &[(CONSUMER, Some(10_000.0))]);
    // A batch that is larger than the quota comes whole, once.
    let (bytes, wait) = fetch(&mut Client::new(&broker, "consumer"), &topic);
    assert!(bytes >= 500_000 && wait > Duration::from_secs(40), "{bytes} bytes, {wait:?}");
    for _ in 0..20 {
        let (bytes, wait) = fetch(&mut Client::new(&broker, "consumer"), &topic);
        assert!(bytes == 0 && wait > Duration::from_secs(30), "{bytes} bytes, {wait:?}");
    }
}

#[test]
fn clients_that_leave_while_they_are_held_back_keep_nothing() {
    let broker = Broker::spawn(&["max.connections=20"]);
    let topic = Admin::new(&broker).create("quota", 1);
    Client::new(&broker, "admin").set(Some("limited"), &[(PRODUCER, Some(1_000.0))]);
    for _ in 0..3 {
        let mut clients: Vec<Client> = (0..15).map(|_| Client::new(&broker, "limited")).collect();
        for client in &mut clients {
            assert!(client.produce(&topic, 50_000) > Duration::from_secs(30));
            // Of some it has another request when they go.
            client.send(9, &produce_request(&topic, 100, -1));
        }
        drop(clients);
        let gone = Instant::now();
        assert_eq!(Client::new(&broker, "free").produce(&topic, 100), Duration::ZERO);
        assert!(gone.elapsed() < Duration::from_secs(5), "{:?}", gone.elapsed());
    }
}
