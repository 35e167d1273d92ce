//! Tests of the run file and the histogram log, including those of interrupted runs.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use testkit::{LONG_TIMEOUT, retry};
use wire::kafka::ApiKey;

use crate::broker::{Broker, Fault};

/// A temporary working directory and a mock broker.
struct Fixture {
    dir: TempDir,
    broker: Broker,
}

impl Fixture {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), broker: Broker::start(Fault::None) }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_loadgen"));
        let address = self.broker.address.to_string();
        command.args(line.split_whitespace()).args(["--bootstrap", &address, "--timeout-ms", "5000"]);
        command.current_dir(self.dir.path());
        command
    }

    /// Runs loadgen with `--json`, asserts its exit status and returns the parsed run file.
    fn run(&self, line: &str, status: i32) -> Value {
        let output = self.command(&format!("{line} --json run.json")).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{}", String::from_utf8_lossy(&output.stderr));
        read(&self.dir.path().join("run.json"))
    }

    /// Starts loadgen and waits until the broker has responded to one of its `api` requests.
    fn spawn_and_wait_for(&self, line: &str, api: ApiKey) -> Child {
        let before = self.broker.response_count(api);
        let mut child = self.command(line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let has_responded = || self.broker.response_count(api) != before;
        let _ = retry(LONG_TIMEOUT, || {
            (has_responded() || child.try_wait().unwrap().is_some()).then_some(()).ok_or(())
        });
        if !has_responded() {
            child.kill().unwrap();
            let output = child.wait_with_output().unwrap();
            panic!(
                "{line}: the broker sent no {api:?} response\n{}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
        child
    }
}

fn read(path: &Path) -> Value {
    serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap()
}

fn sum(intervals: &Value, name: &str) -> u64 {
    intervals.as_array().unwrap().iter().map(|interval| interval[name].as_u64().unwrap()).sum()
}

/// Returns the start and end of an interval, in seconds.
fn span(interval: &Value) -> (f64, f64) {
    let start = interval["start_s"].as_f64().unwrap();
    (start, start + interval["seconds"].as_f64().unwrap())
}

#[test]
fn run_file_contains_settings_host_and_results() {
    let fixture = Fixture::new();
    let pid = std::process::id();
    let line = format!(
        "latency --partitions 2 --rate 500 --seconds 1.3 --size 50 --interval 0.25 --seed 77 --pid {pid} \
         --note disk=none --hdr run.hlog"
    );
    let run = fixture.run(&line, 0);
    assert_eq!((run["format"].as_u64(), run["command"].as_str()), (Some(1), Some("latency")));
    assert_eq!((run["seed"].as_u64(), run["interrupted"].as_bool()), (Some(77), Some(false)));
    assert_eq!((run["failed"].as_bool(), run["notes"]["disk"].as_str()), (Some(false), Some("none")));
    assert!(run["command_line"].as_array().unwrap().iter().any(|word| word == "--hdr"));
    assert!(run["host"]["kernel"].is_string() && run["host"]["cores"].as_u64() > Some(0));
    assert_eq!(run["broker"]["brokers"].as_u64(), Some(1));
    assert_eq!(run["broker"]["pid"].as_u64(), Some(u64::from(pid)));
    assert!(run["scenario"].is_null() && run["metrics"].is_null());

    let part = &run["parts"][0];
    let (settings, results, intervals) = (&part["settings"], &part["results"], &part["intervals"]);
    assert_eq!((part["command"].as_str(), settings["size"].as_u64()), (Some("latency"), Some(50)));
    assert_eq!((settings["linger_ms"].as_u64(), settings["arrivals"].is_null()), (Some(0), true));
    let records = results["records"].as_u64().unwrap();
    assert!((600..=650).contains(&records), "{records}");
    assert_eq!(results["records_due"].as_u64(), Some(records));
    assert!(results["broker_cpu_s"].is_number() && results["client_cpu_s"].is_number());

    // Startup time depends on the machine, so the number of intervals varies.
    let spans: Vec<_> = intervals.as_array().unwrap().iter().map(span).collect();
    assert!(spans.len() >= 5, "{intervals}");
    assert!(
        spans.windows(2).all(|pair| (pair[0].1 - pair[1].0).abs() < 1e-6),
        "intervals should be contiguous: {intervals}"
    );
    assert_eq!((sum(intervals, "records"), sum(intervals, "due")), (records, records));
    assert_eq!(sum(intervals, "errors"), 0);
    let counted: u64 = intervals
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|interval| interval["latencies"]["end_to_end"]["count"].as_u64())
        .sum();
    assert_eq!(counted, records);
    let latencies = part["latencies"].as_array().unwrap();
    assert_eq!(latencies.len(), 2);
    for latency in latencies {
        assert_eq!(latency["from"].as_str(), Some("intended time"));
        assert_eq!(latency["count"].as_u64(), Some(records));
        let spectrum = latency["spectrum"].as_array().unwrap();
        assert_eq!(spectrum.last().unwrap()[0].as_f64(), Some(100.0));
        assert_eq!(spectrum.last().unwrap()[1], latency["max_ms"]);
    }
    for process in ["client", "broker"] {
        let usage = &run["usage"][process];
        assert_eq!(usage["source"].as_str(), Some("proc"));
        assert!(usage["intervals"].as_array().unwrap().len() >= 4, "{usage}");
        assert!(usage["resident_bytes_max"].as_u64() > Some(1 << 20));
    }
    let log = fs::read_to_string(fixture.dir.path().join("run.hlog")).unwrap();
    for tag in ["Tag=latency.end_to_end,", "Tag=latency.produce,"] {
        assert!(log.lines().filter(|line| line.starts_with(tag)).count() >= 4, "{log}");
    }
}

#[test]
fn interrupted_run_reports_partial_results() {
    let fixture = Fixture::new();
    for (signal, line) in [
        ("-INT", "produce --partitions 2 --rate 400 --seconds 60 --size 50"),
        ("-TERM", "produce --partitions 2 --seconds 60 --size 50"),
        ("-INT", "latency --partitions 2 --rate 0.5 --size 50"),
        ("-TERM", "verify --partitions 2 --rate 500 --size 50 --seconds 60 --topic v"),
        ("-INT", "consume --from latest --seconds 60"),
    ] {
        // Wait for a response so that there is something to report.
        let api = if line.starts_with("consume") { ApiKey::Fetch } else { ApiKey::Produce };
        let spawned_at = Instant::now();
        let child = fixture.spawn_and_wait_for(&format!("{line} --json run.json"), api);
        let signaled_at = Instant::now();
        assert!(Command::new("kill").args([signal, &child.id().to_string()]).status().unwrap().success());
        let output = child.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(signaled_at.elapsed() < Duration::from_secs(5), "{line}: {:?}", signaled_at.elapsed());
        if line.starts_with("verify") {
            // All topics of the mock broker share one log, so records of the earlier runs may count as
            // foreign.
            assert!(output.status.code() == Some(1) || output.status.code() == Some(0), "{line}\n{stderr}");
        } else {
            assert_eq!(output.status.code(), Some(0), "{line}\n{stderr}");
        }
        assert!(stderr.contains("interrupted"), "{line}\n{stderr}");
        assert!(!stderr.contains('\r'), "no progress line should be written without a terminal");
        let run = read(&fixture.dir.path().join("run.json"));
        assert_eq!(run["interrupted"].as_bool(), Some(true), "{line}");
        let part = &run["parts"][0];
        let done = part["results"]["records"].as_u64().unwrap();
        assert_eq!(sum(&part["intervals"], "records"), done, "{line}");
        assert!(done > 0 || line.starts_with("consume"), "{line}");
        assert!(part["seconds"].as_f64() <= Some(spawned_at.elapsed().as_secs_f64()), "{line}");
    }
}

#[test]
fn same_seed_generates_same_load() {
    let fixture = Fixture::new();
    let line =
        "produce --partitions 2 --arrivals poisson --rate 2000 --records 500 --size uniform:1-1000 --seed";
    let bytes =
        |seed: u64| fixture.run(&format!("{line} {seed}"), 0)["parts"][0]["results"]["value_bytes"].clone();
    let first = bytes(5);
    assert_eq!(first, bytes(5));
    assert_ne!(first, bytes(6));
}

#[test]
fn record_count_follows_rate_curve() {
    let fixture = Fixture::new();
    fs::write(fixture.dir.path().join("curve.csv"), "seconds,rate\n0,100\n0.5,1000\n1,0\n").unwrap();
    for (arrivals, expected) in [
        ("steps:0.5:100,1000", 550),
        ("replay:curve.csv", 550),
        ("ramp:0-1000:1", 500),
        ("closed --records 321", 321),
    ] {
        let run = fixture.run(&format!("produce --partitions 1 --size 50 --arrivals {arrivals}"), 0);
        let results = &run["parts"][0]["results"];
        let records = results["records"].as_u64().unwrap();
        assert!(records.abs_diff(expected) <= 1, "{arrivals}: {records}");
        let is_closed = arrivals.starts_with("closed");
        assert_eq!(results["records_due"].as_u64(), (!is_closed).then_some(records), "{arrivals}");
    }
}

#[test]
fn metrics_are_recorded_and_provide_broker_usage() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/m", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().enumerate() {
            let mut stream = stream.unwrap();
            let _ = stream.read(&mut [0; 512]).unwrap();
            let text = format!(
                "HTTP/1.0 200 OK\r\n\r\nprocess_cpu_seconds_total {}\nprocess_resident_memory_bytes 5000000\n\
                 some_build_info{{version=\"7\"}} 1\nx_bucket{{le=\"1\"}} 3\n",
                number + 1
            );
            stream.write_all(text.as_bytes()).unwrap();
        }
    });
    let fixture = Fixture::new();
    let run = fixture
        .run(&format!("produce --partitions 1 --rate 100 --seconds 0.6 --interval 0.2 --metrics {url}"), 0);
    assert_eq!(run["broker"]["build"]["version"].as_str(), Some("7"));
    let (first, last) = (&run["metrics"]["first"], &run["metrics"]["last"]);
    assert_eq!((run["metrics"]["url"].as_str(), first.as_object().unwrap().len()), (Some(url.as_str()), 3));
    assert!(last["process_cpu_seconds_total"].as_f64() > first["process_cpu_seconds_total"].as_f64());
    let usage = &run["usage"]["broker"];
    assert_eq!(
        (usage["source"].as_str(), usage["resident_bytes_max"].as_u64()),
        (Some("metrics"), Some(5_000_000))
    );
    assert!(usage["cpu_s"].as_f64() >= Some(3.0) && usage["written_bytes"].is_null(), "{usage}");
    assert!(run["parts"][0]["results"]["broker_cpu_s"].as_f64() > Some(0.0));
}

#[test]
fn warmup_is_left_out_and_every_broker_is_listed() {
    let pids = [std::process::id(), std::os::unix::process::parent_id()];
    // A debug build can need the whole warm-up to generate the default payload.
    let line = "latency --partitions 1 --rate 500 --size 20 --compressibility 0 --warmup 2 --seconds 0.4 \
                --interval 0.2";
    let run = Fixture::new().run(&format!("{line} --pid {} --pid {}", pids[0], pids[1]), 0);
    let (part, brokers) = (&run["parts"][0], &run["brokers"]);
    let count = |name: &str| part["results"][name].as_u64().unwrap();
    assert!(count("warmup_records") > 0 && count("records") < 450, "{part}");
    assert_eq!(count("records_due"), count("records"));
    assert_eq!(sum(&part["intervals"], "records"), count("records"));
    assert_eq!(run["totals"]["produced_value_bytes"], 20 * count("records"));
    assert_eq!(run["warmup_s"], 2.0);
    assert!(run["settled"].is_null(), "two intervals are too few to tell");
    assert_eq!([&brokers[0]["pid"], &brokers[1]["pid"]], [pids[0], pids[1]]);
    let cpu_s = |usage: &Value| usage["cpu_s"].as_f64().unwrap();
    let each = cpu_s(&brokers[0]["usage"]) + cpu_s(&brokers[1]["usage"]);
    assert!((cpu_s(&run["usage"]["broker"]) - each).abs() < 1e-6, "{run}");
}

#[test]
fn rate_limited_consumer_reports_lag() {
    let fixture = Fixture::new();
    fixture.run("produce --partitions 1 --records 2000 --size 100 --batch-bytes 4000", 0);
    let run = fixture.run("consume --rate 100 --seconds 1.2 --interval 0.25", 0);
    let results = &run["parts"][0]["results"];
    let (records, lag) = (results["records"].as_u64().unwrap(), results["lag"].as_u64().unwrap());
    // The mock broker returns three batches of about 30 records per fetch.
    assert!((90..=300).contains(&records), "{records}");
    assert_eq!(records + lag, 2000);
    let intervals = run["parts"][0]["intervals"].as_array().unwrap();
    // There is no lag until the first fetch has returned.
    let lags: Vec<_> =
        intervals.iter().map(|interval| interval["lag"].as_u64()).skip_while(|lag| *lag <= Some(0)).collect();
    assert!(!lags.is_empty() && lags.iter().all(|lag| *lag > Some(1600)), "{intervals:?}");
}

#[test]
fn scenario_runs_parts_in_dependency_order() {
    let fixture = Fixture::new();
    let text = "name = \"two\"\n[defaults]\npartitions = 2\nsize = 50\n[[part]]\nname = \"fill\"\n\
                command = \"produce\"\nrecords = 1000\n[[part]]\nname = \"read\"\ncommand = \"consume\"\n\
                after = \"fill\"\n[[part]]\nname = \"tail\"\ncommand = \"latency\"\nafter = \"fill\"\n\
                delay_s = 0.3\nrate = 200\nrecords = 100\n";
    fs::write(fixture.dir.path().join("two.toml"), text).unwrap();
    let run = fixture.run("scenario two.toml --set tail.records=60", 0);
    assert_eq!((run["command"].as_str(), run["scenario"]["text"].as_str()), (Some("scenario"), Some(text)));
    let parts = run["parts"].as_array().unwrap();
    let names: Vec<&str> = parts.iter().map(|part| part["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["fill", "read", "tail"]);
    let records = |part: usize| parts[part]["results"]["records"].as_u64();
    assert_eq!((records(0), records(2)), (Some(1000), Some(60)));
    assert!(records(1) >= Some(1000));
    let end =
        |part: usize| parts[part]["start_s"].as_f64().unwrap() + parts[part]["seconds"].as_f64().unwrap();
    assert!(parts[1]["start_s"].as_f64() >= Some(end(0) - 0.01));
    assert!(parts[2]["start_s"].as_f64() >= Some(end(0) + 0.29));
    assert!(
        parts[0]["results"]["broker_cpu_s"].is_null(),
        "broker usage should not be attributed to one of several parts"
    );
}

#[test]
fn invalid_run_fails_with_one_line_error_and_no_file() {
    let fixture = Fixture::new();
    fs::write(fixture.dir.path().join("wrong.toml"), "[[part]]\ncommand = \"produce\"\nraet = 5\n").unwrap();
    for (line, expected) in [
        ("scenario wrong.toml", "wrong.toml:3: unknown key \"raet\""),
        ("scenario missing.toml", "cannot read missing.toml"),
        ("scenario wrong.toml --check", "wrong.toml:3: unknown key"),
        ("produce --partitions 1 --arrivals replay:missing.csv", "cannot read missing.csv"),
        ("produce --partitions 1 --arrivals poisson", "needs --rate"),
        ("produce --topic nowhere", "topic nowhere does not exist"),
        ("latency --partitions 1 --size 8", "--size must be at least 16"),
        ("verify --partitions 1 --acks 0", "verify needs acknowledgements"),
        ("produce --partitions 1 --pid 4194304", "cannot read resource usage of process"),
        ("produce --partitions 1 --metrics http://127.0.0.1:1", "cannot read metrics at http://127.0.0.1:1"),
        ("produce --partitions 1 --records 5 --hdr /nowhere/x", "cannot write /nowhere/x"),
        ("soak --partitions 1 --seconds 1 --resident-mb-max 5", "--resident-mb-max needs --pid or --metrics"),
    ] {
        let output = fixture.command(&format!("{line} --json run.json")).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{line}\n{stderr}");
        assert!(stderr.starts_with("loadgen: ") && stderr.contains(expected), "{line}\n{stderr}");
        assert_eq!(stderr.lines().count(), 1, "{line}\n{stderr}");
        assert!(!fixture.dir.path().join("run.json").exists(), "{line}");
    }
    let output = fixture.command("produce --size nonsense").output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8(output.stderr).unwrap().contains("expected N, fixed:N"));
}

#[test]
fn json_flag_without_file_prints_only_json() {
    let fixture = Fixture::new();
    let output = fixture.command("produce --partitions 1 --records 100 --json").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let run: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(run["parts"][0]["results"]["records"], 100);
    assert_eq!(fs::read_dir(fixture.dir.path()).unwrap().count(), 0);
}

#[test]
fn limit_scales_each_step_and_deletes_its_topic() {
    let fixture = Fixture::new();
    let scenario = "[[part]]\ncommand = \"latency\"\npartitions = 1\nsize = 50\nrate = 400\nseconds = 0.3\n\
                    compressibility = 0\n";
    fs::write(fixture.dir.path().join("a.toml"), scenario).unwrap();
    // No step can keep one microsecond.
    let line = "limit a.toml --p99-ms 0.001 --steps 2 --warmup 0.1 --out steps";
    let result = fixture.run(line, 1);
    assert!(result["limit_records_per_s"].is_null(), "{result}");
    let steps = [1, 2].map(|step| read(&fixture.dir.path().join(format!("steps/step-0{step}.json"))));
    // On a busy machine, the first step is inconclusive, and is repeated.
    let next_rate = if steps[0]["limit"]["verdict"] == "missed" { 200.0 } else { 400.0 };
    for (step, rate) in steps.iter().zip([400.0, next_rate]) {
        assert_eq!(step["parts"][0]["settings"]["rate"].as_f64(), Some(rate));
        assert_eq!((step["limit"]["rate"].as_f64(), step["warmup_s"].as_f64()), (Some(rate), Some(0.1)));
    }
    assert_ne!(steps[0]["parts"][0]["settings"]["topic"], steps[1]["parts"][0]["settings"]["topic"]);
    assert_eq!(fixture.broker.response_count(ApiKey::DeleteTopics), 2);
    assert_eq!(fixture.command(line).output().unwrap().status.code(), Some(2), "the directory is not empty");
}
