//! Checks that tests and benchmarks leave the starting of brokers to the kit of their language.

use crate::{FILES, code_lines, crate_sources, has_extension, path_matcher, read};

#[test]
fn rust_tests_start_brokers_through_the_kit() {
    let is_test = path_matcher(&["broker/tests/"]);
    let is_exempt = path_matcher(&[
        "broker/tests/kit/src/broker.rs",
        "broker/tests/kit/src/programs.rs",
        "broker/tests/tidy/",
    ]);
    for (path, text) in crate_sources().iter().filter(|(path, _)| !is_exempt(path)) {
        for line in code_lines(text) {
            let has = |words: &[&str]| words.iter().any(|word| line.contains(word));
            let finds_binary = has(&["CARGO_BIN_EXE_corelane", "\"CORELANE_BIN\""]);
            let serves = is_test(path)
                && has(&["\"serve\"", "\"serve -", "\"--set\"", "\"--set=", "\"--cores"])
                && !has(&["--check"]);
            assert!(
                !finds_binary && !serves,
                "{path}: use testkit's Broker, serve_command or program: {line}"
            );
        }
    }
}

/// Returns the Python and shell scripts of tests, benchmarks and CI whose text satisfies `matches`.
fn scripts_where(matches: impl Fn(&str) -> bool) -> Vec<&'static str> {
    let is_checked = path_matcher(&["broker/tests/", "perf-reports/compare/", ".ci/"]);
    let is_match = |path: &&str| {
        let text = read(path);
        (has_extension(path, "py") || has_extension(path, "sh") || text.starts_with("#!")) && matches(&text)
    };
    FILES.iter().map(String::as_str).filter(|path| is_checked(path)).filter(is_match).collect()
}

/// A launcher is recognized by putting a data directory on a command line and starting a process in the background.
#[test]
fn scripts_start_brokers_through_the_kit() {
    let launchers = scripts_where(|text| {
        // `corelane backup` also takes a data directory.
        let lines = || text.split_inclusive('\n').filter(|line| !line.contains("backup"));
        let has = |words: &[&str]| lines().any(|line| words.iter().any(|word| line.contains(word)));
        has(&["log.dirs=", "--set=", "LOG_DIRS", "--data ", "--data=", "--data\""])
            && has(&["Popen(", " &\n"])
    });
    // The first only checks that a start fails.
    assert_eq!(
        launchers,
        ["broker/tests/e2e/operations/test_backup.py", "broker/tests/e2e/testkit/servers.py"]
    );
}

#[test]
fn scripts_poll_and_install_through_the_kit() {
    for (words, module) in [
        (&["def eventually(", "\ndef wait_until("][..], "polling"),
        (&["def free_port("], "ports"),
        (&["\"venv\"", "-m venv"], "packages"),
    ] {
        let found = scripts_where(|text| words.iter().any(|word| text.contains(word)));
        assert_eq!(found, [format!("broker/tests/e2e/testkit/{module}.py")], "scripts with {words:?}");
    }
}
