//! Commits and rollbacks.

use rdkafka::error::RDKafkaErrorCode;
use rdkafka::producer::Producer as _;
use testkit::records::{Record, TIMEOUT, producer, send_with};

use super::*;

#[test]
fn first_decision_wins_across_a_restart() {
    let mut broker = Broker::spawn(&[]);
    let shop = Shop::create(&broker, &[]);
    let [committed, rolled_back, undecided] =
        ["yes", "no", "later"].map(|value| shop.half(value, &[("a", "1")]));
    shop.produce(TOPIC, &[new_record(b"ordinary")]).unwrap();
    shop.assert_delivers(&["ordinary"]);
    let decide = || {
        shop.decide(COMMIT, committed).unwrap();
        shop.decide(ROLLBACK, rolled_back).unwrap();
        let reason = "invalid header x-half-rollback=0: the half message was already committed";
        assert_rejected(shop.decide(ROLLBACK, committed), reason);
        assert_rejected(shop.decide(COMMIT, rolled_back), "already rolled back");
        shop.assert_delivers(&["ordinary", "yes"]);
    };
    decide();
    decide();

    broker.kill();
    broker.restart();
    decide();
    shop.decide(COMMIT, undecided).unwrap();
    shop.assert_delivers(&["ordinary", "yes", "later"]);
    let copy = shop.read(TOPIC).into_iter().find(|record| record["value"] == "yes").unwrap();
    assert_eq!(
        headers(&copy).map(|(name, _)| name).collect::<Vec<_>>(),
        ["a", "x-sent-at", "x-origin-offset"]
    );
}

#[test]
fn invalid_decisions_change_nothing() {
    let broker = Broker::spawn(&[]);
    let shop = Shop::create(&broker, &[]);
    let half = shop.half("half", &[]);
    let ordinary = shop.produce(TOPIC, &[new_record(b"ordinary")]).unwrap();
    assert_rejected(shop.decide(COMMIT, 99), "x-half-commit=99: partition 0 has no record at offset 99");
    assert_rejected(shop.decide(ROLLBACK, ordinary), "is not a half message");
    assert_rejected(shop.decide("x-timer-cancel", half), "use x-half-rollback");
    let commands = [COMMIT, ROLLBACK].map(|name| [(name, Some(&b"0"[..]))]);
    let both = commands.each_ref().map(|headers| NewRecord { headers, ..new_record(b"") });
    assert_rejected(shop.produce(TOPIC, &both).map_err(|(_, message)| message), "another decision");

    let producer = producer(broker.bootstrap(), &[("transactional.id", "shop-1")]);
    producer.init_transactions(TIMEOUT).unwrap();
    for (name, value, error) in
        [(COMMIT, "0", Some(RDKafkaErrorCode::InvalidRecord)), ("x-half", GROUP, None)]
    {
        let headers = vec![(name.to_owned(), Some(value.into()))];
        producer.begin_transaction().unwrap();
        let outcomes = send_with(&producer, TOPIC, &mut [Record { headers, ..Record::new(0, b"no".into()) }]);
        assert_eq!(outcomes[0].err(), error, "{name}");
        // The commit of a half message does not count if its transaction is aborted.
        if let Ok((_, offset)) = outcomes[0] {
            shop.decide(COMMIT, offset).unwrap();
        }
        producer.abort_transaction(TIMEOUT).unwrap();
    }

    shop.decide(ROLLBACK, half).unwrap();
    shop.assert_delivers(&["ordinary"]);
}

#[test]
fn decision_about_a_duplicate_applies_to_its_original() {
    let broker = Broker::spawn(&[]);
    let shop = Shop::create(&broker, &[&FREQUENT_CHECKS[..], &[("dedup.window.ms", "600000")]].concat());
    let [original, duplicate] = ["first", "again"].map(|value| shop.half(value, &[("x-msg-id", "order-7")]));
    shop.await_checks(original, 2);
    assert_eq!(shop.checks(duplicate), Vec::<Value>::new());

    shop.decide(COMMIT, duplicate).unwrap();
    shop.decide(COMMIT, original).unwrap();
    assert_rejected(shop.decide(ROLLBACK, duplicate), "already committed");
    shop.assert_delivers(&["first"]);
}

#[test]
fn stale_check_back_or_cancellation_does_not_decide_a_record_of_a_recreated_topic() {
    let broker = Broker::spawn(&[]);
    // The half messages of both topics are identical, even in their timestamps.
    let half = NewRecord { headers: &[("x-half", Some(GROUP.as_bytes()))], ..new_record(b"half") };
    let fill = |round: usize| {
        let shop = Shop::create(&broker, &[("half.check.after.ms", "1")]);
        let timestamp = half.timestamp + round as i64;
        let delayed = NewRecord { headers: &[("x-delay", Some(b"600000"))], timestamp, ..half };
        assert_eq!(shop.produce(TOPIC, &[half, delayed]), Ok(0));
        let id = header(&shop.await_checks(0, round + 1)[round], "x-half-id").unwrap().to_owned();
        (shop, id, format!("1@{timestamp}"))
    };
    let (shop, stale_half, stale_timer) = fill(0);
    shop.cli(&format!("topic delete {TOPIC} --yes")).unwrap();
    let (shop, half, timer) = fill(1);

    for (command, target) in
        [(COMMIT, &stale_half), (ROLLBACK, &stale_half), ("x-timer-cancel", &stale_timer)]
    {
        assert_rejected(shop.decide(command, target), "the offset was reused");
    }
    shop.decide("x-timer-cancel", &timer).unwrap();
    shop.decide(COMMIT, &half).unwrap();
    shop.assert_delivers(&["half"]);
}

#[test]
fn cli_decides_and_shows_check_backs() {
    let broker = Broker::spawn(&[]);
    assert_eq!(Shop { bootstrap: broker.bootstrap().to_owned() }.cli("half checks shop").unwrap(), "");
    let shop = Shop::create(&broker, &[("half.check.after.ms", "1"), ("half.check.interval.ms", "600000")]);
    let offsets = ["yes", "no"].map(|value| shop.half(value, &[]));
    shop.await_checks(offsets[1], 1);
    let checks: Vec<Value> = serde_json::from_str(&shop.cli("half checks shop --json").unwrap()).unwrap();
    let records: Vec<_> = checks.iter().map(|check| check["record"].as_str().unwrap()).collect();
    let ids: Vec<_> = records.iter().map(|record| record.split_once('@').unwrap().0).collect();
    assert_eq!(ids, ["paid-orders-0-1", "paid-orders-0-0"]);
    assert_eq!(shop.cli("half checks other").unwrap(), "");

    assert_eq!(shop.cli(&format!("half commit {}", records[1])).unwrap(), "committed paid-orders-0-0\n");
    assert_eq!(shop.cli("half rollback paid-orders-0-1").unwrap(), "rolled back paid-orders-0-1\n");
    assert_rejected(shop.cli("half commit paid-orders-0-1"), "already rolled back");
    assert_rejected(shop.cli("half commit paid-orders-1-0"), "partition 1");
    assert_rejected(shop.cli("half commit typo-0-0"), "topic typo does not exist");
    assert_rejected(shop.cli("half commit paid-orders"), "TOPIC-PARTITION-OFFSET");
    shop.assert_delivers(&["yes"]);
}
