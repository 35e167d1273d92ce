//! Tests of `--worker`, with a local shell as the remote shell.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use testkit::{LONG_TIMEOUT, retry};
use wire::kafka::ApiKey;

use crate::broker::sasl::SaslState;
use crate::broker::{Broker, Fault};

/// Notes the worker's process ID, prints like a startup file, and hides the coordinator's files.
const SHELL: &str = r#"sh -c 'echo $$ >$0.pid; printf welcome; cd /; exec "$@"'"#;

const ENDLESS: &str = "produce --partitions 3 --rate 300 --size 50 --seconds 600 --interval 0.1";

struct Fixture {
    dir: TempDir,
    broker: Broker,
}

impl Fixture {
    fn new(broker: Broker) -> Self {
        Self { dir: tempfile::tempdir().unwrap(), broker }
    }

    fn spawn(&self, line: &str, shell: &str) -> Child {
        let loadgen = env!("CARGO_BIN_EXE_loadgen");
        let mut command = Command::new(loadgen);
        command.args(line.split_whitespace()).args([
            "--worker=a",
            "--worker=b",
            "--worker=c",
            "--json=run.json",
        ]);
        command.args(["--remote-shell", shell, "--remote-loadgen", loadgen]);
        command.args(["--server", &self.broker.address.to_string()]).current_dir(self.dir.path());
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn spawn_endless(&self) -> Child {
        let child = self.spawn(ENDLESS, SHELL);
        self.wait_for_requests(60);
        child
    }

    fn wait_for_requests(&self, more: u64) {
        let count = || self.broker.response_count(ApiKey::Produce);
        let goal = count() + more;
        retry(LONG_TIMEOUT, || (count() > goal).then_some(()).ok_or(())).unwrap();
    }

    fn pid(&self, worker: &str) -> String {
        fs::read_to_string(self.dir.path().join(format!("{worker}.pid"))).unwrap().trim().to_owned()
    }

    fn run_file(&self) -> Value {
        serde_json::from_slice(&fs::read(self.dir.path().join("run.json")).unwrap()).unwrap()
    }
}

/// Returns the exit code and the output. The workers share standard error, so this waits for their end too.
fn finish(child: Child) -> (Option<i32>, String) {
    let output = child.wait_with_output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn signal(name: &str, pid: &str) {
    assert!(Command::new("kill").args([name, pid]).status().unwrap().success());
}

fn sum(array: &Value, pointer: &str) -> u64 {
    array.as_array().unwrap().iter().filter_map(|each| each.pointer(pointer)?.as_u64()).sum()
}

#[test]
fn workers_divide_a_scenario_and_keep_its_order() {
    let sasl = Arc::new(SaslState::with_lifetime(Duration::from_secs(600)));
    let fixture = Fixture::new(Broker::start_with_sasl(&sasl));
    let scenario = r#"
        defaults = { partitions = 3, size = 50, end_to_end = true }
        part = [
            { name = "fill", command = "produce", records = 301, rate = 1000 },
            { name = "read", command = "consume", after = "fill" },
            { name = "alone", command = "connections", seconds = 0 },
        ]"#;
    fs::write(fixture.dir.path().join("a.toml"), scenario).unwrap();
    fs::write(fixture.dir.path().join("password"), "secret\n").unwrap();
    let line = "scenario a.toml --sasl-mechanism PLAIN --sasl-user alice --sasl-password-file password";
    let (code, text) = finish(fixture.spawn(line, SHELL));
    assert!(code == Some(0) && text.contains("clock error up to"), "{text}");
    assert_eq!(fixture.broker.response_count(ApiKey::CreateTopics), 1);

    let run = fixture.run_file();
    for (index, part) in run["parts"].as_array().unwrap()[..2].iter().enumerate() {
        let counts = [&part["results"]["records"], &part["latencies"][0]["count"]].map(Value::as_u64);
        assert_eq!((counts, sum(&part["intervals"], "/records")), ([Some(301); 2], 301), "{part}");
        assert_eq!(
            [0, 1, 2].map(|worker| run["workers"][worker]["records"][index].as_u64().unwrap()),
            [101, 100, 100]
        );
    }
    let fill = &run["parts"][0]["results"];
    assert!(
        fill["seconds"].as_f64() >= Some(0.29) && fill["partitions"] == 3 && fill["producers"] == 3,
        "{fill}"
    );
    assert_eq!(run["parts"][2]["results"]["opened"], 100);
}

#[test]
fn interrupted_run_has_the_results_of_all_workers() {
    let fixture = Fixture::new(Broker::start(Fault::None));
    let child = fixture.spawn_endless();
    signal("-INT", &child.id().to_string());
    let (code, text) = finish(child);
    let run = fixture.run_file();
    assert!(code == Some(0) && run["interrupted"] == true && run["failed"] == false, "{text}");
    let results = &run["parts"][0]["results"];
    assert!(results["records"].as_u64() > Some(60) && results["client_cpu_s"].is_number(), "{results}");
    assert_eq!(results["records"], sum(&run["workers"], "/records/0"));
}

#[test]
fn killed_coordinator_leaves_no_worker() {
    let fixture = Fixture::new(Broker::start(Fault::None));
    let mut child = fixture.spawn_endless();
    child.kill().unwrap();
    let killed_at = std::time::Instant::now();
    finish(child);
    assert!(killed_at.elapsed() < Duration::from_secs(9), "the workers should not wait for the silence");
}

#[test]
fn dead_worker_fails_the_run_and_paused_one_marks_it() {
    let fixture = Fixture::new(Broker::start(Fault::None));
    let child = fixture.spawn_endless();
    signal("-STOP", &fixture.pid("a"));
    std::thread::sleep(Duration::from_millis(500));
    signal("-CONT", &fixture.pid("a"));
    // Lets the worker notice the pause before the run stops.
    fixture.wait_for_requests(30);
    signal("-KILL", &fixture.pid("b"));
    let (code, text) = finish(child);
    assert!(code == Some(1) && text.contains("worker b was lost"), "{text}");
    let run = fixture.run_file();
    assert!(run["failed"] == true && run["interrupted"] == false && run["usage"]["client"].is_null());
    assert_eq!([0, 1, 2].map(|worker| run["workers"][worker]["lost"].is_string()), [false, true, false]);
    assert!(run["workers"][0]["warning"].is_string() && text.contains("loadgen: worker a "), "{text}");
}

#[test]
fn unusable_worker_is_rejected_before_any_load() {
    let fixture = Fixture::new(Broker::start(Fault::None));
    for (shell, reason) in [
        ("sh -c 'echo loadgen worker 0.0.1; cat >/dev/null'", "it is \"loadgen worker 0.0.1\", but must be"),
        ("sh -c 'exit 127'", "(exit status: 127) without starting a worker"),
        ("./no-such-shell", "cannot run the remote shell ./no-such-shell"),
    ] {
        let (code, text) = finish(fixture.spawn(ENDLESS, shell));
        assert!(code == Some(2) && text.contains(reason), "{text}");
    }
    assert_eq!(fixture.broker.response_count(ApiKey::Produce), 0);
}

#[test]
fn consumers_count_their_seconds_from_the_start_of_the_producers() {
    let fixture = Fixture::new(Broker::start(Fault::None));
    let scenario = "defaults = { partitions = 3, size = 20, seconds = 0.15, fetch_wait_ms = 1 }\n\
                    part = [{ command = 'consume' }, { command = 'produce', rate = 1000 }]";
    fs::write(fixture.dir.path().join("s.toml"), scenario).unwrap();
    let (status, text) = finish(fixture.spawn("scenario s.toml", SHELL));
    assert_eq!(status, Some(0), "{text}");
    // The producers start later than the consumers by more than these seconds.
    let results = &fixture.run_file()["parts"][0]["results"];
    assert!(results["records"].as_u64() > Some(0) || results["lag"].as_u64() > Some(0), "{text}");
}
