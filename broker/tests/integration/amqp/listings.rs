//! Pages and sums of more queues than are asked one by one.

use serde_json::{Value, json};
use testkit::{Cli, eventually, metrics};
use wire::amqp::method::{BasicConsume, QueueDeclare, QueueDelete};

use super::{GUEST, Node};

#[test]
fn pages_and_sums_follow_every_change() {
    let node = Node::start(&["cores=2"]);
    let get = |path: &str| node.request(GUEST, path, None).1;
    let totals = || {
        let overview = get("overview");
        assert_eq!(overview["queue_totals"]["unavailable_queues"], Value::Null);
        [&overview["queue_totals"]["messages"], &overview["object_totals"]["consumers"]].map(Value::as_u64)
    };
    let mut channel = node.guest();
    channel.declare("stored", wire::amqp::Table::default()).unwrap();
    for index in 0..110 {
        let queue = format!("q{index:03}").as_str().into();
        channel.call(QueueDeclare { queue, auto_delete: true, ..Default::default() }).unwrap();
    }
    for queue in ["stored", "stored", "q007", "q008"] {
        channel.publish("", queue, b"body").unwrap();
    }
    assert_eq!(totals(), [Some(4), Some(0)]);

    let page = get("queues?page=2&page_size=4&columns=name,messages");
    assert_eq!((&page["total_count"], &page["page_count"]), (&json!(111), &json!(28)));
    assert_eq!(page["items"][3], json!({ "name": "q007", "messages": 1 }));
    assert_eq!(get("queues?page=1&page_size=1&sort_reverse=true")["items"][0]["name"], "stored");
    assert_eq!(get("queues?page=1&page_size=1&sort=messages&sort_reverse=true")["items"][0]["messages"], 2);
    assert_eq!(get("bindings?page=56&page_size=2")["item_count"], 1);
    let rows = Cli::new(node.broker.bootstrap()).json("queue list --sort ready --reverse");
    assert_eq!([&rows[0]["queue"], &rows[1]["queue"]], ["stored", "q007"]);
    for (arguments, expected) in [("q107 --count 2", ["q108", "q109"]), ("q108", ["q109", "stored"])] {
        let rows = Cli::new(node.broker.bootstrap()).json(&format!("queue list --after {arguments}"));
        assert_eq!(
            rows.as_array().unwrap().iter().map(|row| row["queue"].clone()).collect::<Vec<_>>(),
            expected
        );
    }

    channel.get("stored").unwrap();
    channel.call(QueueDelete { queue: "q008".into(), ..Default::default() }).unwrap();
    channel.call(BasicConsume { queue: "q050".into(), ..Default::default() }).unwrap();
    eventually("the new totals", || totals() == [Some(2), Some(1)]);
    assert_eq!(get("vhosts/%2F")["messages"], 2);
    assert_eq!(get("consumers?columns=queue.name"), json!([{ "queue": { "name": "q050" } }]));
    // The metric is absent until the first periodic pass.
    let name = "corelane_amqp_queue_ready_messages";
    eventually("the metrics", || {
        metrics::get(&node.broker, "/metrics").1.lines().any(|line| line.starts_with(name))
            && metrics::sum(&node.broker, name) as u64 == 2
    });
}
