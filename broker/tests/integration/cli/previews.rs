//! The counts that destructive commands show first, and the warnings of settings that drop messages.

use std::time::UNIX_EPOCH;

use testkit::{Broker, Cli, Cluster, eventually};

/// Returns the standard output and the standard error of a command that must succeed.
#[track_caller]
fn said(cli: &Cli, line: &str) -> String {
    let output = cli.run(&line.split_whitespace().collect::<Vec<_>>(), "");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{line}: {text}");
    text
}

#[track_caller]
fn assert_says(cli: &Cli, line: &str, expected: &str) {
    let text = said(cli, line);
    assert!(text.contains(expected), "{line}: {text}");
}

/// Writes 30 records that are two hours old, and then 5 new ones.
fn fill(cli: &Cli, topic: &str) {
    let old = UNIX_EPOCH.elapsed().unwrap().as_millis() - 7_200_000;
    let line = format!("{{\"value\":\"old\",\"timestamp\":{old}}}\n");
    cli.ok_with_input(&format!("produce {topic} --json-lines"), &line.repeat(30));
    cli.ok_with_input(&format!("produce {topic}"), &"new\n".repeat(5));
}

#[test]
fn shorter_retention_counts_the_records_and_names_the_groups_that_lose_them() {
    let cluster = Cluster::start(3, &[]);
    let cli = Cli::new(cluster.nodes[0].bootstrap());
    for (topic, options) in [("orders", ""), ("own", "-c retention.ms=1d"), ("table", "-c cleanup.policy=")] {
        cli.ok(&format!("topic create {topic} -p 1 {options}"));
        fill(&cli, topic);
    }
    cli.ok("topic create keys -p 1 -c cleanup.policy=compact");
    cli.ok_with_input("produce keys --key k", "a\n");
    cli.ok("group reset billing --force -t orders --to 10 -y");
    cli.ok("group reset audit --force -t orders --to 30 -y");
    let preview = said(&cli, "topic alter orders -c retention.ms=1h --dry-run");
    assert!(preview.contains("deletes up to 30 records of orders\n"), "{preview}");
    assert!(preview.contains("group 'billing' has not finished up to 20 of these records"), "{preview}");
    assert!(!preview.contains("audit"), "{preview}");
    for (line, expected) in [
        ("topic alter orders -c retention.ms=3h", "deletes no records now"),
        ("topic alter orders -c retention.ms=-1", "deletes no records now"),
        ("topic alter orders -c retention.bytes=0", "up to about 35 records of orders"),
        ("topic alter orders -c cleanup.policy=compact", "an unknown number of records of orders"),
        ("topic alter orders -c retention.ms=1h -c message.ttl.ms=1h", "plus records of orders that cannot"),
        ("topic alter keys -c delete.retention.ms=0", "an unknown number of records of keys"),
        ("topic alter table -c retention.ms=1h", "deletes no records now"),
        ("topic alter table -c retention.ms=1h --unset cleanup.policy", "up to 30 records of table"),
        ("config set log.retention.ms=1h", "deletes up to 30 records of orders\n"),
        ("topic trim orders --before 15", "group 'billing' has not finished up to 5 of these records"),
        ("topic trim orders --before 2020-01-05T09:00+01:00", "2020-01-05T08:00:00.000Z"),
    ] {
        assert_says(&cli, &format!("{line} --dry-run"), expected);
    }
    assert_eq!(cli.json("config get retention.ms --topic orders")[0]["from"], "default");
    assert_says(&cli, "config set log.retention.ms=1h", "warning: this deletes up to 30 records of orders");
    eventually("the topic would inherit the new retention", || {
        said(&cli, "config unset retention.ms --topic own --dry-run").contains("up to 30 records of own")
    });
}

#[test]
fn dry_run_of_a_deletion_counts_and_deletes_nothing() {
    let broker = Broker::start();
    let cli = broker.cli();
    for line in [
        "topic create orders -p 2",
        "group reset billing --force -t orders --to 0 -y",
        "queue create workers --topic orders",
        "queue create jobs",
        "amqp exchange declare events --type fanout",
        "amqp bind events jobs",
        "amqp publish --queue jobs a",
        "amqp publish --queue jobs b",
    ] {
        cli.ok(line);
    }
    cli.ok_with_input("produce orders", "a\nb\nc\n");
    let cases = [
        ("topic delete orders", "would delete topic orders with 3 records"),
        ("group delete billing", "would delete group billing with 2 committed offsets"),
        ("queue delete workers", "its backlog of 3 unfinished records"),
        ("queue purge jobs", "would purge 2 ready messages"),
        ("queue delete jobs", "with 2 messages, and cancel 0 consumers"),
        ("amqp exchange delete events", "with 1 binding"),
        ("amqp vhost delete /", "which hold 2 messages"),
        ("amqp policy set short ^jobs max-length=1", "removes up to 1 ready message from 1 queue"),
        ("amqp policy set short ^JOBS max-length=1", "removes no messages now"),
    ];
    // The second round shows that the first has changed nothing.
    for (line, expected) in cases.iter().chain(&cases) {
        assert_says(&cli, &format!("{line} --dry-run"), expected);
    }
    assert!(cli.fails("queue create workers --topic orders --new").contains("already exists"));
    assert!(cli.fails("backup cancel 7").contains("operation 7 is not running"));
    assert!(cli.fails("produce missing --no-create").contains("does not exist"));
}

#[test]
fn route_that_leads_nowhere_is_reported_when_it_is_declared_or_cut() {
    let broker = Broker::start();
    let cli = broker.cli();
    for line in [
        "queue create a --dead-letter-exchange dlx",
        "amqp policy set dead ^b dead-letter-exchange=dlx",
        "amqp exchange declare events --alternate-exchange dlx",
    ] {
        assert_says(&cli, line, "leads nowhere, because exchange 'dlx' does not exist");
    }
    assert_eq!(cli.ok("forward list").matches("dead-end").count(), 3);
    for line in ["amqp exchange declare dlx --type fanout", "queue create dead", "amqp bind dlx dead"] {
        cli.ok(line);
    }
    assert!(!cli.ok("forward list").contains("dead-end"));
    let working = "queue create c --dead-letter-exchange amq.default --dead-letter-routing-key dead";
    assert!(!said(&cli, working).contains("warning"));
    assert_says(&cli, "queue delete dead --dry-run", "queue 'c' forwards messages to queue 'dead'");
    assert_says(&cli, "amqp exchange delete dlx", "queue 'a' forwards messages to exchange 'dlx'");
}

#[test]
fn long_backlog_of_a_share_group_is_marked_as_an_upper_bound() {
    let cluster = Cluster::start(1, &[]);
    let cli = cluster.cli();
    cli.ok("topic create jobs -p 1");
    cli.ok("queue create workers --topic jobs");
    assert!(!said(&cli, "queue list").contains("upper bound"));
    cli.ok_with_input("produce jobs", &"x\n".repeat(1001));
    for line in ["queue list", "queue describe workers"] {
        assert_says(&cli, line, "group workers: READY is an upper bound");
    }
}
