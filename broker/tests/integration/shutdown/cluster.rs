//! The planned stop of a cluster node: what it waits for, what it reports, and what its producers see.

use std::io::{Read as _, Write as _};
use std::time::{Duration, Instant};

use testkit::client::Client;
use testkit::{Broker, Cluster, eventually, signal};
use wire::kafka::ErrorCode;
use wire::kafka::add_offsets_to_txn::AddOffsetsToTxnRequest;
use wire::kafka::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

const TOPIC: &str = "events";
/// The version of Produce that KafkaJS sends.
const KAFKAJS: i16 = 7;
/// The version of KafkaJS's requests to a transaction coordinator.
const KAFKAJS_TXN: i16 = 1;
const TXN_ID: &str = "payments";
/// How long one request of a stopping node holds the responses of the others.
const HOLD_TIME: Duration = Duration::from_millis(500);

/// Starts three nodes with a topic of one partition. Returns the index of its leader too.
fn start(settings: &[&str]) -> (Cluster, usize) {
    let cluster = Cluster::start(3, settings);
    cluster.cli().ok(&format!("topic create {TOPIC}"));
    cluster.cli().ok("cluster wait");
    let leader = cluster.cli().json(&format!("topic describe {TOPIC}"))["partitions"][0]["leader"].as_u64();
    (cluster, leader.unwrap() as usize - 1)
}

fn request(mut batch: BatchBuilder, value: &[u8], acks: i16) -> ProduceRequest {
    batch.push(&NewRecord { timestamp: -1, value: Some(value), ..NewRecord::default() });
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.build().unwrap()) }];
    let topic_data = vec![TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() }];
    ProduceRequest { acks, timeout_ms: 10_000, topic_data, ..Default::default() }
}

fn plain(value: &[u8], acks: i16) -> ProduceRequest {
    request(BatchBuilder::new(Codec::None), value, acks)
}

/// Returns the offset of the batch.
fn produce(client: &mut Client, version: i16, request: &ProduceRequest) -> Result<i64, ErrorCode> {
    let response = client.call(version, request).responses.remove(0).partition_responses.remove(0);
    match ErrorCode::from_code(response.error_code).unwrap() {
        ErrorCode::None => Ok(response.base_offset),
        error => Err(error),
    }
}

fn values(node: &Broker) -> Vec<String> {
    node.cli().ok(&format!("consume {TOPIC} --exit")).lines().map(str::to_owned).collect()
}

fn find_coordinator() -> FindCoordinatorRequest {
    FindCoordinatorRequest { key: TXN_ID.into(), key_type: 1, ..Default::default() }
}

/// Initializes the transactional producer. Returns the index of its coordinator too.
fn init_transactions(cluster: &Cluster) -> (Producer, usize) {
    let init = InitProducerIdRequest {
        transactional_id: Some(TXN_ID.into()),
        transaction_timeout_ms: 60_000,
        producer_id: -1,
        producer_epoch: -1,
    };
    let mut found = None;
    eventually("the producer has an ID", || {
        Client::connect(cluster.nodes[0].bootstrap()).call(2, &find_coordinator());
        found = cluster.nodes.iter().enumerate().find_map(|(index, node)| {
            let response = Client::connect(node.bootstrap()).call(1, &init);
            let producer =
                Producer { id: response.producer_id, epoch: response.producer_epoch, base_sequence: 0 };
            (response.error_code == 0).then_some((producer, index))
        });
        found.is_some()
    });
    cluster.cli().ok("cluster wait");
    found.unwrap()
}

fn commit(producer: Producer) -> EndTxnRequest {
    EndTxnRequest {
        transactional_id: TXN_ID.into(),
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        committed: true,
    }
}

fn add_offsets(producer: Producer) -> AddOffsetsToTxnRequest {
    AddOffsetsToTxnRequest {
        transactional_id: TXN_ID.into(),
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        group_id: "billing".into(),
    }
}

fn add_partitions(producer: Producer, partitions: i32) -> AddPartitionsToTxnRequest {
    let topic = AddPartitionsToTxnTopic { name: TOPIC.into(), partitions: (0..partitions).collect() };
    AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: TXN_ID.into(),
        v3_and_below_producer_id: producer.id,
        v3_and_below_producer_epoch: producer.epoch,
        v3_and_below_topics: vec![topic],
        ..Default::default()
    }
}

fn transactional_batches(producer: Producer, partitions: i32) -> ProduceRequest {
    let mut batches = request(BatchBuilder::new(Codec::None).producer(producer).transactional(), b"a", -1);
    batches.transactional_id = Some(TXN_ID.into());
    let records = batches.topic_data[0].partition_data[0].records.clone();
    batches.topic_data[0].partition_data =
        (0..partitions).map(|index| PartitionProduceData { index, records: records.clone() }).collect();
    batches
}

/// Commits a record in each partition as KafkaJS would, and expects no error. Returns `None` if the connection closes.
fn transact(client: &mut Client, producer: Producer, partitions: i32) -> Option<()> {
    let (add, batches) = (add_partitions(producer, partitions), transactional_batches(producer, partitions));
    let added = client.connection().call(KAFKAJS_TXN, &add).ok()?.results_by_topic_v3_and_below.remove(0);
    assert!(added.results_by_partition.iter().all(|it| it.partition_error_code == 0), "{added:?}");
    let stored = client.connection().call(KAFKAJS, &batches).ok()?.responses.remove(0);
    assert!(stored.partition_responses.iter().all(|it| it.error_code == 0), "{stored:?}");
    assert_eq!(client.connection().call(KAFKAJS_TXN, &commit(producer)).ok()?.error_code, 0);
    Some(())
}

/// Returns whether the other side has not closed the connection, which must be idle.
fn is_open(client: &mut Client) -> bool {
    client.connection().stream().set_nonblocking(true).unwrap();
    client.connection().stream_mut().read(&mut [0]).is_err()
}

/// Stops a node that a transactional producer is connected to, and repeats `step` at the producer's coordinator until
/// that connection closes. Returns how long each step took.
fn during_dismissal(mut step: impl FnMut(&mut Client, &mut Producer)) -> Vec<Duration> {
    let (mut cluster, _) = start(&[]);
    let (mut producer, coordinator) = init_transactions(&cluster);
    let mut staying = Client::connect(cluster.nodes[coordinator].bootstrap());
    let stopping = &mut cluster.nodes[(coordinator + 1) % 3];
    let mut leaving = Client::connect(stopping.bootstrap());
    leaving.call(2, &find_coordinator());
    signal("TERM", stopping.pid());
    let mut durations = Vec::new();
    while is_open(&mut leaving) {
        let started = Instant::now();
        step(&mut staying, &mut producer);
        durations.push(started.elapsed());
    }
    drop(leaving);
    assert!(stopping.await_exit().success(), "{}", stopping.log_tail());
    durations
}

fn add_partition(client: &mut Client, producer: Producer) {
    let added = client.call(KAFKAJS_TXN, &add_partitions(producer, 1)).results_by_topic_v3_and_below;
    assert_eq!(added[0].results_by_partition[0].partition_error_code, 0);
}

fn send_in_transaction(client: &mut Client, producer: &mut Producer) {
    produce(client, KAFKAJS, &transactional_batches(*producer, 1)).unwrap();
    producer.base_sequence += 1;
}

#[test]
fn stopping_leader_waits_for_stalled_followers_that_lack_acknowledged_records() {
    let (mut cluster, leader) = start(&[]);
    let mut leader = cluster.nodes.remove(leader);
    let mut client = Client::connect(leader.bootstrap());
    assert_eq!(produce(&mut client, 9, &plain(b"first", -1)), Ok(0));
    cluster.nodes.iter().for_each(Broker::pause);
    // The records exceed what the followers' sockets hold. The leader rejects them once it feels isolated.
    let large = plain(&vec![b'x'; 500_000], 1);
    let acknowledged = (0..20).take_while(|_| produce(&mut client, 9, &large).is_ok()).count();
    assert!(acknowledged > 0);
    signal("TERM", leader.pid());
    leader.await_log("delaying the shutdown until followers have all acknowledged records");
    std::thread::sleep(Duration::from_secs(6));
    cluster.nodes.iter().for_each(Broker::resume);
    assert!(leader.await_exit().success(), "{}", leader.log_tail());
    eventually("the followers have every record", || values(&cluster.nodes[0]).len() > acknowledged);
}

#[test]
fn handover_that_times_out_is_reported_by_the_log_and_the_exit_code() {
    let (mut cluster, leader) = start(&[]);
    let mut leader = cluster.nodes.remove(leader);
    cluster.nodes.iter().for_each(Broker::pause);
    signal("TERM", leader.pid());
    assert_eq!(leader.await_exit().code(), Some(75), "{}", leader.log_tail());
    assert!(leader.log().contains("the handover of leaderships timed out"), "{}", leader.log_tail());
}

#[test]
fn whole_cluster_stops_without_a_failure() {
    let (mut cluster, leader) = start(&["broker.session.timeout.ms=5000"]);
    cluster.nodes[leader].stop();
    eventually("the node is fenced", || cluster.logs().contains("fencing a node that has shut down"));
    assert!(!cluster.logs().contains("fencing an unresponsive node"), "{}", cluster.logs());
    for step in 1..3 {
        cluster.nodes[(leader + step) % 3].stop();
    }
}

#[test]
fn only_the_batches_of_kafkajs_are_forwarded_to_the_leader() {
    let (cluster, leader) = start(&["cores=2"]);
    let connect = || Client::connect(cluster.nodes[(leader + 1) % 3].bootstrap());
    let numbered = |base_sequence| {
        request(
            BatchBuilder::new(Codec::None).producer(Producer { id: 7, epoch: 0, base_sequence }),
            b"a",
            -1,
        )
    };
    let offsets = [0, 1, 1].map(|sequence| produce(&mut connect(), KAFKAJS, &numbered(sequence)));
    assert_eq!(offsets, [Ok(0), Ok(1), Ok(1)]);
    assert_eq!(produce(&mut connect(), KAFKAJS + 1, &plain(b"b", -1)), Err(ErrorCode::NotLeaderOrFollower));
    let mut other = connect();
    other.ping();
    assert_eq!(produce(&mut other, KAFKAJS, &plain(b"b", -1)), Err(ErrorCode::NotLeaderOrFollower));
    assert_eq!(values(&cluster.nodes[leader]), ["a", "a"]);
}

#[test]
fn forwarded_batch_outlasts_an_unresponsive_leader() {
    let cluster = Cluster::start(3, &[]);
    let cli = cluster.cli();
    cli.ok(&format!("topic create {TOPIC} -p 3"));
    cli.ok("cluster wait");
    // A node that loses its controller too may send its clients away.
    let controller = cli.json("cluster status")["controller"].as_u64().unwrap() as usize - 1;
    let partitions = &cli.json(&format!("topic describe {TOPIC}"))["partitions"];
    let leader_of = |index: usize| partitions[index]["leader"].as_u64().unwrap() as usize - 1;
    let index = (0..3).find(|index| leader_of(*index) != controller).unwrap();
    let mut request = ProduceRequest { timeout_ms: 30_000, ..plain(b"a", -1) };
    request.topic_data[0].partition_data[0].index = index as i32;
    let mut client = Client::connect(cluster.nodes[controller].bootstrap());
    assert_eq!(produce(&mut client, KAFKAJS, &request), Ok(0));
    cluster.nodes[leader_of(index)].pause();
    assert_eq!(produce(&mut client, KAFKAJS, &request), Ok(1));
}

#[test]
fn batch_of_kafkajs_waits_for_a_leader_until_its_timeout_has_passed() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.cli().ok(&format!("topic create {TOPIC} --replicas 1"));
    let leader = cluster.cli().json(&format!("topic describe {TOPIC}"))["partitions"][0]["leader"].as_u64();
    let mut leader = cluster.nodes.remove(leader.unwrap() as usize - 1);
    leader.stop();
    cluster.cli().ok("topic create proof-of-a-controller --replicas 1");
    let bootstrap = cluster.nodes[0].bootstrap();
    let send = |value, timeout_ms| {
        produce(&mut Client::connect(bootstrap), KAFKAJS, &ProduceRequest { timeout_ms, ..plain(value, -1) })
    };
    std::thread::scope(|scope| {
        let patient = scope.spawn(|| send(b"patient", 60_000));
        let started = Instant::now();
        assert_eq!(send(b"impatient", 5_500), Err(ErrorCode::NotLeaderOrFollower));
        assert!(started.elapsed() > Duration::from_secs(6), "the client must time out first");
        leader.restart();
        assert_eq!(patient.join().unwrap(), Ok(0));
    });
    assert_eq!(values(&leader), ["patient"]);
}

#[test]
fn stopping_leader_rejects_and_drops_no_batch_of_kafkajs() {
    let (mut cluster, leader) = start(&["cores=2"]);
    let mut leader = cluster.nodes.remove(leader);
    // With several connections, some are likely to be on another shard than the partition.
    let mut clients: Vec<_> = (0..6).map(|_| Client::connect(leader.bootstrap())).collect();
    for client in &mut clients {
        produce(client, KAFKAJS, &plain(b"before", -1)).unwrap();
    }
    signal("TERM", leader.pid());
    let send_until_closed = |mut client: Client| {
        let mut sent = 1;
        while let Ok(response) = client.connection().call(KAFKAJS, &plain(b"during", -1)) {
            assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
            sent += 1;
        }
        assert_eq!(client.connection().stream_mut().read(&mut [0]).unwrap(), 0);
        // The last request has crossed the close.
        sent + 1
    };
    let sent: usize = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for client in clients {
            threads.push(scope.spawn(move || send_until_closed(client)));
        }
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert!(leader.await_exit().success(), "{}", leader.log_tail());
    assert_eq!(values(&cluster.nodes[0]).len(), sent);
}

#[test]
fn other_nodes_keep_kafkajs_waiting_while_a_stopping_node_closes_its_connection() {
    let (mut cluster, leader) = start(&[]);
    let [mut staying, mut leaving] =
        [0, 1].map(|step| Client::connect(cluster.nodes[(leader + step) % 3].bootstrap()));
    produce(&mut leaving, KAFKAJS, &plain(b"a", -1)).unwrap();
    let stopping = &mut cluster.nodes[(leader + 1) % 3];
    signal("TERM", stopping.pid());
    let mut wait = Duration::ZERO;
    while is_open(&mut leaving) {
        let started = Instant::now();
        produce(&mut staying, KAFKAJS, &plain(b"b", -1)).unwrap();
        wait = wait.max(started.elapsed());
    }
    assert!(wait > Duration::from_millis(250), "{wait:?}");
    drop(leaving);
    assert!(stopping.await_exit().success(), "{}", stopping.log_tail());
}

#[test]
fn kafkajs_waits_between_two_transactions_while_a_stopping_node_closes_its_connection() {
    let mut commit_wait = Duration::ZERO;
    during_dismissal(|client, producer| {
        add_partition(client, *producer);
        send_in_transaction(client, producer);
        let started = Instant::now();
        assert_eq!(client.call(KAFKAJS_TXN, &commit(*producer)).error_code, 0);
        commit_wait = started.elapsed();
    });
    assert!(commit_wait > HOLD_TIME, "{commit_wait:?}");
}

#[test]
fn kafkajs_waits_within_a_long_transaction_while_a_stopping_node_closes_its_connection() {
    let waits = during_dismissal(|client, producer| {
        if producer.base_sequence == 0 {
            add_partition(client, *producer);
        }
        send_in_transaction(client, producer);
    });
    assert!(waits.last().unwrap() > &(HOLD_TIME / 2), "{waits:?}");
}

#[test]
fn stopping_node_waits_while_kafkajs_looks_for_its_coordinator() {
    const STEPS: usize = 10;
    let waits = during_dismissal(|client, producer| {
        if (producer.base_sequence as usize) < STEPS {
            // The backoff of a client that has yet to learn the address of its coordinator.
            client.call(2, &find_coordinator());
            std::thread::sleep(Duration::from_millis(300));
        }
        if producer.base_sequence == 0 {
            add_partition(client, *producer);
        }
        send_in_transaction(client, producer);
    });
    assert!(waits.len() > STEPS, "{waits:?}");
}

#[test]
fn stopping_node_waits_for_the_calls_of_kafkajs_only_for_a_limited_time() {
    let waits = during_dismissal(|client, producer| add_partition(client, *producer));
    let total: Duration = waits.iter().sum();
    assert!((5..15).contains(&total.as_secs()), "{total:?}");
}

#[test]
fn only_kafkajs_waits_for_a_transaction_coordinator() {
    let (mut cluster, _) = start(&["transaction.state.log.replication.factor=1"]);
    let (_, coordinator) = init_transactions(&cluster);
    let mut stopped = cluster.nodes.remove(coordinator);
    stopped.stop();
    cluster.cli().ok("topic create proof-of-a-controller --replicas 1");
    let bootstrap = cluster.nodes[0].bootstrap();
    let find = |version| Client::connect(bootstrap).call(version, &find_coordinator()).error_code;
    let unavailable = ErrorCode::CoordinatorNotAvailable.code();
    eventually("the coordinator is gone", || find(3) == unavailable);
    let started = Instant::now();
    assert_eq!(find(2), unavailable);
    assert!(started.elapsed() >= Duration::from_secs(5), "{:?}", started.elapsed());
    stopped.restart();
    assert_eq!(find(2), 0);
}

#[test]
fn only_the_transactions_of_kafkajs_are_forwarded_to_the_coordinator() {
    let (cluster, leader) = start(&["cores=2"]);
    let (producer, coordinator) = init_transactions(&cluster);
    let mut client = Client::connect(cluster.nodes[(coordinator + 1) % 3].bootstrap());
    assert_eq!(client.call(KAFKAJS_TXN, &add_offsets(producer)).error_code, 0);
    transact(&mut client, producer, 1).unwrap();
    eventually("the record is committed", || values(&cluster.nodes[leader]) == ["a"]);
    let fenced = commit(Producer { epoch: producer.epoch + 1, ..producer });
    assert_eq!(client.call(KAFKAJS_TXN, &fenced).error_code, ErrorCode::InvalidProducerEpoch.code());
    assert_eq!(client.call(KAFKAJS_TXN + 1, &commit(producer)).error_code, ErrorCode::NotCoordinator.code());
    client.ping();
    assert_eq!(client.call(KAFKAJS_TXN, &commit(producer)).error_code, ErrorCode::NotCoordinator.code());
}

#[test]
fn forwarded_requests_of_a_transaction_need_the_same_permissions_as_others() {
    const ID_DENIED: i16 = ErrorCode::TransactionalIdAuthorizationFailed.code();
    const TOPIC_DENIED: i16 = ErrorCode::TopicAuthorizationFailed.code();
    // The clients of the plaintext listener have only their grants.
    let cluster = Cluster::secure(3, &["cores=2", "super.users=User:admin"]);
    let admin = cluster.cli_as("admin");
    let (id, topic) = (format!("write --transactional-id {TXN_ID}"), format!("write --topic {TOPIC}"));
    let acl = |verb: &str, grant: &str| admin.ok(&format!("acl {verb} ANONYMOUS {grant}"));
    admin.ok(&format!("topic create {TOPIC} -p 3"));
    acl("allow", "describe,describe-configs --cluster --topic *");
    acl("allow", &id);
    let (producer, coordinator) = init_transactions(&cluster);
    let node = &cluster.nodes[(coordinator + 1) % 3];
    let mut client = Client::connect(node.bootstrap());
    let (add, batches) = (add_partitions(producer, 3), transactional_batches(producer, 3));
    let add_partitions = |client: &mut Client| {
        let topics = client.call(KAFKAJS_TXN, &add).results_by_topic_v3_and_below;
        topics[0].results_by_partition[0].partition_error_code
    };
    let send = |client: &mut Client| -> Vec<i16> {
        let topics = client.call(KAFKAJS, &batches).responses;
        topics[0].partition_responses.iter().map(|partition| partition.error_code).collect()
    };
    let add_offsets = |client: &mut Client| client.call(KAFKAJS_TXN, &add_offsets(producer)).error_code;

    assert_eq!(add_partitions(&mut client), TOPIC_DENIED);
    assert_eq!(send(&mut client), [TOPIC_DENIED; 3]);
    assert_eq!(add_offsets(&mut client), ErrorCode::GroupAuthorizationFailed.code());
    // The coordinator has seen none of these, so it has no transaction to commit.
    assert_eq!(client.call(KAFKAJS_TXN, &commit(producer)).error_code, ErrorCode::InvalidTxnState.code());

    acl("allow", &topic);
    acl("allow", "read --group billing");
    eventually("the group is added", || add_offsets(&mut client) == 0);
    assert_eq!(add_partitions(&mut client), 0);

    // The open transaction is out of reach without the permission for its ID.
    acl("delete", &id);
    eventually("the ID is denied", || add_offsets(&mut client) == ID_DENIED);
    assert_eq!(add_partitions(&mut client), ID_DENIED);
    assert_eq!(client.call(KAFKAJS_TXN, &commit(producer)).error_code, ID_DENIED);
    assert_eq!(send(&mut client), [ID_DENIED; 3]);

    acl("allow", &id);
    eventually("the ID is allowed", || add_offsets(&mut client) == 0);
    transact(&mut client, producer, 3).unwrap();
    eventually("the records are committed", || admin.ok(&format!("consume {TOPIC} --exit")) == "a\na\na\n");
}

#[test]
fn stopping_coordinator_rejects_no_request_of_a_kafkajs_transaction() {
    let mut cluster = Cluster::start(3, &["cores=2"]);
    cluster.cli().ok(&format!("topic create {TOPIC} -p 12"));
    let (mut producer, coordinator) = init_transactions(&cluster);
    let mut stopping = cluster.nodes.remove(coordinator);
    let mut client = Client::connect(stopping.bootstrap());
    while transact(&mut client, producer, 12).is_some() {
        producer.base_sequence += 1;
        if producer.base_sequence == 3 {
            signal("TERM", stopping.pid());
        }
    }
    assert!(producer.base_sequence >= 3);
    drop(client);
    assert!(stopping.await_exit().success(), "{}", stopping.log_tail());
}

#[test]
fn stopping_node_dismisses_kafkajs_that_has_only_looked_for_its_coordinator() {
    let (mut cluster, _) = start(&[]);
    init_transactions(&cluster);
    let mut client = Client::connect(cluster.nodes[0].bootstrap());
    client.call(2, &find_coordinator());
    signal("TERM", cluster.nodes[0].pid());
    assert_eq!(client.connection().stream_mut().read(&mut [0]).unwrap(), 0);
    // A socket that is closed completely would respond to the first request with a reset, and fail the next write.
    for _ in 0..2 {
        std::thread::sleep(Duration::from_millis(100));
        client.connection().stream_mut().write_all(&[0]).unwrap();
    }
    drop(client);
    assert!(cluster.nodes[0].await_exit().success());
}

#[test]
fn hangup_is_ignored() {
    let mut broker = Broker::spawn(&[]);
    signal("HUP", broker.pid());
    broker.await_log("ignoring SIGHUP");
    Client::connect(broker.bootstrap()).ping();
    broker.stop();
}
