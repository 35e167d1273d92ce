//! Tests that records are stored where an operator expects them: on as many nodes as the cluster allows, and never on
//! the mount point of a missing disk.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;
use tempfile::TempDir;
use testkit::client::Client;
use testkit::{Broker, Cli, LONG_TIMEOUT, eventually_within, free_port, run_to_exit, serve_command};
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};

const STATE_DIRECTORY: &str = "STATE_DIRECTORY";

/// Returns the number of replicas of each partition, or nothing if the topic cannot be described.
fn replica_counts(cli: &Cli, topic: &str) -> Vec<usize> {
    let text = cli.attempt(&format!("topic describe {topic} --json")).unwrap_or_default();
    let description: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let partitions = description["partitions"].as_array().into_iter().flatten();
    partitions.map(|partition| partition["replicas"].as_array().unwrap().len()).collect()
}

fn await_replicas(cli: &Cli, topic: &str, counts: &[usize]) {
    eventually_within(LONG_TIMEOUT, &format!("{topic} has {counts:?} replicas"), || {
        replica_counts(cli, topic) == counts
    });
}

fn temp_dir() -> TempDir {
    tempfile::Builder::new().prefix("corelane-test-").tempdir().unwrap()
}

/// Returns the only file in a state directory.
fn marker_in(state_dir: &Path) -> PathBuf {
    let mut files: Vec<_> = fs::read_dir(state_dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(files.len(), 1, "{files:?}");
    files.remove(0)
}

#[test]
fn capped_replication_factor_grows_with_the_cluster_and_an_explicit_one_stays() {
    let (mut first, dir) = (Broker::spawn(&["cores=1"]), temp_dir());
    let cli = first.cli();
    cli.ok("topic create imported --replicas 1");
    let (file, export) = (dir.path().join("definitions.json"), cli.ok("backup export"));
    fs::write(&file, export.replace("\"replication_factor\":1", "\"replication_factor\":2")).unwrap();
    cli.ok("topic delete imported --yes");
    cli.ok(&format!("backup import {}", file.display()));
    for topic in ["default --partitions 2", "lowered", "explicit --replicas 1", "memory -c durability=memory"]
    {
        cli.ok(&format!("topic create {topic}"));
    }
    cli.ok("queue create jobs --type quorum");
    cli.ok_with_input("produce automatic", "early\n");
    assert_eq!(cli.json("status")["single_copy_topics"], 0, "a standalone node has nothing to report");
    first.stop();

    let second = Broker::launch_joining(&[&first], &[]);
    first.set(&format!("cluster={},{}", first.bootstrap(), second.bootstrap()));
    first.restart();
    second.wait_ready();
    await_replicas(&cli, "lowered", &[2]);
    cli.ok("cluster wait");
    let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(vec![1]) }];
    let topics = vec![ReassignableTopic { name: "lowered".into(), partitions }];
    let request = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
    let response = Client::connect(first.bootstrap()).call(0, &request);
    assert_eq!(response.responses[0].partitions[0].error_code, 0);
    await_replicas(&cli, "lowered", &[1]);

    let third = Broker::launch_joining(&[&second], &[]);
    third.wait_ready();
    await_replicas(&cli, "default", &[3, 3]);
    await_replicas(&cli, "automatic", &[3]);
    await_replicas(&cli, "jobs", &[3]);
    cli.ok("cluster wait");
    let counts = ["imported", "lowered", "explicit", "memory"].map(|topic| replica_counts(&cli, topic));
    assert_eq!(counts, [[2], [1], [1], [1]]);
    let status = cli.json("status");
    assert_eq!(status["single_copy_topics"], 2);
    assert_eq!(status["single_copy_topic_names"], json!(["explicit", "lowered"]));
    assert!(cli.ok("status").contains("2 topics with a single copy: explicit, lowered"));

    eventually_within(LONG_TIMEOUT, "all nodes vote", || !cli.ok("cluster status").contains("observer"));
    first.kill();
    eventually_within(LONG_TIMEOUT, "the record is read from another node", || {
        third.cli().attempt("consume automatic --exit").is_ok_and(|records| records == "early\n")
    });
}

#[test]
fn service_starts_neither_without_its_data_nor_with_other_data() {
    let (dir, state) = (temp_dir(), temp_dir());
    let [data, unmounted, hidden] = ["data", "unmounted", "hidden"].map(|name| dir.path().join(name));
    // The first state directory can itself be the mount point.
    let state_dirs = PathBuf::from(format!("{}:{}", data.display(), state.path().display()));
    let startup_error = || {
        let output = run_to_exit(serve_command(&data, &[]).env(STATE_DIRECTORY, &state_dirs));
        assert_eq!(output.status.code(), Some(1), "systemd must try again");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let mut broker = Broker::spawn_in(Some(&data), &[(STATE_DIRECTORY, &state_dirs)], &["cores=1"]);
    broker.cli().ok_with_input("produce orders", "monday\n");
    broker.kill();
    let marker = marker_in(state.path());

    fs::rename(&data, &unmounted).unwrap();
    let error = startup_error();
    assert!(error.contains("is mounted") && error.contains(marker.to_str().unwrap()), "{error}");
    assert!(!data.exists(), "nothing is written to the mount point");

    // A broker that is no service starts, and leaves a data directory behind.
    Broker::spawn_in(Some(&data), &[], &["cores=1"]).stop();
    let error = startup_error();
    assert!(error.contains("holds the data of cluster"), "{error}");

    fs::rename(&data, &hidden).unwrap();
    fs::rename(&unmounted, &data).unwrap();
    broker.restart();
    assert_eq!(broker.cli().ok("consume orders --exit"), "monday\n");

    // Both ways to start afresh protect the new data.
    for removes_marker in [true, false] {
        broker.kill();
        fs::remove_dir_all(&data).unwrap();
        assert!(startup_error().contains("is mounted"));
        if removes_marker {
            fs::remove_file(&marker).unwrap();
        } else {
            broker.set("storage.new=true");
        }
        broker.restart();
        assert_eq!(fs::read_to_string(&marker).unwrap().trim(), broker.cli().json("status")["cluster"]);
    }
}

#[test]
fn services_without_their_disks_form_no_new_cluster_and_one_disk_can_be_replaced() {
    let (state, mut ports) = (temp_dir(), [(); 3].map(|()| free_port()));
    ports.sort_unstable();
    let list = format!("cluster={}", ports.map(|port| format!("127.0.0.1:{port}")).join(","));
    let settings = [list.as_str(), "cores=1", "cluster.replace.lost.disk=true"];
    let mut nodes =
        ports.map(|port| Broker::launch(port, None, &[(STATE_DIRECTORY, state.path())], &settings));
    nodes.iter().for_each(Broker::wait_ready);
    let cli = nodes[0].cli();
    cli.ok_with_input("produce orders", "monday\n");
    cli.ok("cluster wait");

    let unmounted = |node: &Broker| node.data_dir().with_extension("unmounted");
    for node in &mut nodes {
        node.kill();
        fs::rename(node.data_dir(), unmounted(node)).unwrap();
    }
    for node in &mut nodes {
        node.relaunch(std::time::Duration::ZERO);
    }
    nodes[0].await_log("check that their disks are mounted");

    nodes.iter_mut().for_each(Broker::kill);
    for node in &nodes[..2] {
        fs::remove_dir_all(node.data_dir()).unwrap();
        fs::rename(unmounted(node), node.data_dir()).unwrap();
    }
    for node in &mut nodes {
        node.relaunch(std::time::Duration::ZERO);
    }
    nodes.iter().for_each(Broker::wait_ready);
    cli.ok("cluster wait");
    assert_eq!(cli.ok("consume orders --exit"), "monday\n");
}
