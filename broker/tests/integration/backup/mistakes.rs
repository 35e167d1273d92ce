//! Tests the recovery from a deletion, a trim and a purge in a cluster that is in use.

use std::process::{Command, Stdio};

use testkit::{Bucket, Cli, Cluster, KillOnDrop, eventually, program};

use super::SETTINGS;

/// Runs a restore, and returns its notes.
#[track_caller]
fn restore(cli: &Cli, options: &str) -> String {
    cli.json(&format!("backup restore --cluster {options}"))["notes"].to_string()
}

fn take(cli: &Cli, queue: &str) -> String {
    cli.ok(&format!("queue get {queue} -n 9 --raw")).replace('\n', "")
}

#[test]
fn deleted_topics_return_with_their_offsets_and_queues() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(3, &bucket, &[&SETTINGS[..], &["cores=1"]].concat());
    let cli = cluster.cli();
    for line in [
        "topic create jobs -p 1",
        "queue create workers --topic jobs --delivery-limit 9",
        "queue create audit --source jobs",
        "amqp vhost create shop",
        "amqp exchange declare events --type topic --vhost shop",
        "queue create in/box --type quorum --vhost shop",
        "amqp bind events in/box --key mail.* --vhost shop",
        "amqp publish --vhost shop --queue in/box x",
        "amqp publish --vhost shop --queue in/box y",
        "queue get in/box --vhost shop",
    ] {
        cli.ok(line);
    }
    cli.ok_with_input("produce jobs", "a\nb\nc\nd\n");
    cli.ok("consume jobs --group readers --count 1");
    cli.ok("consume jobs --share-group workers --count 2");
    cli.ok("queue get audit -n 3");
    cli.ok("queue protect audit");
    cli.ok("backup create --cluster");
    for line in [
        "queue unprotect audit",
        "queue delete workers -y",
        "topic delete jobs --force -y",
        "amqp vhost delete shop -y",
    ] {
        cli.ok(line);
    }

    assert!(restore(&cli, "--topics jobs").contains("AMQP queues: 1; groups with restored offsets: 2"));
    assert_eq!(cli.ok("consume jobs --group readers --count 3"), "b\nc\nd\n");
    assert_eq!(cli.ok("consume jobs --share-group workers --count 2"), "c\nd\n");
    assert!(cli.ok("config get --group workers").contains("share.delivery.count.limit"));
    assert_eq!(
        (take(&cli, "audit"), &cli.json("queue describe audit")["protected"]),
        ("d".into(), &true.into())
    );

    restore(&cli, "--queue in/box --vhost shop");
    cli.ok("amqp publish --vhost shop --exchange events --key mail.new z");
    assert_eq!(cli.json("queue describe in/box --vhost shop")["type"], "quorum");
    assert_eq!(take(&cli, "in/box --vhost shop"), "yz");
}

#[test]
fn copies_undo_a_trim_and_a_purge_without_touching_the_originals() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &SETTINGS);
    let cli = cluster.cli();
    for (topic, records) in [("orders", "a\nb\n"), ("other", "unrelated\n")] {
        cli.ok(&format!("topic create {topic} -p 1"));
        cli.ok_with_input(&format!("produce {topic}"), records);
    }
    cli.ok("consume orders --group billing --count 1");
    cli.ok("queue create mail.dead");
    cli.ok("queue create mail --type quorum --dead-letter-exchange amq.direct");
    cli.ok("amqp bind amq.direct mail.dead");
    cli.ok("amqp bind amq.fanout mail");
    for body in ["x", "y", "z"] {
        cli.ok(&format!("amqp publish --queue mail {body}"));
    }
    cli.ok("queue get mail");
    cli.ok("backup create --cluster");
    cli.ok_with_input("produce orders", "c\n");
    for line in ["topic trim orders --before 2 -y", "topic delete other -y", "queue purge mail -y"] {
        cli.ok(line);
    }
    for (options, error) in [
        ("--topics orders", "--as"),
        ("--queue mail", "already exists"),
        ("--queue missing", "no AMQP queue"),
        ("--topics o.* --as copy", "has 2"),
        ("--topics orders --as mail", "already exists"),
        ("--topics orders --as a/b", "invalid"),
        ("--topics orders --as __transaction_state", "internal"),
        ("--offsets-of missing", "No offsets were changed"),
    ] {
        let printed = cli.fails(&format!("backup restore --cluster {options}"));
        assert!(printed.contains(error), "{options}: {printed}");
    }

    // The backup has another topic with the new name.
    assert!(restore(&cli, "--topics orders --as other").contains("'billing' was left as it is"));
    assert_eq!([cli.ok("consume other --exit"), cli.ok("consume orders --exit")], ["a\nb\n", "c\n"]);

    // Neither the original's dead-letter route nor a policy applies to the copy.
    cli.ok("amqp policy set short restored message-ttl=1 max-length=1 dead-letter-exchange=amq.direct");
    restore(&cli, "--queue mail --as mail-restored");
    assert!(!cli.ok("backup export").contains("restored-copy"));
    assert!(cli.fails("queue create forged --arg x-corelane-restored-copy=true").contains("only a restore"));
    cli.ok("amqp publish --exchange amq.fanout new");
    cli.ok("redrive --queue mail-restored --to mail");
    assert_eq!([take(&cli, "mail"), take(&cli, "mail-restored")], ["newyz", ""]);
    cli.ok("queue delete mail-restored --if-empty -y");
}

#[test]
fn group_in_use_is_moved_only_on_request() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &SETTINGS);
    let cli = cluster.cli();
    cli.ok("topic create orders other -p 1");
    cli.ok("queue create workers --topic orders");
    cli.ok_with_input("produce orders", "a\nb\nc\n");
    cli.ok("consume orders --group billing --count 1");
    cli.ok("consume orders --share-group workers --count 2");
    cli.ok("backup create --cluster");
    cli.ok("topic delete orders --force -y");
    let mut command = Command::new(program());
    command
        .args(["consume", "other", "--group", "billing", "-s", &cluster.bootstrap()])
        .stdout(Stdio::null());
    let member = KillOnDrop(command.spawn().unwrap());
    // Until the consumer has joined, the group may be gone with its only topic.
    let has_member = || cli.attempt("group describe billing --json").is_ok_and(|it| it.contains("client_id"));
    eventually("the consumer joins", has_member);

    assert!(restore(&cli, "--topics orders").contains("'billing' was left as it is, because it has members"));
    assert!(!cli.ok("group describe billing").contains("orders"));
    assert!(cli.fails("backup restore --cluster --offsets-of billing").contains("it has members"));
    testkit::signal("INT", member.0.id());
    eventually("the consumer leaves", || !has_member());
    cli.ok("queue purge workers -y");
    restore(&cli, "--offsets-of billing --offsets-of workers");
    assert_eq!(cli.ok("consume orders --group billing --count 2"), "b\nc\n");
    assert_eq!(cli.ok("consume orders --share-group workers --count 1"), "c\n");
}

#[test]
fn records_that_only_a_running_group_has_kept_wait_for_its_offsets() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &SETTINGS);
    let cli = cluster.cli();
    cli.ok("topic create orders other -p 1");
    cli.ok("topic create jobs -p 1 -c retention.consumed=true -c retention.ms=30d");
    cli.ok("queue create workers --topic orders --topic jobs");
    cli.ok_with_input("produce orders --json-lines", "{\"value\":\"old\",\"timestamp\":1700000000000}\n");
    cli.ok("backup create --cluster");
    cli.ok("topic delete orders jobs other --force -y");
    cli.ok("topic create idle -p 1");
    let mut command = Command::new(program());
    command.args(["consume", "idle", "--share-group", "workers", "-s", &cluster.bootstrap()]);
    let member = KillOnDrop(command.stdout(Stdio::null()).spawn().unwrap());
    let has_member = || cli.json("queue describe workers")["consumers"] == 1;
    eventually("the consumer joins", has_member);

    let notes = restore(&cli, "--topics orders|jobs|other");
    assert!(notes.contains("'orders' has retention.ms=-1, ") && !notes.contains("'other'"), "{notes}");
    let value = |name, topic| cli.json(&format!("config get {name} --topic {topic}"))[0]["value"].clone();
    assert_eq!([value("retention.ms", "orders"), value("retention.consumed", "jobs")], ["-1", "false"]);
    assert_eq!([value("retention.ms", "jobs"), value("retention.ms", "other")], ["2592000000", "604800000"]);
    testkit::signal("INT", member.0.id());
    eventually("the consumer leaves", || !has_member());
    restore(&cli, "--offsets-of workers");
    assert_eq!(cli.ok("consume orders --share-group workers --count 1"), "old\n");
}

#[test]
fn trimmed_records_return_to_their_partitions_from_a_copy_that_does_not_expire() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &SETTINGS);
    let cli = cluster.cli();
    cli.ok("topic create orders -p 2 -c retention.consumed=true -c retention.bytes=1GiB");
    cli.ok("queue create workers --topic orders");
    // Only the queue keeps these old records, and one partition is not that of their key.
    for partition in 0..2 {
        let record = |value| format!("{{\"key\":\"k\",\"value\":\"{value}\",\"timestamp\":1700000000000}}\n");
        let records = ["a", "b", "c"].map(record).concat();
        cli.ok_with_input(&format!("produce orders -p {partition} --json-lines"), &records);
    }
    cli.ok("backup create --cluster");
    cli.ok("topic trim orders --before 2 -y");

    restore(&cli, "--topics orders --as copy");
    for (name, value) in [("retention.ms", "-1"), ("retention.bytes", "-1"), ("retention.consumed", "false")]
    {
        assert_eq!(cli.json(&format!("config get {name} --topic copy"))[0]["value"], value);
    }
    assert_eq!(cli.json("redrive --from copy --to orders --trimmed")["redriven"], 4);
    cli.ok("topic create narrow -p 1");
    assert!(cli.fails("redrive --from copy --to narrow --keep-partitions").contains("fewer partitions"));
    cli.ok("topic create spared -p 2");
    cli.ok("redrive --from copy --to spared --keep-partitions");
    for partition in 0..2 {
        let read = |topic| cli.ok(&format!("consume {topic} -p {partition} --exit"));
        assert_eq!([read("orders"), read("spared")], ["c\na\nb\n", "c\n"]);
    }
    cli.ok("topic delete copy -y");
}

#[test]
fn existing_group_keeps_its_settings() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &SETTINGS);
    let cli = cluster.cli();
    cli.ok("topic create orders other -p 1");
    cli.ok("queue create workers --topic orders --topic other --filter eu");
    cli.ok("backup create --cluster");
    for row in cli.json("config get --group workers").as_array().unwrap() {
        cli.ok(&format!("config unset {} --group workers", row["setting"].as_str().unwrap()));
    }
    let settings = cli.ok("config get --group workers");
    assert!(!settings.contains("share."), "{settings}");
    cli.ok("topic delete orders --force -y");
    for options in ["--topics orders", "--topics orders --offsets-of workers"] {
        assert!(restore(&cli, options).contains("'workers' keeps its current settings"));
        assert_eq!(cli.ok("config get --group workers"), settings);
    }
}
