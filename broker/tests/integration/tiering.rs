//! Uploads, local trimming, retention and deletion of tiered topics.

mod copies;
mod reads;

use testkit::tiering::{
    FAST, TIERED, assert_records, let_tiering_run, lines, objects, produce, start_tiered, status, wait_for,
    wait_for_nodes,
};
use testkit::{Bucket, Cluster, LONG_TIMEOUT, eventually_within};

#[test]
fn delete_records_retention_and_topic_deletion_reach_the_bucket() {
    let bucket = Bucket::new();
    let (mut cluster, cli) = start_tiered(1, &bucket);
    assert_records(&cli, "t", 0..30);
    cli.ok("topic trim t --before 15 --yes");
    cluster.kill_all();
    cluster.restart_all();
    assert_records(&cli, "t", 15..30);
    eventually_within(LONG_TIMEOUT, "the first object is deleted", || objects(&bucket, "data").len() == 2);

    cli.ok("topic alter t -c retention.bytes=1000");
    wait_for(&cli, "t", "start", 20);
    assert_records(&cli, "t", 20..30);
    cli.ok("topic alter t -c retention.ms=1");
    wait_for(&cli, "t", "start", 30);
    eventually_within(LONG_TIMEOUT, "the expired objects are deleted", || {
        objects(&bucket, "data").is_empty()
    });

    cli.ok("topic alter t -c retention.ms=-1");
    produce(&cli, "t", 30..40);
    wait_for(&cli, "t", "local_start", 40);
    cli.ok("topic delete t");
    eventually_within(LONG_TIMEOUT, "the topic's prefix is empty", || {
        objects(&bucket, "data").len() + objects(&bucket, "manifest").len() == 0
    });
}

#[test]
fn tiering_continues_on_the_shard_to_which_the_partition_moves() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &[&FAST[..], &["cores=2"]].concat());
    let cli = cluster.cli();
    cli.ok(&format!("topic create t {TIERED}"));
    for first in (0..60).step_by(20) {
        produce(&cli, "t", first..first + 10);
        testkit::moves::move_to_next_shard(&cluster.nodes[0], "t", 0);
        produce(&cli, "t", first + 10..first + 20);
        wait_for(&cli, "t", "local_start", first + 20);
        assert_records(&cli, "t", 0..first + 20);
    }
}

#[test]
fn tiering_can_be_paused_disabled_and_enabled_again() {
    let bucket = Bucket::new();
    let (_cluster, cli) = start_tiered(1, &bucket);
    assert!(cli.fails("topic alter t -c cleanup.policy=compact").contains("compaction"));
    assert!(cli.fails("topic alter t -c local.retention.ms=-1").contains("must not exceed"));
    assert!(cli.fails("topic alter t -c remote.storage.enable=false").contains("delete.on.disable"));
    assert!(cli.fails("topic alter t -c remote.log.copy.disable=true").contains("local.retention.ms=-2"));
    cli.ok("topic alter t -c remote.log.copy.disable=true -c local.retention.ms=-2");
    produce(&cli, "t", 30..40);
    let_tiering_run();
    assert_eq!(status(&cli, "t")["remote_end"], 30);
    assert_records(&cli, "t", 0..40);

    cli.ok("topic alter t -c remote.storage.enable=false -c remote.log.delete.on.disable=true");
    assert_records(&cli, "t", 30..40);
    eventually_within(LONG_TIMEOUT, "the objects are deleted", || objects(&bucket, "data").is_empty());
    cli.ok(&format!("topic alter t {TIERED} -c remote.log.copy.disable=false"));
    wait_for(&cli, "t", "local_start", 40);
    assert_records(&cli, "t", 30..40);

    cli.ok("topic alter t -c remote.log.copy.disable=true -c local.retention.ms=-2 -c retention.ms=1");
    produce(&cli, "t", 40..50);
    wait_for(&cli, "t", "local_start", 50);
}

#[test]
fn consumed_records_are_deleted_from_the_bucket() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &FAST);
    let cli = cluster.cli();
    cli.ok(&format!("topic create t {TIERED} -c retention.consumed=true"));
    cli.ok("queue create workers --topic t");
    produce(&cli, "t", 0..10);
    wait_for(&cli, "t", "local_start", 10);
    assert_eq!(cli.ok("consume t --share-group workers --count 10"), lines(0..10));
    eventually_within(LONG_TIMEOUT, "the consumed object is deleted", || objects(&bucket, "data").is_empty());
}

#[test]
fn nothing_is_trimmed_while_the_bucket_is_unavailable_or_another_one() {
    let (bucket, other) = (Bucket::new(), Bucket::new());
    let (mut cluster, cli) = start_tiered(1, &bucket);
    bucket.disconnect();
    produce(&cli, "t", 30..40);
    cli.ok("topic trim t --before 5 --yes");
    let_tiering_run();
    eventually_within(LONG_TIMEOUT, "the gauge shows the outage", || {
        cluster.metric("corelane_tiering_bucket_unavailable") > 0.0
    });
    cli.wait_for_problem("corelane remote status");
    cluster.kill_all();
    cluster.nodes[0].unset("remote.log.storage.system.enable");
    cluster.nodes[0].unset("remote.log.storage.url");
    cluster.restart_all();
    cli.wait_for_problem("corelane remote status");
    assert!(cluster.metric("corelane_cluster_health") > 0.0);
    let error = cli.fails("consume t --exit");
    assert!(error.contains("corelane remote status") && !error.contains("skip"), "{error}");
    cluster.nodes[0].set(&bucket.settings()[0]);
    let mut restart_with = |bucket: &Bucket| {
        cluster.kill_all();
        cluster.nodes[0].unset("remote.log.storage.url");
        cluster.nodes[0].set(&bucket.settings()[1]);
        cluster.restart_all();
    };
    restart_with(&other);
    wait_for_nodes(&cli, 1, "the bucket lacks claim");
    assert!(cli.fails("remote adopt --yes").contains("no claim of this cluster"));
    assert_eq!((status(&cli, "t")["local_start"].as_i64(), objects(&other, "data").len()), (Some(30), 0));
    bucket.reconnect();
    restart_with(&bucket);
    wait_for(&cli, "t", "local_start", 40);
    assert_records(&cli, "t", 5..40);
    eventually_within(LONG_TIMEOUT, "the cluster is healthy", || cli.attempt("status").is_ok());
}

#[test]
fn cleanup_spares_uploads_in_flight_and_check_finds_damage() {
    let bucket = Bucket::new();
    let (_cluster, cli) = start_tiered(1, &bucket);
    let data = objects(&bucket, "data");
    let plant = |name: String| {
        let path = data[0].with_file_name(name + "-0000000000000000.data");
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, "x").unwrap();
        path
    };
    // The next upload has sequence 5.
    let [orphan, in_flight] = [5, 6].map(|sequence| plant(format!("{sequence:020}")));
    let unknown = plant(format!("../../unknown-topic/0/{:020}", 1));
    produce(&cli, "t", 30..40);
    eventually_within(LONG_TIMEOUT, "the orphan is deleted", || !orphan.exists());
    assert!(cli.ok("remote check --full").contains("unknown-topic belongs to no topic"));
    assert!(in_flight.exists() && unknown.exists());

    let mut bytes = std::fs::read(&data[0]).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&data[0], bytes).unwrap();
    assert!(cli.fails("remote check --full").contains("t-0: offsets 0 to 9"));
    assert!(cli.fails("backup create --cluster").contains(data[0].file_name().unwrap().to_str().unwrap()));
    std::fs::remove_file(&data[1]).unwrap();
    assert!(cli.fails("remote check t").contains("t-0: offsets 10 to 19"));
}

#[test]
fn commands_need_a_bucket_and_permissions() {
    let plain = Cluster::start(1, &[]);
    assert!(plain.cli().fails(&format!("topic create t {TIERED}")).contains("remote.log.storage.url"));
    let bucket = Bucket::new();
    let [enable, url] = bucket.settings();
    let cluster = Cluster::secure(1, &[&FAST[..], &[&enable, &url, "cores=2"]].concat());
    let (admin, alice) = (cluster.cli_as("admin"), cluster.cli_as("alice"));
    admin.ok(&format!("topic create t --partitions 2 {TIERED}"));
    eventually_within(LONG_TIMEOUT, "both shards tier", || {
        admin.json("remote status")["partitions"][1]["local_start"] == 0
    });
    alice.fails("remote status");
    admin.ok("acl allow alice describe --cluster");
    assert_eq!(alice.json("remote status")["partitions"], serde_json::json!([]));
    for line in ["remote status t", "remote check", "remote adopt --yes"] {
        alice.fails(line);
        admin.ok(line);
    }
}

#[test]
fn topic_describe_shows_the_size_in_the_bucket() {
    let bucket = Bucket::new();
    let (_cluster, cli) = start_tiered(1, &bucket);
    assert!(cli.json("topic describe t")["partitions"][0]["remote_bytes"].as_u64().unwrap() > 6000);
}
