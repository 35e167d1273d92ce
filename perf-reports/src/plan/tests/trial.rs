//! Tests with the bundled runs of a trial cluster.

use super::*;

const RUN_TEXT: &str = include_str!("../../../reports/trial/calibration.json");
static TRIAL: LazyLock<Calibration> = LazyLock::new(|| Calibration::new(read(RUN_TEXT).unwrap()));

fn altered(change: impl FnOnce(&mut Value)) -> Result<Profile, String> {
    let mut run: Value = serde_json::from_str(RUN_TEXT).unwrap();
    change(&mut run);
    read(&run.to_string())
}

fn keep_part(run: &mut Value, name: &str) {
    run["parts"].as_array_mut().unwrap().retain(|part| part["name"] == name);
}

#[test]
fn each_step_becomes_a_case_with_its_consumers() {
    let cases = &TRIAL.profile.cases;
    assert_eq!((cases.len(), cases.iter().filter(|case| case.is_saturated).count()), (21, 8));
    let case = cases.iter().find(|case| case.name == "topics").unwrap();
    let Workload { topics, partitions, producers, fan_out, consumers, replicas, .. } = *case.workload();
    assert_eq!(
        [topics, partitions, producers, fan_out, consumers, replicas].map(|n| n as u32),
        [20, 3, 1, 1, 1, 3]
    );
    assert_near(case.records_per_s(), 5000.0);
    assert_near(case.workload().record_bytes, 1024.0);
    assert_eq!(case.cluster.shared_cores, Some(2.0));
}

#[test]
fn steps_of_a_rate_become_cases() {
    let profile = altered(|run| {
        keep_part(run, "default");
        let interval = |second: u32| {
            let rate = 1000 << (second / 6);
            json!({"start_s": second, "seconds": 1, "due": rate, "records": rate})
        };
        run["parts"][0]["intervals"] = (0..18).map(interval).collect();
        run["parts"][0]["settings"]["seconds"] = Value::Null;
    });
    let rates: Vec<u32> =
        profile.unwrap().cases.iter().map(|case| case.records_per_s().round() as u32).collect();
    assert_eq!(rates, [1000, 2000, 4000]);
}

#[test]
fn run_with_one_load_gets_wide_marked_ranges() {
    let calibration = Calibration::new(altered(|run| keep_part(run, "default")).unwrap());
    let result = plan_from(&calibration, "--replicas 3");
    assert!(
        matches!(&result, Err(PlanError::Input(reason)) if reason.contains("--disk-speed")),
        "{result:?}"
    );
    let plan = plan_from(&calibration, "--replicas 3 --disk-speed 1GB/s").unwrap();
    let cpu = &plan["figures"]["cpu_cores_busy"];
    assert_near(cpu["low"].as_f64().unwrap() * 2.0, figure(&plan, "cpu_cores_busy"));
    assert!(
        cpu["source"] == "extrapolated" && plan["extrapolated_because"].to_string().contains("factor of 2")
    );
}

#[test]
fn unusable_run_is_rejected_with_its_cause() {
    type Change = fn(&mut Value);
    let changes: [(Change, &str); 7] = [
        (|run| run["brokers"][1]["usage"] = Value::Null, "measured 2 of 3 brokers"),
        (
            |run| run["usage"]["broker"]["intervals"] = json!([{"start_s": 0, "seconds": 2, "cpu_s": null}, {"start_s": 2, "seconds": 4, "cpu_s": null}]),
            "CPU time is unknown",
        ),
        (|run| run["broker"]["brokers"] = json!(4), "measured 3 of 4 brokers"),
        (|run| run["brokers"][1]["shards"] = Value::Null, "needs --metrics"),
        (|run| run["failed"] = json!(true), "failed its own checks"),
        (|run| (run["parts"], run["tool"]["build"]) = (json!([]), json!("debug")), "steady for five seconds"),
        (|run| run["parts"][0]["settings"]["in_flight"] = json!(0), "in_flight of \"max-large\" cannot be 0"),
    ];
    for (change, expected) in changes {
        let message = altered(change).unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn many_keyed_producers_get_a_bounded_plan() {
    let options = "--ingress 600 --retention 3d --replicas 3 --fan-out 3 --tls --disk 15.36TB --disks-max 12 \
        --cores 32 --producers 200 --keyed --partitions 300 --consumers 30";
    let plan = plan_from(&TRIAL, options).unwrap();
    assert!(plan["figures"]["nodes"]["high"].is_f64(), "{}", plan["summary"]);
    let reasons = plan["extrapolated_because"].to_string();
    assert!(reasons.contains("TLS was not measured") && !reasons.contains("producers:"), "{reasons}");
}

#[test]
fn unsettled_run_gets_a_warning_unless_only_the_start_of_a_short_step_differs() {
    let warns = |seconds: u32, records: fn(u32) -> u32| {
        let profile = altered(|run| {
            keep_part(run, "default");
            let interval =
                |second| json!({"start_s": second, "seconds": 1, "due": 1000, "records": records(second)});
            run["parts"][0]["intervals"] = (0..seconds).map(interval).collect();
            run["parts"][0]["settings"]["seconds"] = Value::Null;
            run["unsettled"] = json!(["default: the p50 fell"]);
        });
        profile.unwrap().warnings.concat().contains("had not settled")
    };
    assert!(!warns(7, |second| if second < 2 { 100 } else { 1000 }));
    assert!(warns(7, |second| 300 * second + 1) && warns(20, |_| 1000));
}

#[test]
fn plan_explains_a_wide_range_and_a_chosen_machine_type() {
    let options = "--nodes 6 --replicas 3 --retention 3d --disk 15.36TB --disks-max 12 \
        --topic ingress=600MB/s,producers=200,keyed,partitions=300,fan-out=3,consumers=30 \
        --topic ingress=20MB/s,topics=40,partitions=6,retention=7d";
    let plan = plan_from(&TRIAL, options).unwrap();
    assert!(plan["behavior"].to_string().contains("upper end of the machines is due to CPU"), "{plan}");
    assert!(plan["assumed"].to_string().contains("(chosen for --nodes 6"), "{plan}");
}
