//! Runs each load generator command against the broker binary and checks the results in its run file.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rdkafka::admin::{NewTopic, TopicReplication};
use serde_json::Value;
use tempfile::TempDir;
use testkit::admin::Admin;
use testkit::metrics::sum;
use testkit::programs::build_binary;
use testkit::share::create_topic;
use testkit::{Broker, eventually, program};

/// The load generator binary and a working directory for its files.
struct Loadgen {
    program: PathBuf,
    dir: TempDir,
}

/// The outcome of one load generator run.
struct Run {
    status: Option<i32>,
    stdout: String,
    stderr: String,
    /// The parsed run file, or `Null` if none was written.
    file: Value,
}

impl Loadgen {
    fn new() -> Self {
        Self { program: build_binary("loadgen"), dir: tempfile::tempdir().unwrap() }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    /// Runs the load generator with `args` against a broker, and requests a run file.
    fn try_run(&self, bootstrap: &str, args: &str) -> Run {
        let path = self.dir.path().join("run.json");
        let _ = fs::remove_file(&path);
        let mut command = Command::new(&self.program);
        command.args(args.split_whitespace()).args(["--bootstrap", bootstrap, "--json", "run.json"]);
        let output = command.current_dir(self.dir.path()).output().unwrap();
        let file = fs::read_to_string(&path).ok();
        Run {
            status: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
            file: file.map_or(Value::Null, |text| serde_json::from_str(&text).unwrap()),
        }
    }

    /// Runs the load generator and asserts that it succeeds.
    fn run(&self, broker: &Broker, args: &str) -> Run {
        let run = self.try_run(broker.bootstrap(), args);
        assert_eq!(run.status, Some(0), "{args}\n{}{}", run.stdout, run.stderr);
        assert_eq!(run.file["failed"], false, "{args}");
        run
    }

    /// Asserts that the run fails with a one-line error that contains `reason`, and writes no run file.
    fn assert_fails(&self, bootstrap: &str, args: &str, reason: &str) {
        let run = self.try_run(bootstrap, args);
        assert_eq!(run.status, Some(2), "{args}\n{}{}", run.stdout, run.stderr);
        assert!(run.stderr.starts_with("loadgen: ") && run.stderr.contains(reason), "{args}\n{}", run.stderr);
        assert_eq!((run.stderr.lines().count(), run.stdout.len()), (1, 0), "{args}\n{}", run.stderr);
        assert!(run.file.is_null(), "{args}");
    }
}

impl Run {
    /// Returns a numeric result of the first part.
    fn count(&self, name: &str) -> u64 {
        self.count_of(0, name)
    }

    fn count_of(&self, part: usize, name: &str) -> u64 {
        let results = &self.file["parts"][part]["results"];
        results[name].as_u64().unwrap_or_else(|| panic!("no {name} in {results}"))
    }

    fn text(&self, name: &str) -> &str {
        self.file["parts"][0]["results"][name].as_str().unwrap_or_default()
    }

    /// Returns the number of samples in the first part's latency histogram called `name`.
    fn latencies(&self, name: &str) -> u64 {
        let all = self.file["parts"][0]["latencies"].as_array().unwrap();
        let found = all.iter().find(|latency| latency["name"] == name);
        found.unwrap_or_else(|| panic!("no {name} in {all:?}"))["count"].as_u64().unwrap()
    }
}

#[test]
fn consume_passes_hidden_records_to_the_end() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    create_topic(broker.bootstrap(), "t", 1, &[("delay.enable", "true")]);
    let delay_records = || {
        let args = ["produce", "t", "--delay", "1h", "--server", broker.bootstrap(), "lines"];
        let mut command = Command::new(program());
        assert!(command.args(args).current_dir(loadgen.dir.path()).output().unwrap().status.success());
    };
    loadgen.write("lines", "a\nb\n");
    delay_records();
    loadgen.run(&broker, "produce --topic t --partitions 1 --records 100");
    delay_records();
    for args in ["consume --topic t --check-crcs", "consume --topic t --walk --isolation read_committed"] {
        let consumed = loadgen.run(&broker, args);
        assert_eq!((consumed.count("records"), consumed.count("lag")), (100, 0), "{args}");
    }
}

#[test]
fn produced_records_are_consumed_and_verified() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    let produced = loadgen.run(&broker, "produce --topic p --partitions 4 --records 20000 --linger-ms 1");
    assert_eq!(produced.count("records"), 20_000);
    for args in ["consume --topic p --check-crcs", "consume --topic p --walk --isolation read_committed"] {
        let consumed = loadgen.run(&broker, args);
        assert_eq!((consumed.count("records"), consumed.count("lag")), (20_000, 0), "{args}");
        assert_eq!(consumed.count("batch_bytes"), produced.count("batch_bytes"), "{args}");
    }
    let timed = loadgen.run(&broker, "latency --topic l --partitions 2 --records 200 --rate 1000 --size 100");
    assert_eq!((timed.count("records_read"), timed.latencies("end_to_end")), (200, 200));
    let args = "verify --partitions 6 --records 30000 --size 100 --linger-ms 1 --threads 2 --pin 0";
    for extra_args in ["--topic v", "--topic w --topic-config segment.bytes=1048576 --codec lz4"] {
        let verified = loadgen.run(&broker, &format!("{args} {extra_args}"));
        assert_eq!(verified.text("verdict"), "clean", "{}", verified.stdout);
        assert_eq!((verified.count("alongside_read"), verified.count("afterwards_read")), (30_000, 30_000));
    }
}

#[test]
fn groups_consume_each_record_once_and_resume_from_their_commits() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    let produce = "produce --topics 2 --partitions 5 --producers 3 --records 6000 --size 50 --end-to-end";
    let consume = "consume --topics 2 --group g --groups 2 --consumers 3 --threads 2 --end-to-end";
    for _ in 0..2 {
        assert_eq!(loadgen.run(&broker, produce).count("producers"), 6);
        let consumed = loadgen.run(&broker, consume);
        assert_eq!((consumed.count("records"), consumed.latencies("end_to_end")), (12_000, 12_000));
        assert_eq!(consumed.count("consumers"), 12);
    }
}

#[test]
fn openmessaging_workload_warms_up_and_drains_its_backlog() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    // Each of the two groups falls behind by 2,622 records.
    let workload = "topics: 2\npartitionsPerTopic: 2\nmessageSize: 1024\nuseRandomizedPayloads: true\n\
                    randomizedPayloadPoolSize: 10\nsubscriptionsPerTopic: 2\nconsumerPerSubscription: 1\n\
                    producersPerTopic: 2\nproducerRate: 2000\nconsumerBacklogSizeGB: 0.005\ntestDurationMinutes: 5\n";
    loadgen.write("w.yaml", workload);
    let run = loadgen.run(&broker, "scenario w.yaml --warmup 1 --set seconds=0.5");
    let (consumers, producers) = (&run.file["parts"][0], &run.file["parts"][1]);
    let lags = consumers["intervals"].as_array().unwrap().iter().map(|interval| interval["lag"].as_u64());
    assert!(
        lags.max().flatten() > Some(1000) && consumers["results"]["backlog_drain_s"].is_number(),
        "{consumers}"
    );
    assert!(consumers["results"]["end_to_end_max_ms"].as_f64() > Some(1000.0), "{consumers}");
    assert!(run.count_of(1, "warmup_records") > 0 && run.count_of(1, "records") > 1000, "{producers}");
    assert_eq!(producers["latencies"][0]["count"], run.file["totals"]["produced_records"]);
}

#[test]
fn scenario_parts_see_data_of_earlier_parts() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    let scenario = "name = \"small\"\n[defaults]\ntopic = \"s\"\npartitions = 3\nsize = 200\n\
                    [[part]]\nname = \"fill\"\ncommand = \"produce\"\nrecords = 30_000\nlinger_ms = 2\n\
                    [[part]]\nname = \"readers\"\ncommand = \"consume\"\nafter = \"fill\"\ncount = 2\n\
                    [[part]]\nname = \"tail\"\ncommand = \"latency\"\nafter = \"fill\"\ntopic = \"t\"\n\
                    rate = 500\nrecords = 400\n";
    loadgen.write("small.toml", scenario);
    let run = loadgen.run(&broker, "scenario small.toml --set tail.records=300");
    assert_eq!(
        (run.file["command"].as_str(), run.file["scenario"]["name"].as_str()),
        (Some("scenario"), Some("small"))
    );
    assert_eq!(run.file["parts"].as_array().unwrap().len(), 4);
    let records: Vec<u64> = (0..4).map(|part| run.count_of(part, "records")).collect();
    assert_eq!(records, [30_000, 30_000, 30_000, 300]);
    assert_eq!(run.count_of(3, "records_read"), 300);
    let wrong = scenario.replace("linger_ms", "linger");
    loadgen.write("wrong.toml", &wrong);
    loadgen.assert_fails(broker.bootstrap(), "scenario wrong.toml", "wrong.toml:10: unknown key \"linger\"");
}

#[test]
fn soak_passes_within_bounds_and_fails_outside_them() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    let args = "soak --topic s --partitions 3 --rate 400 --seconds 2 --size 100 --done-part-min 0.5";
    let good = loadgen.run(&broker, &format!("{args} --errors-max 0 --latency-ms-max 60000"));
    assert_eq!((good.text("verdict"), good.count("checks")), ("clean", 3));
    assert!(good.count("records") >= 400, "{}", good.stdout);
    assert_eq!(good.count("alongside_read"), good.count("records"));
    assert_eq!(good.latencies("produce"), good.count("records"));
    let bad = loadgen.try_run(broker.bootstrap(), &format!("{args} --p99-ms-max 0.001"));
    assert_eq!((bad.status, bad.file["failed"].as_bool()), (Some(1), Some(true)), "{}", bad.stderr);
    let fault = bad.file["faults"][0].as_str().unwrap();
    assert!(
        fault.starts_with("produce_p99_ms is ") && fault.ends_with("stated was at most 0.001"),
        "{fault}"
    );
}

fn queue_broker() -> Broker {
    Broker::spawn(&["offsets.topic.num.partitions=1", "share.coordinator.state.topic.num.partitions=1"])
}

#[test]
fn queue_command_accounts_for_every_record() {
    let (loadgen, broker) = (Loadgen::new(), queue_broker());
    let live = loadgen.run(
        &broker,
        "queue --topic jobs --partitions 2 --records 600 --size 100 --fetch-wait-ms 20 --keys uniform:50 \
         --key-order --release 0.2 --reject 0.05 --poison 0.05 --delivery-limit 3 --dead-letter-topic dlq.jobs",
    );
    assert_eq!(live.count("accepted") + live.count("dead_letters"), 600);
    assert!(live.count("dead_letters") > 20 && live.count("redeliveries") > 60, "{}", live.stdout);
    assert_eq!(live.latencies("end_to_end"), 600);

    // With Kafka's window of 2,000 offsets, the held record would have to be redelivered first.
    let held = loadgen.run(
        &broker,
        "queue --topic held --partitions 1 --backlog --records 5000 --size 50 --fetch-wait-ms 20 --hold 1",
    );
    assert!(held.stderr.contains("holding 1 records"), "{}", held.stderr);
    assert_eq!((held.count("accepted"), held.count("redeliveries")), (5000, 0));
}

/// Each case overrides a group setting, so that the broker breaks a guarantee that the load generator expects.
#[test]
fn queue_command_fails_if_a_guarantee_is_broken() {
    let (loadgen, broker) = (Loadgen::new(), queue_broker());
    let cases = [
        ("--keys uniform:2 --key-order --group-config share.ordering=none", "broke the order"),
        (
            "--poison 1 --delivery-limit 1 --dead-letter-topic dlq.a --group-config share.delivery.count.limit=2",
            "exceeded the limit",
        ),
        ("--stall-seconds 0.2 --group-config share.auto.offset.reset=latest", "20 records were neither"),
        (
            "--stall-seconds 0.2 --reject 1 --dead-letter-topic dlq.a --group-config errors.deadletterqueue.topic.name=",
            "20 records were neither",
        ),
    ];
    for (index, (options, fault)) in cases.into_iter().enumerate() {
        let common = "--partitions 1 --backlog --records 20 --consumers 1 --fetch-wait-ms 20";
        let run = loadgen.try_run(broker.bootstrap(), &format!("queue --topic t{index} {common} {options}"));
        assert!(
            run.status == Some(1) && run.stderr.contains(fault),
            "{options}\n{}{}",
            run.stdout,
            run.stderr
        );
    }
}

#[test]
fn groups_command_churns_members() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&["group.initial.rebalance.delay.ms=0"]));
    let args =
        "groups --topic g --partitions 6 --groups 2 --members 3 --seconds 3 --churn 1 --heartbeat-ms 50";
    let run = loadgen.run(&broker, args);
    assert_eq!((run.count("groups"), run.count("members_each")), (2, 3));
    assert_eq!(run.latencies("form"), 2, "each group should form once");
    // In each of two groups, one member per second leaves and another joins, for three seconds. That is two
    // rebalances each time, unless they coincide.
    assert!((4..=14).contains(&run.count("rebalances")), "{}", run.stdout);
    assert_eq!(run.latencies("form") + run.latencies("rebalance"), run.count("rebalances"));
    assert!(run.latencies("join") >= 2, "{}", run.stdout);
}

#[test]
fn topics_command_creates_keeps_and_deletes_topics() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    let args = "topics --count 30 --partitions 4 --batch 7 --threads 2 --prefix bulk-";
    let run = loadgen.run(&broker, args);
    assert_eq!((run.count("created"), run.count("deleted")), (30, 30));
    assert_eq!(
        (run.latencies("create"), run.latencies("delete")),
        (6, 6),
        "15 topics per thread at 7 per request"
    );
    let kept = loadgen.run(&broker, &format!("{args} --keep"));
    assert_eq!((kept.count("created"), kept.count("deleted")), (30, 0));
    let written = loadgen.run(&broker, "produce --topic bulk-000029 --records 100 --size 50");
    assert_eq!((written.count("records"), written.count("partitions")), (100, 4));
    let removed = loadgen.run(&broker, &format!("{args} --only-delete"));
    assert_eq!((removed.count("created"), removed.count("deleted")), (0, 30));
    loadgen.assert_fails(
        broker.bootstrap(),
        "consume --topic bulk-000029",
        "topic bulk-000029 does not exist",
    );
}

#[test]
fn connections_command_holds_and_churns_connections() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    let run = loadgen.run(&broker, "connections --count 60 --threads 2 --seconds 2 --churn 25");
    assert_eq!((run.count("connections_open_max"), run.count("failed"), run.count("lost")), (60, 0, 0));
    assert!((25..=51).contains(&run.count("churned")), "{}", run.stdout);
    assert_eq!(run.count("opened"), 60 + run.count("churned"));
    assert_eq!(run.latencies("connect"), run.count("opened"));
}

#[test]
fn verify_reads_committed_and_skips_aborted_records() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    let args = "verify --partitions 4 --threads 2 --records 2000 --transactional-id-prefix t --transaction-every 20 --abort-share 0.3";
    let run = loadgen.run(&broker, args);
    assert!(run.count("records_aborted") > 0, "{}", run.stdout);
}

#[test]
fn setup_errors_are_reported_in_one_line() {
    let (loadgen, broker) = (Loadgen::new(), Broker::spawn(&[]));
    loadgen.assert_fails("127.0.0.1:1", "produce --partitions 1", "cannot connect to 127.0.0.1:1");
    loadgen.assert_fails(
        broker.bootstrap(),
        "consume --topic nowhere",
        "topic nowhere does not exist on 127.0.0.1",
    );
    loadgen.assert_fails(broker.bootstrap(), "produce --topic nowhere", "pass --partitions to create it");
    // Request SASL and TLS, which this broker does not offer.
    loadgen.write("password", "secret\n");
    loadgen.write("unused-ca.pem", UNUSED_CA_PEM);
    let args = "produce --sasl-user alice --sasl-password-file password";
    loadgen.assert_fails(broker.bootstrap(), args, "failed: SASL is not enabled on this listener");
    loadgen.assert_fails(
        broker.bootstrap(),
        "produce --tls-ca unused-ca.pem",
        "TLS handshake with 127.0.0.1",
    );
    loadgen.assert_fails(broker.bootstrap(), "produce --tls", "TLS handshake with 127.0.0.1");
    loadgen.assert_fails(broker.bootstrap(), "produce --tls-ca password", "cannot use password");
}

/// A CA certificate that has signed nothing.
const UNUSED_CA_PEM: &str = "\
-----BEGIN CERTIFICATE-----
MIIBeDCCAR+gAwIBAgIUVICClbTXn7W4ikwMTV3lB1nx7IcwCgYIKoZIzj0EAwIw
ETEPMA0GA1UEAwwGbm9ib2R5MCAXDTI2MTEyMTIzMzQyOVoYDzIxMjYxMDI4MjMz
NDI5WjARMQ8wDQYDVQQDDAZub2JvZHkwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNC
AAT+E20hriX7hZd8Ak7PCKt4RzLp1cRLV9UKnsruHysk6q1WuBMB3fDBNeu6iUyJ
vN/BnNJgDgIftNzYvw+zlmzAo1MwUTAdBgNVHQ4EFgQU586sq8gMOD64O//myeQC
iWFAQFkwHwYDVR0jBBgwFoAU586sq8gMOD64O//myeQCiWFAQFkwDwYDVR0TAQH/
BAUwAwEB/zAKBggqhkjOPQQDAgNHADBEAiBUXMfmmiqIlEiF8q6IBFQQNU01YQCZ
jo+soITofgWkGAIgMQb43ZoPsHf0/WNKPvnrtTu6iJUS362Fq7kwonjp1iQ=
-----END CERTIFICATE-----
";

/// The bootstrap node stops for good, and leadership of its partitions is split between the other two nodes.
#[test]
fn verify_follows_the_leaders_of_a_cluster() {
    let [mut first, second, third] = Broker::launch_cluster(|_| Vec::new());
    [&first, &second, &third].into_iter().for_each(Broker::wait_ready);
    let assignment = TopicReplication::Variable(&[&[1, 2], &[1, 3], &[1, 2], &[2, 3]]);
    Admin::new(&first).try_create(&NewTopic::new("t", 4, assignment)).unwrap();
    let (loadgen, bootstrap) = (Loadgen::new(), first.bootstrap().to_owned());
    let running = std::thread::spawn(move || {
        loadgen.try_run(&bootstrap, "verify --topic t --threads 1 --rate 500 --seconds 5")
    });
    eventually("the load generator is producing", || sum(&first, "corelane_stored_bytes") > 2e4);
    first.stop();
    let run = running.join().unwrap();
    assert!(run.status == Some(0) && run.stdout.contains("clean"), "{}{}", run.stdout, run.stderr);
}
