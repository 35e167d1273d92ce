//! Cluster backups and restores under concurrent deletions, damaged buckets, crashes and clones.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use testkit::backups::{current, dump, ids, produce};
use testkit::{Broker, Bucket, Cli, Cluster, LONG_TIMEOUT, eventually_within, files_under, free_port};

fn backup_files(bucket: &Bucket) -> Vec<PathBuf> {
    files_under(&bucket.path().join("backups"))
}

fn newest_object(bucket: &Bucket) -> PathBuf {
    backup_files(bucket).into_iter().rfind(|path| path.extension().is_some_and(|it| it == "records")).unwrap()
}

/// Creates two backups of the topic `events`, of which the second reuses the object of the first.
fn back_up_events(bucket: &Bucket) -> Cluster {
    let cluster = Cluster::with_bucket(1, bucket, &[]);
    cluster.cli().ok("topic create events -p 1");
    for numbers in [0..1_500, 1_500..1_600] {
        produce(&cluster, "events", numbers);
        cluster.cli().ok("backup create --cluster");
    }
    cluster
}

#[test]
fn schedule_keeps_its_newest_backups_all_manual_ones_and_the_objects_that_they_share() {
    let bucket = Bucket::new();
    let cluster = back_up_events(&bucket);
    let cli = cluster.cli();
    assert!(cli.json("backup list")[1]["added_bytes"].as_u64().unwrap() < 200_000);
    cli.ok("config set backup.keep=2 backup.interval.ms=200");
    eventually_within(LONG_TIMEOUT, "the first scheduled backups are deleted", || {
        ids(&cli).get(2) > Some(&4)
    });
    cli.ok("config unset backup.interval.ms");
    cli.ok("backup wait");
    cli.ok("backup create --cluster");
    let listed = cli.json("backup list");
    let scheduled: Vec<_> = listed.as_array().unwrap().iter().map(|row| row["scheduled"] == true).collect();
    assert_eq!(scheduled, [false, false, true, true, false], "{listed}");
    for id in ids(&cli) {
        cli.ok(&format!("backup check --cluster --id {id}"));
        cli.ok(&format!("backup delete {id}"));
    }
    assert_eq!(backup_files(&bucket), Vec::<PathBuf>::new());
}

#[test]
fn restore_waits_for_a_damaged_object_and_resumes_after_crashes() {
    let bucket = Bucket::new();
    let original = back_up_events(&bucket);
    let (object, expected) = (newest_object(&bucket), dump(&original.cli(), "events"));
    let intact = fs::read(&object).unwrap();
    fs::write(&object, [&intact[..500], b"!", &intact[501..]].concat()).unwrap();
    assert!(
        original
            .cli()
            .fails("backup check --cluster")
            .contains(object.file_name().unwrap().to_str().unwrap())
    );
    // The next backup does not reuse the damaged object.
    original.cli().ok("backup create --cluster");
    original.cli().ok("backup check --cluster");
    drop(original);

    let mut restored = Cluster::with_bucket(3, &bucket, &[]);
    let cli = restored.cli();
    let start = || {
        cli.ok("backup restore --cluster --id 2 --replication-factor 3 --no-wait");
        eventually_within(LONG_TIMEOUT, "the restore is stuck", || current(&cli)["state"] == "retrying");
    };
    start();
    assert!(cli.fails("backup create --cluster").contains("is running"));
    cli.wait_for_problem("a restore is running");
    assert!(restored.metric("corelane_cluster_health") > 0.0);
    cli.ok("backup cancel");
    assert_eq!(cli.ok("topic list"), "");
    start();
    restored.kill_all();
    restored.restart_all();
    fs::write(&object, intact).unwrap();
    cli.ok("backup wait");
    cli.ok("cluster wait");
    assert!(dump(&cli, "events") == expected);
}

#[test]
fn backups_are_complete_although_partitions_keep_moving() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &["cores=2"]);
    let cli = cluster.cli();
    cli.ok("topic create events -p 1");
    testkit::moves::while_moving(&cluster.nodes[0], "events", 1, || {
        for first in [0, 500, 1_000] {
            produce(&cluster, "events", first..first + 500);
            cli.ok("backup create --cluster");
        }
    });
    let expected = dump(&cli, "events");
    drop(cluster);
    let restored = Cluster::with_bucket(1, &bucket, &[]);
    restored.cli().ok("backup restore --cluster");
    assert!(dump(&restored.cli(), "events") == expected);
}

#[test]
fn unreachable_bucket_fails_a_backup_and_leaves_the_others() {
    let bucket = Bucket::new();
    let cluster = back_up_events(&bucket);
    let cli = cluster.cli();
    bucket.disconnect();
    cli.fails("backup create --cluster");
    cli.fails("backup list");
    assert!(cluster.metric("corelane_backup_consecutive_failures") > 0.0);
    cli.ok("topic trim events --before 10 -y");
    bucket.reconnect();
    cli.ok("backup create --cluster");
    cli.ok("backup check --cluster --id 2");
    assert!(cluster.metric("corelane_backup_consecutive_failures") < 1.0);
}

#[test]
fn misconfigured_node_fails_a_backup_and_leaves_the_others() {
    let (bucket, elsewhere) = (Bucket::new(), Bucket::new());
    let mut cluster = Cluster::start(3, &[&bucket.settings()[1], "backup.keep=1"]);
    let cli = Cli::new(cluster.nodes[1].bootstrap());
    cli.ok("topic create events -p 3 --replicas 1");
    for partition in 0..3 {
        cli.ok_with_input(&format!("produce events -p {partition}"), "x");
    }
    cli.ok("backup create --cluster");
    cluster.nodes[2].set(&elsewhere.settings()[1]);
    cluster.nodes[2].stop();
    cluster.nodes[2].restart();
    cli.ok("cluster wait");
    assert!(cli.fails("backup create --cluster").contains("the same place"));
    cli.ok("backup check --cluster --id 1");
    cluster.nodes[0].unset("remote.log.storage.url");
    cluster.nodes[0].stop();
    cluster.nodes[0].restart();
    cli.ok("cluster wait");
    assert!(cli.fails("backup create --cluster").contains("Node 1 has no object store"));
}

#[test]
fn backup_notices_that_a_reused_object_is_gone() {
    let bucket = Bucket::new();
    let cluster = back_up_events(&bucket);
    fs::remove_file(newest_object(&bucket)).unwrap();
    assert!(cluster.cli().fails("backup create --cluster").contains("lost 1 objects"));
    assert_eq!(ids(&cluster.cli()), [1, 2]);
    cluster.cli().ok("backup create --cluster");
    cluster.cli().ok("backup check --cluster");
}

#[test]
fn cloned_and_restored_clusters_cannot_delete_the_backups_of_the_original() {
    let (bucket, copy) = (Bucket::new(), tempfile::tempdir().unwrap());
    let mut original = back_up_events(&bucket);
    original.nodes[0].stop();
    let (files, data) = (backup_files(&bucket), copy.path().join("data"));
    assert!(
        Command::new("cp")
            .arg("-aT")
            .arg(original.nodes[0].data_dir())
            .arg(&data)
            .status()
            .unwrap()
            .success()
    );
    let settings = [&bucket.settings()[1], "backup.keep=1", "cores=1", "commit.log.bytes=8388608"];
    let clone = Broker::launch(free_port(), Some(&data), &[], &settings);
    clone.wait_ready();
    for line in ["backup delete 1", "backup create --cluster"] {
        assert!(Cli::new(clone.bootstrap()).fails(line).contains("adopt"), "{line}");
    }
    let restored = Cluster::with_bucket(1, &bucket, &["backup.keep=1"]);
    restored.cli().ok("backup restore --cluster");
    assert!(restored.cli().fails("backup delete 1").contains("no backup 1"));
    restored.cli().ok("backup create --cluster");
    restored.cli().ok("backup delete 1");
    assert_eq!(backup_files(&bucket), files);
    original.restart_all();
    original.cli().ok("backup delete 1");
}
