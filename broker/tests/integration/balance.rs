//! `corelane cluster balance` with the sizes and rates that real nodes report.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use testkit::{Cli, Cluster, LONG_TIMEOUT, eventually_within};

const RECORDS: usize = 80;
const RECORD_BYTES: usize = 100_000;
const PARTITION_BYTES: u64 = (RECORDS * RECORD_BYTES) as u64;

/// Returns one number from each of `rows`.
fn column(rows: &Value, key: &str) -> Vec<u64> {
    rows.as_array().unwrap().iter().map(|row| row[key].as_u64().unwrap()).collect()
}

/// Returns the partitions of `topic` that node 1 leads.
fn led_by_first_node(cli: &Cli, topic: &str) -> Vec<usize> {
    let leaders = column(&cli.json(&format!("topic describe {topic}"))["partitions"], "leader");
    (0..leaders.len()).filter(|index| leaders[*index] == 1).collect()
}

fn produce(cli: &Cli, topic: &str, partition: usize, records: usize) {
    let input = ("x".repeat(RECORD_BYTES) + "\n").repeat(records);
    cli.ok_with_input(&format!("produce {topic} --partition {partition}"), &input);
}

/// Runs `cluster balance`, and returns its reassignments and its summary.
fn balance(cli: &Cli, options: &str) -> (Vec<Value>, Value) {
    let mut lines = cli.json_lines(&format!("cluster balance {options}"));
    let summary = lines.split_off(lines.len() - 2).remove(0);
    (lines, summary)
}

#[test]
fn balance_spreads_stored_bytes_by_copying_and_traffic_by_changing_leaders() {
    let cluster = Cluster::start(3, &[]);
    let cli = cluster.cli();
    cli.ok("cluster wait --nodes 3");
    cli.ok("topic create stored --partitions 9 --replicas 1");
    for partition in led_by_first_node(&cli, "stored") {
        produce(&cli, "stored", partition, RECORDS);
    }
    let in_partitions = |rows: &Value, key: &str| -> Vec<u64> {
        column(rows, key).iter().map(|bytes| bytes / PARTITION_BYTES).collect()
    };
    // The burst of writes is traffic too, until the nodes have updated their rates.
    let await_idle = || {
        eventually_within(LONG_TIMEOUT, "the topic is idle", || {
            column(&cli.json("topic describe stored")["partitions"], "in_byte_rate") == [0; 9]
        });
    };
    await_idle();

    let text = cli.ok("cluster balance --dry-run");
    assert_eq!(text.matches("7.6 MiB to copy\n").count(), 2, "{text}");
    assert!(text.contains("NEW-STORED") && text.ends_with("with 15.3 MiB to copy\n"), "{text}");
    let (_, summary) = balance(&cli, "");
    assert_eq!(in_partitions(&summary["nodes"], "stored_bytes"), [3, 0, 0]);
    assert_eq!(in_partitions(&summary["nodes"], "new_stored_bytes"), [1, 1, 1]);
    assert_eq!(in_partitions(&summary["nodes"], "copy_bytes"), [0, 1, 1]);
    assert_eq!(column(&summary["nodes"], "new_replicas"), column(&summary["nodes"], "replicas"));
    assert_eq!(summary["notes"], Value::Array(Vec::new()));
    let (reassignments, summary) = balance(&cli, "--dry-run");
    assert_eq!((reassignments, in_partitions(&summary["nodes"], "stored_bytes")), (vec![], vec![1, 1, 1]));
    assert_eq!(cli.ok("consume stored --from beginning --exit").lines().count(), 3 * RECORDS);

    cli.ok("topic delete stored");
    cli.ok("topic create busy --partitions 9 --replicas 3");
    let busy = led_by_first_node(&cli, "busy");
    thread::scope(|scope| {
        // The producer stops when the sender is dropped, also after a failed assertion.
        let (_running, stopped) = mpsc::channel::<()>();
        let (cli, busy) = (&cli, &busy);
        scope.spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(200)) == Err(RecvTimeoutError::Timeout) {
                for partition in busy {
                    produce(cli, "busy", *partition, 4);
                }
            }
        });
        eventually_within(LONG_TIMEOUT, "the leaders of the busy partitions are spread", || {
            assert_eq!(balance(cli, "").1["copy_bytes"], 0);
            let leaders = column(&cli.json("topic describe busy")["partitions"], "leader");
            (1..=3).all(|node| busy.iter().any(|partition| leaders[*partition] == node))
        });
        assert_eq!(balance(cli, "--dry-run").0, Vec::<Value>::new());
    });
}
