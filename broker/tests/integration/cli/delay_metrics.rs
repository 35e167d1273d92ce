//! The metrics of delayed records, half messages, deduplication and filtered reads, for records from the CLI.

use testkit::{Broker, eventually, metrics};

use super::Client as _;
use super::queues::{Shell as _, words};

/// Returns the value of a topic's series, or `None` if the node does not export it.
fn topic_value(broker: &Broker, name: &str, topic: &str) -> Option<f64> {
    let prefix = format!("corelane_{name}{{topic=\"{topic}\"}} ");
    metrics::get(broker, "/metrics").1.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
}

fn total(broker: &Broker, name: &str) -> u64 {
    metrics::sum(broker, &format!("corelane_{name}")) as u64
}

#[test]
fn counters_and_gauges_follow_the_records() {
    let broker = Broker::spawn(&[]);
    broker.text("topic create t -p 2 -c delay.enable=true -c dedup.window.ms=1h");
    broker.text("topic create plain");
    let produce = |options: &str, lines| broker.ok(&words(&format!("produce {options}")), lines);
    produce("t -p 0 --delay 1h", "0\n1\n2\n");
    produce("t -p 0 --half g", "3\n4\n5\n");
    for command in ["x-timer-cancel=0", "x-timer-cancel=0", "x-half-commit=3", "x-half-rollback=4"] {
        produce(&format!("t -p 0 -H {command}"), "\n");
    }
    produce("t -p 0 --delay 1ms", "soon");
    produce("t -p 1 --delay 1h -H x-msg-id=m", "first\nduplicate\nduplicate\n");
    assert!(!broker.run(&words("produce t -H x-delay=soon"), "x").status.success());
    assert!(!broker.run(&words("produce plain -H x-delay=5000"), "x").status.success());
    broker.text("consume t -n 2");
    eventually("the gauges are measured", || {
        topic_value(&broker, "timers_pending", "t") == Some(3.0)
            && topic_value(&broker, "half_undecided_messages", "t") == Some(1.0)
            && topic_value(&broker, "half_oldest_undecided_age_seconds", "t") > Some(0.0)
    });
    let expected = [
        ("timers_scheduled_total", 6),
        ("timers_delivered_total", 2),
        ("invalid_header_batches_total", 2),
        ("dedup_message_ids", 1),
    ];
    assert_eq!(expected.map(|(name, _)| (name, total(&broker, name))), expected);
    assert_eq!(
        ["canceled", "duplicate", "overtaken"].map(|reason| metrics::discarded(&broker, reason)),
        [2, 2, 0]
    );
    assert_eq!(topic_value(&broker, "timers_pending", "plain"), None);
    assert_eq!(topic_value(&broker, "timers_lag_seconds", "t"), Some(0.0));
    assert_eq!(topic_value(&broker, "timers_pinned_bytes", "t"), Some(0.0));

    broker.text("topic alter t -c retention.ms=1");
    eventually("segments are pinned", || topic_value(&broker, "timers_pinned_bytes", "t") > Some(0.0));
    broker.text("topic trim t --before end -y");
    eventually("the trimmed records are counted", || metrics::discarded(&broker, "overtaken") == 4);
    eventually("filtered reads are counted", || {
        let returned = total(&broker, "filtered_read_returned_bytes_total");
        returned > 0 && returned < total(&broker, "filtered_read_scanned_bytes_total")
    });
}

#[test]
fn only_the_leader_reports_timers_and_their_lag() {
    let mut nodes = Broker::launch_cluster::<3>(|_| Vec::new());
    nodes.iter().for_each(Broker::wait_ready);
    nodes[0].text("topic create t -p 1 -r 3 -c delay.enable=true");
    nodes[0].ok(&words("produce t --delay 1h"), "a\nb\n");
    let reports = |node: &Broker| topic_value(node, "timers_pending", "t");
    eventually("one node reports the timers", || nodes.iter().filter_map(reports).eq([2.0]));
    let leader = nodes.iter().position(|node| reports(node).is_some()).unwrap();

    // Without a follower, the partition cannot deliver the record that becomes due.
    let follower = (leader + 1) % 3;
    nodes[leader].text("topic alter t -c min.insync.replicas=3");
    nodes[leader].ok(&words("produce t --delay 2s"), "late");
    nodes[follower].kill();
    let lag = |nodes: &[Broker]| topic_value(&nodes[leader], "timers_lag_seconds", "t");
    eventually("the record is late", || lag(&nodes) > Some(0.5));
    nodes[leader].text("topic alter t -c min.insync.replicas=2");
    assert_eq!(nodes[leader].text("consume t -n 1"), "late\n");
    eventually("the lag is gone", || lag(&nodes) == Some(0.0));
}
