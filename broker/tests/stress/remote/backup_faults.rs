//! Deletions, compaction and the loss of a node during a long cluster backup.

use testkit::backups::{current, dump, ids, produce};
use testkit::{Bucket, Cluster, LONG_TIMEOUT, eventually_within};

/// Makes a backup of a few megabytes take several seconds.
const SLOW_UPLOADS: &str = "remote.log.manager.copy.max.bytes.per.second=3000000";

#[test]
fn compaction_and_deletions_wait_for_a_backup() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &[SLOW_UPLOADS, "log.cleaner.backoff.ms=100"]);
    let cli = cluster.cli();
    for topic in ["table", "unused"] {
        cli.ok(&format!(
            "topic create {topic} -p 1 -c segment.bytes=1048576 -c min.cleanable.dirty.ratio=0.01"
        ));
    }
    // The last object is read only after the first ones have been uploaded.
    produce(&cluster, "table", 0..18_000);
    produce(&cluster, "unused", 0..1);
    let expected = dump(&cli, "table");
    cli.ok("backup create --cluster --no-wait");
    eventually_within(LONG_TIMEOUT, "the cut is taken", || current(&cli)["state"] != "preparing");
    cli.ok("topic delete unused");
    assert!(cli.fails("topic trim table --before end -y").contains("backup"));
    cli.ok("topic alter table -c cleanup.policy=compact");
    produce(&cluster, "table", 18_000..21_000);
    assert_eq!(current(&cli)["state"], "running", "the backup was too fast for this test");
    cli.ok("backup wait");
    eventually_within(LONG_TIMEOUT, "compaction resumes", || cluster.metric("corelane_stored_bytes") < 3e6);
    let compacted = dump(&cli, "table");
    cli.ok("backup create --cluster");
    for (id, expected) in [(1, expected), (2, compacted)] {
        let restored = Cluster::with_bucket(1, &bucket, &["log.cleaner.enable=false"]);
        restored.cli().ok(&format!("backup restore --cluster --id {id}"));
        let records = dump(&restored.cli(), "table");
        // The cleaner may have made another pass before the second backup.
        assert!(
            records == expected
                || (id == 2 && records.lines().count() >= 100 && expected.ends_with(&records))
        );
        assert_eq!(restored.cli().ok("topic list"), "table\n");
    }
}

#[test]
fn another_node_repeats_the_backup_of_a_killed_driver() {
    let bucket = Bucket::new();
    let mut cluster = Cluster::with_bucket(3, &bucket, &[SLOW_UPLOADS]);
    let cli = cluster.cli();
    cli.ok("topic create events -p 1 --replicas 3");
    produce(&cluster, "events", 0..18_000);
    cli.ok("backup create --cluster --no-wait");
    eventually_within(LONG_TIMEOUT, "the cut is taken", || current(&cli)["state"] != "preparing");
    cluster.nodes[0].kill();
    cli.ok("backup wait");
    assert_eq!(ids(&cli), [2]);
    let restored = Cluster::with_bucket(1, &bucket, &[]);
    restored.cli().ok("backup restore --cluster");
    assert!(dump(&restored.cli(), "events") == dump(&cli, "events"));
}
