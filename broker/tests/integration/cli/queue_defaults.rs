//! The defaults of `corelane queue create`, the deletion of a group's settings, and dead-letter routes that lead nowhere.

use serde_json::{Value, json};
use testkit::{Broker, Cli, Cluster, eventually};

fn setting(cli: &Cli, group: &str, name: &str) -> Value {
    cli.json(&format!("config get {name} --group {group}"))[0]["value"].clone()
}

fn dead_letter_topic(cli: &Cli, group: &str) -> Value {
    setting(cli, group, "errors.deadletterqueue.topic.name")
}

/// Waits until the entries `dead-end` are exactly these, each as `NAME: DETAIL`.
#[track_caller]
fn await_dead_ends(cli: &Cli, expected: &[&str]) {
    eventually(&format!("the dead ends are {expected:?}"), || {
        let status = cli.json("status");
        let entries = status["attention"].as_array().unwrap().iter().filter(|it| it["symptom"] == "dead-end");
        let describe =
            |it: &Value| format!("{}: {}", it["name"].as_str().unwrap(), it["detail"].as_str().unwrap());
        entries.map(describe).collect::<Vec<_>>() == expected
    });
}

#[test]
fn created_queue_backs_off_and_keeps_a_whole_copy_of_a_dead_record() {
    let broker = Broker::start();
    let cli = broker.cli();
    cli.ok("topic create orders --config max.message.bytes=4000000");
    cli.ok("queue create billing --topic orders");
    assert_eq!(setting(&cli, "billing", "share.redelivery.backoff.ms"), "1000,10000,60000,300000");
    let large = "x".repeat(2_000_000);
    cli.ok_with_input("produce orders", &large);
    cli.ok("consume orders --share-group billing -n 1 --ack reject -f %o");
    assert_eq!(cli.ok("consume dlq.billing --from beginning -n 1").trim_end().len(), large.len());
}

#[test]
fn defaults_do_not_replace_earlier_choices() {
    let broker = Broker::start();
    let cli = broker.cli();
    cli.ok("topic create orders refunds");
    cli.ok("queue create billing --topic orders --backoff none --dead-letter-topic=");
    cli.ok("queue create billing --topic refunds");
    assert_eq!(setting(&cli, "billing", "share.redelivery.backoff.ms"), "");
    assert_eq!(cli.ok("topic list"), "orders\nrefunds\n");

    cli.ok_with_input("produce orders", "job");
    for _ in 0..5 {
        cli.ok("consume orders --share-group billing -n 1 --ack release");
    }
    eventually("the record waits for a sixth delivery", || cli.json("queue list")[0]["in_backoff"] == 1);
    assert_eq!(cli.json("queue list")[0]["dead"], 0);
}

#[test]
fn default_dead_letter_topic_suits_the_prefix_the_namespace_and_any_group_id() {
    let cluster = Cluster::start(1, &["errors.deadletterqueue.topic.name.prefix=dead-"]);
    let cli = cluster.cli();
    cli.ok("namespace create acme");
    cli.ok("topic create orders acme.orders");
    cli.ok("queue create acme.billing --topic acme.orders");
    assert_eq!(dead_letter_topic(&cli, "acme.billing"), "acme.dead-billing");
    let groups = ["a:b", "a/b", &"g".repeat(249)];
    for group in groups {
        cli.ok(&format!("queue create {group} --topic orders"));
    }
    assert_eq!(cli.ok("topic list").lines().filter(|name| name.starts_with("dead-")).count(), groups.len());
    cli.ok("topic create dead-taken");
    assert!(
        cli.fails("queue create taken --topic orders").contains("choose another with --dead-letter-topic")
    );
}

#[test]
fn deleted_group_leaves_neither_settings_nor_a_forward() {
    let cluster = Cluster::start(3, &[]);
    let cli = Cli::new(cluster.nodes[0].bootstrap());
    cli.ok("topic create orders -p 1");
    cli.ok_with_input("produce orders", "job");
    for delete in ["queue delete billing --yes", "group delete billing"] {
        cli.ok("queue create billing --topic orders --filter never");
        assert!(cli.ok("forward list").contains("group:billing"));
        cli.ok(delete);
        eventually("the forward is gone", || cli.json("forward list") == json!([]));
        assert!(cli.fails("config get --group billing").contains("does not exist"));
    }
    cli.ok("queue create billing --topic orders");
    assert_eq!(cli.ok("consume orders --share-group billing -n 1"), "job\n");
}

#[test]
fn settings_without_a_group_can_be_deleted() {
    let broker = Broker::start();
    let cli = broker.cli();
    cli.ok("config set --force --group gone share.record.lock.duration.ms=20000");
    cli.ok("group delete gone");
    assert!(cli.fails("config get --group gone").contains("does not exist"));
}

#[test]
fn group_that_reads_its_dead_letter_topic_does_not_loop() {
    let broker = Broker::start();
    let cli = broker.cli();
    cli.ok("topic create orders -p 1");
    cli.ok("queue create billing --topic orders");
    assert!(cli.fails("queue create billing --topic dlq.billing").contains("its own dead-letter topic"));

    cli.ok_with_input("produce dlq.billing --partition 0", "poison");
    cli.ok("consume dlq.billing --share-group billing -n 1 --ack reject");
    eventually("the dead letter waits", || broker.log().contains("reads its own dead-letter topic"));
    assert_eq!(cli.ok("consume dlq.billing --from beginning --exit"), "poison\n");
}

#[test]
fn groups_that_read_each_others_dead_letters_do_not_loop() {
    for groups in [&["a", "b"][..], &["a", "b", "c"]] {
        let broker = Broker::start();
        let cli = broker.cli();
        let reject = |topic: &str, group: &str| {
            cli.ok(&format!("consume {topic} --share-group {group} -n 1 --ack reject"))
        };
        cli.ok("topic create orders -p 1");
        cli.ok("queue create a --topic orders");
        cli.ok_with_input("produce orders", "poison");
        let mut topic = "orders".to_owned();
        for group in groups.iter().chain(&["a"]) {
            cli.ok(&format!("queue create {group} --topic {topic}"));
            assert_eq!(reject(&topic, group), "poison\n");
            topic = format!("dlq.{group}");
        }
        broker.await_log("have already died in the dead-letter topic dlq.a");

        // The waiting record delays no other dead letter, and follows its group to another topic.
        let last = format!("dlq.{}", groups[groups.len() - 1]);
        cli.ok_with_input(&format!("produce {last}"), "other");
        reject(&last, "a");
        assert_eq!(cli.ok("consume dlq.a --from beginning -n 2"), "poison\nother\n");
        cli.ok("queue create a --dead-letter-topic dlq.final");
        assert_eq!(cli.ok("consume dlq.final --from beginning -n 1"), "poison\n");
    }
}

#[test]
fn groups_whose_names_collide_get_different_dead_letter_topics() {
    let broker = Broker::start();
    let cli = broker.cli();
    cli.ok("topic create orders -p 1");
    for group in ["a.b", "a_b", "a_b", "a.b"] {
        cli.ok(&format!("queue create {group} --topic orders"));
    }
    assert_eq!(cli.ok("topic list"), "dlq.a.b\ndlq.a_b-00017804\norders\n");
    assert_eq!(dead_letter_topic(&cli, "a_b"), "dlq.a_b-00017804");
}

#[test]
fn failed_creation_stores_no_settings() {
    let broker = Broker::start();
    let cli = broker.cli();
    cli.ok("topic create orders dlq.a.b");
    assert!(
        cli.fails("queue create billing --topic orders --dead-letter-topic dlq.a_b").contains("collides")
    );
    assert!(cli.fails("config get --group billing").contains("does not exist"));
}

#[test]
fn group_with_settings_outlives_its_topic_until_it_is_deleted() {
    let cluster = Cluster::start(1, &["offsets.retention.check.interval.ms=100"]);
    let cli = cluster.cli();
    cli.ok("topic create orders");
    cli.ok("queue create billing --topic orders");
    cli.ok("group reset readers --force --topic orders --to end --yes");
    cli.ok("topic delete orders --yes");
    eventually("only the consumer group expires", || !cli.ok("group list").contains("readers"));
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert!(cli.ok("group list").contains("billing"));
    cli.ok("group delete billing");
    assert_eq!(cli.json("forward list"), json!([]));
}

#[test]
fn amq_default_is_the_default_exchange_of_dead_letters() {
    let broker = Broker::start();
    let cli = broker.cli();
    cli.ok("queue create dead");
    let rest = "--message-ttl 1ms --dead-letter-routing-key dead";
    cli.ok(&format!("queue create option --dead-letter-exchange amq.default {rest}"));
    cli.ok(&format!("queue create argument --arg x-dead-letter-exchange=amq.default {rest}"));
    cli.ok("amqp policy set dead ^plain message-ttl=1 dead-letter-exchange=amq.default dead-letter-routing-key=dead");
    cli.ok("queue create plain");
    for queue in ["option", "argument", "plain"] {
        cli.ok(&format!("amqp publish --queue {queue} job"));
    }
    eventually("all dead letters arrive", || cli.json("queue describe dead")["ready"] == 3);
}

#[test]
fn dead_letter_route_that_leads_nowhere_needs_attention() {
    let cluster = Cluster::start(3, &["attention.after.ms=1000"]);
    let cli = Cli::new(cluster.nodes[0].bootstrap());
    for line in [
        "topic create orders",
        "queue create billing --topic orders",
        "queue create jms --type jms",
        "queue create a --dead-letter-exchange amq.default --dead-letter-routing-key dead",
        "queue create b --dead-letter-exchange dlx",
        "queue create c --dead-letter-exchange amq.direct --dead-letter-routing-key c",
        "queue create d --dead-letter-exchange amq.fanout",
        "amqp bind amq.direct jms --key other",
        "topic delete dlq.billing --force",
    ] {
        cli.ok(line);
    }
    let missing_exchange = "b: exchange 'dlx' does not exist";
    await_dead_ends(
        &cli,
        &[
            "billing: topic dlq.billing does not exist",
            "a: queue 'dead' does not exist",
            missing_exchange,
            "c: exchange 'amq.direct' routes the key 'c' to no queue",
            "d: exchange 'amq.fanout' has no bindings",
        ],
    );
    for line in [
        "queue create billing --topic orders",
        "queue create dead",
        "amqp exchange declare dlx --type fanout",
        "amqp bind dlx dead",
        "amqp bind amq.direct dead --key c",
        "amqp bind amq.fanout dead",
    ] {
        cli.ok(line);
    }
    await_dead_ends(&cli, &[]);
    cli.ok("amqp exchange delete dlx --yes");
    await_dead_ends(&cli, &[missing_exchange]);
}
