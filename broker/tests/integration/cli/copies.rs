//! Tests of deleting keys, replaying time ranges and copying topics with `produce`, `consume` and `search`.

use serde_json::{Value, json};
use testkit::{Broker, Cli, Cluster, serve_command};
use wire::kafka::partitioner::partition_of;

use super::queues::words;
use super::search::{fields, numbers, produce_orders};
use super::{BackgroundCommand, Client as _};

/// Runs a command that must succeed, and returns its standard error.
fn notes(cli: &Cli, line: &str, input: &str) -> String {
    let output = cli.run(&words(line), input);
    let notes = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{line}: {notes}");
    notes
}

/// Returns the partition of three that is `shift` after the one that the Java client selects.
fn shifted(key: &str, shift: usize) -> usize {
    (partition_of(key.as_bytes(), 3) + shift) % 3
}

/// Returns the partition and the value of each record with a key, in the order of the partitions.
fn history(cli: &Cli, topic: &str, key: &str) -> Vec<String> {
    let mut records = cli.json_lines(&format!("consume {topic} --exit --key {key}"));
    records.sort_by_key(|record| record["partition"].as_i64());
    fields(&records, "partition value")
}

#[test]
fn tombstones_go_to_exactly_the_partitions_that_have_their_keys() {
    let broker = Broker::spawn(&["cores=1"]);
    let cli = broker.cli();
    let value =
        |key: &str, shift| json!({ "key": key, "value": "v", "partition": shifted(key, shift) }).to_string();
    let values = [("a", 1), ("b", 0), ("b", 2), ("c", 1), ("d", 1), ("e", 2), ("kept", 1)];
    let values = values.map(|(key, shift)| value(key, shift)).join("\n");
    for (topic, policy) in [("t", "compact"), ("log", "delete")] {
        cli.ok(&format!("topic create {topic} -p 3 --config cleanup.policy={policy}"));
        cli.ok_with_input(&format!("produce {topic} --json-lines --keep-partitions"), &values);
    }
    let printed = notes(&cli, "produce t -K : --tombstones", "a:\nb:\nc:\nc:new\nabsent:\n");
    assert!(printed.contains("no record in t for 1 deleted key"), "{printed}");
    cli.ok_with_input("produce t --json-lines", r#"{"key": "d", "value": null}"#);
    cli.ok_with_input("produce log -K : --tombstones", "a:\n");
    let assert_history = |topic: &str, key: &str, expected: &[(usize, &str)]| {
        let mut expected: Vec<_> =
            expected.iter().map(|(shift, value)| (shifted(key, *shift), *value)).collect();
        expected.sort_by_key(|(partition, _)| *partition);
        let expected: Vec<_> =
            expected.iter().map(|(partition, value)| format!("{partition} {value}")).collect();
        assert_eq!(history(&cli, topic, key), expected, "{topic}: {key}");
    };
    assert_history("t", "a", &[(1, "v"), (1, "null")]);
    assert_history("t", "b", &[(0, "v"), (0, "null"), (2, "v"), (2, "null")]);
    assert_history("t", "c", &[(0, "new"), (1, "v"), (1, "null")]);
    assert_history("t", "d", &[(1, "v"), (1, "null")]);
    assert_history("t", "absent", &[(0, "null")]);
    assert_history("t", "kept", &[(1, "v")]);
    assert_history("log", "a", &[(0, "null"), (1, "v")]);

    // A tombstone does not wait for the end of the input.
    let mut typing = BackgroundCommand::start(broker.bootstrap(), &words("produce t -K : --tombstones"));
    std::io::Write::write_all(typing.child.stdin.as_mut().unwrap(), b"e:\n").unwrap();
    broker.ok(&words("consume t --key e --count 2"), "");
    assert_history("t", "e", &[(2, "v"), (2, "null")]);
}

#[test]
fn user_that_cannot_read_fails_because_its_tombstone_may_miss() {
    let cluster = Cluster::secure(1, &[]);
    cluster.cli().ok("topic create t -p 3 --config cleanup.policy=compact");
    cluster.cli().ok("user grant alice write --topic t");
    let alice = cluster.cli_as("alice");
    let output = alice.run(&words("produce t -K : --tombstones"), "a:\n");
    let printed = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success(), "{printed}");
    assert!(printed.contains("NOT deleted") && printed.contains("sent 1 record"), "{printed}");
    alice.ok_with_input("produce t -K : --tombstones --partition 1", "a:\n");
}

#[test]
fn time_range_is_consumed_or_searched_into_another_topic() {
    let broker = Broker::spawn(&["cores=1"]);
    let cli = broker.cli();
    for topic in ["orders", "consumed", "searched", "scratch"] {
        cli.ok(&format!("topic create {topic} -p 3 --config retention.ms=-1"));
    }
    produce_orders(&broker, "orders");
    let sorted = |options: &str| {
        let mut values = fields(&cli.json_lines(&format!("consume {options}")), "value");
        values.sort_by_key(|value| value.parse::<i64>().ok());
        values
    };
    let range = "--from @1700000100000 --until @1700000250000";
    for (reader, target) in [("consume", "consumed"), ("search -n 0", "searched")] {
        let records = cli.ok(&format!("{reader} orders {range} --json"));
        cli.ok_with_input(&format!("produce {target} --json-lines"), &records);
        assert_eq!(sorted(&format!("{target} --exit")), numbers(100..250), "{reader}");
    }
    assert_eq!(fields(&cli.json_lines("consume orders -p 1 --from 2 --until 5"), "offset"), ["2", "3", "4"]);
    assert!(cli.fails("consume orders --from 1h --until 2h").contains("earlier than --from"));

    cli.ok_with_input("produce orders --json-lines", r#"{"value": 999, "timestamp": 1700000200000}"#);
    assert!(notes(&cli, &format!("search orders -n 0 {range}"), "").contains("may be incomplete"));
    assert_eq!(sorted(&format!("orders {range}")), numbers((100..250).chain([999])));

    for (options, warning) in [("", "stopped at 100 matches"), ("--key k1", "reverse order")] {
        let records = cli.ok(&format!("search orders {options} --json"));
        let printed = notes(&cli, "produce scratch --json-lines", &records);
        assert!(printed.contains(warning), "{printed}");
    }
}

#[test]
fn topic_is_copied_to_a_file_and_back_with_its_partitions() {
    let broker = Broker::spawn(&["cores=1"]);
    let cli = broker.cli();
    for (topic, partitions) in [("source", 3), ("copy", 3), ("moved", 3), ("narrow", 2)] {
        cli.ok(&format!("topic create {topic} -p {partitions}"));
    }
    let record = |number: usize| {
        let (key, value) =
            ((number > 2).then(|| format!("k{}", number % 7)), (!number.is_multiple_of(5)).then_some("/wA="));
        let headers = json!([{ "key": "h", "value": "1" }, { "key": "h", "value": null }]);
        json!({ "key": key, "value_base64": value, "headers": headers, "partition": number % 3 }).to_string()
    };
    let records = (0..60).map(record).collect::<Vec<_>>().join("\n");
    cli.ok_with_input("produce source --json-lines --keep-partitions", &records);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, cli.ok("consume source --exit --json")).unwrap();
    let restore = |options: &str| format!("produce {options} --json-lines {}", file.path().display());
    let contents = |topic: &str| {
        let mut records: Vec<Value> = cli.json_lines(&format!("consume {topic} --exit"));
        records.sort_by_key(|record| record["partition"].as_i64());
        fields(&records, "partition offset timestamp key value value_base64 headers")
    };
    cli.ok(&restore("copy --keep-partitions"));
    assert_eq!((contents("copy").len(), contents("copy")), (60, contents("source")));
    assert!(notes(&cli, &restore("moved"), "").contains("--keep-partitions keeps them"));

    assert!(cli.fails(&restore("narrow --keep-partitions")).contains("narrow has no partition 2"));
    assert_eq!(contents("narrow"), [""; 0]);
    cli.fails(&restore("missing --keep-partitions"));
    assert!(!cli.ok("topic list").contains("missing"));
}

#[test]
fn check_beside_a_running_node_does_not_ask_to_stop_it() {
    let broker = Broker::spawn(&["cores=1"]);
    let listeners = format!("listeners=PLAINTEXT://{}", broker.bootstrap());
    let output = serve_command(&broker.data_dir(), &[&listeners, "cores=1"]).arg("--check").output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success() && printed.contains("which can keep running"), "{printed}");
    assert!(!printed.contains("stop it"), "{printed}");
}

#[test]
fn json_lines_keep_escapes_numbers_and_binary_data() {
    let broker = Broker::spawn(&["cores=1"]);
    let cli = broker.cli();
    cli.ok("topic create t -p 1");
    let input = [
        r#"{"k\u0065y": "a\"\\\/", "value": "\"\n\u00e4\ud83d\ude00", "timestamp": 1, "headers": {"h\"": null}}"#,
        r#"{"key": 9007199254740993, "value": "old", "value": {"a": "\""}, "timestamp": 2, "id": 0}"#,
        r#"{"value_base64": "/w==", "timestamp": 3, "headers": [{"key": "a", "value_base64": "/w=="}, {"key": "a"}]}"#,
    ];
    cli.ok_with_input("produce t --json-lines", &input.join("\n"));
    let expected = [
        r#"0,"timestamp":1,"key":"a\"\\/","value":"\"\nä😀","headers":[{"key":"h\"","value":null}]}"#,
        r#"1,"timestamp":2,"key":"9007199254740993","value":"{\"a\": \"\\\"\"}","headers":[]}"#,
        concat!(
            r#"2,"timestamp":3,"key":null,"value_base64":"/w==","#,
            r#""headers":[{"key":"a","value_base64":"/w=="},{"key":"a","value":null}]}"#
        ),
    ];
    let expected = expected.map(|rest| format!(r#"{{"topic":"t","partition":0,"offset":{rest}"#));
    assert_eq!(cli.ok("consume t --exit --json").lines().collect::<Vec<_>>(), expected);
}
