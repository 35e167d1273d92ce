//! Tests `corelane connection top` and its metrics, and the warnings about quotas that do not apply.

use serde_json::Value;
use testkit::{Broker, Cluster, eventually, metrics};

use super::Client;

#[test]
fn load_of_closed_and_throttled_clients_is_ranked_over_all_nodes() {
    let mut cluster = Cluster::secure(3, &["metrics.client.series.max=2"]);
    let cli = cluster.nodes[0].cli();
    cli.ok("topic create orders -p 1");
    cli.ok("quota set --client-id slow --produce 1000");
    cli.ok_with_input("produce orders", "a\n");
    let leader = cli.json("topic describe orders")["partitions"][0]["leader"].as_u64().unwrap();
    // This connection is silent for the rest of the test, but its pause continues.
    let mut slow = Client::new(&cluster.nodes[leader as usize - 1], "slow");
    assert!(slow.produce("orders", 60_000).as_secs() >= 20);

    let is_throttled = |row: &Value| row["throttled_percent"].as_u64() > Some(0);
    let mut rows = Value::Null;
    eventually("a client that reconnects for each request is the heaviest", || {
        for node in &cluster.nodes {
            // Only the leader accepts the batch, but each node receives it.
            Client::new(node, "cron").call(9, &super::produce_request("orders", 200_000, -1));
        }
        rows = cli.json("connection top");
        rows[0]["client_id"] == "cron" && rows.as_array().unwrap().iter().any(is_throttled)
    });
    let rate = |key: &str| rows[0][key].as_u64().unwrap();
    assert!(rate("in_byte_rate") > 100 * rate("out_byte_rate") && rate("out_byte_rate") > 0, "{rows}");
    assert_eq!((rate("throttled_percent"), &rows[0]["user"]), (0, &"ANONYMOUS".into()));
    assert_eq!(cli.json("connection top --sort throttled -n 1")[0]["client_id"], "slow");
    assert_eq!(cli.json("connection top SLO --by user")[0]["connections"], 1);
    assert!(is_throttled(&cli.json("connection list slow")[0]));
    let series = |name: &str| metrics::samples(&cluster.nodes[leader as usize - 1], name);
    let throttles = series("corelane_top_client_throttle_seconds_total");
    assert!(
        matches!(&throttles[..], [(labels, _)] if labels.contains(r#"client_id="slow""#)),
        "{throttles:?}"
    );
    eventually("the metrics have the heaviest client", || {
        let totals = series("corelane_top_client_bytes_total");
        assert_eq!(totals.len(), 4, "two clients have two directions each: {totals:?}");
        totals.iter().any(|(labels, bytes)| labels.contains(r#"client_id="cron""#) && *bytes > 200_000.0)
    });

    let alice = cluster.cli_as("alice");
    assert!(alice.fails("connection top").contains("authorization failed"));
    cluster.nodes[2].kill();
    let notes = String::from_utf8(cli.run(&["connection", "top"], "").stderr).unwrap();
    assert!(notes.contains("node 3 did not respond, so the rates are incomplete"), "{notes}");
}

#[test]
fn quota_that_another_overrides_is_set_with_a_warning() {
    let broker = Broker::spawn(&[]);
    let notes = |options: &str| {
        let words: Vec<_> = ["quota", "set", "--force"].into_iter().chain(options.split(' ')).collect();
        let output = broker.cli().run(&words, "");
        assert!(output.status.success(), "{options}");
        String::from_utf8(output.stderr).unwrap()
    };
    let remedy = "corelane quota set --user shop --client-id importer --produce 50000";
    for (options, expected) in [
        ("--user shop --produce 2MB/s", ""),
        ("--client-id importer --consume 1MB/s", ""),
        ("--client-id * --produce 1MB/s", ""),
        ("--client-id importer --produce 50KB/s", remedy),
        ("--user shop --produce 3MB/s", remedy),
        ("--user shop --client-id importer --produce 50KB/s", ""),
        ("--client-id importer --produce 60KB/s", ""),
        ("--user shop --client-id * --produce 1MB/s", "of user 'shop' never applies"),
        ("--user * --consume 5MB/s", "consumer_byte_rate of client ID 'importer' never applies"),
    ] {
        let notes = notes(options);
        assert!(notes.contains(expected) && notes.is_empty() == expected.is_empty(), "{options}: {notes}");
    }
}
