//! Tests of the model and of plans, with the bundled profile. Those with the bundled run are in [`trial`].

mod trial;

use std::path::Path;
use std::sync::LazyLock;

use clap::Parser;
use serde_json::{Value, json};

use super::model::{Limit, Model};
use super::traffic::{Cluster, Pace, Placed, Traffic};
use super::validate::Metric;
use super::workload::{Client, Load, Workload};
use super::{Calibration, PlanError, Profile, Requirements, compute_plan};
use crate::args::{Arguments, Command};

/// A recording that also has Kafka workloads, which `compare/profile` no longer runs.
const PROFILE_TEXT: &str = include_str!("../../tests/profile.json");
static PROFILE: LazyLock<Calibration> = LazyLock::new(|| Calibration::new(read(PROFILE_TEXT).unwrap()));

const NODE: Cluster = Cluster { disk_bytes_per_s: Some(1e10), ..Cluster::new(1.0, 16.0) };

fn read(text: &str) -> Result<Profile, String> {
    Profile::parse(Path::new("file.json"), text).map_err(|error| error.to_string())
}

/// Parses the options of `plan`. The required ones have defaults here.
fn parse(options: &str) -> Result<Requirements, String> {
    let defaults = [("--ingress", "50"), ("--retention", "1h"), ("--disk", "20TB")];
    let missing = defaults.into_iter().filter(|(name, _)| !options.split(' ').any(|word| word == *name));
    let words = ["perf-reports", "plan", "--profile", "p"].into_iter().chain(options.split_whitespace());
    let arguments = Arguments::try_parse_from(words.chain(missing.flat_map(<[&str; 2]>::from)));
    let Command::Plan(args) = arguments.map_err(|error| error.to_string())?.command else {
        panic!("expected plan")
    };
    Ok(args.requirements)
}

fn workload(options: &str) -> Workload {
    *parse(options).unwrap().demand(Client::Java).unwrap().workload()
}

fn traffic(options: &str, cluster: &Cluster, records_per_s: f64, pace: Pace) -> Traffic {
    let load = Load { workload: workload(options), records_per_s };
    Traffic::new(&[Placed { load, is_spread: false }], cluster, pace)
}

fn model() -> &'static Model {
    &PROFILE.model
}

fn plan_from(calibration: &Calibration, options: &str) -> Result<Value, PlanError> {
    compute_plan(calibration, &parse(options).unwrap()).map(|plan| plan.json())
}

fn plan(options: &str) -> Value {
    plan_from(&PROFILE, options).unwrap()
}

fn figure(plan: &Value, name: &str) -> f64 {
    plan["figures"][name]["value"].as_f64().unwrap()
}

fn infeasible_reason(options: &str) -> String {
    match plan_from(&PROFILE, options) {
        Err(PlanError::Infeasible(message)) => message,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_near(found: f64, expected: f64) {
    assert!((found / expected - 1.0).abs() < 0.02, "{found} is not {expected}");
}

#[test]
fn median_errors_are_at_most_15_percent_on_held_out_workloads() {
    let published = Calibration::new(read(include_str!("../../reports/profile/profile.json")).unwrap());
    for metric in Metric::ALL {
        for (profile, count_min) in [(&*PROFILE, 10), (&published, 8)] {
            let errors = profile.validation.errors(metric, None);
            assert!(
                errors.count >= count_min && errors.median.unwrap() <= 0.15,
                "{metric:?}: {:?}",
                errors.median
            );
        }
    }
}

#[test]
fn predictions_do_not_depend_on_held_out_measurements() {
    let mut altered = PROFILE.profile.clone();
    for case in altered.cases.iter_mut().filter(|case| case.is_held_out) {
        for sample in &mut case.samples {
            (sample.cpu_cores, sample.client_cores) = (sample.cpu_cores * 3.0, 1.0);
            sample.disk_bytes_per_s = sample.disk_bytes_per_s.map(|bytes| bytes * 3.0);
            sample.records_per_s *= if case.is_saturated { 3.0 } else { 1.0 };
        }
    }
    let altered = Calibration::new(altered).validation;
    for (original, altered) in PROFILE.validation.predictions.iter().zip(&altered.predictions) {
        assert_eq!(original.predicted.to_bits(), altered.predicted.to_bits(), "{}", original.name);
        assert_near(altered.measured, original.measured * 3.0);
    }
}

#[test]
fn incomplete_or_invalid_profile_is_rejected() {
    let mut file: Value = serde_json::from_str(PROFILE_TEXT).unwrap();
    file["runs"].as_array_mut().unwrap().retain(|run| run["workload"].as_str().unwrap().starts_with("amqp"));
    let calibration = Calibration::new(read(&file.to_string()).unwrap());
    for (options, expected) in [("--protocol mqtt", "no runs of MQTT"), ("", "calibration.toml")] {
        let result = plan_from(&calibration, options);
        assert!(
            matches!(&result, Err(PlanError::Profile(reason)) if reason.contains(expected)),
            "{result:?}"
        );
    }
    file["runs"][0]["seconds"] = json!(0);
    assert!(read(&file.to_string()).unwrap_err().contains("the rate of \"amqp"));
}

#[test]
fn invalid_options_are_rejected() {
    for bad in
        ["--retention 7", "--load-max 120", "--partitions 1.5", "--ingress 0", "--nodes 0", "--nodes 65"]
    {
        assert!(parse(bad).is_err(), "{bad}");
    }
    assert!(parse("--topic partitions=1.5").unwrap_err().contains("expected a positive integer"));
    assert!(parse("--topic tls").unwrap_err().contains("unexpected argument '--tls'"));
    for (options, expected) in [
        ("--nodes 2 --replicas 2", "need --nodes 3 or more"),
        ("--replicas 1 --nodes 3 --spare-nodes 1", "needs --replicas 2 or more"),
        ("--replicas 2 --nodes 5 --spare-nodes 2", "needs --replicas 4 or more"),
        ("--replicas 3 --spare-nodes 2", "needs --replicas 4 or more"),
        ("--replicas 7 --nodes 7 --spare-nodes 3", "at most 5 voters"),
        ("--protocol mqtt --topic ingress=1", "--topic applies only to Kafka"),
    ] {
        let result = plan_from(&PROFILE, options);
        assert!(matches!(&result, Err(PlanError::Input(reason)) if reason.contains(expected)), "{result:?}");
    }
}

#[test]
fn linger_and_batch_size_determine_the_requests() {
    let saturated = |options| traffic(options, &NODE, 1.0, Pace::Saturated).requests;
    let traffic =
        |options, records_per_s| traffic(options, &NODE, records_per_s, Pace::Steady { round_s: 1e-6 });
    // The first record waits 5 ms, in which five more arrive.
    assert_near(traffic("", 1000.0).requests, 1000.0 / 6.0);
    // Fifteen records fill a batch before that.
    assert_near(traffic("", 30_000.0).requests, 2000.0);
    // With keys, almost every record has a batch of its own.
    assert_near(traffic("--keyed --partitions 1000", 1000.0).batches, 1000.0);
    // Each request has its own commit, which is padded to one block.
    let single = traffic("--linger 0", 100.0);
    assert_near(single.stored_bytes + single.padding_bytes, 100.0 * 4096.0);
    // A backlog fills one batch per partition, up to 1 MiB.
    assert_near(saturated("--partitions 6"), 1.0 / (6.0 * 15.0));
    assert_near(saturated("--partitions 600"), 1.0 / (67.0 * 15.0));
}

#[test]
fn commits_are_shared_once_messages_arrive_faster_than_rounds() {
    let commits = |options, shards, records_per_s| {
        traffic(options, &Cluster { shards, ..NODE }, records_per_s, Pace::Steady { round_s: 1e-3 }).commits
    };
    assert_near(commits("--protocol amqp --queues 1", 16.0, 100.0), 100.0);
    assert_near(commits("--protocol amqp --queues 1", 16.0, 50_000.0), 1000.0);
    // Topics take a shard each, and share it once there are more of them.
    assert_near(commits("--topics 4 --producers 50 --linger 0", 16.0, 50_000.0), 4000.0);
    assert_near(commits("--topics 4 --producers 50 --linger 0", 2.0, 50_000.0), 2000.0);
}

#[test]
fn commit_is_pushed_to_each_node_that_follows_one_of_its_partitions() {
    let pushes_per_request = |options| {
        let found = traffic(options, &Cluster::new(9.0, 1.0), 1e5, Pace::Steady { round_s: 1e-6 });
        found.pushes / found.requests
    };
    assert_near(pushes_per_request("--replicas 3 --partitions 900 --linger 0"), 2.0);
    assert_near(pushes_per_request("--replicas 3 --partitions 900 --keyed"), 8.0);
}

#[test]
fn busy_shard_skips_the_page_cache_unless_readers_lag() {
    let cached = |options, records_per_s| {
        let found = traffic(options, &NODE, records_per_s, Pace::Steady { round_s: 1e-3 });
        (found.cached_bytes / found.stored_bytes).round() as u32
    };
    assert_eq!([cached("", 5000.0), cached("", 50_000.0), cached("--cold 10", 50_000.0)], [1, 0, 1]);
}

#[test]
fn disk_that_lacks_bandwidth_stores_large_batches_once() {
    let slow = Cluster { disk_bytes_per_s: Some(1e7), ..NODE };
    let stored = |options| {
        let topic = workload(options);
        model().saturation(&topic, &slow).records_per_s * topic.record_bytes / 1e7
    };
    assert!((0.8..1.0).contains(&stored("")), "{}", stored(""));
    assert!(stored("--record 300 --batch 300") < 0.5 && stored("--partitions 5000") < 0.5);
}

#[test]
fn topic_is_packed_on_one_shard_per_disk_until_it_saturates_them() {
    let (model, topic) =
        (model(), workload("--record 100 --batch 100 --keyed --partitions 12 --producers 50"));
    let shards = |topic: &Workload, disks, rate| {
        let usage =
            model.usage(&[Load { workload: *topic, records_per_s: rate }], &Cluster { disks, ..NODE });
        (usage.traffic.shards as u32, usage.is_spread)
    };
    assert_eq!(shards(&topic, 1.0, 100.0), (1, false));
    assert_eq!(shards(&topic, 4.0, 100.0), (4, false));
    assert_eq!(shards(&Workload { partitions: 130.0, ..topic }, 1.0, 100.0), (3, false));
    assert_eq!(shards(&topic, 1.0, 1e7), (12, true));
}

#[test]
fn spreading_lifts_the_limit_of_one_shard() {
    let topic = workload("--record 100 --batch 100 --keyed --partitions 16 --producers 500");
    let (model, one_shard) = (model(), Cluster { shards: 1.0, ..NODE });
    let packed = model.saturation(&topic, &one_shard);
    assert!(matches!(packed.limit, Limit::Shard | Limit::Cores));
    assert!(model.saturation(&topic, &NODE).records_per_s > 1.5 * packed.records_per_s);
}

#[test]
fn requests_in_flight_limit_a_producer_on_a_slow_network_or_disk() {
    let mut model = Calibration::new(PROFILE.profile.clone()).model;
    let distant = Cluster { round_trip_s: 0.1, ..NODE };
    let rate = |model: &Model, options, cluster| {
        let saturation = model.saturation(&workload(options), cluster);
        assert_eq!(saturation.limit, Limit::InFlight);
        saturation.records_per_s
    };
    assert_near(rate(&model, "--partitions 1", &distant), 5.0 * 15.0 / 0.1);
    assert_near(rate(&model, "--protocol mqtt --producers 3", &distant), 3.0 / 0.1);
    model.disk.sync_p50_ms = Some(50.0);
    assert_near(rate(&model, "--partitions 2 --in-flight 1", &NODE), 2.0 * 15.0 / 0.05);
}

#[test]
fn plan_finds_the_producers_that_a_load_needs() {
    let options = "--ingress 20 --partitions 1 --batch 2KiB";
    let needed = figure(&plan(options), "producers");
    assert!(needed > 1.0);
    let enough = plan(&format!("{options} --producers {needed}"));
    assert!(figure(&enough, "saturation_mb_per_s") >= 20.0 / 0.7);
    let message = infeasible_reason(&format!("{options} --producers 1"));
    assert!(
        message.contains("limited mostly by requests in flight") && message.contains("needs about"),
        "{message}"
    );
}

#[test]
fn cpu_follows_the_load_and_the_features() {
    let busy = |options: &str| figure(&plan(&format!("--cores 8 {options}")), "cpu_cores_busy");
    let base = busy("");
    assert!(busy("--ingress 1") < base / 2.0);
    // Two nodes survive, and each stores every record.
    assert!(2.0 * busy("--replicas 3") > 1.5 * base);
    for options in ["--tls", "--fan-out 3", "--fan-out 1 --queue-groups 1", "--protocol amqp"] {
        assert!(busy(options) > base * 1.02, "{options}");
    }
}

#[test]
fn chooses_fewest_and_then_smallest_machines() {
    for (options, prefix) in [
        // 10 MB/s for ten days is 8.7 TB.
        (
            "--disk 4TB --disks-max 8",
            "One machine with 4 cores, 3 × 4 TB and 1 Gbit/s; disk space runs out first.",
        ),
        ("--disk 4TB", "Three machines with 2 cores, 4 TB and 1 Gbit/s each; disk space"),
        // Each of the two surviving nodes stores one replica, not one and a half.
        ("--disk 11TB --replicas 3", "Three machines"),
        // One node out of two is not a majority.
        ("--replicas 2", "Three machines"),
        ("--disk 11TB --replicas 4 --spare-nodes 2", "Five machines"),
        // Each partition retains 1.5 TB, and cannot be split.
        ("--disk 3TB --disks-max 8 --partitions 6", "One machine with 8 cores, 6 × 3 TB"),
    ] {
        let plan = plan(&format!("--ingress 10 --retention 10d {options}"));
        assert!(plan["summary"].as_str().unwrap().starts_with(prefix), "{options}: {}", plan["summary"]);
    }
}

#[test]
fn headroom_ends_at_the_bottleneck() {
    let network = plan("--ingress 10 --nic 20MB/s");
    assert_eq!(network["bottleneck"], "the network");
    assert_near(network["headroom"].as_f64().unwrap(), 1.4);
    assert_eq!(plan("--ingress 10 --disk-speed 50MB/s")["bottleneck"], "disk bandwidth");
    assert_eq!(
        plan("--ingress 1 --partitions 1 --batch 2KiB --producers 1")["bottleneck"],
        "the number of producers"
    );
}

#[test]
fn infeasible_plan_names_the_cause_and_a_remedy() {
    let message = infeasible_reason("--ingress 5GB/s --partitions 2");
    assert!(message.contains("--partitions 2: too few to spread the load"), "{message}");
    let enough = message.split("about ").nth(1).unwrap().split(' ').next().unwrap().replace(',', "");
    assert!(figure(&plan(&format!("--ingress 5GB/s --partitions {enough}")), "nodes") > 1.0);
    let message = infeasible_reason("--ingress 100TB/s --partitions 1000000");
    assert!(message.contains("maximum of 64 machines"), "{message}");
}

#[test]
fn plan_lists_where_it_exceeds_the_measurements() {
    assert_eq!(plan("--ingress 1")["figures"]["cpu_cores_busy"]["source"], "measured");
    let large = plan("--record 1MB --fan-out 6 --replicas 5 --cores 1024");
    let reasons = large["extrapolated_because"].to_string();
    for part in ["5 nodes", "1024 shards per node", "record bytes: 1,000,000", "fan-out: 6"] {
        assert!(reasons.contains(part), "{part} in {reasons}");
    }
    let cpu = &large["figures"]["cpu_cores_busy"];
    assert!(cpu["source"] == "extrapolated" && cpu["low"].as_f64() < cpu["high"].as_f64());
}

#[test]
fn mqtt_sessions_take_memory() {
    let with = |sessions| plan(&format!("--protocol mqtt --ingress 1 --cores 2 --sessions {sessions}"));
    let added_gb = figure(&with(850_000), "memory_gb_per_node") - figure(&with(1), "memory_gb_per_node");
    assert_near(added_gb * 1e9, 850_000.0 * PROFILE.profile.mqtt_session_bytes);
    assert!(with(850_000)["behavior"].to_string().contains("at least 10 GiB"));
}

#[test]
fn tiering_trades_disk_space_for_network_and_cpu() {
    let options = "--ingress 100 --retention 1d --cores 8";
    let (local, tiered) = (plan(options), plan(&format!("{options} --local-retention 1h --remote-reads 25")));
    for (name, expected) in [
        ("disk_space_gb", 360.0 + 48.0 * 1.074),
        ("bucket_gb", figure(&local, "disk_space_gb")),
        ("network_out_mb_per_s", 200.0),
        ("network_in_mb_per_s", 125.0),
        ("disk_read_mb_per_s", 100.0),
    ] {
        assert_near(figure(&tiered, name), expected);
    }
    assert!(figure(&tiered, "cpu_cores_busy") > figure(&local, "cpu_cores_busy"));
}

#[test]
fn more_cores_never_raise_the_upper_end_of_the_machines() {
    for options in ["--ingress 500 --replicas 3", "--ingress 100 --protocol amqp"] {
        let high = |cores| plan(&format!("{options} --cores {cores}"))["figures"]["nodes"]["high"].as_f64();
        let ends = [8, 16, 64].map(|cores| high(cores).unwrap_or(f64::INFINITY));
        assert!(ends.is_sorted_by(|fewer, more| fewer >= more), "{options}: {ends:?}");
    }
}

#[test]
fn scaling_loss_slows_parallel_cpu_work_but_not_the_disk() {
    let (model, topic) =
        (model(), workload("--record 100 --batch 100 --keyed --partitions 16 --producers 500"));
    let slowdown = |cluster: Cluster| {
        let rate = |linear_shards| model.saturation(&topic, &Cluster { linear_shards, ..cluster });
        rate(16.0).records_per_s / rate(2.0).records_per_s
    };
    assert!(slowdown(NODE) > 1.3);
    assert_near(slowdown(Cluster { disk_bytes_per_s: Some(1e5), ..NODE }), 1.0);
}

#[test]
fn producers_are_blamed_only_if_they_are_the_limit() {
    let plan = plan("--ingress 10 --producers 20 --disk-speed 100MB/s");
    assert_eq!(plan["bottleneck"], "disk bandwidth");
    assert!(plan["behavior"][0].as_str().unwrap().contains("limited mostly by disk."));
    for producers in ["", "--producers 50"] {
        let options = "--protocol amqp --queues 1 --ingress 300 --disk-speed 100GB/s";
        let message = infeasible_reason(&format!("{options} {producers}"));
        assert!(message.contains("queue") && !message.contains("producers"), "{message}");
    }
}

#[test]
fn partitions_and_queues_take_the_memory_that_admits_them() {
    for (options, unit, many) in
        [("--fan-out 0 --partitions", "partitions", 524_288), ("--protocol amqp --queues", "queues", 74_898)]
    {
        let with = |count| plan(&format!("--ingress 100kB/s --replicas 3 --cores 2 {options} {count}"));
        assert_near(figure(&with(many), "memory_gb_per_node"), 8.59);
        let sentence = format!("admits {unit} by its memory, so each machine needs at least 8 GiB");
        assert!(with(many)["behavior"].to_string().contains(&sentence));
        assert!(!with(6)["behavior"].to_string().contains("admits"));
    }
}

#[test]
fn plan_respects_the_limits_of_the_broker() {
    for (options, condition) in [
        ("--partitions 250000", "at least 3 topics"),
        ("--record 10MB", "Raise message.max.bytes"),
        ("--batch 2MB", "Raise message.max.bytes"),
        ("--protocol amqp --record 20MB", "Raise amqp.max.message.bytes"),
    ] {
        assert!(plan(options)["conditions"].to_string().contains(condition), "{options}");
    }
    assert!(!plan("--record 1MB")["conditions"].to_string().contains("Raise"));
    for (options, reason) in [
        ("--ingress 1 --partitions 1000001 --replicas 3", "at most 1,000,000 partitions"),
        ("--ingress 1 --protocol amqp --queues 4000001", "at most 4,000,000 queues"),
        ("--protocol mqtt --record 20MB", "limited to 16 MiB"),
    ] {
        let message = infeasible_reason(options);
        assert!(message.contains(reason), "{message}");
    }
}

#[test]
fn stated_disk_speed_keeps_the_plan() {
    let options = "--ingress 200 --retention 3d --replicas 3 --disk 15TB --disks-max 4";
    let assumed = plan(options);
    let condition = assumed["conditions"][0].as_str().unwrap();
    let speed = condition.split(" writes ").nth(1).unwrap().split(" and ").next().unwrap().replace(' ', "");
    let given = plan(&format!("{options} --disk-speed {speed}"));
    assert_near(figure(&given, "saturation_mb_per_s"), figure(&assumed, "saturation_mb_per_s"));
    assert_near(figure(&given, "nodes"), figure(&assumed, "nodes"));
}

#[test]
fn cores_without_a_shard_do_not_count() {
    // Twelve disks leave four of the cores without a shard.
    let options = "--ingress 600 --retention 3d --replicas 3 --fan-out 3 --tls --disk 15.36TB --disks-max 12";
    let fixed = plan(&format!("{options} --nodes 5 --cores 16"));
    assert_near(figure(&fixed, "shards_per_node"), 12.0);
    assert_near(figure(&fixed, "cpu_utilization"), figure(&fixed, "cpu_cores_busy") / 12.0 * 100.0);
    let chosen = plan(options);
    assert!(figure(&chosen, "cpu_cores_busy") <= 0.7 * figure(&chosen, "shards_per_node"));
}

#[test]
fn load_relative_to_saturation_agrees_with_the_saturation() {
    for options in ["--producers 200 --keyed --partitions 300 --consumers 30", "--partitions 7", "--nic 10"] {
        let plan =
            plan(&format!("--ingress 600 --replicas 3 --fan-out 3 --cores 32 --disk-speed 9GB/s {options}"));
        let saturation = figure(&plan, "saturation_mb_per_s");
        assert_near(figure(&plan, "utilization"), 600.0 / saturation * 100.0);
        let sent_gbit_per_s = figure(&plan, "network_out_mb_per_s") * saturation / 600.0 * 8e-3;
        assert!(sent_gbit_per_s <= figure(&plan, "network_gbit_per_s") * 1.001, "{options}");
    }
}

#[test]
fn given_nodes_get_a_verdict_with_one_down() {
    // The three replicas take 26 TB, and a disk holds 6.8 TB.
    let with = |nodes| {
        plan(&format!(
            "--ingress 10 --retention 10d --replicas 3 --disk 8TB --partitions 480 --nodes {nodes}"
        ))
    };
    let (enough, few) = (with(5), with(4));
    assert!(
        enough["suffices"] == true && enough["summary"].to_string().contains("each suffice with one down")
    );
    assert!(few["suffices"] == false && few["headroom"].as_f64() < Some(0.8), "{few}");
    assert!(
        few["summary"]
            .to_string()
            .contains("will not suffice with one down. The load needs five; disk space runs")
    );
}

#[test]
fn topics_add_up_and_take_the_outer_options_as_defaults() {
    let two = plan(
        "--retention 10h --topic ingress=10,fan-out=3 --topic ingress=30,retention=1h,partitions=6,keyed",
    );
    assert_near(figure(&two, "disk_space_gb"), (10.0 * 36.0 + 30.0 * 3.6) * 1.015);
    assert_near(figure(&two, "network_out_mb_per_s"), 60.0);
    assert_near(figure(&two, "partitions_per_node"), 54.0);
    let (listed, counted) =
        (plan("--cores 4 --topic ingress=5 --topic ingress=5"), plan("--cores 4 --ingress 10 --topics 2"));
    assert_near(figure(&listed, "cpu_cores_busy"), figure(&counted, "cpu_cores_busy"));
    // Small topics fall on different nodes.
    let small = plan(&format!("--retention 1d --disk 2TB --partitions 1 {}", "--topic ingress=5 ".repeat(8)));
    assert_near(figure(&small, "nodes"), 4.0);
}

#[test]
fn alternatives_name_the_input_that_costs_the_machines() {
    let plan = plan("--disk 4TB --topic ingress=1 --topic ingress=10,retention=20d");
    let rows = plan["alternatives"].as_array().unwrap();
    assert_eq!(
        (&rows[0]["change"], &rows[0]["nodes"]),
        (&json!("as planned"), &plan["figures"]["nodes"]["value"])
    );
    assert_eq!((&rows[1]["change"], &rows[1]["nodes"]), (&json!("without topic 2"), &json!(1.0)));
    assert!(rows.iter().any(|row| row["change"] == "half the retention" && row["nodes"] == 3.0), "{rows:?}");
}

#[test]
fn leader_of_one_partition_does_all_the_serving() {
    let with = |options| plan(&format!("--ingress 60 --replicas 3 --nodes 5 --cores 8 --nic 1 {options}"));
    let one = with("--partitions 1 --cold 100");
    assert_eq!(one["suffices"], false);
    for (name, expected) in
        [("network_in_mb_per_s", 60.0), ("network_out_mb_per_s", 180.0), ("disk_read_mb_per_s", 60.0)]
    {
        assert_near(figure(&one, name), expected);
    }
    // A leader's work for its consumers does not depend on the followers.
    let reading = |replicas| {
        let busy = |fan_out| {
            let options = format!("--replicas {replicas} --spare-nodes 0 --nodes 3 --fan-out {fan_out}");
            figure(&plan(&format!("--ingress 1 --partitions 1 --cores 8 {options}")), "cpu_cores_busy")
        };
        busy(5) - busy(0)
    };
    assert!((0.8..1.25).contains(&(reading(3) / reading(1))), "{} and {}", reading(3), reading(1));
    // The node has two replicas on a disk each, but one of those disks serves all its reads.
    let options =
        "--ingress 2 --partitions 2 --replicas 3 --nodes 3 --spare-nodes 0 --disks-max 2 --cold 100";
    assert_eq!(plan(&format!("{options} --fan-out 80 --disk-speed 100MB/s"))["suffices"], false);
}
