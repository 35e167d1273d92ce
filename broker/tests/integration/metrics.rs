//! Tests the admin endpoint of the real binary: metrics must reflect traffic, and health checks must fail and
//! recover.
#![allow(clippy::float_cmp, reason = "the compared metrics are whole numbers")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{AlterConfig, ResourceSpecifier};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::Admin;
use testkit::faults::Faults;
use testkit::metrics::{get, wait_for};
use testkit::records::{Record, assert_topic_contains, client_config, poll, random_bytes, send, send_all};
use testkit::{Broker, eventually, run_to_exit, serve_command};

/// Scraped samples, keyed by name and labels as they appear in the output.
struct Scrape(BTreeMap<String, f64>);

impl Scrape {
    /// Scrapes `/metrics` and validates the format of every line.
    fn fetch(broker: &Broker) -> Scrape {
        let (status, text) = get(broker, "/metrics");
        assert_eq!(status, 200);
        let body =
            text.strip_suffix("# EOF\n").unwrap_or_else(|| panic!("output does not end with # EOF: {text}"));
        let mut samples = BTreeMap::new();
        let mut family = String::new();
        for line in body.lines() {
            if let Some(comment) = line.strip_prefix("# ") {
                let mut words = comment.splitn(3, ' ');
                let (keyword, name) = (words.next().unwrap(), words.next().unwrap());
                assert!(["HELP", "TYPE", "UNIT"].contains(&keyword) && words.next().is_some(), "{line}");
                name.clone_into(&mut family);
                continue;
            }
            let (name, value) = line.rsplit_once(' ').unwrap();
            assert!(name.starts_with(&family), "{line} does not belong to family {family}");
            let previous = samples.insert(name.to_owned(), value.parse().unwrap());
            assert_eq!(previous, None, "duplicate sample {name}");
        }
        Scrape(samples)
    }

    /// Returns the sum of a metric's samples across all labels.
    fn sum(&self, name: &str) -> f64 {
        let mut found = self.0.iter().filter(|(key, _)| key.split('{').next() == Some(name)).peekable();
        assert!(found.peek().is_some(), "metric {name} not found");
        found.map(|(_, value)| value).sum()
    }

    fn value(&self, name: &str) -> f64 {
        *self.0.get(name).unwrap_or_else(|| panic!("no {name} in {:?}", self.0.keys().collect::<Vec<_>>()))
    }
}

const NO_RETRIES: [(&str, &str); 2] = [("acks", "all"), ("retries", "0")];

fn produce(broker: &Broker, topic: &str, count: i32) -> (Vec<Record>, usize) {
    let mut random = Rng::with_seed(5);
    let mut records: Vec<_> = (0..count).map(|_| Record::new(0, random_bytes(&mut random, 1_000))).collect();
    let rejected = send(broker.bootstrap(), topic, &NO_RETRIES, &mut records)
        .iter()
        .filter(|result| result.is_err())
        .count();
    (records, rejected)
}

fn await_readiness(broker: &Broker, expected_status: u16, reason: &str) {
    eventually(&format!("the readiness check returns {expected_status}"), || {
        let (status, text) = get(broker, "/health/ready");
        assert!(status != expected_status || text.contains(reason), "{text}");
        status == expected_status
    });
}

/// Returns the fetched bytes from the tail, the page cache and the disk, and the bytes that were sent zero-copy.
fn fetched_bytes(broker: &Broker) -> [f64; 4] {
    let scrape = Scrape::fetch(broker);
    let [tail, page_cache, disk] = ["tail", "page_cache", "disk"]
        .map(|source| scrape.value(&format!("corelane_fetch_read_bytes_total{{source=\"{source}\"}}")));
    [tail, page_cache, disk, scrape.value("corelane_fetch_zero_copy_bytes_total")]
}

#[test]
fn backlog_is_sent_zero_copy_from_the_page_cache() {
    let broker = Broker::spawn(&["cores=1", "tail.bytes=1048576", "dirty.bytes=1048576"]);
    let topic = Admin::new(&broker).create("backlog", 1);
    // A larger burst would be written directly.
    let mut records = vec![Record::new(0, vec![7; 50_000]); 80];
    send_all(broker.bootstrap(), &topic, &[("batch.size", "131072")], &mut records);
    assert_topic_contains(broker.bootstrap(), &topic, 1, &records);
    let [tail, page_cache, disk, _] = fetched_bytes(&broker);
    assert!(page_cache > 1.5e6 && tail + page_cache >= 4e6 && disk == 0.0, "{tail} {page_cache} {disk}");
    wait_for(&broker, "corelane_fetch_zero_copy_bytes_total", 1.5e6);
}

#[test]
fn waiting_fetch_counts_its_records_once() {
    let broker = Broker::spawn(&["cores=1"]);
    let topic = Admin::new(&broker).create("waiting", 1);
    produce(&broker, &topic, 5);
    // The fetch reads the records, waits in vain for more, and reads them again.
    let settings = [("group.id", "waiting"), ("fetch.min.bytes", "100000"), ("fetch.wait.max.ms", "50")];
    let consumer: BaseConsumer = client_config(broker.bootstrap(), &settings).create().unwrap();
    let mut assignment = TopicPartitionList::new();
    assignment.add_partition_offset(&topic, 0, Offset::Offset(0)).unwrap();
    consumer.assign(&assignment).unwrap();
    poll(&consumer, 5);
    let appended = Scrape::fetch(&broker).value("corelane_appended_bytes_total");
    assert_eq!(fetched_bytes(&broker), [appended, 0.0, 0.0, 0.0]);
}

#[test]
fn metrics_reflect_traffic() {
    let broker = Broker::spawn(&[]);
    let before = Scrape::fetch(&broker);
    assert_eq!((before.value("corelane_ready"), before.sum("corelane_shard_up")), (1.0, 2.0));
    let admin = Admin::new(&broker);
    let topic = admin.create("counted", 4);
    let (records, rejected) = produce(&broker, &topic, 500);
    assert_eq!(rejected, 0);
    assert_topic_contains(broker.bootstrap(), &topic, 4, &records);
    let after = Scrape::fetch(&broker);
    // The consumer's group may have created the offsets topic.
    assert!(after.value("corelane_topics") >= 1.0 && after.value("corelane_partitions") >= 4.0);
    assert_eq!(after.value("corelane_appended_records_total"), 500.0);
    let bytes = after.value("corelane_appended_bytes_total");
    assert!((500_000.0..600_000.0).contains(&bytes), "{bytes}");
    assert!(after.value("corelane_received_bytes_total") > bytes);
    assert!(
        after.value("corelane_sent_bytes_total") > bytes,
        "the fetched records should count as sent bytes"
    );
    assert!(after.sum("corelane_fetch_read_bytes_total") >= bytes);
    let commits = after.sum("corelane_commit_latency_seconds_count");
    assert!(commits >= 1.0 && after.sum("corelane_commit_latency_seconds_sum") > 0.0);
    assert!(after.sum("corelane_commit_size_bytes_sum") > bytes);
    assert!(after.value("corelane_request_latency_seconds_count{api=\"Produce\"}") >= 1.0);
    let bucket = "corelane_request_latency_seconds_bucket{le=\"+Inf\",api=\"Produce\"}";
    assert_eq!(after.value(bucket), after.value("corelane_request_latency_seconds_count{api=\"Produce\"}"));
    assert!(after.value("corelane_request_latency_seconds_count{api=\"Fetch\"}") >= 1.0);
    assert!(
        after.value("corelane_connections_accepted_total")
            > before.value("corelane_connections_accepted_total")
    );
    assert!(after.sum("corelane_reactor_turns_total") > before.sum("corelane_reactor_turns_total"));
    assert!(
        after.value("process_resident_memory_bytes") > 1e6 && after.value("process_cpu_seconds_total") > 0.0
    );
    // Failures are counted by reason or error code.
    let mut malformed = TcpStream::connect(broker.bootstrap()).unwrap();
    malformed.write_all(&[0, 0, 0, 0]).unwrap();
    assert_eq!(malformed.read(&mut [0]).unwrap(), 0);
    assert!(admin.delete("no-such-topic").is_err());
    let last = Scrape::fetch(&broker);
    assert_eq!(last.value("corelane_connections_closed_total{reason=\"malformed\"}"), 1.0);
    let unknown = "corelane_request_errors_total{api=\"DeleteTopics\",error=\"UNKNOWN_TOPIC_OR_PARTITION\"}";
    assert_eq!(last.value(unknown), 1.0);
    // Counters never decrease.
    for (name, value) in after.0.iter().filter(|(name, _)| name.contains("_total")) {
        assert!(last.value(name) >= *value, "{name}");
    }
}

#[test]
fn retention_and_delete_records_are_logged_and_counted() {
    let settings = ["log.segment.bytes=1048576", "log.retention.check.interval.ms=50"];
    let broker = Broker::spawn(&settings);
    let admin = Admin::new(&broker);
    let (old, trimmed) = (admin.create("old", 1), admin.create("trimmed", 1));
    for topic in [&old, &trimmed] {
        assert_eq!(produce(&broker, topic, 3_000).1, 0);
    }
    let before = Scrape::fetch(&broker);
    let stored = before.sum("corelane_stored_bytes");
    assert!((6e6..7e6).contains(&stored), "{stored}");
    assert!(before.value("corelane_disk_free_bytes") > 1e6);
    assert_eq!(before.sum("corelane_retention_deleted_bytes_total"), 0.0);

    let change = AlterConfig::new(ResourceSpecifier::Topic(&old)).set("retention.bytes", "1");
    admin.wait(admin.client.alter_configs([&change], &admin.options)).unwrap();
    broker.await_log("retention deleted segments");
    let line = broker.log().lines().find(|line| line.contains("retention deleted")).unwrap().to_owned();
    for expected in [&format!("{old}-0"), "retention.bytes", "log_start", "bytes"] {
        assert!(line.contains(expected), "{line}");
    }
    let after = Scrape::fetch(&broker);
    let deleted = after.sum("corelane_retention_deleted_bytes_total");
    assert!((1e6..3.5e6).contains(&deleted), "{deleted}");
    assert_eq!(after.sum("corelane_stored_bytes"), stored - deleted);
    assert_eq!(after.sum("corelane_delete_records_deleted_bytes_total"), 0.0);

    admin.delete_records(&trimmed, 0, 2_500).unwrap();
    broker.await_log("deleted records at a client's request");
    let deleted_by_client = Scrape::fetch(&broker).sum("corelane_delete_records_deleted_bytes_total");
    assert!((1e6..3.5e6).contains(&deleted_by_client), "{deleted_by_client}");
}

#[test]
fn exported_metrics_match_documentation() {
    let broker = Broker::spawn(&[]);
    let (_, text) = get(&broker, "/metrics");
    let exported: BTreeSet<String> = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        .map(|(name, kind)| match kind {
            "counter" => format!("{name}_total"),
            "info" => format!("{name}_info"),
            _ => name.to_owned(),
        })
        .collect();
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    let page = std::fs::read_to_string(page).unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let is_metric = |name: &&str| name.starts_with("corelane_") || name.starts_with("process_");
    let documented: BTreeSet<String> = rows.filter(is_metric).map(str::to_owned).collect();
    assert_eq!(exported, documented);
    assert!(exported.len() > 60, "{exported:?}");
}

#[test]
fn metric_cardinality_is_independent_of_partition_count() {
    let broker = Broker::spawn(&[]);
    let admin = Admin::new(&broker);
    admin.create("few", 1);
    let few = Scrape::fetch(&broker).0.len();
    admin.create("many", 200);
    let page = Scrape::fetch(&broker);
    assert_eq!(page.value("corelane_partitions"), 201.0);
    // New task or error labels may have appeared in the meantime, but a label for partitions would add 200 samples.
    assert!(page.0.len() < few + 200, "{few} samples before, {} after", page.0.len());
}

#[test]
fn commit_log_failure_fails_readiness_until_restart() {
    let faults = Faults::none();
    let mut broker = Broker::spawn_in(None, &faults.env(), &[]);
    await_readiness(&broker, 200, "ok");
    let topic = Admin::new(&broker).create("poisoned", 1);
    // Fail only the shard that owns the first partition. The other shard may write for unrelated reasons.
    faults.set(&["write */shard-0/ring-* EIO"]);
    assert_eq!(produce(&broker, &topic, 1).1, 1, "the write should be rejected");
    await_readiness(&broker, 503, "the commit log has failed and produce requests are rejected");
    assert_eq!(
        get(&broker, "/health/live"),
        (200, "ok\n".to_owned()),
        "the broker still serves reads, so it is live"
    );
    let page = Scrape::fetch(&broker);
    assert_eq!((page.value("corelane_ready"), page.sum("corelane_commit_log_poisoned")), (0.0, 1.0));
    faults.set(&[]);
    broker.kill();
    broker.restart();
    await_readiness(&broker, 200, "ok");
}

#[test]
fn admin_port_in_use_fails_startup_and_none_disables_it() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let data = tempfile::tempdir().unwrap();
    let output = run_to_exit(&mut serve_command(data.path(), &[&format!("admin.listener={address}")]));
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains(&format!("cannot open the admin port on {address}")), "{text}");
    assert!(text.contains("admin.listener=host:port"), "{text}");
    assert!(!data.path().join("format").exists(), "the data directory should be untouched");
    let broker = Broker::spawn(&["admin.listener=none"]);
    assert_eq!(broker.admin_address(), "none");
}

#[test]
fn log_format_json_emits_json_lines() {
    let broker = Broker::spawn(&["log.format=json", "num.io.threads=1"]);
    let text = broker.log();
    let warning = text
        .lines()
        .find(|line| line.contains("num.io.threads"))
        .expect("the ignored setting should be logged");
    assert!(warning.starts_with('{') && warning.ends_with('}'), "{warning}");
    assert!(warning.contains("\"level\":\"WARN\"") && warning.contains("\"warning\":"), "{warning}");
}

#[test]
fn idle_connections_do_not_block_admin_endpoint() {
    let broker = Broker::spawn(&[]);
    let mut held: Vec<_> = (0..600).map(|_| TcpStream::connect(broker.admin_address()).unwrap()).collect();
    for stream in held.iter_mut().skip(300) {
        // Half of them send a request that is never completed.
        let _ = stream.write_all(b"GET /metrics HTTP/1.1\r\n");
    }
    // A blocked request would wait ten seconds, until an idle connection times out.
    for _ in 0..200 {
        let started = Instant::now();
        assert_eq!(get(&broker, "/health/live").0, 200);
        assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    }
}

#[test]
fn full_disk_fails_readiness_until_space_is_freed() {
    let faults = Faults::none();
    let settings = ["dirty.bytes=1048576", "commit.log.bytes=8388608", "log.segment.bytes=1048576"];
    let broker = Broker::spawn_in(None, &faults.env(), &settings);
    let topic = Admin::new(&broker).create("full", 1);
    faults.set(&["write */topics/* ENOSPC", "allocate * ENOSPC"]);
    let deadline = Instant::now() + Duration::from_secs(60);
    while produce(&broker, &topic, 1_000).1 == 0 {
        assert!(Instant::now() < deadline, "no write was rejected");
    }
    await_readiness(
        &broker,
        503,
        "free space is below the reserve or the file system rejects writes; produce requests are rejected",
    );
    assert_eq!(Scrape::fetch(&broker).sum("corelane_no_space"), 1.0);
    assert_eq!(get(&broker, "/health/live").0, 200);
    faults.set(&[]);
    await_readiness(&broker, 200, "ok");
    assert_eq!(Scrape::fetch(&broker).sum("corelane_no_space"), 0.0);
}

#[test]
fn reactor_stall_is_counted_and_logged_with_task_name() {
    let faults = Faults::none();
    let broker = Broker::spawn_in(None, &faults.env(), &["cores=1"]);
    let topic = Admin::new(&broker).create("held", 1);
    let longest = "corelane_reactor_longest_poll_seconds{shard=\"0\",task=\"commit-log\"}";
    let before = Scrape::fetch(&broker).0.get(longest).copied().unwrap_or(0.0);
    assert!(before < 0.005, "{before}");
    faults.set(&["write */ring-* BUSY=7 times=3"]);
    assert_eq!(produce(&broker, &topic, 10).1, 0, "slow writes should still succeed");
    let deadline = Instant::now() + Duration::from_secs(30);
    let page = loop {
        let page = Scrape::fetch(&broker);
        if page.0.get(longest).is_some_and(|seconds| *seconds >= 0.007) {
            break page;
        }
        assert!(Instant::now() < deadline, "the stall is missing from the metrics: {:?}", page.0);
        produce(&broker, &topic, 10);
    };
    let count = page.value("corelane_reactor_long_polls_total{shard=\"0\",task=\"commit-log\"}");
    assert!(count >= 1.0, "{count}");
    broker.await_log("task stalled the reactor");
    let log = broker.log();
    let line = log.lines().find(|line| line.contains("task stalled the reactor")).unwrap();
    assert!(line.contains("commit-log") && line.contains("ms="), "{line}");
}
