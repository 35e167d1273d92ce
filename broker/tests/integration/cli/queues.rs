//! Tests of `corelane queue`, `corelane consume --share-group`, and the group commands on share groups.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use testkit::faults::Faults;
use testkit::{Broker, eventually, program};

use super::{BackgroundCommand, Client};

/// Runs command lines whose words are separated by spaces.
pub(super) trait Shell: Client {
    fn text(&self, line: &str) -> String {
        self.ok(&words(line), "")
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("{line} --json"))).unwrap()
    }

    /// Asserts that a command exits with `code` and that its standard error contains `message`.
    #[track_caller]
    fn assert_fails(&self, line: &str, code: i32, message: &str) {
        let (actual, error) = self.fails(&words(line));
        assert!(actual == code && error.contains(message), "{line}: exit code {actual}: {error}");
    }

    /// Produces lines of the form `key:value`.
    fn produce(&self, options: &str, lines: &str) {
        self.ok(&words(&format!("produce {options} -K :")), lines);
    }

    /// Waits until a figure of the first queue has a value.
    fn await_figure(&self, figure: &str, value: i64) {
        eventually(&format!("{figure} is {value}"), || self.json("queue list")[0][figure] == value);
    }
}

impl Shell for Broker {}

pub(super) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns `count` lines with different values and 7 different keys.
pub(super) fn numbered(count: usize) -> String {
    (0..count).map(|number| format!("k{}:{number}\n", number % 7)).collect::<Vec<_>>().concat()
}

#[test]
fn records_are_retried_and_dead_lettered_as_created() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    broker.produce("orders -H trace=7", "a:1\nb:2\nc:3\nd:4\n");
    let create = "queue create billing --topic orders --delivery-limit 2 --dead-letter-topic dlq.orders";
    assert!(broker.text(create).ends_with("created a queue for group billing on orders with 1 partition\n"));
    let consume =
        |options: &str| broker.text(&format!("consume orders --share-group billing -f %v/%D, {options}"));
    assert_eq!(consume("-n 1"), "1/1,");
    assert_eq!(consume("-n 1 --ack reject"), "2/1,");
    assert_eq!(consume("-n 2 --ack release"), "3/1,4/1,");
    assert_eq!(consume("-n 1 --ack release"), "3/2,");
    broker.await_figure("dead", 2);

    assert!(
        broker
            .text("queue create billing --topic orders --backoff 1h,2h --delivery-limit 3")
            .contains("keeps its position")
    );
    assert_eq!(
        broker.json("config get share.redelivery.backoff.ms --group billing")[0]["value"],
        "3600000,7200000"
    );
    assert_eq!(broker.json("consume orders --share-group billing -n 1 --ack release")["delivery_count"], 2);
    broker.produce("orders", "e:5\n");
    let row = &broker.json("queue list")[0];
    let figures =
        ["consumers", "lag", "ready", "in_flight", "in_backoff", "dead"].map(|name| row[name].clone());
    assert_eq!(figures, [0, 2, 1, 0, 1, 2], "{row}");
    assert_eq!((&row["topic"], &row["dead_letter_topic"]), (&json!("orders"), &json!("dlq.orders")));

    let page = broker.json("queue dead-letters billing -n 1");
    let letter = &page["dead_letters"][0];
    assert_eq!(letter["origin"], json!({ "topic": "orders", "partition": 0, "offset": 2 }));
    assert_eq!(letter["headers"], json!([{ "key": "trace", "value": "7" }]));
    assert_eq!(
        ["reason", "content", "value"].map(|name| letter[name].clone()),
        ["delivery-limit", "copied", "3"]
    );
    let older =
        broker.text(&format!("queue dead-letters billing --cursor {}", page["cursor"].as_str().unwrap()));
    assert!(older.lines().count() == 2 && older.contains("orders/0/1  rejected"), "{older}");
    assert_eq!(broker.json("queue dead-letters other --topic dlq.orders")["dead_letters"], json!([]));
    assert!(broker.text("queue dead-letters --topic dlq.orders").contains("billing  orders/0/1"));
    assert_eq!(broker.json("config get retention.ms --topic dlq.orders")[0]["value"], "-1");
}

#[test]
fn existing_queue_is_changed_and_deleted() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    broker.text("queue create billing --topic orders --backoff rocketmq --dead-letter-topic dlq.orders");
    let limit = || broker.json("config get share.delivery.count.limit --group billing")[0]["value"].clone();
    assert_eq!(limit(), "17");
    broker.text("queue create billing --backoff none --dead-letter-topic=");
    assert_eq!(limit(), "5");
    assert_eq!(broker.json("queue list")[0]["dead_letter_topic"], Value::Null);
    assert!(broker.text("status").contains("0 consumer groups, 1 share group\n"));
    broker.assert_fails("consume orders --group billing", 1, "needs --share-group");
    broker.text("queue delete billing --yes");
    assert_eq!(broker.json("queue list"), json!([]));
}

#[test]
fn expired_locks_are_logged_and_described() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    // The record is larger than a pipe's buffer, so a consumer whose output is not read keeps it.
    broker.produce("orders", &format!("k:{}\n", "x".repeat(100_000)));
    broker.text("queue create workers --topic orders --lock-duration 1s");
    assert_eq!(broker.json("queue describe workers")["problems"], json!([]));
    let mut command = Command::new(program());
    command.args(words("consume orders --share-group workers -s")).arg(broker.bootstrap());
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    broker.await_figure("expired_locks", 1);
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(broker.text("queue describe workers").contains("1 record lock expired recently"));
    broker.await_log("locks expired before the records were acknowledged");
}

#[test]
fn invalid_queue_is_not_created() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders dlq.plain");
    broker.text("group reset readers --force --topic orders --to end --yes");
    let create = |options: &str, message| broker.assert_fails(&format!("queue create {options}"), 1, message);
    create("g --topic missing", "corelane topic create missing");
    create("readers --topic orders", "readers is a consumer group");
    create("g --topic orders --dead-letter-topic dead", "must start with 'dlq.'");
    create("g --topic orders --dead-letter-topic dlq.plain", "corelane topic alter dlq.plain");
    create("g --topic orders --backoff 31d --dead-letter-topic dlq.new", "share.redelivery.backoff.ms");
    create("g --topic orders --ordering key --priority header", "share.priority");
    create("g --topic orders --lock-duration 1d", "(43200000), but is 86400000");
    for option in ["--backoff 1,2", "--backoff soon", "--lock-duration 30"] {
        broker.assert_fails(&format!("queue create g --topic orders {option}"), 2, "unit");
    }
    broker.assert_fails("queue create g --backoff none", 1, "specify a --topic");
    assert_eq!(broker.text("topic list"), "dlq.plain\norders\n");
    assert_eq!(broker.json("queue list"), json!([]));
    broker.assert_fails("config get --group g", 1, "group g does not exist");
    broker.assert_fails("queue describe readers", 1, "does not exist; readers is a consumer group");
    broker.assert_fails("queue delete readers --yes", 1, "readers is a consumer group");
    broker.assert_fails("consume orders --share-group readers", 1, "readers is a consumer group");
    broker.assert_fails("queue dead-letters g", 1, "queue 'g' does not exist");
    broker.assert_fails("consume orders --share-group g --from end", 2, "cannot be used with");
}

#[test]
fn group_commands_handle_share_groups() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    broker.produce("orders", &numbered(5));
    broker.text("queue create workers --topic orders --from -2");
    broker.text("group reset readers --force --topic orders --to 1 --yes");
    let listed = broker.json("group list");
    assert_eq!((&listed[0]["group"], &listed[0]["lag"]), (&json!("readers"), &json!(4)));
    assert_eq!((&listed[1]["protocol"], &listed[1]["lag"]), (&json!("share"), &json!(2)));

    let mut member =
        BackgroundCommand::start(broker.bootstrap(), &words("consume orders --share-group workers"));
    member.wait_for_output("stdout", "3\n4\n");
    broker.await_figure("lag", 0);
    let described = broker.json("group describe workers");
    assert_eq!(described["members"][0]["client_id"], "corelane-cli");
    assert_eq!(described["partitions"][0]["start_offset"], 5);
    broker.assert_fails("group reset workers --to beginning --yes", 1, "stop its consumers first");
    broker.assert_fails("group delete workers", 1, "stop its consumers first");
    assert_eq!(member.stop_with("INT"), Some(130));

    broker.text("group reset workers --shift-by -4 --yes");
    assert_eq!(broker.text("consume orders --share-group workers --exit"), "1\n2\n3\n4\n");
    broker.text("group delete workers");
    assert_eq!(broker.json("queue list"), json!([]));
}

#[test]
fn exit_waits_for_the_queues_that_joining_creates() {
    let faults = Faults::none();
    let broker = Broker::spawn_in(None, &faults.env(), &["cores=1"]);
    for topic in ["old", "new"] {
        broker.text(&format!("topic create {topic}"));
    }
    broker.produce("new", "a:1\n");
    broker.text("queue create workers --topic old");
    broker.text("config set --group workers share.auto.offset.reset=earliest");
    // The first assignment has only the queue that exists, and creating the other takes longer than the idle second.
    faults.set(&["write * HELD=1100 after=2 times=1"]);
    assert_eq!(broker.text("consume old new --share-group workers --exit"), "1\n");
}

#[test]
fn closed_pipe_leaves_the_group_and_releases_unwritten_records() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    // Each record is larger than a pipe's buffer, so the second cannot be written completely.
    broker.produce("orders", &format!("k:{}\n", "x".repeat(100_000)).repeat(4));
    broker.text("queue create workers --topic orders");
    let mut command = Command::new(program());
    command.args(words("consume orders --share-group workers -s")).arg(broker.bootstrap());
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    assert!(child.wait().unwrap().success());
    let row = &broker.json("queue list")[0];
    assert_eq!(["consumers", "in_flight", "ready"].map(|name| row[name].clone()), [0, 0, 3], "{row}");
}

#[test]
fn priority_header_from_produce_orders_deliveries() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    broker.text("queue create workers --topic orders --priority header");
    broker.produce("orders", "k:routine\n");
    broker.produce("orders -H x-priority=9", "k:urgent\n");
    assert_eq!(broker.text("consume orders --share-group workers -n 1"), "urgent\n");
}

#[test]
fn describe_explains_waiting_dead_letters_and_names_the_blocking_key() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    broker.produce("orders", "bad:\nhot:\n");
    let missing_topic = "errors.deadletterqueue.topic.name=dlq.missing";
    broker
        .text(&format!("queue create workers --topic orders --ordering key --backoff 1h -c {missing_topic}"));
    broker.text("consume orders --share-group workers -n 1 --ack reject");
    assert_eq!(broker.text("consume orders --share-group workers -n 1 --ack release -f %o,"), "1,");
    broker.produce("orders", &"hot:\n".repeat(100_001));
    // This member's fetch scans the backlog. That can outlast any one timeout, so each step gets its own.
    let mut member =
        BackgroundCommand::start(broker.bootstrap(), &words("consume orders --share-group workers -f %o,"));
    let mut blocked = 0;
    while blocked < 100_000 {
        let earlier = blocked;
        eventually("the scan advances", || {
            blocked = broker.json("queue list")[0]["blocked"].as_u64().unwrap();
            blocked > earlier
        });
    }
    assert_eq!(member.stop_with("INT"), Some(130));
    assert_eq!(member.output("stdout"), "");
    eventually("both problems are reported", || {
        let described = broker.text("queue describe workers");
        described.contains("1 dead letter waiting, because the dead-letter topic dlq.missing does not exist")
            && described.contains("until the record at offset 1 with key \"hot\" is accepted")
    });
    broker.assert_fails("queue dead-letters workers", 1, "1 dead letter waiting");
    let listed =
        Command::new(program()).args(words("queue list -s")).arg(broker.bootstrap()).output().unwrap();
    assert!(String::from_utf8_lossy(&listed.stderr).contains("1 dead letter waiting"));
}
