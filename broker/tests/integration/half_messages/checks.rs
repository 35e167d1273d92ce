//! Check-backs, their end, and the rules for `__half_checks`.

use std::time::Duration;

use testkit::metrics;
use testkit::moves::move_to_next_shard;
use testkit::records::now_ms;
use testkit::share::{GROUP_RESOURCE, try_set_configs};
use wire::kafka::create_acls::{AclCreation, CreateAclsRequest};

use super::*;

const CHECKS_METRIC: &str = "corelane_half_checks_total";

fn attempts(checks: &[Value]) -> Vec<i32> {
    checks.iter().map(|check| header(check, "x-half-attempt").unwrap().parse().unwrap()).collect()
}

#[test]
fn undecided_half_message_is_checked_on_schedule_and_then_parked() {
    let broker = Broker::spawn(&[]);
    let configs =
        [("half.check.after.ms", "500"), ("half.check.interval.ms", "300"), ("half.check.max", "3")];
    let shop = Shop::create(&broker, &configs);
    assert_eq!(
        shop.read(CHECKS),
        Vec::<Value>::new(),
        "a checker can subscribe before the first half message"
    );
    let sent = [("x-half", GROUP), ("trace", "t1"), ("x-delay", "0"), ("x-half-topic", "forged")];
    let sent = sent.map(|(name, value)| (name, Some(value.as_bytes())));
    let record = NewRecord { key: Some(b"ann"), headers: &sent, ..new_record(b"two apples") };
    let offset = shop.produce(TOPIC, &[record]).unwrap();

    broker.await_log("parked half messages that stayed undecided");
    let parked_ms = now_ms();
    let checks = shop.checks(offset);
    assert_eq!(attempts(&checks), [1, 2, 3]);
    assert_eq!((&checks[0]["key"], &checks[0]["value"]), (&GROUP.into(), &"two apples".into()));
    let expected = [
        ("trace", "t1"),
        ("x-half-topic", TOPIC),
        ("x-half-partition", "0"),
        ("x-half-offset", "0"),
        ("x-half-id", header(&checks[2], "x-half-id").unwrap()),
        ("x-half-attempt", "1"),
        ("x-half-key", "ann"),
        ("x-sent-at", &record.timestamp.to_string()),
    ];
    assert_eq!(headers(&checks[0]).collect::<Vec<_>>(), expected);
    let times = checks.iter().map(|check| check["timestamp"].as_i64().unwrap());
    let times: Vec<_> = times.chain([parked_ms]).collect();
    assert!(times[0] >= record.timestamp + 500 && times.is_sorted_by(|a, b| a + 300 <= *b), "{times:?}");
    assert_eq!([CHECKS_METRIC, PARKED_METRIC].map(|name| metrics::sum(&broker, name) as u64), [3, 1]);
    assert_rejected(shop.decide(COMMIT, offset), "already parked");
    shop.configure(TOPIC, "half.check.after.ms", "600000");
    shop.assert_delivers(&[]);
}

#[test]
fn checks_keep_their_count_while_the_partition_moves() {
    let broker = Broker::spawn(&[]);
    let configs = [("half.check.after.ms", "1"), ("half.check.interval.ms", "200"), ("half.check.max", "4")];
    let shop = Shop::create(&broker, &configs);
    let offset = shop.half("undecided", &[]);
    eventually("the half message is parked", || {
        move_to_next_shard(&broker, TOPIC, 0);
        // The move must not interrupt every attempt.
        std::thread::sleep(Duration::from_millis(150));
        metrics::sum(&broker, PARKED_METRIC) > 0.0
    });
    // A check-back that a move interrupts is written again.
    let mut attempts = attempts(&shop.checks(offset));
    attempts.dedup();
    assert_eq!((attempts, shop.read_parked().len()), (vec![1, 2, 3, 4], 1));
}

#[test]
fn checks_resume_after_a_restart_and_end_with_the_decision() {
    let mut broker = Broker::spawn(&[]);
    let shop = Shop::create(&broker, &FREQUENT_CHECKS);
    let [answered, open] = ["answered", "open"].map(|value| shop.half(value, &[]));
    shop.await_checks(answered, 2);
    broker.kill();
    broker.restart();
    let first_checks =
        || attempts(&shop.checks(answered)).into_iter().filter(|attempt| *attempt == 1).count();
    eventually("the count starts again", || first_checks() == 2);

    // The checker answers every check-back, although the first answer has decided.
    for _ in shop.checks(answered) {
        shop.decide(COMMIT, answered).unwrap();
    }
    let pass_intervals = |count: usize| shop.await_checks(open, shop.checks(open).len() + count);
    pass_intervals(2);
    let count = shop.checks(answered).len();
    pass_intervals(3);
    assert_eq!(shop.checks(answered).len(), count);
    shop.assert_delivers(&["answered"]);
}

#[test]
fn large_check_goes_without_its_value() {
    let broker = Broker::spawn(&[]);
    let shop = Shop::create(&broker, &[("half.check.after.ms", "1")]);
    shop.leader(CHECKS);
    shop.configure(CHECKS, "max.message.bytes", "1000");
    let large = "x".repeat(1_000);
    let offsets = [(&*large, "1"), ("small", &*large), ("small", "3")]
        .map(|(value, id)| shop.half(value, &[("id", id)]));
    let checks = offsets.map(|offset| shop.await_checks(offset, 1).remove(0));
    let found = checks
        .each_ref()
        .map(|check| (check["value"].as_str(), header(check, "id"), header(check, "x-half-omitted")));
    let expected = [
        (None, Some("1"), Some("value")),
        (None, None, Some("key,value,headers")),
        (Some("small"), Some("3"), None),
    ];
    assert_eq!(found, expected);
}

#[test]
fn half_messages_whose_commits_race_with_parking_are_delivered_or_parked() {
    const COUNT: i64 = 3_000;
    let broker = Broker::spawn(&[]);
    let shop = Shop::create(&broker, &[("half.check.after.ms", "600000"), ("half.check.interval.ms", "1")]);
    let values: Vec<String> = (0..COUNT).map(|offset| offset.to_string()).collect();
    let headers = &[("x-half", Some(GROUP.as_bytes()))];
    let records: Vec<_> =
        values.iter().map(|value| NewRecord { headers, ..new_record(value.as_bytes()) }).collect();
    shop.produce(TOPIC, &records).unwrap();
    shop.decide(COMMIT, 0).unwrap();

    set_configs(
        &shop.bootstrap,
        TOPIC_RESOURCE,
        TOPIC,
        &[("half.check.after.ms", "1"), ("half.check.max", "1")],
    );
    let accepted = (1..COUNT - 1).take_while(|offset| shop.decide(COMMIT, *offset).is_ok()).count() + 1;

    let parked = COUNT as usize - accepted;
    metrics::wait_for(&broker, PARKED_METRIC, parked as f64);
    assert_eq!(metrics::sum(&broker, PARKED_METRIC) as usize, parked);
    let copies = shop.read_parked();
    assert_eq!(
        copies.iter().map(|copy| copy["value"].as_str().unwrap()).collect::<Vec<_>>(),
        values[accepted..]
    );
    assert!(metrics::sum(&broker, CHECKS_METRIC) as usize >= parked);
    shop.configure(TOPIC, "half.check.after.ms", "600000");
    shop.assert_delivers(&values[..accepted].iter().map(String::as_str).collect::<Vec<_>>());
}

#[test]
fn clients_cannot_write_checks_and_need_permission_to_read_them() {
    let broker =
        Broker::spawn(&["authorizer.class.name=StandardAuthorizer", "allow.everyone.if.no.acl.found=true"]);
    let shop = Shop::create(&broker, &FREQUENT_CHECKS);
    let offset = shop.half("secret", &[]);
    shop.await_checks(offset, 1);
    assert_eq!(
        shop.produce(CHECKS, &[new_record(b"forged")]).unwrap_err().0,
        ErrorCode::InvalidTopicException
    );
    for (resource, name, config) in [
        (GROUP_RESOURCE, "workers", ("errors.deadletterqueue.topic.name", CHECKS)),
        (TOPIC_RESOURCE, CHECKS, ("cleanup.policy", "compact")),
    ] {
        assert_eq!(try_set_configs(&shop.bootstrap, resource, name, &[config]), ErrorCode::InvalidConfig);
    }

    let (read, describe) = (3, 8);
    let allow_only = |topic: &str, operation| {
        let acl = AclCreation {
            resource_type: TOPIC_RESOURCE,
            resource_name: topic.into(),
            principal: "User:*".into(),
            host: "*".into(),
            operation,
            permission_type: 3,
            ..Default::default()
        };
        let response = Client::connect(&shop.bootstrap).call(3, &CreateAclsRequest { creations: vec![acl] });
        assert_eq!(response.results[0].error_code, 0);
    };
    allow_only(TOPIC, read);
    allow_only(CHECKS, describe);
    assert_rejected(shop.cli("half checks shop"), "authoriz");
    assert_rejected(shop.cli("half commit paid-orders-0-0"), "authoriz");
    // The broker needs no permission.
    metrics::wait_for(&broker, CHECKS_METRIC, metrics::sum(&broker, CHECKS_METRIC) + 2.0);
    allow_only(CHECKS, read);
    assert!(shop.cli("half checks shop").unwrap().contains("secret"));
}

#[test]
fn new_leader_continues_the_checks_and_counts_only_written_ones() {
    let mut nodes: [Broker; 3] = Broker::launch_cluster(|_| vec!["default.replication.factor=3".to_owned()]);
    nodes.iter().for_each(Broker::wait_ready);
    eventually("the cluster is healthy", || {
        Shop { bootstrap: nodes[0].bootstrap().to_owned() }.cli("status").is_ok()
    });
    let mut shop = Shop::create(&nodes[0], &FREQUENT_CHECKS);
    let [committed, rolled_back, answered, unanswered] =
        ["committed", "rolled back", "answered", "unanswered"].map(|value| shop.half(value, &[]));
    shop.decide(ROLLBACK, rolled_back).unwrap();
    shop.await_checks(unanswered, 1);
    // Without the node that is about to be killed, no check-back can be written.
    shop.configure(CHECKS, "min.insync.replicas", "3");
    shop.decide(COMMIT, committed).unwrap();

    let old_leader = shop.leader(TOPIC);
    let index = nodes.iter().position(|node| node.bootstrap() == old_leader).unwrap();
    nodes[index].kill();
    shop.bootstrap = nodes[(index + 1) % 3].bootstrap().to_owned();
    eventually("the partition has a new leader", || shop.leader(TOPIC) != old_leader);
    let new_leader = shop.leader(TOPIC);
    let new_leader = nodes.iter().find(|node| node.bootstrap() == new_leader).unwrap();
    shop.configure(TOPIC, "half.check.max", "2");
    std::thread::sleep(Duration::from_millis(1_500));
    assert_eq!([CHECKS_METRIC, PARKED_METRIC].map(|name| metrics::sum(new_leader, name) as u64), [0, 0]);
    shop.decide(COMMIT, answered).unwrap();
    assert_rejected(shop.decide(COMMIT, rolled_back), "already rolled back");
    shop.assert_delivers(&["committed", "answered"]);

    shop.configure(CHECKS, "min.insync.replicas", "2");
    metrics::wait_for(new_leader, PARKED_METRIC, 1.0);
    assert!(attempts(&shop.checks(unanswered)).ends_with(&[1, 2]));
    assert_rejected(shop.decide(COMMIT, unanswered), "already parked");
}
