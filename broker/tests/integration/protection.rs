//! Tests the protection of topics, groups and queues against deletion. The suites in `broker/tests/e2e` cover the other
//! protocols.

use rdkafka::error::RDKafkaErrorCode::PolicyViolation;
use testkit::admin::Admin;
use testkit::client::Client;
use testkit::{Broker, Cli, Cluster, eventually};
use wire::kafka::ErrorCode;
use wire::kafka::delete_groups::DeleteGroupsRequest;
use wire::kafka::management::ManagementRequest;

const SETTINGS: [&str; 2] =
    ["offsets.topic.num.partitions=1", "share.coordinator.state.topic.num.partitions=1"];

#[track_caller]
fn assert_protected(cli: &Cli, lines: &[&str]) {
    for line in lines {
        let error = cli.fails(line);
        assert!(error.contains("protected"), "{line}: {error}");
    }
}

#[test]
fn protected_topic_keeps_its_records() {
    let broker = Broker::spawn(&SETTINGS);
    let (cli, admin) = (broker.cli(), Admin::new(&broker));
    cli.ok("topic create orders -p 1");
    cli.ok_with_input("produce orders", "a\nb\n");
    cli.ok("topic protect orders");
    // Replacing all settings does not lift the protection.
    admin.replace_configs("orders", "segment.ms", "60000");
    assert_eq!(cli.json("topic describe orders")["protected"], true);
    assert_eq!(admin.delete("orders"), Err(PolicyViolation));
    assert_eq!(admin.delete_records("orders", 0, 1), Err(PolicyViolation));
    assert_protected(
        &cli,
        &[
            "topic delete orders -y",
            "topic trim orders --before end -y",
            "topic alter orders -c retention.ms=1 -y",
            "topic alter orders -c retention.bytes=1 -y",
            "topic alter orders -c cleanup.policy=compact -y",
            "topic alter orders -c retention.consumed=true -y",
            "config set log.retention.ms=1 -y",
        ],
    );
    cli.ok("topic alter orders -c retention.ms=30d");
    assert_protected(&cli, &["topic alter orders --unset retention.ms -y"]);
    cli.ok("config set log.retention.ms=1 -y");
    assert_eq!(cli.ok("consume orders --exit"), "a\nb\n");
    cli.ok("topic unprotect orders");
    assert_eq!(admin.delete("orders"), Ok(()));
}

#[test]
fn protected_share_group_keeps_its_backlog() {
    let broker = Broker::spawn(&SETTINGS);
    let cli = broker.cli();
    cli.ok("topic create jobs -p 1");
    cli.ok("queue create workers --topic jobs");
    cli.ok_with_input("produce jobs", "a\nb\n");
    cli.ok("queue protect workers");
    assert_protected(
        &cli,
        &[
            "queue purge workers -y",
            "queue delete workers -y",
            "group delete workers -y",
            "topic delete jobs --force -y",
        ],
    );
    assert_protected(&cli, &["group reset workers --to-latest --topic jobs -y"]);
    let request = DeleteGroupsRequest { groups_names: vec!["workers".into()] };
    let response = Client::connect(broker.bootstrap()).call(2, &request);
    assert_eq!(response.results[0].error_code, ErrorCode::PolicyViolation.code());
    assert_eq!(cli.ok("consume jobs --share-group workers --count 1"), "a\n");
    cli.ok("group reset workers --to-earliest --topic jobs -y");
    assert_eq!(cli.json("queue describe workers")["ready"], 2);
    cli.ok("queue unprotect workers");
    cli.ok("queue purge workers -y");
    cli.ok("queue delete workers -y");
}

#[test]
fn protected_group_protects_every_topic_that_it_reads() {
    let mut broker = Broker::spawn(&SETTINGS);
    let (cli, admin) = (broker.cli(), Admin::new(&broker));
    cli.ok("topic create jobs later unread -p 1");
    cli.ok("queue create workers --topic jobs");
    cli.ok_with_input("produce jobs", "a\n");
    cli.ok("config set --group workers deletion.protection=true");
    assert_protected(
        &cli,
        &[
            "topic alter jobs -c retention.ms=14d -y",
            "topic alter jobs -c retention.bytes=1 -y",
            "topic alter jobs -c cleanup.policy=compact -y",
            "topic trim jobs --before end -y",
            "config set log.retention.ms=14d -y",
        ],
    );
    cli.ok("queue create workers --topic later");
    assert_eq!([admin.delete("later"), admin.delete("unread")], [Err(PolicyViolation), Ok(())]);
    broker.await_log("resource=Topic name=\"later\" times=1 rule=\"deletion.protection\"");
    broker.await_log("resource=Topic name=\"jobs\" times=1 rule=\"deletion.protection\"");
    broker.stop();
    broker.restart();
    assert!(cli.fails("topic delete jobs --force -y").contains("the protected group 'workers'"));
    assert!(cli.ok("topic unprotect jobs").contains("only by group workers"));
    cli.ok("queue unprotect workers");
    assert_eq!(cli.ok("topic unprotect jobs"), "unprotected topic jobs\n");
    cli.ok("topic delete jobs later --force -y");
}

#[test]
fn filters_cannot_trim_a_protected_topic() {
    let broker = Broker::spawn(&SETTINGS);
    let cli = broker.cli();
    cli.ok("topic create jobs loose -p 1 -c retention.consumed=true");
    cli.ok("topic protect jobs");
    for topic in ["jobs", "loose"] {
        cli.ok_with_input(&format!("produce {topic}"), "a\n");
        cli.ok_with_input(&format!("produce {topic} -H x-tag=paid"), "b\n");
        cli.ok(&format!("queue create {topic}-paid --topic {topic} --filter paid"));
        assert_eq!(cli.ok(&format!("consume {topic} --share-group {topic}-paid --count 1")), "b\n");
    }
    eventually("the unprotected topic is trimmed", || cli.ok("consume loose --exit").is_empty());
    assert_eq!(cli.ok("consume jobs --exit"), "a\nb\n");
    cli.ok("config set --group loose-paid share.filter=eu");
    assert_protected(
        &cli,
        &["config set --group jobs-paid share.filter=eu", "config unset --group jobs-paid share.filter"],
    );
    cli.ok("config unset --group loose-paid share.filter");
}

#[test]
fn queue_that_follows_filters_starts_at_the_oldest_record() {
    let broker = Broker::spawn(&SETTINGS);
    let cli = broker.cli();
    for topic in ["jobs", "events"] {
        cli.ok(&format!("topic create {topic} -p 1 -c retention.consumed=true -c deletion.protection=true"));
        cli.ok_with_input(&format!("produce {topic}"), "a\n");
        cli.ok(&format!("queue create {topic}-paid --topic {topic} --filter paid"));
    }
    cli.ok("config set --group late share.auto.offset.reset=latest --force");
    assert_eq!(cli.ok("consume jobs --share-group late --count 1"), "a\n");
    cli.ok("queue create next --source events --arg x-stream-offset=next");
    assert_eq!(cli.ok("queue get next --raw"), "a");
}

#[test]
fn apply_knows_the_topics_of_a_group_and_is_audited() {
    let cluster = Cluster::secure(1, &SETTINGS);
    let cli = cluster.cli();
    cli.ok("topic create jobs -p 1 -c retention.consumed=true");
    cli.ok_with_input("produce jobs", "a\n");
    cli.ok("consume jobs --share-group workers --count 1");
    cli.ok("acl allow alice all --cluster");
    cli.ok("user grant alice read,write,manage --topic * --group * --force");
    let add_filter = |group: &str, options: &[&str]| {
        let definition = format!("group_config: {{name: {group}, configs: {{share.filter: paid}}}}");
        let file = format!("corelane_definitions: 2\ndefinitions:\n  - {definition}\n");
        cluster.cli_as("alice").run(&[&["apply", "-"][..], options].concat(), &file).status.code()
    };
    assert_eq!([add_filter("fresh", &[]), add_filter("workers", &[])], [Some(0), Some(1)]);
    cli.ok("topic protect jobs");
    assert_eq!(add_filter("workers", &["--delete-messages"]), Some(2));
    for event in [
        r#"changed user="alice" client=127.0.0.1 change="set share.filter of group fresh""#,
        r#"refused user="alice" client=127.0.0.1 resource=Group name="workers" times=1 rule="deletion.protection""#,
    ] {
        eventually(event, || cluster.logs().contains(event));
    }
}

#[test]
fn protected_topic_keeps_what_its_readers_have_not_finished() {
    let broker = Broker::spawn(&SETTINGS);
    let cli = broker.cli();
    for line in [
        "topic create table -p 1 -c cleanup.policy=compact -c min.compaction.lag.ms=365d",
        "topic create waiting -p 1",
        "queue create slow --topic waiting",
        "queue protect slow",
        "topic create jobs -p 1 -c retention.consumed=true",
        "queue create workers --topic jobs",
        "queue create audit --source jobs",
        "group reset billing --force -t jobs -t waiting --to 0 -y",
        "topic protect table jobs",
    ] {
        cli.ok(line);
    }
    for topic in ["jobs", "waiting"] {
        cli.ok_with_input(&format!("produce {topic}"), "a\n");
    }
    cli.ok("group reset billing -t waiting --to end -y");
    cli.ok("group reset billing --to beginning -y");
    assert_protected(
        &cli,
        &[
            "group reset billing --to end -y",
            "group reset billing --shift-by 1 -y",
            "queue create recent --source jobs --arg x-message-ttl=1000",
            "queue create last --source jobs --max-length 1",
            "topic alter waiting -c retention.ms=14d -y",
            "config set log.retention.ms=14d -y",
            "topic alter table -c min.compaction.lag.ms=0 -y",
            "topic alter table -c max.compaction.lag.ms=400d -y",
            "topic alter table -c delete.retention.ms=0 -y",
            "config set --group slow share.filter=paid",
            "config set --group slow share.backlog.limit.enable=true",
            "config unset --group slow errors.deadletterqueue.topic.name",
            "config set --group workers share.filter=paid",
            "queue delete workers -y",
            "queue delete audit -y",
            "group delete billing -y",
            "amqp policy set short ^audit max-length=0 -y",
        ],
    );
    cli.ok("topic alter waiting -c retention.ms=-1");
    cli.ok("config set --group slow share.record.lock.duration.ms=20s");
    cli.ok("topic unprotect jobs");
    for line in ["queue delete workers -y", "queue delete audit -y", "group delete billing -y"] {
        cli.ok(line);
    }
}

#[test]
fn protected_amqp_queue_outlives_every_kind_of_deletion() {
    let mut broker = Broker::spawn(&SETTINGS);
    let cli = broker.cli();
    cli.ok("topic create events -p 1");
    cli.ok_with_input("produce events", "a\n");
    cli.ok("queue create audit --source events");
    cli.ok("amqp vhost create shop");
    cli.ok("queue create mail --vhost shop --transient");
    cli.ok("amqp publish --vhost shop --queue mail b");
    cli.ok("queue create twin --vhost shop");
    for queue in ["audit", "mail --vhost shop"] {
        cli.ok(&format!("queue protect {queue}"));
        assert_eq!(cli.json(&format!("queue describe {queue}"))["protected"], true);
        assert_protected(&cli, &[&format!("queue purge {queue} -y"), &format!("queue delete {queue} -y")]);
    }
    assert_protected(
        &cli,
        &[
            "topic delete events --force -y",
            "topic trim events --before end -y",
            "topic trim shop.mail --before end -y",
            "amqp vhost delete shop -y",
            "amqp policy set short . message-ttl=1 --vhost shop -y",
            "amqp policy set short . max-length=0 --vhost shop -y",
        ],
    );
    for path in ["%2F/audit", "%2F/audit/contents", "shop/mail", "shop/mail/contents"] {
        let (method, path) = ("DELETE".into(), format!("/api/queues/{path}").into());
        let request = ManagementRequest { method, path, body: bytes::Bytes::new() };
        let response = Client::connect(broker.bootstrap()).call(0, &request);
        assert!(String::from_utf8_lossy(&response.body).contains("is protected"), "{request:?}");
    }
    cli.ok("amqp policy set idle . expires=1 --vhost shop -y");
    eventually("the unprotected queue expires", || !cli.ok("queue list").contains("twin"));
    broker.stop();
    broker.restart();
    assert_eq!(cli.ok("queue get mail --vhost shop --raw").trim(), "b");
    assert_eq!(cli.ok("queue get audit --raw").trim(), "a");
    cli.ok("queue unprotect mail --vhost shop");
    cli.ok("amqp vhost delete shop -y");
    assert!(cli.ok("topic unprotect events").contains("only by queue audit"));
    cli.ok("queue unprotect audit");
    cli.ok("topic delete events --force -y");
}
