//! Copies of a cluster that share its bucket: clones, restored directories and recovered metadata.

use std::path::Path;
use std::process::Command;

use testkit::tiering::{
    FAST, TIERED, assert_records, let_tiering_run, objects, produce, start_tiered, status, wait_for,
    wait_for_nodes,
};
use testkit::{Broker, Bucket, Cli, Cluster, LONG_TIMEOUT, eventually_within, free_port};

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
}

/// Stops the nodes, calls `change` with each data directory and a path next to it, and starts them again.
fn while_stopped(cluster: &mut Cluster, change: impl Fn(&Path, &Path)) {
    cluster.kill_all();
    for node in &cluster.nodes {
        change(&node.data_dir(), &node.data_dir().with_extension("aside"));
    }
    cluster.restart_all();
}

fn move_back(data: &Path, aside: &Path) {
    std::fs::remove_dir_all(data).unwrap();
    std::fs::rename(aside, data).unwrap();
}

fn assert_cannot_change(cli: &Cli, nodes: usize, bucket: &Bucket) {
    let before = objects(bucket, "data");
    wait_for_nodes(cli, nodes, "fenced");
    cli.wait_for_problem("corelane remote status");
    produce(cli, "t", 100..110);
    assert_records(cli, "t", (0..30).chain(100..110));
    cli.ok("topic delete t");
    let_tiering_run();
    assert_eq!(objects(bucket, "data"), before);
}

#[test]
fn clone_of_a_stopped_cluster_cannot_delete_its_objects() {
    let bucket = Bucket::new();
    let (mut cluster, cli) = start_tiered(3, &bucket);
    wait_for_nodes(&cli, 3, "ok");
    // The clone has the same paths and addresses, and the latest claim.
    while_stopped(&mut cluster, |data, aside| {
        std::fs::rename(data, aside).unwrap();
        copy(aside, data);
    });
    assert_cannot_change(&cli, 3, &bucket);
    while_stopped(&mut cluster, move_back);
    produce(&cli, "t", 30..40);
    wait_for(&cli, "t", "local_start", 40);
    assert_records(&cli, "t", 0..40);
}

fn start_elsewhere(data: &Path, bucket: &Bucket) -> (Broker, Cli) {
    let [enable, url] = bucket.settings();
    let settings = [&FAST[..], &[&enable, &url, "cores=1", "commit.log.bytes=8388608"]].concat();
    let node = Broker::launch(free_port(), Some(data), &[], &settings);
    node.wait_ready();
    let cli = Cli::new(node.bootstrap());
    (node, cli)
}

#[test]
fn block_level_clone_at_another_address_is_fenced() {
    let bucket = Bucket::new();
    let (mut cluster, _) = start_tiered(1, &bucket);
    cluster.kill_all();
    let (_clone, cli) = start_elsewhere(&cluster.nodes[0].data_dir(), &bucket);
    assert_cannot_change(&cli, 1, &bucket);
}

#[test]
fn adoption_fences_the_running_original_and_discards_no_local_records() {
    let bucket = Bucket::new();
    let (mut cluster, original) = start_tiered(1, &bucket);
    original.ok("topic create behind ahead conflict -c remote.storage.enable=true");
    for topic in ["behind", "ahead", "conflict"] {
        produce(&original, topic, 0..10);
        wait_for(&original, topic, "claimed_end", 10);
    }
    // The log then starts in the middle of a batch that was never uploaded.
    produce(&original, "conflict", 10..12);
    original.ok("topic trim conflict --before 11 --yes");
    while_stopped(&mut cluster, copy);
    for (topic, numbers) in [("t", 30..50), ("behind", 10..50), ("conflict", 12..50)] {
        produce(&original, topic, numbers);
        wait_for(&original, topic, "claimed_end", 50);
    }
    let (_restored, cli) = start_elsewhere(&cluster.nodes[0].data_dir().with_extension("aside"), &bucket);
    for (topic, numbers) in [("t", 100..130), ("ahead", 10..20), ("conflict", 100..105)] {
        produce(&cli, topic, numbers);
    }
    assert!(cli.fails("remote adopt --yes").contains("Neither version was changed"));
    wait_for_nodes(&original, 1, "fenced: another copy");
    let_tiering_run();
    produce(&cli, "behind", 50..60);
    assert_records(&cli, "behind", 0..60);
    assert_records(&cli, "ahead", 0..20);
    assert_records(&cli, "conflict", (11..12).chain(100..105));
    assert_records(&original, "t", 0..50);
    assert!(status(&cli, "t")["problem"].as_str().unwrap().starts_with("conflict"));

    assert!(cli.fails("remote adopt --yes --keep bucket").contains("cannot be replaced"));
    assert_records(&cli, "conflict", 11..50);
    assert!(String::from_utf8_lossy(&std::fs::read(&objects(&bucket, "log")[0]).unwrap()).contains("104..."));
    cli.ok("remote adopt --yes --keep local");
    wait_for(&cli, "t", "local_start", 60);
    let_tiering_run();
    assert_records(&cli, "t", (0..30).chain(100..130));
    cli.ok("remote check --full");
}

#[test]
fn adoption_replays_the_pointers_that_cluster_recover_rolled_back() {
    let bucket = Bucket::new();
    let (mut cluster, cli) = start_tiered(3, &bucket);
    cli.ok("topic create later");
    cluster.nodes[2].kill();
    cli.ok(&format!("topic alter later {TIERED}"));
    for (topic, numbers) in [("t", 30..40), ("later", 0..40)] {
        produce(&cli, topic, numbers);
        wait_for(&cli, topic, "claimed_end", 40);
    }
    cluster.nodes[..2].iter_mut().for_each(Broker::kill);
    cli.ok(&format!("cluster recover --data {} --lost 1,2 --yes", cluster.nodes[2].data_dir().display()));
    cluster.nodes[2].restart();
    wait_for_nodes(&cli, 1, "fenced: the metadata was recovered");
    for topic in ["t", "later"] {
        cli.ok(&format!("topic alter {topic} -c min.insync.replicas=1"));
    }
    cli.ok("remote adopt --yes");
    produce(&cli, "t", 40..50);
    wait_for(&cli, "t", "local_start", 50);
    assert_records(&cli, "t", 0..50);
    assert_records(&cli, "later", 0..40);
}

#[test]
fn adoption_keeps_a_log_that_starts_inside_an_object_or_that_the_other_copy_trimmed() {
    let bucket = Bucket::new();
    let mut cluster = Cluster::with_bucket(1, &bucket, &FAST[1..]);
    let cli = cluster.cli();
    cli.ok("topic create t trimmed -c segment.bytes=1048576");
    for (topic, local_bytes) in [("t", 1), ("trimmed", -2)] {
        produce(&cli, topic, 0..8000);
        cli.ok(&format!(
            "topic alter {topic} -c remote.storage.enable=true -c local.retention.bytes={local_bytes}"
        ));
        wait_for(&cli, topic, "claimed_end", 8000);
    }
    eventually_within(LONG_TIMEOUT, "a segment is deleted", || {
        status(&cli, "t")["local_start"].as_i64() > Some(0)
    });
    while_stopped(&mut cluster, copy);
    cli.ok("topic trim trimmed --before 100 --yes");
    for topic in ["t", "trimmed"] {
        produce(&cli, topic, 8000..8010);
        cli.ok(&format!("topic alter {topic} {TIERED}"));
        wait_for(&cli, topic, "claimed_end", 8010);
    }
    while_stopped(&mut cluster, move_back);
    produce(&cli, "t", 9000..9005);
    cli.fails("remote adopt --yes");
    assert_eq!(cli.json("remote status")["conflicts"], 2);
    cli.ok("remote adopt --yes --keep local");
    cli.ok(&format!("topic alter t {TIERED}"));
    wait_for(&cli, "t", "local_start", 8005);
    assert_records(&cli, "t", (0..8000).chain(9000..9005));
    assert_records(&cli, "trimmed", 0..8000);
}

#[test]
fn adoption_recovers_added_partitions_and_reports_deleted_topics() {
    let bucket = Bucket::new();
    let (mut cluster, cli) = start_tiered(1, &bucket);
    cli.ok(&format!("topic create grown {TIERED}"));
    let data = cluster.nodes[0].data_dir().display().to_string();
    let backup = cli.run(&["backup", "create", &format!("{data}.backup"), "--data", &data], "");
    assert!(String::from_utf8_lossy(&backup.stderr).contains("lacks the records in tiered storage"));
    while_stopped(&mut cluster, copy);
    cli.ok("topic delete t");
    eventually_within(LONG_TIMEOUT, "the objects are deleted", || objects(&bucket, "manifest").is_empty());
    cli.ok("topic add-partitions grown 1");
    produce(&cli, "grown --partition 1", 0..10);
    eventually_within(LONG_TIMEOUT, "the records are claimed", || {
        cli.json("remote status grown")["partitions"][1]["claimed_end"] == 10
    });
    while_stopped(&mut cluster, move_back);
    assert!(cli.fails("remote adopt --yes").contains("corelane topic add-partitions grown 1"));
    assert_eq!(status(&cli, "t")["start"], 0);
    cli.ok("remote adopt --yes --keep local");
    assert_eq!(status(&cli, "t")["start"], 30);
    cli.ok("topic add-partitions grown 1");
    produce(&cli, "grown --partition 1", 10..20);
    let_tiering_run();
    assert_records(&cli, "grown", 0..20);
}
