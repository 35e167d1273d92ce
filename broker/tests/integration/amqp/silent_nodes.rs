//! Questions to the whole cluster, above all while a node is silent but not fenced.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;

use serde_json::{Value, json};
use testkit::{Cli, eventually, free_port};
use wire::amqp::method::{BasicConsume, QueueDeclare};
use wire_amqp10::{
    AMQP_HEADER, Close, Frame, Open, Performative, SASL_HEADER, SaslInit, condition, put_frame,
};

use super::{GUEST, Node, connect};

/// Keeps a paused node from being fenced during a test.
const NO_FENCING: &str = "broker.session.timeout.ms=120000";

/// An AMQP 1.0 connection.
#[derive(Debug)]
struct JmsClient(TcpStream);

#[test]
fn management_api_gives_no_partial_answer_as_complete() {
    let [first, second, third] = start_cluster(&[NO_FENCING]);
    let (mut near, mut far) = (first.guest(), third.guest());
    for (channel, queue) in [(&mut near, "near"), (&mut far, "far")] {
        channel.call(QueueDeclare { queue: queue.into(), auto_delete: true, ..Default::default() }).unwrap();
        channel.publish("amq.direct", "nowhere", b"counted").unwrap();
    }
    eventually("both queues", || {
        [&first, &second, &third].iter().all(|node| get(node, "queues").1[1].is_object())
    });
    far.call(BasicConsume { queue: "near".into(), ..Default::default() }).unwrap();
    let (_, connections) = get(&first, "connections");
    let name_on = |node: &str| {
        let found = connections.as_array().unwrap().iter().find(|it| it["node"] == node).unwrap();
        format!("connections/{}", found["name"].as_str().unwrap().replace(' ', "%20").replace('>', "%3E"))
    };
    assert!(get(&first, "exchanges/%2F/amq.direct").1["message_stats"].is_object());
    third.broker.pause();

    let refused = [
        "connections",
        "channels",
        "consumers",
        "overview",
        "connections/username/guest",
        "health/checks/alarms",
        &name_on("corelane@node3"),
    ];
    let marked = [
        ("exchanges/%2F/amq.direct", "message_stats"),
        ("vhosts/%2F", "messages"),
        ("queues/%2F/far", "messages"),
        ("queues/%2F/near", "consumer_details"),
    ];
    // Each request waits for the silent node, so they go to both of the others at once.
    let nodes = [&first, &second];
    thread::scope(|scope| {
        for (index, path) in refused.into_iter().enumerate() {
            scope.spawn(move || {
                let (status, body) = get(nodes[index % 2], path);
                assert_eq!(status, 503, "{path}: {body}");
                assert!(
                    body["reason"].as_str().unwrap().contains("Node 3 did not respond"),
                    "{path}: {body}"
                );
            });
        }
        for (index, (path, unknown)) in marked.into_iter().enumerate() {
            scope.spawn(move || {
                let (status, body) = get(nodes[index % 2], path);
                assert_eq!(
                    (status, &body["missing_nodes"], body.get(unknown)),
                    (200, &json!([3]), None),
                    "{path}"
                );
            });
        }
        assert_eq!(get(&first, &name_on("corelane@node1")).0, 200);
    });
}

#[test]
fn planned_restart_fails_no_request_to_the_other_nodes() {
    let [first, _second, mut third] = start_cluster(&[]);
    for _ in 0..3 {
        thread::scope(|scope| {
            let stopping = scope.spawn(|| third.broker.stop());
            while !stopping.is_finished() {
                let (status, body) = get(&first, "overview");
                assert_eq!(status, 200, "{body}");
            }
        });
        assert_eq!(get(&first, "overview").0, 200);
        third.broker.restart();
    }
}

#[test]
fn closing_the_connections_of_a_user_fails_while_a_node_is_silent() {
    let [first, _second, third] = start_cluster(&[NO_FENCING]);
    let (mut near, _far) = (first.guest(), third.guest());
    third.broker.pause();
    let url = format!("http://127.0.0.1:{}/api/connections/username/guest", first.management_port);
    let agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().new_agent();
    assert_eq!(agent.delete(url).header("authorization", GUEST).call().unwrap().status(), 503);
    assert_eq!(near.receive().err(), Some(320));
}

#[test]
fn commands_name_a_silent_node() {
    let [first, _second, third] = start_cluster(&[NO_FENCING]);
    let mut far = third.guest();
    far.call(QueueDeclare { queue: "far".into(), auto_delete: true, ..Default::default() }).unwrap();
    eventually("the queue", || get(&first, "queues/%2F/far").0 == 200);
    third.broker.pause();
    let commands: [&[&str]; 4] = [
        &["connection", "list"],
        &["amqp", "exchange", "list"],
        &["amqp", "vhost", "list"],
        &["amqp", "exchange", "describe", "amq.direct"],
    ];
    thread::scope(|scope| {
        for command in commands {
            let cli = first.broker.cli();
            scope.spawn(move || {
                let output = cli.run(command, "");
                let notes = String::from_utf8_lossy(&output.stderr);
                assert!(
                    output.status.success() && notes.contains("node 3 did not respond"),
                    "{command:?}: {notes}"
                );
            });
        }
    });
}

#[test]
fn fenced_node_is_not_missing() {
    let [first, _second, third] = start_cluster(&[]);
    let _holder = JmsClient::open(&third, "billing").unwrap();
    third.broker.pause();
    // The claim waits until the node is fenced.
    let _successor = JmsClient::open(&first, "billing").unwrap();
    let (status, connections) = get(&first, "connections");
    assert_eq!((status, connections.as_array().map(Vec::len)), (200, Some(1)), "{connections}");
}

#[test]
fn client_id_is_refused_while_a_node_is_silent() {
    let [first, _second, third] = start_cluster(&[NO_FENCING]);
    let _holder = JmsClient::open(&third, "billing").unwrap();
    third.broker.pause();
    let (refusal, reason) = JmsClient::open(&first, "billing").unwrap_err();
    assert_eq!(refusal, condition::CONNECTION_FORCED);
    assert!(reason.contains("node 3 did not respond"), "{reason}");
    JmsClient::open(&first, "ID:0b6f3e0c-5d0a-4c53-9f43-7a1d2b8e6c11:1").unwrap();
    third.broker.resume();
    assert_eq!(JmsClient::open(&first, "billing").unwrap_err().0, condition::INVALID_FIELD);
}

#[test]
fn client_ids_are_unique_at_each_cluster_version() {
    for settings in [&[][..], &["cluster.version.max=27"]] {
        let nodes = start_cluster(settings);
        for (number, home) in nodes.iter().cycle().take(9).enumerate() {
            let id = format!("client-{number}");
            let holder = JmsClient::open(home, &id).unwrap();
            for node in &nodes {
                assert_eq!(JmsClient::open(node, &id).unwrap_err().0, condition::INVALID_FIELD, "{id}");
            }
            holder.close();
            JmsClient::open(&nodes[number / 3], &id).unwrap().close();
        }
    }
}

#[test]
fn pages_list_each_connection_once_at_each_cluster_version() {
    for settings in [&[][..], &["cluster.version.max=27"]] {
        let nodes = start_cluster(settings);
        // A page has 200 connections, so the first ends within the second node.
        let clients: Vec<_> = nodes.iter().cycle().take(390).map(Node::guest).collect();
        let rows = nodes[0].broker.cli().json("connection list --protocol amqp");
        let ids: Vec<_> = rows.as_array().unwrap().iter().map(|row| row["id"].as_str().unwrap()).collect();
        assert_eq!([ids.len(), BTreeSet::from_iter(&ids).len()], [clients.len(); 2]);
    }
}

impl JmsClient {
    /// Connects with a unique container ID, or returns the condition and the description of the refusal.
    fn open(node: &Node, id: &str) -> Result<Self, (String, String)> {
        let mut client = Self(connect(node.amqp_port));
        client.exchange_header(&SASL_HEADER[..]);
        client.receive();
        let initial_response = Some("\0guest\0guest".into());
        client.call(&Performative::SaslInit(SaslInit {
            mechanism: "PLAIN".into(),
            initial_response,
            hostname: None,
        }));
        client.exchange_header(&AMQP_HEADER[..]);
        let desired_capabilities = vec!["sole-connection-for-container".into()];
        let open = Open { container_id: id.into(), desired_capabilities, ..Open::default() };
        let Performative::Open(response) = client.call(&Performative::Open(Box::new(open))) else {
            panic!("the broker did not send open");
        };
        if response.properties.to_table().get("amqp:connection-establishment-failed").is_none() {
            return Ok(client);
        }
        let Performative::Close(Close { error: Some(error) }) = client.receive() else {
            panic!("the broker did not explain its refusal");
        };
        Err((error.condition.to_string(), error.description.unwrap_or_default().to_string()))
    }

    fn close(mut self) {
        assert!(matches!(self.call(&Performative::Close(Close::default())), Performative::Close(_)));
    }

    fn exchange_header(&mut self, header: &[u8]) {
        self.0.write_all(header).unwrap();
        self.0.read_exact(&mut [0; 8]).unwrap();
    }

    fn call(&mut self, body: &Performative) -> Performative {
        let mut frame = Vec::new();
        put_frame(&mut frame, 0, body, 0);
        self.0.write_all(&frame).unwrap();
        self.receive()
    }

    fn receive(&mut self) -> Performative {
        let mut size = [0; 4];
        self.0.read_exact(&mut size).unwrap();
        let mut frame = size.to_vec();
        frame.resize(u32::from_be_bytes(size) as usize, 0);
        self.0.read_exact(&mut frame[size.len()..]).unwrap();
        Frame::decode(frame.into()).unwrap().body.unwrap_or_else(|| self.receive())
    }
}

#[test]
fn figures_of_a_node_without_a_quorum_are_marked() {
    let [first, mut second, mut third] = start_cluster(&[]);
    let cli = Cli::new(first.broker.bootstrap());
    cli.ok("queue create jobs");
    assert_eq!(get(&first, "queues/%2F/jobs").1["stale"], Value::Null);
    second.broker.kill();
    third.broker.kill();
    eventually("the mark", || get(&first, "queues/%2F/jobs?disable_stats=true").1["stale"] == true);
    let output = cli.run(&["queue", "list", "--protocol", "amqp", "--json"], "");
    let (rows, notes): (Value, _) =
        (serde_json::from_slice(&output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
    assert_eq!((&rows[0]["state"], &rows[0]["ready"]), (&json!("unknown"), &Value::Null), "{notes}");
    assert!(notes.contains("no controller"), "{notes}");
}

/// Starts nodes with two, three and four shards, and waits until each knows the others as live.
fn start_cluster(settings: &[&str]) -> [Node; 3] {
    let mut ports = [(); 3].map(|()| free_port());
    ports.sort_unstable();
    let cluster = format!("cluster={}", ports.map(|port| format!("127.0.0.1:{port}")).join(","));
    let nodes = std::array::from_fn(|index| {
        let cores = format!("cores={}", index + 2);
        Node::launch(ports[index], &[&[cluster.as_str(), &cores], settings].concat())
    });
    for node in &nodes {
        node.broker.wait_ready();
    }
    let sees_all = |node| (0..3).all(|index| get(node, "nodes").1[index]["running"] == true);
    eventually("three live nodes", || nodes.iter().all(sees_all));
    nodes
}

fn get(node: &Node, path: &str) -> (u16, Value) {
    node.request(GUEST, path, None)
}
