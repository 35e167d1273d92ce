//! Tests of `corelane redrive`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::{Broker, eventually, metrics};

use super::queues::{Shell as _, numbered, words};
use super::{BackgroundCommand, Client as _};

/// Returns the committed records of a topic, in the given format and in offset order within each partition.
fn committed(broker: &Broker, topic: &str, format: &str) -> Vec<String> {
    let printed = broker.text(&format!("consume {topic} --committed --exit -f {format}\\n"));
    printed.lines().map(str::to_owned).collect()
}

/// Asserts that `topic` has each record of [`numbered`] once, and those of each key in order.
fn assert_has_numbered(broker: &Broker, topic: &str, count: usize) {
    let by_key = |lines: Vec<String>| {
        let mut keys = BTreeMap::<String, Vec<String>>::new();
        for (key, value) in lines.iter().filter_map(|line| line.split_once(':')) {
            keys.entry(key.to_owned()).or_default().push(value.to_owned());
        }
        keys
    };
    let expected = numbered(count).lines().map(str::to_owned).collect();
    assert_eq!(by_key(committed(broker, topic, "%k:%v")), by_key(expected));
}

/// Starts a slow redrive from `orders` to `wide`, and waits until it has written something new.
fn start_slow_redrive(broker: &Broker) -> BackgroundCommand {
    let written = || broker.json("topic list wide")[0]["records"].as_i64();
    let before = written();
    let line = "redrive --from orders --to wide --rate 100";
    let redrive = BackgroundCommand::start(broker.bootstrap(), &words(line));
    // The marker of an aborted transaction takes one offset in each partition.
    eventually("the redrive writes records", || written() > before.map(|records| records + 5));
    redrive
}

fn counts(report: &Value) -> [Value; 3] {
    ["redriven", "failed", "remaining"].map(|name| report[name].clone())
}

/// Creates the queue `billing` on `orders` with the given options, and rejects all of its `count` records.
fn reject_all(broker: &Broker, options: &str, count: i64) {
    broker.text(&format!("queue create billing --topic orders {options}"));
    broker.text(&format!("consume orders --share-group billing --ack reject -n {count}"));
    broker.await_figure("dead", count);
}

#[test]
fn dead_letters_return_to_their_partitions_once() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders -p 2");
    broker.produce("orders -p 1 -H trace=7", "a:0\na:1\na:2\na:3\n");
    reject_all(&broker, "--dead-letter-topic dlq.orders", 4);
    assert_eq!(counts(&broker.json("redrive --from dlq.orders --dry-run")), [4, 0, 0]);

    assert_eq!(counts(&broker.json("redrive --from dlq.orders --record 0/2")), [1, 0, 0]);
    broker.assert_fails("redrive --from dlq.orders --record 0/2", 1, "has already been redriven");
    broker.assert_fails("redrive --from dlq.orders --record 0/4", 1, "does not exist");
    let first = broker.json("redrive --from dlq.orders --max 1");
    assert_eq!(counts(&first), [1, 0, 3]);
    let letters = broker.json("queue dead-letters billing");
    assert_eq!(
        [0, 1, 2, 3].map(|index| letters["dead_letters"][index]["redriven"].clone()),
        [false, true, false, true]
    );

    // A record that dies again is beyond the end offsets of the first slice.
    assert_eq!(broker.text("consume orders --share-group billing --ack reject -n 1"), "2\n");
    broker.await_figure("dead", 5);
    let last =
        broker.json(&format!("redrive --from dlq.orders --cursor {}", first["cursor"].as_str().unwrap()));
    assert_eq!((counts(&last), &last["cursor"]), ([2, 0, 0].map(Value::from), &Value::Null));
    assert_eq!(broker.text("redrive --from dlq.orders"), "redrove 1 record from dlq.orders to orders\n");
    assert_eq!(broker.text("redrive --from dlq.orders"), "redrove 0 records from dlq.orders\n");
    let copies = ["2", "0", "1", "3", "2"].map(|value| format!("1/a/{value}/trace=7"));
    assert_eq!(committed(&broker, "orders", "%p/%k/%v/%h")[4..], copies);
}

#[test]
fn letters_without_a_copy_are_read_from_their_origin_or_reported() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    broker.produce("orders -H trace=7", "a:0\nb:1\nc:2\n");
    reject_all(
        &broker,
        "--dead-letter-topic dlq.orders -c errors.deadletterqueue.copy.record.enable=false",
        3,
    );
    broker.text("topic trim orders --before 1 --yes");
    let letters = &broker.json("queue dead-letters billing")["dead_letters"];
    assert_eq!((&letters[0]["content"], &letters[0]["key"]), (&json!("origin"), &json!("c")));
    assert_eq!(letters[2]["error"], "the original record has been deleted");

    for _ in 0..2 {
        broker.assert_fails(
            "redrive --from dlq.orders",
            1,
            "offset 0 of partition 0 of orders has been deleted",
        );
    }
    broker.produce("dlq.orders", "not:dead\n");
    let report = broker.json("redrive --from dlq.orders --skip-failed");
    assert_eq!(counts(&report), [2, 2, 0]);
    assert!(report["failures"][1]["reason"].as_str().unwrap().contains("needs --to"), "{report}");
    assert_eq!(committed(&broker, "orders", "%k%v/%h")[2..], ["b1/trace=7", "c2/trace=7"]);
}

#[test]
fn expired_record_gets_a_new_time_to_live() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders -c message.ttl.ms=1h");
    broker.ok(
        &words("produce orders --json-lines"),
        &format!("{}\n", json!({ "value": "old", "timestamp": two_hours_ago() })),
    );
    broker.text("queue create billing --topic orders --dead-letter-topic dlq.orders -c errors.deadletterqueue.copy.record.enable=false");
    broker.await_figure("dead", 1);
    assert_eq!(broker.json("queue dead-letters billing")["dead_letters"][0]["reason"], "expired");
    broker.text("redrive --from dlq.orders");
    assert_eq!(broker.text("consume orders --share-group billing -n 1"), "old\n");
}

fn two_hours_ago() -> u64 {
    (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() - 7_200) * 1_000
}

#[test]
fn records_given_up_without_a_dead_letter_topic_are_revived() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    broker.produce("orders", "a:0\nb:1\n");
    reject_all(&broker, "--delivery-limit 3 --dead-letter-topic=", 2);
    assert!(broker.text("queue describe billing").contains("corelane redrive --group billing --dead"));
    broker.await_log("discarded messages");
    let listed = broker.text("queue dead-letters billing");
    assert_eq!(listed, "ORIGIN      KEY  VALUE\norders/0/1  b    1\norders/0/0  a    0\n");
    assert_eq!(broker.json("redrive --group billing --dead --dry-run")["revived"], 2);
    assert_eq!(broker.text("redrive --group billing --dead"), "revived 2 dead records of group billing\n");
    assert_eq!(broker.text("consume orders --share-group billing -n 2 -f %o/%D,"), "0/1,1/1,");
    assert_eq!(broker.json("redrive --group billing --dead")["revived"], 0);
    broker.assert_fails("redrive --group billing --dead --rate 5", 2, "cannot be used with");
    broker.assert_fails("redrive --from orders --group billing", 2, "cannot be used with");
}

#[test]
fn one_record_that_was_given_up_is_revived_from_cluster_version_28() {
    let mut broker = Broker::spawn(&["cluster.version.max=27"]);
    broker.text("topic create orders");
    broker.produce("orders", "a:0\nb:1\nc:2\n");
    reject_all(&broker, "--delivery-limit 3 --dead-letter-topic=", 3);
    let redrive = "redrive --queue billing --record orders/0/1";
    broker.assert_fails(redrive, 1, "requires cluster version 28");
    broker.unset("cluster.version.max");
    broker.restart();
    assert_eq!(broker.json(&format!("{redrive} --dry-run"))["revived"], 1);
    eventually("the record is revived", || broker.run(&words(redrive), "").status.success());
    for options in ["", " --dry-run"] {
        broker.assert_fails(&format!("{redrive}{options}"), 1, "has no dead record orders-0-1");
    }
    broker.assert_fails("redrive --queue billing --record 0/1", 2, "TOPIC/PARTITION/OFFSET");
    broker.restart();
    assert_eq!(broker.text("consume orders --share-group billing -n 1 -f %o/%D"), "1/1");
    assert_eq!(broker.json("redrive --group billing --dead --dry-run")["revived"], 2);
}

#[test]
fn amqp_messages_are_taken_in_batches_or_singly_from_any_depth() {
    let broker = Broker::spawn(&[]);
    for name in ["dead", "work"] {
        broker.text(&format!("queue create {name} --protocol amqp"));
    }
    broker.produce("dead", &numbered(10_500));
    for id in ["named", "last"] {
        broker.text(&format!("amqp publish --queue dead --property message_id={id} {id}"));
    }
    for selection in ["--record 10400", "--msg-id named"] {
        let redrive = format!("redrive --queue dead --to work {selection}");
        assert_eq!(broker.json(&format!("{redrive} --dry-run"))["redriven"], 1);
        assert_eq!(broker.json(&redrive)["redriven"], 1);
        broker.assert_fails(&redrive, 1, "has no ready message");
    }
    assert_eq!(broker.text("queue get work --raw -n 3"), "10400\nnamed\n");

    let polls = || metrics::sum(&broker, "corelane_reactor_polls_total");
    let before = polls();
    assert_eq!(broker.json("redrive --queue dead --to work --max 2000")["redriven"], 2_000);
    let taken = broker.text("queue get work --raw -n 2001");
    assert!(taken.lines().map(|line| line.parse::<usize>().unwrap()).eq(0..2_000), "{taken}");
    // A round trip takes at least four polls.
    assert!(polls() - before < 3.0 * 4_000.0, "{} polls", polls() - before);
}

#[test]
fn originals_in_alternating_partitions_are_fetched_once() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders -p 2");
    broker.text("topic create dlq.orders -p 1");
    (0..2).for_each(|partition| broker.produce(&format!("orders -p {partition}"), &numbered(100)));
    let letter = |number: usize| {
        let [partition, offset] = [number % 2, number / 2].map(|it| it.to_string());
        let headers = json!({
            "__dlq.errors.topic": "orders", "__dlq.errors.partition": partition, "__dlq.errors.offset": offset,
        });
        json!({ "value": null, "headers": headers }).to_string() + "\n"
    };
    broker.ok(&words("produce dlq.orders --json-lines"), &(0..200).map(letter).collect::<String>());
    assert_eq!(broker.json("redrive --from dlq.orders")["redriven"], 200);
    assert!(metrics::sum(&broker, "corelane_request_latency_seconds_count{api=\"Fetch\"}") < 10.0);
}

#[test]
fn backlog_moves_from_the_position_of_a_group_and_is_partitioned_by_key() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders");
    broker.text("topic create wide expected -p 5 -c max.message.bytes=300");
    broker.produce("orders", &("done:1\ndone:2\n".to_owned() + &numbered(100)));
    broker.text("queue create billing --topic orders");
    broker.text("consume orders --share-group billing -n 2");
    broker.text("group reset readers --force --topic orders --to 90 --yes");
    let redrive = "redrive --from orders --to wide --from-group";
    broker.assert_fails(&format!("{redrive} reader"), 1, "did you mean 'readers'?");
    assert_eq!(counts(&broker.json(&format!("{redrive} readers --dry-run"))), [12, 0, 0]);
    assert_eq!(counts(&broker.json(&format!("{redrive} billing"))), [100, 0, 0]);
    assert_has_numbered(&broker, "wide", 100);

    broker.produce("expected", &numbered(7));
    let placements = |topic| committed(&broker, topic, "%k/%p").into_iter().collect::<BTreeSet<_>>();
    assert_eq!(placements("wide"), placements("expected"));
}

#[test]
fn failed_transaction_is_aborted_and_its_copies_are_not_redriven_further() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders final");
    broker.text("topic create wide -p 5 -c max.message.bytes=1000");
    let incompressible: String = std::iter::repeat_with(fastrand::alphanumeric).take(5_000).collect();
    // The next record belongs to another partition, so it is written in the same transaction.
    broker.produce("orders", &format!("big:{incompressible}\n{}", numbered(20)));
    broker.assert_fails("redrive --from orders --to wide", 1, "raise the topic's max.message.bytes");
    assert_ne!(broker.text("consume wide --exit"), "");
    assert_eq!(broker.text("consume wide --exit --committed"), "");

    broker.text("topic alter wide -c max.message.bytes=1MiB");
    assert_eq!(counts(&broker.json("redrive --from orders --to wide")), [21, 0, 0]);
    assert_eq!(counts(&broker.json("redrive --from wide --to final")), [21, 0, 0]);
    let repeated = broker.run(&words("redrive --from orders --to final"), "");
    assert!(
        String::from_utf8_lossy(&repeated.stderr).contains("corelane group delete orders.corelane-redrive")
    );
    broker.text("group delete orders.corelane-redrive");
    assert_eq!(counts(&broker.json("redrive --from orders --to final --dry-run")), [21, 0, 0]);
}

#[test]
fn rate_and_time_limit_bound_a_slice() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders wide");
    broker.produce("orders", &numbered(500));
    let started = Instant::now();
    let slice = broker.json("redrive --from orders --to wide --rate 100 --time-limit-ms 500");
    let redriven = slice["redriven"].as_u64().unwrap();
    assert!((10..=60).contains(&redriven) && slice["remaining"] == 500 - redriven, "{slice}");
    assert!(started.elapsed() >= Duration::from_millis(10 * redriven));
}

#[test]
fn killed_interrupted_and_fenced_runs_write_each_record_once() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create orders -p 2");
    broker.text("topic create wide -p 5");
    broker.produce("orders", &numbered(5_000));
    for _ in 0..3 {
        assert_eq!(start_slow_redrive(&broker).stop_with("KILL"), None);
    }
    let mut interrupted = start_slow_redrive(&broker);
    assert_eq!(interrupted.stop_with("INT"), Some(130));
    assert!(interrupted.output("stdout").ends_with(" left\n"), "{}", interrupted.output("stdout"));

    let mut fenced = start_slow_redrive(&broker);
    broker.text("redrive --from orders --to wide");
    fenced.wait_for_output("stderr", "this redrive was fenced");
    assert_eq!(fenced.child.wait().unwrap().code(), Some(1));
    assert_has_numbered(&broker, "wide", 5_000);
}

#[test]
fn redrive_and_share_consumer_continue_after_a_node_is_killed() {
    let mut nodes: [Broker; 3] = Broker::launch_cluster(|_| Vec::new());
    nodes.iter().for_each(Broker::wait_ready);
    nodes[0].text("cluster wait");
    nodes[0].text("topic create orders wide -p 3 -r 3");
    nodes[0].produce("orders", &numbered(300));
    nodes[0].text("queue create billing --topic wide");
    let consumer =
        BackgroundCommand::start(nodes[0].bootstrap(), &words("consume wide --share-group billing"));
    let mut redrive = start_slow_redrive(&nodes[0]);
    nodes[0].kill();

    assert!(redrive.child.wait().unwrap().success(), "{}", redrive.output("stderr"));
    assert_has_numbered(&nodes[1], "wide", 300);
    nodes[1].await_figure("lag", 0);
    let mut printed: Vec<usize> =
        consumer.output("stdout").lines().map(|line| line.parse().unwrap()).collect();
    printed.sort_unstable();
    printed.dedup();
    assert_eq!(printed, (0..300).collect::<Vec<_>>());
}

#[test]
fn redrive_stops_at_the_first_rejected_message() {
    let broker = Broker::spawn(&[]);
    let cli = broker.cli();
    cli.ok("queue create source");
    cli.ok("queue create small --max-length-bytes 100 --overflow reject-publish");
    // The large messages end their batches, and the small ones behind them would fit.
    let large = "x".repeat(900_000);
    cli.ok_with_input("produce source", &format!("a\n{large}\nb\n{large}\nc\n{large}\nd\n"));
    assert!(cli.fails("redrive --queue source --to small").contains("rejected messages"));
    assert_eq!(cli.ok("queue get small -n 9 --raw"), "a\n");
    assert_eq!(cli.ok("queue get source -n 9 --raw").replace(&large, "x"), "x\nb\nx\nc\nx\nd\n");
}

#[test]
fn get_and_peek_say_that_they_stopped_at_the_size_limit() {
    let broker = Broker::spawn(&[]);
    let cli = broker.cli();
    cli.ok("queue create large");
    cli.ok_with_input("produce large", &("x".repeat(900_000) + "\n").repeat(20));
    let stops = |line: &str| {
        let output = cli.run(&words(&format!("queue {line} large -n 30 --raw")), "");
        String::from_utf8_lossy(&output.stderr).contains("stopped after 19 messages")
    };
    assert_eq!(["peek --truncate 1", "get", "get"].map(stops), [true, true, false]);
}
