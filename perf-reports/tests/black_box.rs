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
    serde_json::from_str(include_str!("profile.json")).unwrap()
}

const REPORTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/reports");
const PLAN_COMMAND: &str = "plan --profile profile.json --ingress 20 --retention 1h";

#[test]
fn plan_writes_text_json_and_html_with_model_error() {
    let dir = dir_with(&[("profile.json", &profile())]);
    let output =
        perf_reports(dir.path(), &format!("{PLAN_COMMAND} --disk 1TB --json plan.json --out plan.html"));
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    for part in ["One machine", "runs out first", "--batch 16384", "Latency is not predicted"] {
        assert!(text.replace("\n  ", " ").contains(part), "{part} in {text}");
    }
    let json: Value =
        serde_json::from_str(&fs::read_to_string(dir.path().join("plan.json")).unwrap()).unwrap();
    assert_eq!(json["figures"]["nodes"]["value"], 1.0);
    let page = fs::read_to_string(dir.path().join("plan.html")).unwrap();
    assert!(page.contains("<svg") && page.contains("Median error") && page.contains("kafka 1024B"));
}

#[test]
fn plan_that_cannot_be_made_prints_one_line() {
    let mut old = profile();
    old["format"] = json!(1);
    let dir = dir_with(&[("profile.json", &profile()), ("old.json", &old)]);
    for (line, status, part) in [
        (
            format!("{PLAN_COMMAND} --disk 1TB --partitions 1 --batch 1KiB --producers 1"),
            1,
            "producers would exceed",
        ),
        (PLAN_COMMAND.to_owned(), 2, "stores 72 GB in total; specify the disk size"),
        (format!("{PLAN_COMMAND} --disk 1TB --protocol mqtt --keyed"), 2, "--keyed applies only to Kafka"),
        (format!("{PLAN_COMMAND} --disk 1TB --protocol amqp --fan-out 2"), 2, "delivers each message once"),
        ("plan --profile old.json --validate".to_owned(), 2, "old.json has format 1"),
    ] {
        let output = perf_reports(dir.path(), &line);
        let text = output_text(&output);
        assert_eq!(output.status.code(), Some(status), "{text}");
        assert!(text.contains(part) && text.lines().count() == 1, "{part} in {text}");
    }
}

#[test]
fn committed_validation_matches_the_bundled_measurements() {
    for (dir, command) in [
        ("profile", "plan --profile profile.json --validate"),
        ("trial", "plan --run calibration.json --validate check-1.json check-2.json"),
    ] {
        let dir = Path::new(REPORTS_DIR).join(dir);
        let is_same = perf_reports(&dir, command).stdout == fs::read(dir.join("validation.txt")).unwrap();
        assert!(is_same, "validation.txt differs: run `perf-reports {command}`");
    }
}

#[test]
fn too_few_nodes_get_a_plan_and_exit_status_1() {
    let dir = dir_with(&[("profile.json", &profile())]);
    let output = perf_reports(dir.path(), &format!("{PLAN_COMMAND} --disk 50GB --nodes 1"));
    assert!(output.status.code() == Some(1) && output_text(&output).contains("will not suffice"));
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
        (&format!("{PLAN_COMMAND} --disk 1TB --json"), "conditions"),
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
