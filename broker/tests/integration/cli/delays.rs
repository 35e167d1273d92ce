//! The options of `produce` for reserved headers, and the commands that read topics with hidden records.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::Broker;
use testkit::records::now_ms;

use super::Client as _;
use super::queues::{Shell as _, words};

#[test]
fn delayed_records_are_delivered_later_and_canceled_by_their_printed_ids() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create my-topic -p 2 -c delay.enable=true");
    let produce =
        |options: &str, lines| broker.ok(&words(&format!("produce my-topic -p 1 {options}")), lines);
    assert_eq!(produce("--delay 1h", "a\nb\n"), "my-topic-1-0\nmy-topic-1-1\n");
    let printed = produce("--half billing --json", "half");
    let printed: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(printed[0], json!({ "id": "my-topic-1-2", "topic": "my-topic", "partition": 1, "offset": 2 }));
    assert_eq!(printed[1]["sent"], 1);
    assert_eq!(produce("--tag paid --msg-id m1", "plain"), "");
    assert_eq!(broker.text("consume my-topic -e -f %o:%v:%h"), "3:plain:x-tag=paid,x-msg-id=m1");
    produce("-H x-timer-cancel=1", "\n");

    let cases: [fn() -> String; 3] = [
        || "--delay 1s".to_owned(),
        || "--delay-level 1".to_owned(),
        || format!("--at @{}", now_ms() + 1_000),
    ];
    for options in cases {
        let started = Instant::now();
        let id = produce(&options(), "late");
        let offset = id.trim().rsplit('-').next().unwrap();
        assert_eq!(broker.text(&format!("consume my-topic -p 1 --from {offset} -n 1")), "late\n");
        assert!(started.elapsed() >= Duration::from_millis(999), "{}", options());
    }
}

#[test]
fn produce_explains_why_it_sends_nothing() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create plain");
    broker.text("topic create delays -c delay.enable=true -c delay.ms.max=1h -c dedup.window.ms=1m");
    let cases = [
        ("plain --delay 5s", 1, "run `corelane topic alter plain --config delay.enable=true`"),
        ("plain --half g", 1, "run `corelane topic alter plain --config delay.enable=true`"),
        ("missing --delay-level 1", 1, "run `corelane topic create missing --config delay.enable=true`"),
        ("delays --delay 2h", 1, "invalid header x-delay=7200000: a delay of 7200000 ms exceeds"),
        ("delays -H x-timer-cancel=9", 1, "invalid header x-timer-cancel=9: partition 0 has no record"),
        ("delays -H x-timer-cancel=1042", 1, "; for a message ID, write id:1042"),
        ("delays --msg-id m", 2, "--msg-id identifies one record"),
    ];
    for (options, code, message) in cases {
        let output = broker.run(&words(&format!("produce {options}")), "a\nb\n");
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(code) && error.contains(message), "{options}: {error}");
    }
    broker.assert_fails("produce delays --delay 5", 2, "expected a duration with a unit");
    broker.assert_fails("produce delays --at 2h", 2, "for a duration, use --delay");
    broker.assert_fails("produce delays --delay-level 19", 2, "1..=18");
    broker.assert_fails("produce delays --delay 1s --half g", 2, "cannot be used with");
    assert_eq!(broker.text("topic list"), "delays\nplain\n");
    for topic in ["plain", "delays"] {
        assert_eq!(broker.json(&format!("topic describe {topic}"))["partitions"][0]["end"], 0);
    }
    let described = broker.text("topic describe delays");
    assert!(described.contains("\nenabled: delayed records, half messages, deduplication\n"), "{described}");
    assert_eq!(broker.json("topic describe plain")["features"], json!([]));
}

#[test]
fn command_by_offset_requires_a_partition_if_there_are_several() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create t -p 2 -c delay.enable=true -c index.keys=true");
    broker.ok(&words("produce t -k a --delay 1h --msg-id 7"), "late");
    let json_line = r#"{"value": "", "headers": {"x-half-rollback": "0"}}"#;
    for (options, alternative) in [
        ("-H x-timer-cancel=0", "timers cancel"),
        ("-H x-half-commit=0", "half commit"),
        ("--json-lines", "half rollback"),
    ] {
        let output = broker.run(&words(&format!("produce t {options}")), json_line);
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(&format!("requires --partition; or use `corelane {alternative} ")), "{error}");
        assert_eq!(output.status.code(), Some(2));
    }
    assert_eq!(broker.json("timers t")["pending"], 1);
    broker.ok(&words("produce t -k a -H x-timer-cancel=id:7"), "\n");
    assert_eq!(broker.json("timers t")["pending"], 0);
}

#[test]
fn notes_depend_on_whether_the_topic_has_delays() {
    let broker = Broker::spawn(&[]);
    let notes = |line: String| String::from_utf8(broker.run(&words(&line), "").stderr).unwrap();
    for (topic, has_delays) in [("plain", false), ("delays", true)] {
        broker.text(&format!("topic create {topic} -c delay.enable={has_delays}"));
        let trim = notes(format!("topic trim {topic} --before end --dry-run"));
        assert_eq!(trim.contains("never delivered"), has_delays, "{trim}");
        for command in ["timers", "half list"] {
            let list = notes(format!("{command} {topic}"));
            assert_eq!(list.contains("does not have delay.enable=true"), !has_delays, "{list}");
        }
    }
    broker.text("topic create delays-half-parked");
    let trim = notes("topic trim delays-half-parked --before end --dry-run".to_owned());
    assert!(trim.contains("parked half messages in this range are deleted"), "{trim}");
}

#[test]
fn every_reader_reaches_the_end_of_a_topic_with_hidden_records() {
    let broker = Broker::spawn(&["group.initial.rebalance.delay.ms=0"]);
    broker.text("topic create t -p 2 -c delay.enable=true");
    broker.text("topic create copy");
    // Partition 0 has hidden batches at both ends and a partly hidden one between them. Partition 1 is all hidden.
    let hidden = "hidden\n".repeat(200);
    let mixed = ["a", "hidden", "b", "hidden"].map(|value| {
        let delay = if value == "hidden" { "3600000" } else { "0" };
        json!({ "value": value, "headers": [{ "key": "x-delay", "value": delay }] }).to_string() + "\n"
    });
    broker.ok(&words("produce t -p 0 --delay 1h"), &hidden);
    broker.ok(&words("produce t -p 0 --json-lines -z lz4"), &mixed.concat());
    broker.ok(&words("produce t -p 0 --half g"), &hidden);
    broker.ok(&words("produce t -p 1 --delay 1h"), &hidden);

    broker.text("queue create workers --topic t");
    for reader in [
        "consume t -e",
        "consume t -e --committed",
        "consume t -e -g g",
        "consume t -e --share-group workers",
        "search t",
    ] {
        assert_eq!(broker.text(&format!("{reader} -f %o:%v,")), "200:a,202:b,", "{reader}");
    }
    assert_eq!(broker.text("search t --newest-first -f %v"), "ba");
    assert_eq!(broker.text("consume t -e --from -10"), "");
    assert_eq!(broker.json("redrive --from t --to copy")["remaining"], 0);
    assert_eq!(broker.text("consume copy -e"), "a\nb\n");
    let groups = broker.json("group list");
    let lags: Vec<_> = groups.as_array().unwrap().iter().map(|group| group["lag"].as_i64()).collect();
    assert_eq!(lags, [Some(0); 3], "{groups}");
}
