//! Tests that the CLI and the metrics agree on the health of a cluster, and that they show its traffic.
#![allow(clippy::float_cmp, reason = "the compared metrics are whole numbers")]

use std::process::Command;
use std::time::Duration;

use rdkafka::admin::{NewTopic, TopicReplication};
use serde_json::{Value, json};
use testkit::admin::Admin;
use testkit::metrics::{get, samples, sum};
use testkit::records::{Record, assert_topic_contains, send_all};
use testkit::{Broker, Bucket, Cluster, eventually, program, run_to_exit};

/// The name of each verdict and its exit code, indexed by the value of the metric.
const VERDICTS: [(&str, i32); 3] = [("healthy", 0), ("degraded", 1), ("unavailable", 4)];
const ACLS: [&str; 2] = ["authorizer.class.name=StandardAuthorizer", "allow.everyone.if.no.acl.found=true"];

/// Runs a command with `--json`, and returns its exit code, its output and its standard error.
fn run(node: &Broker, line: &str) -> (i32, Value, String) {
    let mut command = Command::new(program());
    let output = run_to_exit(command.args(line.split(' ')).args(["--json", "-s", node.bootstrap()]));
    let json = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code().unwrap(), json, String::from_utf8(output.stderr).unwrap())
}

fn has_sample(node: &Broker, sample: &str) -> bool {
    get(node, "/metrics").1.lines().any(|line| line == sample)
}

/// Waits until both status commands, the metric and the console report `verdict`, with problems that start with
/// the `expected` texts. Returns the output of `corelane status`.
fn await_verdict(node: &Broker, verdict: &str, expected: &[&str]) -> Value {
    let metric = VERDICTS.iter().position(|(name, _)| *name == verdict).unwrap();
    let mut status = Value::Null;
    eventually(&format!("all views report {verdict}: {expected:?}"), || {
        let agrees = ["cluster health", "status"].into_iter().all(|line| {
            let (code, json, stderr) = run(node, line);
            assert!(!stderr.contains("--server"), "{line}: {stderr}");
            let problems = json["problems"].as_array().cloned().unwrap_or_default();
            status = json;
            (status["health"].as_str(), code) == (Some(verdict), VERDICTS[metric].1)
                && problems.len() == expected.len()
                && problems
                    .iter()
                    .zip(expected)
                    .all(|(problem, start)| problem.as_str().unwrap().starts_with(start))
        });
        agrees
            && sum(node, "corelane_cluster_health") == metric as f64
            && get(node, "/console/health").1.contains(&format!("\"{verdict}\""))
    });
    status
}

fn column(rows: &Value, key: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[key].clone()).collect()
}

fn produce(node: &Broker, topic: &str, partitions: i32, count: i32) -> Vec<Record> {
    let mut records: Vec<_> =
        (0..count).map(|number| Record::new(number % partitions, vec![7; 1_000])).collect();
    send_all(node.bootstrap(), topic, &[], &mut records);
    records
}

#[test]
fn all_views_agree_while_nodes_fail() {
    let [first, mut second, mut third] = Broker::launch_cluster(|_| vec!["min.insync.replicas=2".to_owned()]);
    [&first, &second, &third].into_iter().for_each(Broker::wait_ready);
    Admin::new(&first).try_create(&NewTopic::new("orders", 3, TopicReplication::Fixed(3))).unwrap();
    await_verdict(&first, "healthy", &[]);

    third.kill();
    let status = await_verdict(&first, "degraded", &["node 3 is down", "under-replicated: 3 partitions"]);
    assert_eq!(column(&status["brokers"], "state"), json!(["up", "up", "down"]));
    assert_eq!(run(&first, "topic list").1[0]["under_replicated"], 3);

    second.kill();
    let status = await_verdict(&first, "unavailable", &["no controller", "node 2 is down", "node 3 is down"]);
    assert_eq!(column(&status["brokers"], "state"), json!(["out", "down", "down"]));
    assert_eq!(column(&status["brokers"], "leads"), json!([null, null, null]));
    assert_eq!(sum(&first, "corelane_partitions_leaderless"), 3.0);
    eventually("the metrics list both nodes", || sum(&first, "corelane_node_down") == 2.0);
    let (_, topic, stderr) = run(&first, "topic describe orders");
    assert_eq!(column(&topic["partitions"], "leader"), json!([null, null, null]), "{stderr}");

    for node in [&mut second, &mut third] {
        node.relaunch(Duration::ZERO);
    }
    await_verdict(&first, "healthy", &[]);
}

#[test]
fn drift_is_reported_by_every_node_but_does_not_block_a_rolling_restart() {
    let mut nodes: [Broker; 3] =
        Broker::launch_cluster(|node| ACLS.map(str::to_owned).into_iter().filter(|_| node < 2).collect());
    nodes.iter().for_each(Broker::wait_ready);
    let drift = "configuration drift: authorizer.class.name is not set on node 3 but StandardAuthorizer on nodes 1, 2";
    for node in &nodes {
        await_verdict(node, "degraded", &[drift]);
        eventually("the metric names the setting", || {
            has_sample(node, "corelane_config_drift{setting=\"authorizer.class.name\"} 1")
        });
    }
    nodes[2].await_log("configuration differs between nodes");
    assert_eq!(["cluster wait", "cluster may-stop 3"].map(|line| run(&nodes[0], line).0), [0, 0]);

    nodes[2].stop();
    for setting in ACLS {
        nodes[2].set(setting);
    }
    nodes[2].restart();
    await_verdict(&nodes[0], "healthy", &[]);
}

#[test]
fn may_stop_does_not_count_on_an_idle_follower_that_cannot_write() {
    let nodes: [Broker; 3] = Broker::launch_cluster(|_| Vec::new());
    nodes.iter().for_each(Broker::wait_ready);
    eventually("node 2 may stop", || run(&nodes[0], "cluster may-stop 2").0 == 0);
    let probe = nodes[2].data_dir().join("probe");
    std::fs::remove_file(&probe).unwrap();
    std::fs::create_dir(&probe).unwrap();
    let (code, _, stderr) = run(&nodes[0], "cluster may-stop 2");
    assert!(code == 1 && stderr.contains("a disk of node 3 is hung or has failed"), "{stderr}");
    assert_eq!(run(&nodes[0], "cluster may-stop 3").0, 0);
}

#[test]
fn verdict_says_that_it_does_not_cover_the_bucket() {
    let bucket = Bucket::new();
    let cluster = Cluster::with_bucket(1, &bucket, &[]);
    let end =
        "not checked: the contents of the bucket; run `corelane remote check --full`\nhealth: healthy\n";
    for line in ["status", "status --attention", "cluster status"] {
        let output = cluster.cli().ok(line);
        assert!(output.ends_with(end), "{output}");
    }
    assert_eq!(run(&Broker::start(), "status").1["unchecked"], json!([]));
}

#[test]
fn node_that_admits_other_users_or_certificates_is_drift() {
    let mut cluster = Cluster::secure(3, &[]);
    let authority = cluster.ca_file();
    let both = authority.with_file_name("both.crt");
    let certificates =
        [&authority, &authority.with_file_name("broker.crt")].map(|path| std::fs::read(path).unwrap());
    std::fs::write(&both, certificates.concat()).unwrap();
    await_verdict(&cluster.nodes[0], "healthy", &[]);

    cluster.kill_all();
    for (node, truststore) in cluster.nodes.iter_mut().zip([&authority, &authority, &both]) {
        node.set("listener.name.sasl_ssl.ssl.client.auth=requested");
        node.set(&format!("ssl.truststore.location={}", truststore.display()));
    }
    cluster.nodes[1].set("sasl.jaas.config=PlainLoginModule required user_admin=\"outdated\";");
    cluster.restart_all();
    let [users, certificates] = ["sasl.jaas.config", "ssl.truststore.certificates"]
        .map(|name| format!("configuration drift: listener.name.sasl_ssl.{name} is fingerprint"));
    let status = await_verdict(&cluster.nodes[0], "degraded", &[&users, &certificates]);
    assert!(!status.to_string().contains("outdated"));
}

#[test]
fn user_without_cluster_permissions_gets_the_verdict_but_no_settings() {
    let nodes: [Broker; 3] = Broker::launch_cluster(|node| {
        vec![ACLS[0].to_owned(), format!("super.users=User:{}", if node == 0 { "ann" } else { "bob" })]
    });
    nodes.iter().for_each(Broker::wait_ready);
    let mut outcome = run(&nodes[0], "status");
    eventually("the drift is reported", || {
        outcome = run(&nodes[0], "status");
        outcome.1["problems"] == json!(["the configuration differs between nodes"])
    });
    assert_eq!((outcome.0, outcome.1["health"].as_str()), (1, Some("degraded")));
    assert!(!format!("{outcome:?}{:?}", get(&nodes[0], "/metrics")).contains("User:"), "{outcome:?}");
}

#[test]
fn topic_series_are_limited_to_the_largest_topics() {
    let broker = Broker::spawn(&["metrics.topic.series.max=2"]);
    let admin = Admin::new(&broker);
    for (topic, count) in [("small", 4), ("large", 200), ("medium", 40)] {
        admin.create_named(topic, 4);
        let records = produce(&broker, topic, 4, count);
        if topic == "large" {
            assert_topic_contains(broker.bootstrap(), topic, 4, &records);
        }
    }
    eventually("the records are counted", || {
        has_sample(&broker, "corelane_topic_appended_records_total{topic=\"medium\"} 40")
    });
    let series = |name: &str| samples(&broker, &format!("corelane_topic_{name}"));
    let label = |topic: &str| format!("{{topic=\"{topic}\"}}");
    assert_eq!(series("appended_records_total"), [(label("large"), 200.0), (label("medium"), 40.0)]);
    for name in ["appended_bytes_total", "fetched_bytes_total", "size_bytes"] {
        let bytes = series(name)[0].1;
        // A fetch that stalls releases its records, which count again when they are read again.
        let reads = if name == "fetched_bytes_total" { 2.0 } else { 1.0 };
        assert!((200_000.0..220_000.0 * reads).contains(&bytes), "{name}: {bytes}");
    }
    assert_eq!(series("fetched_bytes_total")[1].1, 0.0);
    assert!(sum(&broker, "corelane_topic_series_omitted") >= 1.0);
    assert_eq!(
        samples(&broker, "corelane_reactor_cpu_seconds_total").iter().filter(|(_, cpu)| *cpu > 0.0).count(),
        2
    );
}

#[test]
fn topic_rates_respect_acls() {
    let broker = Broker::spawn(&ACLS);
    for topic in ["open", "secret"] {
        Admin::new(&broker).create_named(topic, 1);
    }
    let has_rates = |topics: Value| {
        let mut names = column(&run(&broker, "status").1["busiest_topics"], "topic");
        names.as_array_mut().unwrap().sort_by_key(Value::to_string);
        names == topics
    };
    eventually("both topics are busy", || {
        for topic in ["open", "secret"] {
            produce(&broker, topic, 1, 10);
        }
        has_rates(json!(["open", "secret"]))
    });
    assert_eq!(run(&broker, "acl deny ANONYMOUS describe --topic secret").0, 0);
    let request = wire::kafka::describe_log_dirs::DescribeLogDirsRequest {
        topics: None,
        include_rates: true,
        summarize: false,
    };
    let response = testkit::client::Client::connect(broker.bootstrap()).call(4, &request);
    let topics = response.results[0].topics.iter().filter(|topic| topic.partitions[0].bytes_in_rate.0 > 0.0);
    assert_eq!(topics.map(|topic| &*topic.name).collect::<Vec<_>>(), ["open"]);
    assert!(!format!("{:?}", ["status", "topic list"].map(|line| run(&broker, line))).contains("secret"));
}

#[test]
fn history_of_one_node_covers_the_traffic_of_all_nodes() {
    let nodes: [Broker; 3] = Broker::launch_cluster(|_| Vec::new());
    nodes.iter().for_each(Broker::wait_ready);
    let assignment = TopicReplication::Variable(&[&[3]]);
    Admin::new(&nodes[0]).try_create(&NewTopic::new("remote", 1, assignment)).unwrap();
    eventually("node 1 reports the traffic of node 3", || {
        produce(&nodes[0], "remote", 1, 10);
        let history: Value = serde_json::from_str(&get(&nodes[0], "/console/history").1).unwrap();
        let has_traffic = |sample: &Value| sample[1].as_f64() > Some(0.0) && sample[4].is_array();
        let is_busy = |rates: &Value| rates["in_byte_rate"].as_i64() > Some(0);
        history["samples"].as_array().is_some_and(|samples| samples.iter().any(has_traffic))
            && is_busy(&run(&nodes[0], "status").1)
            && is_busy(&run(&nodes[0], "topic list").1[0])
    });
    assert_eq!(sum(&nodes[0], "corelane_appended_bytes_total"), 0.0);
    assert_eq!(column(&run(&nodes[0], "status").1["cores"], "node"), json!([1, 2, 3]));
}
