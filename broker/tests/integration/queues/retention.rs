//! The readers for which a topic keeps its records, and the bound of their backlogs.

use std::time::Duration;

use testkit::records::now_ms;
use testkit::share::*;
use testkit::tiering::{FAST, TIERED, let_tiering_run, wait_for};
use testkit::{Broker, Bucket, Cluster, LONG_TIMEOUT, eventually, eventually_within};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use super::lifecycle::log_start_offset;
use super::{attempt, start_cluster};

pub(super) const CHECK_OFTEN: &str = "log.retention.check.interval.ms=100";
pub(super) const EIGHT_DAYS_MS: i64 = 8 * 86_400_000;

/// Creates a topic with one partition, and returns a group on it that has no queue yet.
fn topic(broker: &Broker, name: &str, configs: &[(&str, &str)]) -> ShareGroup {
    let (bootstrap, topic_id) =
        (broker.bootstrap().to_owned(), create_topic(broker.bootstrap(), name, 1, configs));
    ShareGroup { bootstrap, name: format!("{name}-workers"), topic: name.to_owned(), topic_id, partitions: 1 }
}

fn produce_expired(group: &ShareGroup, count: usize, value: &[u8]) {
    group.produce_records(
        0,
        &vec![NewRecord { timestamp: now_ms() - EIGHT_DAYS_MS, ..new_record(value) }; count],
    );
}

/// Waits until retention has deleted the records of a new topic without queues.
pub(super) fn await_retention(broker: &Broker) {
    let plain = topic(broker, &unique_name("plain"), &[]);
    produce_expired(&plain, 1, b"event");
    eventually("a plain topic loses its records", || log_start_offset(&plain) == 1);
    std::thread::sleep(Duration::from_millis(500));
}

fn finish(group: &ShareGroup, last: i64) {
    let mut consumer = group.consumer("member");
    let mut next = group.describe(0).start_offset;
    while next <= last {
        let delivered = consumer.poll_offsets();
        let end = delivered.last().unwrap().0;
        assert_eq!(consumer.acknowledge(delivered[0].0..=end, ACCEPT), ErrorCode::None);
        next = end + 1;
    }
    consumer.close();
}

/// Commits an offset of the consumer group `audit` in partition 0.
pub(super) fn commit(group: &ShareGroup, committed_offset: i64) {
    let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
    let topics = vec![OffsetCommitRequestTopic {
        name: group.topic.as_str().into(),
        partitions,
        ..Default::default()
    }];
    let request = OffsetCommitRequest { group_id: "audit".into(), topics, ..Default::default() };
    let audit = ShareGroup { name: "audit".to_owned(), ..group.clone() };
    eventually("the offset is committed", || {
        audit.call_coordinator(8, &request).topics[0].partitions[0].error_code == 0
    });
}

#[test]
fn default_retention_waits_for_a_share_group_through_a_restart() {
    let mut broker = Broker::spawn(&[CHECK_OFTEN]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    produce_expired(&group, 3, b"job");
    await_retention(&broker);
    broker.kill();
    broker.restart();
    await_retention(&broker);
    assert_eq!(log_start_offset(&group), 0);
    finish(&group, 2);
    eventually("the finished records expire", || log_start_offset(&group) == 3);
}

#[test]
fn default_retention_waits_for_a_share_group_through_a_failover() {
    let mut nodes = start_cluster(&[CHECK_OFTEN]);
    let group = ShareGroup::create(&nodes[0], 1, &[], &[]);
    produce_expired(&group, 3, b"job");
    let leader = nodes.iter().position(|node| node.bootstrap() == group.leader(0)).unwrap();
    nodes[leader].stop();
    let group = ShareGroup { bootstrap: nodes[(leader + 1) % 3].bootstrap().to_owned(), ..group };
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(group.consumer("reader").limited_to(3).poll_offsets(), attempt(0..=2, 1));
}

#[test]
fn default_retention_waits_for_a_queue_with_a_source() {
    let broker = Broker::spawn(&[CHECK_OFTEN]);
    let mail = topic(&broker, "mail", &[]);
    broker.cli().ok("queue create senders --source mail");
    produce_expired(&mail, 3, b"job");
    await_retention(&broker);
    assert_eq!(log_start_offset(&mail), 0);
    broker.cli().ok("queue delete senders --yes");
    eventually_within(LONG_TIMEOUT, "the records expire", || log_start_offset(&mail) == 3);
}

#[test]
fn default_retention_keeps_the_objects_that_a_queue_needs() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &FAST);
    let (cli, group) = (cluster.cli(), topic(&cluster.nodes[0], "t", &[]));
    cli.ok(&format!("topic alter t {TIERED}"));
    group.initialize();
    produce_expired(&group, 3, b"job");
    wait_for(&cli, "t", "local_start", 3);
    let_tiering_run();
    assert_eq!(log_start_offset(&group), 0);
    finish(&group, 2);
    wait_for(&cli, "t", "start", 3);
}

#[test]
fn explicit_retention_overtakes_a_queue() {
    let broker = Broker::spawn(&[CHECK_OFTEN]);
    let by_size = [("retention.bytes", "1"), ("segment.bytes", "1048576")];
    for (configs, deleted) in [(&[("retention.ms", "604800000")][..], 2), (&by_size[..], 1)] {
        let group = ShareGroup::create(&broker, 1, configs, &[]);
        (0..2).for_each(|_| produce_expired(&group, 1, &vec![7; 700_000]));
        eventually("the limit applies", || log_start_offset(&group) == deleted);
    }
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    produce_expired(&group, 1, b"job");
    broker.cli().ok("config set log.retention.ms=604800000");
    eventually("the broker's setting applies", || log_start_offset(&group) == 1);
}

#[test]
fn consumer_group_holds_back_only_consumed_retention() {
    let nodes = start_cluster(&[CHECK_OFTEN]);
    let (plain, group) = (
        topic(&nodes[0], "plain", &[]),
        ShareGroup::create(&nodes[0], 1, &[("retention.consumed", "true")], &[]),
    );
    let at_leader = |group: &ShareGroup| ShareGroup { bootstrap: group.leader(0), ..group.clone() };
    commit(&plain, 0);
    produce_expired(&plain, 1, b"event");
    group.produce(0, 6);
    commit(&group, 2);
    finish(&group, 5);
    eventually("a plain topic loses its records", || log_start_offset(&at_leader(&plain)) == 1);
    eventually("records are deleted", || log_start_offset(&at_leader(&group)) > 0);
    assert_eq!(log_start_offset(&at_leader(&group)), 2);
    commit(&group, 6);
    eventually("all records are deleted", || log_start_offset(&at_leader(&group)) == 6);
}

#[test]
fn only_groups_that_clients_create_have_a_bounded_backlog() {
    let broker = Broker::spawn(&[CHECK_OFTEN]);
    let cli = broker.cli();
    let groups = ["expired", "consumed", "declared"].map(|name| {
        // The bound is half of the quota.
        cli.ok(&format!("namespace create {name} --storage 16MiB"));
        let configs = [("segment.bytes", "1048576"), ("retention.consumed", "true"), ("retention.ms", "-1")];
        topic(&broker, &format!("{name}.t"), if name == "consumed" { &configs[..] } else { &configs[..1] })
    });
    let [expired, consumed, declared] = &groups;
    expired.initialize();
    consumed.initialize();
    commit(consumed, 0);
    cli.ok(&format!("queue create {} --topic declared.t", declared.name));
    for group in &groups {
        (0..24).for_each(|_| produce_expired(group, 1, &vec![7; 500_000]));
    }
    finish(consumed, 23);

    for group in [expired, consumed] {
        eventually_within(LONG_TIMEOUT, "the oldest records are deleted", || log_start_offset(group) > 0);
    }
    eventually_within(LONG_TIMEOUT, "the groups need attention", || {
        let output = cli.run(&["status", "--attention", "--json"], "");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        ["expired.t-0", "consumed.t-0"].iter().all(|name| text.contains(&format!("its backlog in {name}")))
    });
    let discards = cli.ok("discards");
    assert!(discards.contains("backlog_limit") && discards.contains("overtaken"), "{discards}");
    assert!(log_start_offset(expired) < 20 && log_start_offset(consumed) < 20);
    assert_eq!(log_start_offset(declared), 0);
}
