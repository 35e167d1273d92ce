//! Nodes on one host never share a port.

use std::process::Stdio;
use std::time::{Duration, Instant};

use testkit::{Broker, KillOnDrop, eventually, free_port, run_to_exit, serve_command};

/// Starts a node that must fail because an address is in use, and returns its error output.
fn failed_start(settings: &[&str]) -> String {
    let data = tempfile::tempdir().unwrap();
    let output =
        run_to_exit(&mut serve_command(data.path(), &[settings, &["storage.volatile=true"]].concat()));
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && stderr.contains("the address is already in use"), "{stderr}");
    stderr
}

#[test]
fn recovering_node_keeps_its_address() {
    let faults = testkit::faults::Faults::none();
    let mut first = Broker::spawn_in(None, &faults.env(), &["cores=1"]);
    first.stop();
    faults.set(&["open */shard-0/ring-0.log BUSY=3000 times=1"]);
    first.relaunch(Duration::ZERO);
    first.await_log("metadata loaded");
    first.pause();
    failed_start(&[&format!("listeners=PLAINTEXT://{}", first.bootstrap())]);
    first.resume();
    first.wait_ready();
}

#[test]
fn node_that_waits_for_its_cluster_keeps_the_ports_of_all_protocols() {
    // Each free port begins a block of ten.
    let (port, other) = (free_port(), free_port());
    let protocols = ["PLAINTEXT", "AMQP", "MANAGEMENT", "MQTT", "STOMP", "ROCKETMQ"];
    let entry = |(name, port): (&str, u16)| format!("{name}://127.0.0.1:{port}");
    let entries: Vec<_> = protocols.into_iter().zip(port..).map(entry).collect();
    let cluster = format!("cluster=127.0.0.1:{port},127.0.0.1:{other}");
    let listeners = format!("listeners={}", entries.join(","));
    let waiting = Broker::launch(port, None, &[], &["cores=1", &cluster, &listeners]);
    waiting.await_log("waiting for");
    let with = |entry: &str| format!("listeners=PLAINTEXT://127.0.0.1:{other},{entry}");
    for (name, entry) in protocols.iter().zip(&entries).skip(1) {
        let error = failed_start(&[&with(entry)]);
        assert!(error.contains(&format!("for {name} in the setting listeners")), "{error}");
    }
    failed_start(&[&with(&format!("MQTT://:{}", port + 3)), "unrestricted.access=loopback"]);
    // A cluster node waits a minute for the port of a killed process, but not for that of a live one.
    let started = Instant::now();
    failed_start(&[&cluster, &with(&entries[1])]);
    assert!(started.elapsed() < Duration::from_secs(30));
}

#[test]
fn conflict_on_an_enabled_protocol_names_that_option() {
    // A loopback address of this process keeps the default port of MQTT free.
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let listeners = format!("listeners=PLAINTEXT://127.87.{high}.{low}:0");
    let first = Broker::launch(free_port(), None, &[], &["cores=1", "enable=mqtt", &listeners]);
    first.await_log("is ready on");
    let error = failed_start(&["enable=mqtt", &listeners]);
    assert!(error.contains(":1883") && error.contains("--enable opens fixed ports"), "{error}");
}

#[test]
fn only_one_of_simultaneous_nodes_gets_a_port() {
    let shared = free_port();
    let start = |_| {
        let (data, port) = (tempfile::tempdir().unwrap(), free_port());
        // No node ever listens on the shared port, because the second node of its cluster does not exist.
        let cluster = format!("cluster=127.0.0.1:{port},127.0.0.1:{}", port + 1);
        let listeners = format!("listeners=PLAINTEXT://127.0.0.1:{port},AMQP://127.0.0.1:{shared}");
        let mut command = serve_command(data.path(), &["storage.volatile=true", &cluster, &listeners]);
        (KillOnDrop(command.stderr(Stdio::null()).spawn().unwrap()), data)
    };
    let mut nodes = [0; 3].map(start);
    eventually("two of three nodes have failed", || {
        let statuses = nodes.iter_mut().filter_map(|(node, _)| node.0.try_wait().unwrap());
        statuses.filter(|status| status.code() == Some(1)).count() == 2
    });
}
