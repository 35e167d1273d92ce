//! Lookups give the same results whatever happens to the index.

use std::process::Command;

use rdkafka::admin::{NewTopic, TopicReplication};
use testkit::admin::Admin;
use testkit::records::TIMEOUT;
use testkit::{program, run_to_exit};

use super::*;

/// Checks lookups in a log that [`fill`] has written with the prefix `k`, and that now has `offsets`.
#[track_caller]
fn assert_lookups(broker: &Broker, offsets: Range<i64>) {
    let Range { start, end } = offsets;
    for offset in [0, start, RECORDS_PER_RUN - 1, RECORDS_PER_RUN, end - 1, end] {
        let expected = Vec::from_iter(offsets.contains(&offset).then_some(offset));
        assert_eq!(find(broker, &format!("k{offset}")), expected);
        assert_eq!(find(broker, &format!("28.{offset}")), expected);
        let by_id =
            QueryRecordsRequest { message_id: Some(format!("id-{offset}").into()), ..Default::default() };
        assert_eq!(search(broker, by_id, 0..i64::MAX), expected);
    }
    assert_eq!(find(broker, &format!("id-{start}")), NOTHING, "a message ID is not a key");
    for range in [offsets, start + 3..end - 297] {
        let expected: Vec<i64> = range.clone().rev().filter(|offset| offset % 10 == 3).collect();
        assert_eq!(search(broker, by_key("tenth-3"), range), expected);
    }
}

/// Waits until the files are `count` runs and the snapshot that lists them.
fn await_runs(broker: &Broker, count: usize) {
    eventually("the runs are merged and stored", || {
        let bytes = |file: &PathBuf| file.metadata().map_or(0, |file| file.len() as i64);
        let runs = index_files(broker, ".run");
        runs.len() == count
            && runs.iter().map(bytes).sum::<i64>() == metric(broker, "index_bytes")
            && index_files(broker, ".snapshot").len() == 1
    });
}

#[test]
fn index_is_built_for_existing_records_trimmed_and_removed_with_its_setting() {
    const END: i64 = 5 * RECORDS_PER_RUN + 500;
    let broker = Broker::spawn(&[]);
    create(&broker, &[]);
    fill(&broker, "k", 0..END);
    assert_eq!(find(&broker, "k7"), [7]);
    assert_eq!(metric(&broker, "lookup_scanned_records_total"), END);
    assert_eq!(
        search(&broker, by_key("tenth-3"), 10..4_000),
        (1..400).rev().map(|tens| tens * 10 + 3).collect::<Vec<_>>()
    );

    configure(&broker, &[INDEXED]);
    await_indexed(&broker);
    let scanned = metric(&broker, "lookup_scanned_records_total");
    assert_lookups(&broker, 0..END);
    assert_eq!(metric(&broker, "lookup_scanned_records_total"), scanned);
    let bytes_per_key = metric(&broker, "index_bytes") as f64 / (5 * 32 * RECORDS_PER_RUN) as f64;
    assert!((8.0..8.1).contains(&bytes_per_key), "{bytes_per_key}");

    let start = END - 1_000;
    Admin::new(&broker).delete_records(TOPIC, 0, start).unwrap();
    eventually("the entries of deleted records are dropped", || {
        metric(&broker, "index_bytes") < 500 * 32 * 9
    });
    assert_lookups(&broker, start..END);
    await_runs(&broker, 1);

    configure(&broker, &[("index.keys", "false")]);
    eventually("the files are removed", || index_files(&broker, "").is_empty());
    assert_eq!((find(&broker, &format!("k{start}")), metric(&broker, "index_bytes")), (vec![start], 0));
    assert_eq!(metric(&broker, "index_rebuilds_total"), 0);
}

#[test]
fn index_survives_a_restart_and_is_rebuilt_if_a_file_is_corrupt_or_missing() {
    const END: i64 = RECORDS_PER_RUN + 400;
    let mut broker = Broker::spawn(&[]);
    create(&broker, &[INDEXED]);
    fill(&broker, "k", 0..END);
    await_runs(&broker, 1);
    let runs = index_files(&broker, ".run");
    broker.kill();
    broker.restart_with_cores(3);
    await_indexed(&broker);
    assert_lookups(&broker, 0..END);
    assert_eq!((index_files(&broker, ".run"), metric(&broker, "index_rebuilds_total")), (runs.clone(), 0));

    let length = runs[0].metadata().unwrap().len() as usize;
    std::fs::write(&runs[0], vec![0; length]).unwrap();
    assert_lookups(&broker, 0..END);
    broker.await_log("a run of keys is corrupt");
    await_indexed(&broker);
    await_runs(&broker, 1);

    for suffix in [".run", ".snapshot"] {
        broker.stop();
        let file = index_files(&broker, suffix).remove(0);
        if suffix == ".run" { std::fs::remove_file(file) } else { std::fs::write(file, "garbage") }.unwrap();
        broker.restart();
        assert_lookups(&broker, 0..END);
        await_indexed(&broker);
        assert_eq!(metric(&broker, "index_rebuilds_total"), 1, "{suffix}");
        await_runs(&broker, 1);
    }
}

#[test]
fn backup_leaves_the_index_out_and_topic_deletion_removes_it() {
    const END: i64 = RECORDS_PER_RUN + 400;
    let mut broker = Broker::spawn(&["commit.log.bytes=8388608"]);
    create(&broker, &[INDEXED]);
    fill(&broker, "k", 0..END);
    await_runs(&broker, 1);
    let (data, backup) = (broker.data_dir(), tempfile::tempdir().unwrap());
    let run_backup = |action: &str| {
        let mut command = Command::new(program());
        command.args(["backup", action]).arg(backup.path().join("backup")).arg("--data").arg(&data);
        let output = run_to_exit(&mut command);
        assert!(output.status.success(), "{output:?}");
    };
    run_backup("create");
    broker.kill();
    std::fs::remove_dir_all(&data).unwrap();
    run_backup("restore");
    assert!(index_files(&broker, "").is_empty());
    broker.restart();
    await_indexed(&broker);
    assert_lookups(&broker, 0..END);

    let run = index_files(&broker, ".run").remove(0);
    let dir = run.parent().unwrap();
    Admin::new(&broker).delete(TOPIC).unwrap();
    eventually("the directory is removed", || !dir.exists() && metric(&broker, "index_bytes") == 0);
    // A crash during the deletion would have left this.
    broker.stop();
    std::fs::create_dir(dir).unwrap();
    for file in [run.clone(), dir.join("keys.snapshot"), dir.join("timers.snapshot.new")] {
        std::fs::write(file, "").unwrap();
    }
    broker.restart();
    eventually("the next start removes the directory", || !dir.exists());
}

#[test]
fn compacted_records_are_not_found_and_their_entries_are_dropped() {
    const RECORDS: i64 = 1_000;
    let broker = Broker::spawn(&["log.cleaner.backoff.ms=20"]);
    create(&broker, &[INDEXED, ("segment.bytes", "1048576"), ("min.cleanable.dirty.ratio", "0")]);
    // Each round replaces all keys, in 0.6 MB.
    let send_round = |round: i64| {
        let words = format!("round-{round} ").repeat(8) + &"w".repeat(500);
        let spec = |key| (format!("k{key}"), vec![("x-keys", words.clone())]);
        assert_eq!(send(&broker, Codec::None, (0..RECORDS).map(spec)), Ok(round * RECORDS));
    };
    (0..10).for_each(send_round);
    await_indexed(&broker);
    assert_eq!(find(&broker, "k5"), (0..10).rev().map(|round| round * RECORDS + 5).collect::<Vec<_>>());
    assert!(metric(&broker, "index_bytes") > 0);

    configure(&broker, &[("cleanup.policy", "compact")]);
    eventually("the log is compacted", || find(&broker, "k5") == [9_005, 8_005]);
    assert_eq!(find(&broker, "round-3"), NOTHING);
    send_round(10);
    eventually("the remaining entries fit in memory", || metric(&broker, "index_bytes") == 0);
    await_indexed(&broker);
    assert_eq!(find(&broker, "round-10"), (10_000..11_000).rev().collect::<Vec<_>>());
}

#[test]
fn follower_has_an_index_and_a_truncated_replica_rebuilds_its_own() {
    const SHARED: i64 = RECORDS_PER_RUN + 100;
    let [first, mut second, mut third] = Broker::launch_cluster(|_| vec!["min.insync.replicas=1".to_owned()]);
    [&first, &second, &third].into_iter().for_each(Broker::wait_ready);
    let topic = NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[3, 2]])).set(INDEXED.0, INDEXED.1);
    Admin::new(&first).try_create(&topic).unwrap();
    fill(&third, "k", 0..SHARED);
    await_runs(&second, 1);
    second.stop();
    fill(&third, "lost", SHARED..SHARED + RECORDS_PER_RUN);
    await_runs(&third, 2);
    third.stop();
    second.restart();
    eventually("the stale replica is elected", || {
        let mut command = Command::new(program());
        let output =
            run_to_exit(command.args(["cluster", "elect-unclean", "--yes", "-s", first.bootstrap()]));
        String::from_utf8_lossy(&output.stdout).contains("elected a leader for 1 partition")
    });
    fill(&second, "k", SHARED..SHARED + RECORDS_PER_RUN + 50);
    assert_eq!(metric(&second, "index_rebuilds_total"), 0);

    third.restart();
    third.await_log("rebuilding the key index");
    let admin = Admin::new(&first);
    eventually("both replicas are in sync", || {
        let metadata = admin.client.inner().fetch_metadata(Some(TOPIC), TIMEOUT).unwrap();
        metadata.topics()[0].partitions()[0].isr().len() == 2
    });
    second.stop();
    await_indexed(&third);
    assert_lookups(&third, 0..SHARED + RECORDS_PER_RUN + 50);
    assert_eq!(
        (find(&third, &format!("lost{SHARED}")), find(&third, &format!("k{SHARED}"))),
        (vec![], vec![SHARED])
    );

    // The setting is turned off while the replica is down.
    configure(&first, &[("index.keys", "false")]);
    assert!(!index_files(&second, "").is_empty());
    second.restart();
    eventually("the files are removed", || index_files(&second, "").is_empty());
}

#[test]
fn index_moves_between_shards_without_a_rebuild() {
    let mut broker = Broker::spawn(&[]);
    create(&broker, &[INDEXED]);
    let end = 12 * RECORDS_PER_RUN;
    for first in (0..end).step_by(RECORDS_PER_RUN as usize / 2) {
        fill(&broker, "k", first..first + RECORDS_PER_RUN / 2);
        testkit::moves::move_to_next_shard(&broker, TOPIC, 0);
    }
    for is_restarted in [false, true] {
        if is_restarted {
            broker.kill();
            broker.restart();
        }
        await_indexed(&broker);
        for offset in (0..end).step_by(499) {
            assert_eq!(find(&broker, &format!("k{offset}")), [offset]);
        }
        assert_eq!(metric(&broker, "index_rebuilds_total"), 0, "restarted: {is_restarted}");
    }
}
