//! Tests client quotas against the real binary: altering, persisting and describing them (KIP-546), and
//! throttling (KIP-219). A throttled client gets an immediate response with the throttle time, is muted for
//! that long, and loses no data.

mod load;
mod requests;

use std::time::{Duration, Instant};

use bytes::Bytes;
use testkit::Broker;
use testkit::admin::Admin;
use wire::kafka::alter_client_quotas::{AlterClientQuotasRequest, EntityData, EntryData, OpData};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::describe_client_quotas::{ComponentData, DescribeClientQuotasRequest};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::metadata::MetadataRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::{Float64, Records, Request, Str};

const PRODUCER_RATE: &str = "producer_byte_rate";
const CONSUMER_RATE: &str = "consumer_byte_rate";
const INVALID_REQUEST: i16 = 42;

/// A client ID (`None` for the default entity) and its quotas.
type QuotaEntry = (Option<String>, Vec<(String, f64)>);

struct Client {
    connection: wire_client::Client,
    /// The correlation ID of the last request that `send` wrote.
    pending: i32,
}

impl Client {
    fn new(broker: &Broker, id: &str) -> Self {
        let connection = wire_client::Client::connect(broker.bootstrap(), id, Duration::from_secs(30));
        Self { connection: connection.unwrap(), pending: 0 }
    }

    fn call<R: Request>(&mut self, version: i16, body: &R) -> R::Response {
        self.connection.call(version, body).unwrap()
    }

    fn receive<R: Request>(&mut self, version: i16) -> R::Response {
        self.connection.receive::<R>(version, self.pending).unwrap()
    }

    fn send<R: Request>(&mut self, version: i16, body: &R) {
        self.pending = self.connection.send(version, body).unwrap();
    }

    /// Produces one record of `bytes` bytes and returns the response's throttle time.
    fn produce(&mut self, topic: &str, bytes: usize) -> Duration {
        let response = self.call(9, &produce_request(topic, bytes, -1));
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
        Duration::from_millis(response.throttle_time_ms as u64)
    }

    /// Sets the quotas of one entity, removing those whose value is `None`. Returns the error code.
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
        let response = self.call(1, &AlterClientQuotasRequest { entries: vec![entry], validate_only: false });
        assert_eq!(response.entries[0].entity.len(), entity.len(), "the response should echo the entity");
        response.entries[0].error_code
    }

    fn set(&mut self, client_id: Option<&str>, ops: &[(&str, Option<f64>)]) {
        assert_eq!(self.alter(&[("client-id", client_id)], ops), 0);
    }

    /// Returns the quotas of the entities that match `components`.
    fn describe(&mut self, components: Vec<ComponentData>) -> Vec<QuotaEntry> {
        let response = self.call(1, &DescribeClientQuotasRequest { components, strict: false });
        assert_eq!(response.error_code, 0);
        let entries = response.entries.unwrap().into_iter().map(|entry| {
            let values = entry.values.iter().map(|value| (value.key.to_string(), value.value.0));
            (entry.entity[0].entity_name.as_ref().map(ToString::to_string), values.collect())
        });
        entries.collect()
    }
}

fn produce_request(topic: &str, bytes: usize, acks: i16) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&NewRecord { timestamp: 1, value: Some(&vec![7; bytes]), ..Default::default() });
    let data = PartitionProduceData { index: 0, records: Some(batch.build().unwrap()) };
    let topic = TopicProduceData { name: Str::from(topic), partition_data: vec![data], ..Default::default() };
    ProduceRequest { acks, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() }
}

fn client_id_filter(match_type: i8, name: Option<&str>) -> Vec<ComponentData> {
    let entity_type = Str::from("client-id");
    vec![ComponentData { entity_type, match_type, r#match: name.map(Str::from) }]
}

#[test]
fn quotas_are_described_as_set_and_survive_restart() {
    let mut broker = Broker::spawn(&[]);
    let mut client = Client::new(&broker, "admin");
    client.set(Some("a"), &[(PRODUCER_RATE, Some(1000.0)), (CONSUMER_RATE, Some(2000.0))]);
    client.set(Some("b"), &[(PRODUCER_RATE, Some(5.0))]);
    client.set(None, &[(CONSUMER_RATE, Some(9e9))]);
    client.set(Some("b"), &[(PRODUCER_RATE, None)]);
    let all = |client: &mut Client| client.describe(Vec::new());
    let specific =
        (Some("a".to_owned()), vec![(PRODUCER_RATE.to_owned(), 1000.0), (CONSUMER_RATE.to_owned(), 2000.0)]);
    let default = (None, vec![(CONSUMER_RATE.to_owned(), 9e9)]);
    assert_eq!(all(&mut client), [default.clone(), specific.clone()]);
    assert_eq!(client.describe(client_id_filter(0, Some("a")))[..], all(&mut client)[1..]);
    assert_eq!(client.describe(client_id_filter(0, Some("b"))), []);
    assert_eq!(client.describe(client_id_filter(1, None))[..], all(&mut client)[..1]);
    assert_eq!(client.describe(client_id_filter(2, None)).len(), 2);
    broker.kill();
    broker.restart();
    assert_eq!(all(&mut Client::new(&broker, "admin")), [default, specific]);
}

#[test]
fn invalid_quotas_are_rejected() {
    let broker = Broker::spawn(&[]);
    let mut client = Client::new(&broker, "admin");
    let valid_op = [(PRODUCER_RATE, Some(1.0))];
    let (valid_entity, long) = ([("client-id", Some("a"))], "x".repeat(1025));
    for (entity, ops) in [
        (&[("client-id", Some(long.as_str()))][..], &valid_op[..]),
        (&[], &valid_op),
        (&[("client-id", Some(""))], &valid_op),
        (&[("planet", Some("mars"))], &valid_op),
        (&[("user", Some(""))], &valid_op),
        (&[("user", Some(long.as_str()))], &valid_op),
        (&[("user", Some("a")), ("user", Some("b"))], &valid_op),
        (&[("ip", None)], &[("connection_creation_rate", Some(1.0))]),
        (&valid_entity, &[(PRODUCER_RATE, Some(0.0))]),
        (&valid_entity, &[(PRODUCER_RATE, Some(-1.0))]),
        (&valid_entity, &[(PRODUCER_RATE, Some(1.5))]),
        (&valid_entity, &[(PRODUCER_RATE, Some(f64::NAN))]),
        (&valid_entity, &[("speed", Some(1.0))]),
        (&valid_entity, &[("request_percentage", Some(0.0))]),
        (&valid_entity, &[("controller_mutation_rate", Some(f64::INFINITY))]),
        (&valid_entity, &[(PRODUCER_RATE, Some(1.0)), (PRODUCER_RATE, Some(2.0))]),
    ] {
        assert_eq!(client.alter(entity, ops), INVALID_REQUEST, "{entity:?} {ops:?}");
    }
    assert_eq!(client.describe(Vec::new()), []);
    for bad in [client_id_filter(0, None), client_id_filter(1, Some("x")), client_id_filter(3, None)] {
        let response = client.call(1, &DescribeClientQuotasRequest { components: bad, strict: false });
        assert_eq!(response.error_code, INVALID_REQUEST);
    }
}

#[test]
fn concurrent_describe_quotas_uses_bounded_memory() {
    const ENTITIES: usize = 3_000;
    let broker = Broker::spawn(&["cores=1"]);
    let set = |number: usize| EntryData {
        entity: vec![EntityData {
            entity_type: Str::from("client-id"),
            entity_name: Some(Str::from(format!("{number:01000}"))),
        }],
        ops: vec![OpData { key: Str::from(PRODUCER_RATE), value: Float64(1e9), remove: false }],
    };
    let entries = (0..ENTITIES).map(set).collect();
    let response =
        Client::new(&broker, "admin").call(1, &AlterClientQuotasRequest { entries, validate_only: false });
    assert!(response.entries.iter().all(|entry| entry.error_code == 0));
    let before = peak_mb(&broker);
    let mut clients: Vec<Client> = (0..100).map(|_| Client::new(&broker, "curious")).collect();
    for client in &mut clients {
        client.send(1, &DescribeClientQuotasRequest::default());
    }
    for client in &mut clients {
        let response = client.receive::<DescribeClientQuotasRequest>(1);
        assert_eq!(response.entries.map(|entries| entries.len()), Some(ENTITIES));
    }
    let grown = peak_mb(&broker) - before;
    println!("{grown:.0} MB for responses of 3 MB each");
    assert!(grown < 60.0, "{grown} MB");
}

/// Returns the broker's peak resident set size in MB.
fn peak_mb(broker: &Broker) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", broker.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1e3
}

#[test]
fn producer_over_quota_is_throttled_without_affecting_others() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    Client::new(&broker, "admin").set(Some("limited"), &[(PRODUCER_RATE, Some(100_000.0))]);
    // Use several connections to reach both shards. They share one quota.
    let mut limited: Vec<Client> = (0..4).map(|_| Client::new(&broker, "limited")).collect();
    let mut free = Client::new(&broker, "free");
    let started = Instant::now();
    let (mut throttle_time, mut slowest_free) = (Duration::ZERO, Duration::ZERO);
    for round in 0..8 {
        throttle_time += limited[round % 4].produce(&topic, 50_000);
        let free_started = Instant::now();
        assert_eq!(free.produce(&topic, 50_000), Duration::ZERO);
        slowest_free = slowest_free.max(free_started.elapsed());
    }
    // These requests are not served until each connection's throttle time has elapsed.
    for client in &mut limited {
        client.call(9, &MetadataRequest::default());
    }
    // 400 kB were produced, of which the first 100 kB are the burst allowance.
    let elapsed = started.elapsed();
    println!(
        "{elapsed:?} elapsed, throttled for {throttle_time:?}, slowest request without a quota \
     {slowest_free:?}"
    );
    assert!(throttle_time > Duration::from_secs(2), "{throttle_time:?}");
    assert!((Duration::from_millis(2800)..Duration::from_secs(15)).contains(&elapsed), "{elapsed:?}");
    assert!(slowest_free < Duration::from_secs(1), "{slowest_free:?}");
    // A throttled connection is muted until the throttle time has elapsed, and is then served again.
    let wait = limited[0].produce(&topic, 200_000);
    assert!(wait > Duration::from_millis(900), "{wait:?}");
    let muted_at = Instant::now();
    limited[0].call(9, &MetadataRequest::default());
    let muted_for = muted_at.elapsed();
    assert!(muted_for + Duration::from_millis(50) >= wait, "{muted_for:?} of {wait:?}");
    // Removing the quota also clears the debt.
    Client::new(&broker, "admin").set(Some("limited"), &[(PRODUCER_RATE, None)]);
    assert_eq!(limited[1].produce(&topic, 500_000), Duration::ZERO);
}

#[test]
fn user_quota_is_shared_by_clients_without_their_own() {
    let mut broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    let mut admin = Client::new(&broker, "admin");
    let (low, high) = ([(PRODUCER_RATE, Some(1000.0))], [(PRODUCER_RATE, Some(1e9))]);
    assert_eq!(admin.alter(&[("user", Some("other-user"))], &low), 0);
    assert_eq!(
        Client::new(&broker, "a").produce(&topic, 100_000),
        Duration::ZERO,
        "the quota belongs to a different user"
    );
    assert_eq!(admin.alter(&[("user", None)], &low), 0);
    assert_eq!(admin.alter(&[("client-id", Some("own")), ("user", Some("ANONYMOUS"))], &high), 0);
    admin.set(Some("b"), &high);
    broker.kill();
    broker.restart();
    assert!(Client::new(&broker, "a").produce(&topic, 100_000) > Duration::from_secs(90));
    assert!(
        Client::new(&broker, "b").produce(&topic, 1) > Duration::from_secs(60),
        "client b shares the user's quota, which client a has exceeded"
    );
    assert_eq!(Client::new(&broker, "own").produce(&topic, 100_000), Duration::ZERO);

    let mut admin = Client::new(&broker, "admin");
    let mut count = |kind: &str, match_type, name: Option<&str>, strict| {
        let components =
            vec![ComponentData { entity_type: kind.into(), match_type, r#match: name.map(Str::from) }];
        admin.call(1, &DescribeClientQuotasRequest { components, strict }).entries.unwrap().len()
    };
    assert_eq!([false, true].map(|strict| count("user", 2, None, strict)), [3, 2]);
    assert_eq!([false, true].map(|strict| count("user", 0, Some("ANONYMOUS"), strict)), [1, 0]);
    assert_eq!([false, true].map(|strict| count("client-id", 2, None, strict)), [2, 1]);
    assert_eq!([count("user", 1, None, false), count("ip", 2, None, false)], [1, 0]);
}

#[test]
fn acks_zero_producer_is_throttled() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    Client::new(&broker, "admin").set(None, &[(PRODUCER_RATE, Some(100_000.0))]);
    let mut client = Client::new(&broker, "any-client");
    let started = Instant::now();
    for _ in 0..4 {
        client.send(9, &produce_request(&topic, 100_000, 0));
    }
    client.call(9, &MetadataRequest::default());
    let elapsed = started.elapsed();
    assert!(elapsed > Duration::from_millis(2500), "{elapsed:?}");
}

#[test]
fn consumer_over_quota_is_throttled_to_its_rate() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    let mut producer = Client::new(&broker, "producer");
    let (count, record_bytes) = (12, 50_000);
    for _ in 0..count {
        assert_eq!(producer.produce(&topic, record_bytes), Duration::ZERO);
    }
    Client::new(&broker, "admin").set(None, &[(CONSUMER_RATE, Some(200_000.0))]);
    let mut consumer = Client::new(&broker, "consumer");
    let (started, mut throttle_ms, mut offset, mut bytes) = (Instant::now(), 0, 0, 0);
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
        let response = consumer.call(12, &body);
        throttle_ms += response.throttle_time_ms;
        let Records::Bytes(parts) = &response.responses[0].partitions[0].records else {
            panic!("no records")
        };
        let received: usize = parts.iter().map(Bytes::len).sum();
        // The last batch may be truncated. Count only complete ones.
        let complete = received / record_bytes;
        assert!(complete > 0 && received <= 200_000 + record_bytes, "{received} bytes");
        offset += complete as i64;
        bytes += received;
    }
    let elapsed = started.elapsed();
    println!("{bytes} bytes in {elapsed:?}, throttled for {throttle_ms} ms");
    assert!(throttle_ms > 1000, "{throttle_ms} ms");
    // 600 kB were fetched, of which 200 kB are the burst allowance. The last throttle time has not elapsed
    // yet.
    assert!(elapsed > Duration::from_secs(1), "{elapsed:?}");
}

/// Fetches from the start of `topic`. Returns the number of bytes received and the throttle time.
fn fetch(client: &mut Client, topic: &str) -> (usize, Duration) {
    let partition =
        FetchPartition { current_leader_epoch: -1, partition_max_bytes: 10 << 20, ..Default::default() };
    let topics =
        vec![FetchTopic { topic: Str::from(topic), partitions: vec![partition], ..Default::default() }];
    let response = client.call(12, &FetchRequest { max_bytes: 10 << 20, topics, ..Default::default() });
    let bytes_of = |records: &Records| match records {
        Records::Bytes(parts) => parts.iter().map(Bytes::len).sum(),
        _ => 0,
    };
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    let bytes = partitions.map(|partition| bytes_of(&partition.records)).sum();
    (bytes, Duration::from_millis(response.throttle_time_ms as u64))
}

#[test]
fn consumer_quota_spans_connections() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    assert_eq!(Client::new(&broker, "producer").produce(&topic, 500_000), Duration::ZERO);
    Client::new(&broker, "admin").set(None, &[(CONSUMER_RATE, Some(10_000.0))]);
    // A batch that is larger than the quota is returned whole, but only once.
    let (bytes, wait) = fetch(&mut Client::new(&broker, "consumer"), &topic);
    assert!(bytes >= 500_000 && wait > Duration::from_secs(40), "{bytes} bytes, {wait:?}");
    for _ in 0..20 {
        let (bytes, wait) = fetch(&mut Client::new(&broker, "consumer"), &topic);
        assert!(bytes == 0 && wait > Duration::from_secs(30), "{bytes} bytes, {wait:?}");
    }
}

#[test]
fn throttled_clients_release_connections_on_disconnect() {
    let broker = Broker::spawn(&["max.connections=20", "max.connections.per.ip=1000"]);
    let topic = Admin::new(&broker).create("quota", 1);
    Client::new(&broker, "admin").set(Some("limited"), &[(PRODUCER_RATE, Some(1_000.0))]);
    for _ in 0..3 {
        let mut clients: Vec<Client> = (0..15).map(|_| Client::new(&broker, "limited")).collect();
        for client in &mut clients {
            assert!(client.produce(&topic, 50_000) > Duration::from_secs(30));
            // Leave a request pending when the client disconnects.
            client.send(9, &produce_request(&topic, 100, -1));
        }
        drop(clients);
        let closed_at = Instant::now();
        assert_eq!(Client::new(&broker, "free").produce(&topic, 100), Duration::ZERO);
        assert!(closed_at.elapsed() < Duration::from_secs(5), "{:?}", closed_at.elapsed());
    }
}
