//! Half messages that stay undecided: their parking topic, and their redrive.

use testkit::links::Pair;
use testkit::metrics;

use super::*;

/// Settings with which a half message is parked at once.
const ONE_CHECK: [(&str, &str); 3] =
    [("half.check.after.ms", "1"), ("half.check.interval.ms", "1"), ("half.check.max", "1")];

fn parked(shop: &Shop) -> Vec<Value> {
    let page: Value =
        serde_json::from_str(&shop.cli(&format!("half parked {TOPIC} --json")).unwrap()).unwrap();
    page["dead_letters"].as_array().unwrap().clone()
}

#[test]
fn redrive_makes_a_parked_half_message_undecided_again() {
    let broker = Broker::spawn(&["offsets.topic.num.partitions=1", "transaction.state.log.num.partitions=1"]);
    let shop = Shop::create(&broker, &[&ONE_CHECK[..], &[("dedup.window.ms", "600000")]].concat());
    assert!(parked(&shop).is_empty());
    shop.half("pear", &[("x-msg-id", "order-7")]);
    metrics::wait_for(&broker, PARKED_METRIC, 1.0);
    let letter = parked(&shop).remove(0);
    assert_eq!([&letter["group"], &letter["reason"], &letter["value"]], [GROUP, "undecided", "pear"]);
    assert!(shop.cli("search --trace --id paid-orders-0-0").unwrap().contains("was parked"));

    shop.configure(TOPIC, "half.check.interval.ms", "600000");
    for count in ["1 record", "0 records"] {
        assert!(shop.cli(&format!("redrive --from {PARKED}")).unwrap().contains(count));
    }
    // The parking has taken two offsets.
    let check = shop.await_checks(3, 1).remove(0);
    assert_eq!((header(&check, "x-msg-id"), shop.read(TOPIC).len()), (Some("order-7"), 0));
    shop.decide(COMMIT, header(&check, "x-half-id").unwrap()).unwrap();
    shop.assert_delivers(&["pear"]);

    // This is how a file backup restores the parking topic.
    let copy = NewRecord { headers: &[("x-half", Some(GROUP.as_bytes()))], ..new_record(b"restored") };
    shop.produce(PARKED, &[copy]).unwrap();
    assert_eq!(parked(&shop)[0]["value"], "restored");
}

#[test]
fn check_backs_continue_while_half_messages_cannot_be_parked() {
    let broker = Broker::spawn(&[]);
    create_topic(broker.bootstrap(), PARKED, 1, &[]);
    let shop = Shop::create(&broker, &ONE_CHECK);
    let [late, _] = ["late", "never"].map(|value| shop.half(value, &[]));
    shop.await_checks(late, 3);
    shop.decide(COMMIT, late).unwrap();

    shop.configure(PARKED, "errors.deadletterqueue.group.enable", "true");
    metrics::wait_for(&broker, PARKED_METRIC, 1.0);
    assert_eq!(parked(&shop).iter().map(|letter| &letter["value"]).collect::<Vec<_>>(), ["never"]);
}

#[test]
fn consumers_never_get_a_parked_half_message() {
    let pair = Pair::start(&["share.coordinator.state.topic.num.partitions=1"], &[]);
    let source = &pair.source.nodes[0];
    let shop = Shop::create(source, &ONE_CHECK);
    shop.half("uncommitted", &[("x-tag", "a")]);
    metrics::wait_for(source, PARKED_METRIC, 1.0);
    assert!(shop.read(PARKED).is_empty());
    let tagged = NewRecord { headers: &[("x-tag", Some(b"a"))], ..new_record(b"ordinary") };
    shop.produce(PARKED, &[tagged]).unwrap();

    pair.old.ok(&format!("topic create view -c view.source={PARKED} -c view.filter=tag='a'"));
    pair.old.ok(&format!("queue create workers --topic {PARKED} --from beginning"));
    for options in
        [PARKED, "view", &format!("{PARKED} --group g"), &format!("{PARKED} --share-group workers")]
    {
        assert_eq!(pair.old.ok(&format!("consume {options} -n 1")), "ordinary\n", "{options}");
    }

    pair.link("");
    eventually("the parked half message is copied", || {
        pair.new.attempt(&format!("half parked {TOPIC}")).is_ok_and(|table| table.contains("uncommitted"))
    });
    assert_eq!(pair.new.ok(&format!("consume {PARKED} -n 1")), "ordinary\n");
}

#[test]
fn reading_parked_half_messages_needs_no_permission_on_the_cluster() {
    let cluster = testkit::Cluster::secure(1, &[]);
    Shop::create(&cluster.nodes[0], &ONE_CHECK).half("uncommitted", &[]);
    metrics::wait_for(&cluster.nodes[0], PARKED_METRIC, 1.0);
    cluster.cli().ok(&format!("acl allow alice read --topic {TOPIC} --topic {PARKED}"));
    assert!(cluster.cli_as("alice").ok(&format!("half parked {TOPIC}")).contains("uncommitted"));
}
