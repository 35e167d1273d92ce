//! Black-box tests of the binary: they provide input files and check the output files and exit status.
#![recursion_limit = "256"]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected results")]

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};
use tempfile::TempDir;

fn perf_reports(dir: &Path, line: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_perf-reports"))
        .args(line.split_whitespace())
        .current_dir(dir)
        .output()
        .expect("failed to run perf-reports")
}

fn output_text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// Returns a run file in loadgen's format for a broker that uses `cpu` seconds per GB.
fn run(started_ms: i64, cpu: f64) -> Value {
    let mut run: Value = serde_json::from_str(include_str!("run.json")).unwrap();
    run["started_unix_ms"] = json!(started_ms);
    run["parts"][0]["results"]["broker_cpu_s_per_gb"] = json!(cpu);
    run
}

fn dir_with(files: &[(&str, &Value)]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, value) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, value.to_string()).unwrap();
    }
    dir
}

#[test]
fn render_writes_html_and_markdown() {
    let dir = dir_with(&[("a1.json", &run(1000, 0.5)), ("a2.json", &run(2000, 0.6))]);
    let output = perf_reports(dir.path(), "render a*.json --out page.html --markdown page.md");
    assert!(output.status.success(), "{}", output_text(&output));
    let page = fs::read_to_string(dir.path().join("page.html")).unwrap();
    assert!(page.matches("<figure>").count() >= 4 && page.ends_with("</html>\n"));
    assert!(fs::read_to_string(dir.path().join("page.md")).unwrap().contains("| metric | a1 | a2 |"));
}

#[test]
fn renders_a_real_loadgen_run_file() {
    let written: Value = serde_json::from_str(include_str!("latency_run.json")).unwrap();
    let dir = dir_with(&[("run.json", &written)]);
    let output = perf_reports(dir.path(), "render run.json --out page.html --markdown page.md");
    assert!(output.status.success(), "{}", output_text(&output));
    let markdown = fs::read_to_string(dir.path().join("page.md")).unwrap();
    for part in [
        "Percentiles of end to end latency",
        "Percentiles of produce latency",
        "Broker memory",
        "debug build",
    ] {
        assert!(markdown.contains(part), "{part} in {markdown}");
    }
    let p99 = written["parts"][0]["results"]["end_to_end_p99_ms"].as_f64().unwrap();
    assert!(markdown.contains(&format!("| end to end p99, ms | {p99:.1} |")), "{p99} in {markdown}");
}

#[test]
fn compare_reports_verdict_in_text_json_and_markdown() {
    let runs: Vec<Value> =
        (0..6).map(|index| run(index * 1000, if index % 2 == 0 { 1.0 } else { 0.5 })).collect();
    let names = ["a1.json", "b1.json", "a2.json", "b2.json", "a3.json", "b3.json"];
    let files: Vec<(&str, &Value)> = names.into_iter().zip(&runs).collect();
    let dir = dir_with(&files);
    let output = perf_reports(dir.path(), "compare --a a*.json --b b*.json --json c.json --markdown c.md");
    assert!(output.status.success(), "{}", output_text(&output));
    let line =
        output_text(&output).lines().find(|line| line.starts_with("broker CPU s/GB")).unwrap().to_owned();
    assert!(line.contains("0.50–0.50") && line.ends_with("better"), "{line}");
    let json: Value = serde_json::from_str(&fs::read_to_string(dir.path().join("c.json")).unwrap()).unwrap();
    assert_eq!(json["pairs"].as_array().unwrap().len(), 3);
    assert!(fs::read_to_string(dir.path().join("c.md")).unwrap().contains("0.50–0.50"));
    let interleaved = perf_reports(dir.path(), &format!("compare {}", names.join(" ")));
    assert!(output_text(&interleaved).contains(&line));
}

#[test]
fn check_exits_with_one_and_names_the_regression() {
    let dir = dir_with(&[
        ("kept/one.json", &run(1, 0.5)),
        ("same.json", &run(2, 0.52)),
        ("worse.json", &run(3, 0.9)),
    ]);
    assert_eq!(perf_reports(dir.path(), "check --baseline kept same.json").status.code(), Some(0));
    let output = perf_reports(dir.path(), "check --baseline kept worse.json");
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    for part in ["broker_cpu_s_per_gb", "0.500 before", "0.900 now", "1.80"] {
        assert!(stderr.contains(part), "{part} in {stderr}");
    }
    let tolerant = perf_reports(dir.path(), "check --baseline kept worse.json --tolerance 1");
    assert_eq!(tolerant.status.code(), Some(0), "{}", output_text(&tolerant));
}

#[test]
fn bad_input_prints_one_line_and_exits_with_two() {
    let mut later = run(1, 1.0);
    later["format"] = json!(2);
    let dir = dir_with(&[
        ("later.json", &later),
        ("other.json", &json!({"records": 3})),
        ("run.json", &run(1, 1.0)),
    ]);
    fs::create_dir(dir.path().join("empty")).unwrap();
    for (line, part) in [
        ("render later.json --out x.html", "has format 2"),
        ("render other.json --out x.html", "no `format`"),
        ("render missing.json --out x.html", "cannot read missing.json"),
        ("render run.json --out no/dir/x.html", "cannot write"),
        ("compare run.json", "cannot be paired"),
        ("check --baseline empty run.json", "no run file"),
    ] {
        let output = perf_reports(dir.path(), line);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{line}: {stderr}");
        assert!(stderr.contains(part) && stderr.lines().count() == 1, "{line}: {stderr}");
        assert!(!dir.path().join("x.html").exists());
    }
}

/// Returns the profile of a broker that uses 0.5 CPU seconds per GB and 10 µs per request, and gets half of
/// two cores.
fn profile() -> Value {
    let mut points = Vec::new();
    for (index, batch) in [1024.0, 16_384.0, 131_072.0].into_iter().enumerate() {
        let saturated = 1.0 / (0.5e-9 + 10e-6 / batch);
        for (step, load) in [0.2, 0.4, 0.6, 0.8, 1.0].into_iter().enumerate() {
            let bytes = saturated * load * 10.0;
            let traffic = json!({"bytes": bytes, "records": bytes / 1024.0, "batches": bytes / batch, "requests": bytes / batch});
            let latency = json!({"p50": 0.5, "p99": 1.0 / (1.0 - load), "p99.9": 3.0 / (1.0 - load)});
            points.push(json!({
                "name": format!("{batch} at {load}"), "series": format!("{batch}"), "start_s": 0, "seconds": 10.0,
                "role": if index == 1 && step == 2 { "held_out" } else { "calibration" },
                "saturated": load >= 1.0, "record_bytes": 1024.0, "partitions": 6, "written": traffic, "read": traffic,
                "broker": {"cpu_s": load * 10.0, "resident_bytes_max": 100e6, "written_bytes": bytes * 2.0},
                "host_cpu_s": load * 20.0, "latency_ms": if load < 1.0 { latency } else { Value::Null }}));
        }
    }
    json!({"kind": "profile", "format": 1, "tool": {"name": "loadgen", "version": "0.1.0", "build": "release"},
        "started_at": "2026-11-21T20:00:00.000Z", "host": {"name": "h", "cpu_model": "c", "kernel": "6.1", "cores": 2},
        "broker": {"name": "b", "cores": 2}, "clients_on_host": true,
        "limits": {"sync_p50_ms": 0.1, "append_bytes_per_s": 1e9, "read_bytes_per_s": 1e9, "network_bytes_per_s": 4e9,
            "network": "loopback", "disk_bytes": 1e12}, "points": points})
}

const PLAN_COMMAND: &str = "plan --profile profile.json --ingress 200 --record 1024 --batch 131072 --partitions 60 --retention 1h --disk 1000 --p99";

#[test]
fn plan_writes_text_json_and_html_with_model_error() {
    let dir = dir_with(&[("profile.json", &profile())]);
    let output = perf_reports(dir.path(), &format!("{PLAN_COMMAND} 50 --json plan.json --out plan.html"));
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    for part in ["One machine", "is the bottleneck", "Median", "extrapolated"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    let json: Value =
        serde_json::from_str(&fs::read_to_string(dir.path().join("plan.json")).unwrap()).unwrap();
    assert_eq!(json["figures"]["nodes"]["value"], 1.0);
    assert!(fs::read_to_string(dir.path().join("plan.html")).unwrap().contains("<polyline"));
    let validated = perf_reports(dir.path(), "plan --profile profile.json --validate");
    assert!(
        validated.status.success() && output_text(&validated).contains("16384 at 0.6"),
        "{}",
        output_text(&validated)
    );
}

#[test]
fn infeasible_plan_prints_one_line_and_exits_with_one() {
    let mut later = profile();
    later["format"] = json!(2);
    let dir = dir_with(&[("profile.json", &profile()), ("later.json", &later)]);
    let output = perf_reports(dir.path(), &format!("{PLAN_COMMAND} 0.5"));
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("a p99 of 0.500 ms cannot be met") && stderr.lines().count() == 1, "{stderr}");
    let output = perf_reports(dir.path(), "plan --profile later.json --validate");
    assert_eq!(output.status.code(), Some(2));
    assert!(output_text(&output).contains("later.json has format 2"));
}

const REPORTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/reports");
/// A recorded profile with a noisy p99, from before profiles measured replication, TLS and queues.
const PLAINTEXT_PROFILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/plaintext_profile.json");

#[test]
fn bundled_profile_supports_replication_tls_and_queues() {
    let line = "plan --profile profile/profile.json --ingress 1MB/s --retention 1d --p99 10s --disk 8TB \
                --replicas 3 --tls --queue-groups 1";
    let output = perf_reports(Path::new(REPORTS_DIR), line);
    assert!(output.status.success(), "{}", output_text(&output));
}

#[test]
fn plan_requires_disk_size_and_prints_summary() {
    let dir = dir_with(&[]);
    fs::copy(PLAINTEXT_PROFILE, dir.path().join("p.json")).unwrap();
    let line = "plan --profile p.json --ingress 200MB/s --retention 3d --p99 20ms";
    let without_disk = perf_reports(dir.path(), line);
    assert_eq!(without_disk.status.code(), Some(2));
    assert!(
        output_text(&without_disk).contains("stores 51.8 TB in total; specify the disk size"),
        "{}",
        output_text(&without_disk)
    );
    let text =
        output_text(&perf_reports(dir.path(), &format!("{line} --disk 8TB --disks-max 8 --out p.html")));
    assert!(
        text.starts_with("One machine with 8 cores, 8 × 8 TB and 10 Gbit/s; disk space is the bottleneck.\n"),
        "{text}"
    );
    let page = fs::read_to_string(dir.path().join("p.html")).unwrap();
    for part in
        ["8 disks in log.dirs", "syncs in 0.118 ms", "16,384 B (--batch)", ">target: 20 ms", ">planned: "]
    {
        assert!(page.contains(part), "{part}");
    }
}

#[test]
fn noisy_profile_leaves_a_latency_target_unconfirmed_instead_of_rejecting_it() {
    let dir = dir_with(&[]);
    fs::copy(PLAINTEXT_PROFILE, dir.path().join("profile.json")).unwrap();
    let plan = |p99: &str| {
        let line = "plan --profile profile.json --ingress 1MB/s --retention 1d --disk 8TB --replicas 3 --p99";
        let output = perf_reports(dir.path(), &format!("{line} {p99}"));
        assert!(output.status.success(), "{}", output_text(&output));
        output_text(&output)
    };
    let text = plan("10ms");
    assert!(
        text.starts_with("Three machines with 2 cores") && text.contains("10 ms is unconfirmed"),
        "{text}"
    );
    assert!(!plan("500ms").contains("unconfirmed"));
}

#[test]
fn json_flag_prints_only_json_and_overwrites_no_run_file() {
    let first = run(1, 1.0);
    let dir = dir_with(&[("kept/a.json", &first), ("b.json", &run(2, 1.0)), ("profile.json", &profile())]);
    for (line, field) in [
        ("render --json b.json", "runs"),
        ("compare --json kept/a.json b.json", "pairs"),
        ("compare kept/a.json b.json --json", "pairs"),
        ("check --baseline kept --json b.json", "figures"),
        ("plan --json --profile profile.json --validate", "cases"),
        (&format!("{PLAN_COMMAND} 50 --json"), "conditions"),
    ] {
        let json: Value = serde_json::from_slice(&perf_reports(dir.path(), line).stdout).expect(line);
        assert!(!json[field][0].is_null(), "{line}: {json}");
    }
    assert_eq!(fs::read_to_string(dir.path().join("kept/a.json")).unwrap(), first.to_string());
}

#[test]
fn committed_report_and_readme_summary_match_the_runs() {
    let (committed, dir) = (Path::new(REPORTS_DIR).join("current"), dir_with(&[]));
    let copy = dir.path().join("perf-reports/reports/current");
    fs::create_dir_all(&copy).unwrap();
    for source in ["report.json", "runs", "notes.md"] {
        std::os::unix::fs::symlink(committed.join(source), copy.join(source)).unwrap();
    }
    let readme = Path::new(REPORTS_DIR).join("../../README.md");
    fs::copy(&readme, dir.path().join("README.md")).unwrap();
    let command = "report perf-reports/reports/current --readme README.md";
    let output = perf_reports(dir.path(), command);
    assert!(output.status.success(), "{}", output_text(&output));
    for (generated, page) in [
        (copy.join("README.md"), committed.join("README.md")),
        (copy.join("chart.svg"), committed.join("chart.svg")),
        (dir.path().join("README.md"), readme),
    ] {
        let is_same = fs::read(generated).unwrap() == fs::read(&page).unwrap();
        assert!(is_same, "{} differs: run `perf-reports {command}`", page.display());
    }
}
