//! The commands that messages suggest, pasted into a shell.

use std::process::Command;

use testkit::{Broker, eventually, program};

use super::Client as _;

/// Creates a consumer group that has committed the start of the topic `orders`.
fn create_group(broker: &Broker, group: &str) {
    broker.ok(&["group", "reset", "--force", "--topic", "orders", "--to-earliest", "--yes", "--", group], "");
}

/// Runs a line with `sh`, and returns its standard output. It must succeed.
#[track_caller]
fn paste(broker: &Broker, line: &str) -> String {
    let script = format!("corelane() {{ \"$PROGRAM\" \"$@\"; }}\n{line}");
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).env("PROGRAM", program()).env("CORELANE_BOOTSTRAP", broker.bootstrap());
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the command that is suggested at the end of the error of a command.
fn suggestion(broker: &Broker, arguments: &[&str]) -> String {
    let (_, error) = broker.fails(arguments);
    error.trim_end().strip_suffix('`').and_then(|rest| rest.rsplit_once(" `")).expect(&error).1.to_owned()
}

#[test]
fn suggested_deletion_removes_only_the_group_that_it_names() {
    let broker = Broker::start();
    broker.ok(&["produce", "orders"], "one\n");
    create_group(&broker, "billing");
    for group in [
        "billing$Worker",
        "billing eu",
        "billing;exit 1",
        "billing\n",
        "bill\x1bing",
        "'billing'",
        "--billing",
    ] {
        create_group(&broker, group);
        paste(&broker, &suggestion(&broker, &["queue", "describe", "--", group]));
        paste(&broker, &suggestion(&broker, &["queue", "create", "--topic", "orders", "--", group]));
        let remaining = broker.cli().json("group list");
        assert_eq!(remaining.as_array().unwrap().len(), 1, "{group:?}: {remaining}");
        assert_eq!(remaining[0]["group"], "billing", "{group:?}: {remaining}");
    }
}

#[test]
fn suggested_command_with_options_takes_a_topic_that_starts_with_a_dash() {
    let broker = Broker::start();
    let produce = ["produce", "--delay", "1h", "--", "-later"];
    paste(&broker, &suggestion(&broker, &produce));
    broker.ok(&produce, "one\n");
}

#[test]
fn next_command_of_the_status_takes_a_group_that_starts_with_a_dash() {
    let broker = Broker::spawn(&["attention.after.ms=2000"]);
    broker.wait_ready();
    broker.ok(&["produce", "orders"], "one\n");
    create_group(&broker, "-my workers");
    let next = || {
        let status = String::from_utf8(broker.run(&["status", "--attention"], "").stdout).unwrap();
        status.lines().find_map(|line| Some(line.trim().strip_prefix("next: ")?.to_owned()))
    };
    eventually("the group needs attention", || next().is_some());
    assert!(paste(&broker, &next().unwrap()).contains("orders"));
}
