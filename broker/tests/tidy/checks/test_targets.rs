//! Checks that no test is silently left out, and that Cargo builds no test target without tests.

use crate::{FILES, code_lines, crate_dirs, crate_sources, path_matcher, read};

/// Returns the tables of a manifest that have this header. A table ends at an empty line.
fn tables<'a>(manifest: &'a str, header: &'a str) -> impl Iterator<Item = &'a str> {
    manifest.split(header).skip(1).filter_map(|rest| rest.split("\n\n").next())
}

/// Returns the info string of every code block in the doc comments of a file.
fn doc_code_blocks(text: &str) -> impl Iterator<Item = &str> {
    let docs = text
        .lines()
        .map(str::trim_start)
        .filter_map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")));
    docs.filter_map(|line| line.trim_start().strip_prefix("```")).step_by(2)
}

#[test]
fn unit_and_doc_tests_are_enabled_exactly_where_they_exist() {
    let (all, mut wrong) = (crate_sources(), Vec::new());
    let workspace = read("Cargo.toml");
    for dir in crate_dirs(&all).into_iter().filter(|dir| workspace.contains(&format!("\"{dir}\""))) {
        let (src, manifest) = (format!("{dir}/src/"), read(&format!("{dir}/Cargo.toml")));
        let texts = || all.iter().filter(|(path, _)| path.starts_with(&src)).map(|(_, text)| text.as_str());
        let is_library = FILES.contains(&format!("{src}lib.rs"));
        let header = if is_library { "[lib]" } else { "[[bin]]" };
        let mut check = |key: &str, has_tests: bool| {
            let is_disabled =
                tables(&manifest, header).any(|table| table.contains(&format!("\n{key} = false")));
            if is_disabled == has_tests {
                wrong.push(format!("{dir}/Cargo.toml: {header} needs {key} = {has_tests}"));
            }
        };
        check(
            "test",
            texts().flat_map(code_lines).any(|line| line == "#[test]" || line.starts_with("#[tokio::test")),
        );
        if is_library {
            check(
                "doctest",
                texts().flat_map(doc_code_blocks).any(|info| !["text", "sh", "toml", "json"].contains(&info)),
            );
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn default_targets_have_no_ignored_tests() {
    let is_slow = path_matcher(&["broker/tests/sim/", "broker/tests/stress/"]);
    for (path, text) in crate_sources().iter().filter(|(path, _)| !is_slow(path)) {
        let ignores = code_lines(text).any(|line| line.starts_with("#[ignore"))
            || doc_code_blocks(text).any(|info| info.contains("ignore"));
        assert!(!ignores, "{path} has an ignored test; move it to a target with `test = false`");
    }
}

#[test]
fn ci_runs_every_slow_target() {
    let scripts = read(".ci/run") + &read(".ci/long");
    let words: Vec<&str> = scripts.split([' ', ';', '\n']).collect();
    let manifests: String =
        FILES.iter().filter(|path| path.ends_with("/Cargo.toml")).map(|path| read(path) + "\n").collect();
    for table in tables(&manifests, "[[test]]").filter(|table| table.contains("\ntest = false")) {
        let name = table.split('"').nth(1).unwrap();
        let is_runner = |word| matches!(word, "suite" | "disk_suite" | "simulate");
        let is_run = words.windows(2).any(|call| is_runner(call[0]) && call[1] == name);
        assert!(is_run, "no stage of .ci/run or .ci/long runs the target {name}");
    }
    // Cargo does not discover the targets in this directory.
    let is_stress = path_matcher(&["broker/tests/stress/"]);
    for name in FILES.iter().filter(|path| is_stress(path)).filter_map(|path| path.split('/').nth(3)) {
        assert!(
            manifests.contains(&format!("\"tests/stress/{name}")),
            "broker/Cargo.toml has no target for {name}"
        );
    }
}
