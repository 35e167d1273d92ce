//! Tests of the model and of plans. They use the bundled profile, and hold for any recording of a real machine.

use std::sync::LazyLock;

use clap::Parser;
use serde_json::Value;

use super::model::{Hardware, Limit, Model};
use super::traffic::{Cluster, Pace, Traffic};
use super::validate::Metric;
use super::workload::Workload;
use super::{PlanError, Profile, Requirements, compute_plan, fit_and_validate};
use crate::args::{Arguments, Command};

static PROFILE: LazyLock<Profile> =
    LazyLock::new(|| serde_json::from_str(include_str!("../../reports/profile/profile.json")).unwrap());

const NODE: Cluster = Cluster { nodes: 1.0, shards: 16.0, disks: 1.0 };
const HARDWARE: Hardware = Hardware {
    broker_cores: 16.0,
    client_cores: f64::INFINITY,
    disk_bytes_per_s: 1e10,
    round_trip_s: 0.0,
    linear_cores: f64::INFINITY,
};

/// Parses the options of `plan`. The required ones have defaults here.
fn requirements(options: &str) -> Requirements {
    let defaults = [("--ingress", "50"), ("--retention", "1h"), ("--disk", "20TB")];
    let missing = defaults.into_iter().filter(|(name, _)| !options.split(' ').any(|word| word == *name));
    let words = ["perf-reports", "plan", "--profile", "p"].into_iter().chain(options.split_whitespace());
    let arguments = Arguments::parse_from(words.chain(missing.flat_map(<[&str; 2]>::from)));
    let Command::Plan(args) = arguments.command else { panic!("expected the plan command") };
    crate::commands::requirements(&args).unwrap()
}

fn workload(options: &str) -> Workload {
    requirements(options).workload()
}

fn model() -> Model {
    Model::fit(&PROFILE).unwrap()
}

fn plan(options: &str) -> Value {
    compute_plan(&PROFILE, &requirements(options)).unwrap().json()
}

fn figure(plan: &Value, name: &str) -> f64 {
    plan["figures"][name]["value"].as_f64().unwrap()
}

fn infeasible_reason(options: &str) -> String {
    match compute_plan(&PROFILE, &requirements(options)) {
        Err(PlanError::Infeasible(message)) => message,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_near(found: f64, expected: f64) {
    assert!((found / expected - 1.0).abs() < 0.02, "{found} is not {expected}");
}

#[test]
fn median_errors_are_at_most_15_percent_on_ten_workloads() {
    let (_, validation) = fit_and_validate(&PROFILE).unwrap();
    for metric in Metric::ALL {
        let errors = validation.errors(metric, None);
        assert!(errors.count >= 10 && errors.median.unwrap() <= 0.15, "{metric:?}: {:?}", errors.median);
    }
}

#[test]
fn predictions_do_not_depend_on_held_out_measurements() {
    let mut altered = PROFILE.clone();
    for run in &mut altered.runs {
        if PROFILE.workloads.iter().any(|named| named.held_out && named.name == run.workload) {
            (run.cpu_s, run.client_cpu_s, run.disk_bytes) = (run.cpu_s * 3.0, 1.0, run.disk_bytes * 3.0);
            run.records *= if run.rate.is_none() { 3.0 } else { 1.0 };
        }
    }
    let [original, altered] = [&*PROFILE, &altered].map(|profile| fit_and_validate(profile).unwrap().1);
    for (original, altered) in original.predictions.iter().zip(&altered.predictions) {
        assert_eq!(original.predicted.to_bits(), altered.predicted.to_bits(), "{}", original.name);
        assert_near(altered.measured, original.measured * 3.0);
    }
}

#[test]
fn incomplete_or_invalid_profile_is_rejected() {
    for (part, expected) in [("mqtt", "runs of MQTT"), ("tls", "runs of TLS")] {
        let mut profile = PROFILE.clone();
        profile.runs.retain(|run| !run.workload.contains(part));
        assert!(Model::fit(&profile).unwrap_err().contains(expected));
    }
    let mut profile = PROFILE.clone();
    profile.runs[0].seconds = 0.0;
    assert!(profile.check().unwrap_err().starts_with("seconds of a run"));
}

#[test]
fn linger_and_batch_size_determine_the_requests() {
    let traffic = |options, records_per_s| {
        Traffic::new(&workload(options), NODE, Pace::Steady { records_per_s, round_s: 1e-6 }, false)
    };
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
    let saturated = |options| Traffic::new(&workload(options), NODE, Pace::Saturated, false).requests;
    assert_near(saturated("--partitions 6"), 1.0 / (6.0 * 15.0));
    assert_near(saturated("--partitions 600"), 1.0 / (67.0 * 15.0));
}

#[test]
fn commits_are_shared_once_messages_arrive_faster_than_rounds() {
    let queue = workload("--protocol amqp --queues 1");
    let commits = |records_per_s| {
        Traffic::new(&queue, NODE, Pace::Steady { records_per_s, round_s: 1e-3 }, false).commits
    };
    assert_near(commits(100.0), 100.0);
    assert_near(commits(50_000.0), 1000.0);
}

#[test]
fn topic_is_packed_on_one_shard_per_disk_until_it_saturates_them() {
    let (model, topic) =
        (model(), workload("--record 100 --batch 100 --keyed --partitions 12 --producers 50"));
    let shards = |topic: &Workload, disks, rate| {
        let usage = model.usage(topic, Cluster { disks, ..NODE }, rate);
        (usage.shards as u32, usage.is_spread)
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
    let packed = model.saturation(&topic, one_shard, &HARDWARE);
    assert_eq!(packed.limit, Limit::Shard);
    assert!(model.saturation(&topic, NODE, &HARDWARE).records_per_s > 1.5 * packed.records_per_s);
}

#[test]
fn requests_in_flight_limit_a_producer_on_a_slow_network_or_disk() {
    let mut model = model();
    let distant = Hardware { round_trip_s: 0.1, ..HARDWARE };
    let rate = |model: &Model, options, hardware| {
        let saturation = model.saturation(&workload(options), NODE, hardware);
        assert_eq!(saturation.limit, Limit::InFlight);
        saturation.records_per_s
    };
    assert_near(rate(&model, "--partitions 1", &distant), 5.0 * 15.0 / 0.1);
    assert_near(rate(&model, "--protocol mqtt --producers 3", &distant), 3.0 / 0.1);
    model.disk.sync_p50_ms = 50.0;
    assert_near(rate(&model, "--partitions 2 --in-flight 1", &HARDWARE), 2.0 * 15.0 / 0.05);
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
    for options in ["--tls", "--fan-out 3", "--fan-out 1 --queue-groups 1", "--replicas 3", "--protocol amqp"]
    {
        assert!(busy(options) > base * 1.02, "{options}");
    }
}

#[test]
fn chooses_fewest_and_then_smallest_machines() {
    for (options, prefix) in [
        // 10 MB/s for ten days is 8.7 TB.
        (
            "--disk 4TB --disks-max 8",
            "One machine with 4 cores, 3 × 4 TB and 1 Gbit/s; disk space is the bottleneck.",
        ),
        ("--disk 4TB", "Three machines with 2 cores, 4 TB and 1 Gbit/s each; disk space"),
        // Each of the two surviving nodes stores one replica, not one and a half.
        ("--disk 11TB --replicas 3", "Three machines"),
        // One node out of two is not a majority.
        ("--replicas 2", "Three machines"),
        ("--disk 4TB --spare-nodes 2", "Five machines"),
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
    let large = plan("--record 1MB --fan-out 6 --replicas 3 --cores 1024");
    let reasons = large["extrapolated_because"].to_string();
    for part in ["3 nodes", "1024 cores per node", "record bytes: 1,000,000", "fan-out: 6"] {
        assert!(reasons.contains(part), "{part} in {reasons}");
    }
    let cpu = &large["figures"]["cpu_cores_busy"];
    assert!(cpu["source"] == "extrapolated" && cpu["low"].as_f64() < cpu["high"].as_f64());
}

#[test]
fn mqtt_sessions_take_memory() {
    let with = |sessions| plan(&format!("--protocol mqtt --ingress 1 --cores 2 --sessions {sessions}"));
    let added_gb = figure(&with(850_000), "memory_gb_per_node") - figure(&with(1), "memory_gb_per_node");
    assert_near(added_gb * 1e9, 850_000.0 * PROFILE.mqtt_session_bytes);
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
    let slowdown = |hardware: Hardware| {
        let rate = |linear_cores| model.saturation(&topic, NODE, &Hardware { linear_cores, ..hardware });
        rate(16.0).records_per_s / rate(2.0).records_per_s
    };
    assert!(slowdown(HARDWARE) > 1.3);
    assert_near(slowdown(Hardware { disk_bytes_per_s: 1e5, ..HARDWARE }), 1.0);
}

#[test]
fn producers_are_blamed_only_if_they_are_the_limit() {
    let plan = plan("--ingress 10 --producers 20 --disk-speed 100MB/s");
    assert_eq!(plan["bottleneck"], "disk bandwidth");
    assert!(plan["behavior"][0].as_str().unwrap().ends_with("limited mostly by disk."));
    for producers in ["", "--producers 50"] {
        let options = "--protocol amqp --queues 1 --ingress 300 --disk-speed 100GB/s";
        let message = infeasible_reason(&format!("{options} {producers}"));
        assert!(message.contains("queue") && !message.contains("producers"), "{message}");
    }
}

#[test]
fn partitions_and_queues_take_the_memory_that_admits_them() {
    for (options, unit, many) in
        [("--partitions", "partitions", 524_288), ("--protocol amqp --queues", "queues", 74_898)]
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
fn spread_runs_are_fitted_with_all_their_shards() {
    // Each run is spread evenly over 16 shards, which together use half of the broker's CPU time.
    let mut profile = Profile { shards: 16.0, ..PROFILE.clone() };
    for run in &mut profile.runs {
        let named = PROFILE.workloads.iter().find(|named| named.name == run.workload).unwrap();
        let shards = named.workload.partitions.min(16.0);
        (run.spread, run.shard_cpu_s) = (true, vec![run.cpu_s / 2.0 / shards]);
    }
    let model = Model::fit(&profile).unwrap();
    let topic = workload("--record 100 --batch 100 --keyed --partitions 16 --producers 50");
    let rates = std::iter::successors(Some(100.0), |rate| Some(rate * 1.02)).take(1000);
    let packed = rates.map(|rate| model.usage(&topic, NODE, rate)).take_while(|usage| !usage.is_spread);
    // A packed topic then keeps its shard 80% busy when the broker uses 1.6 cores.
    assert_near(packed.last().unwrap().cpu_cores * 1.01, 1.6);
}

#[test]
fn case_keeps_the_runs_with_its_usual_layout() {
    let mut profile = PROFILE.clone();
    for (index, run) in profile.runs.iter_mut().enumerate() {
        run.spread = index > 0;
    }
    assert!(profile.cases().all(|case| case.is_spread && case.runs.iter().all(|run| run.spread)));
}
