//! Runs the load generator's `profile` command against the broker binary. Its other commands are tested in
//! `commands.rs`.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use testkit::programs::build_binary;
use testkit::{Broker, eventually_within, program};

/// Returns the path of the load generator from the same build as the broker.
fn loadgen_binary() -> PathBuf {
    build_binary("loadgen")
}

/// Runs `loadgen profile` with very short measurement points.
fn profile(program: &Path, broker: &Broker, dir: &Path, args: &str) -> Output {
    profile_command(program, broker, dir, args).output().unwrap()
}

fn profile_command(program: &Path, broker: &Broker, dir: &Path, args: &str) -> Command {
    let mut command = Command::new(program);
    command
        .args(["profile", "--quick", "--seconds", "0.3", "--space", "0.01", "--out", "profile.json"])
        .args(["--bootstrap", broker.bootstrap(), "--pid", &broker.pid().to_string()])
        .args(["--metrics", &format!("http://{}", broker.admin_address())])
        .arg("--dir")
        .arg(broker.data_dir())
        .args(args.split_whitespace())
        .current_dir(dir);
    command
}

fn output_text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[test]
fn profile_can_be_resumed_and_validated() {
    let (program, reports, broker) = (loadgen_binary(), build_binary("perf-reports"), Broker::spawn(&[]));
    let dir = tempfile::tempdir().unwrap();
    let first = profile(&program, &broker, dir.path(), "--points 4");
    assert!(first.status.success(), "{}", output_text(&first));
    let again = profile(&program, &broker, dir.path(), "--points 4");
    assert_eq!(again.status.code(), Some(2), "an existing profile must not be overwritten");
    assert!(output_text(&again).contains("--resume"), "{}", output_text(&again));
    let mismatched = profile(&program, &broker, dir.path(), "--resume --rounds 5");
    assert_eq!(mismatched.status.code(), Some(2));
    assert!(output_text(&mismatched).contains("its extent is"), "{}", output_text(&mismatched));
    let resumed = profile(&program, &broker, dir.path(), "--resume --points 10");
    assert!(resumed.status.success(), "{}", output_text(&resumed));
    assert!(output_text(&resumed).contains("Points made     10"), "{}", output_text(&resumed));

    let text = std::fs::read_to_string(dir.path().join("profile.json")).unwrap();
    assert!(text.contains("\"name\": \"corelane "), "the name should come from the metrics endpoint");
    let count = |part: &str| text.matches(part).count();
    assert_eq!(count("\"host_cpu_s\": "), 14);
    let (calibration, held_out) = (count("\"role\": \"calibration\""), count("\"role\": \"held_out\""));
    assert!(calibration >= 8 && held_out >= 2, "{calibration} {held_out}");
    let validated = Command::new(&reports)
        .args(["plan", "--profile", "profile.json", "--validate"])
        .current_dir(dir.path())
        .output()
        .unwrap();
    assert!(validated.status.success(), "{}", output_text(&validated));
    assert!(
        output_text(&validated).contains("Median error of points held out of the fit"),
        "{}",
        output_text(&validated)
    );

    assert!(
        !topics(&broker).contains("loadgen-profile"),
        "profile topics were not deleted: {}",
        topics(&broker)
    );
}

#[test]
fn profile_measures_queues_and_rejects_a_cluster_of_one_node() {
    let (program, broker) = (loadgen_binary(), Broker::spawn(&[]));
    let dir = tempfile::tempdir().unwrap();
    let cluster = format!("--cluster-server {} --cluster-pids {}", broker.bootstrap(), broker.pid());
    let rejected = output_text(&profile(&program, &broker, dir.path(), &cluster));
    assert!(rejected.contains("needs at least 3 brokers"), "{rejected}");
    for args in ["--queues --points 1", "--queues --points 1 --resume"] {
        let output = profile(&program, &broker, dir.path(), args);
        assert!(output.status.success(), "{}", output_text(&output));
    }
    let file: serde_json::Value =
        serde_json::from_slice(&std::fs::read(dir.path().join("profile.json")).unwrap()).unwrap();
    for (index, batch_bytes) in [1024, 16_384].into_iter().enumerate() {
        let point = &file["features"][index];
        assert!(point["feature"] == "queue" && point["batch_bytes"] == batch_bytes, "{point}");
        assert!(point["measured"]["read"]["bytes"].as_u64() > Some(0), "{point}");
    }
}

fn topics(broker: &Broker) -> String {
    let listed =
        Command::new(program()).args(["topic", "list", "--server", broker.bootstrap()]).output().unwrap();
    assert!(listed.status.success(), "{}", output_text(&listed));
    output_text(&listed)
}

#[test]
fn interrupted_profile_keeps_points_and_deletes_topics() {
    let (program, broker) = (loadgen_binary(), Broker::spawn(&[]));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("profile.json");
    let mut command = profile_command(&program, &broker, dir.path(), "");
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let points = || std::fs::read_to_string(&file).unwrap_or_default().matches("\"role\": ").count();
    eventually_within(Duration::from_secs(120), "the profile has two points", || points() >= 2);
    let interrupted_at = Instant::now();
    assert!(Command::new("kill").args(["-INT", &child.id().to_string()]).status().unwrap().success());
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", output_text(&output));
    assert!(interrupted_at.elapsed() < Duration::from_secs(15), "{:?}", interrupted_at.elapsed());
    assert!(output_text(&output).contains("interrupted"), "{}", output_text(&output));
    let measured = points();
    assert!((2..20).contains(&measured), "{measured}");
    assert!(!topics(&broker).contains("loadgen-profile"), "{}", topics(&broker));
    let resumed = profile(&program, &broker, dir.path(), "--resume --points 1");
    assert!(resumed.status.success(), "{}", output_text(&resumed));
    assert_eq!(points(), measured + 1);
}

#[test]
fn profile_rejects_pid_that_stays_idle_under_load() {
    let (program, broker) = (loadgen_binary(), Broker::spawn(&[]));
    let dir = tempfile::tempdir().unwrap();
    let mut idle = Command::new("sleep").arg("600").spawn().unwrap();
    let output = Command::new(&program)
        .args(["profile", "--quick", "--seconds", "0.2", "--space", "0.01", "--out", "profile.json"])
        .args(["--bootstrap", broker.bootstrap(), "--pid", &idle.id().to_string(), "--dir", "."])
        .current_dir(dir.path())
        .output()
        .unwrap();
    idle.kill().unwrap();
    idle.wait().unwrap();
    assert_eq!(output.status.code(), Some(2), "{}", output_text(&output));
    assert!(output_text(&output).contains("check that --pid is that broker"), "{}", output_text(&output));
    assert!(!topics(&broker).contains("loadgen-profile"), "{}", topics(&broker));
}
