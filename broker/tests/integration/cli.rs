//! End-to-end tests of the command line, running the real binary as both broker and client.

mod copies;
mod delay_metrics;
mod delays;
mod filters;
mod groups;
mod previews;
mod queue_defaults;
mod queue_kinds;
mod queues;
mod record_state;
mod redrive;
mod search;
mod suggestions;
mod text_files;

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use testkit::records::{TIMEOUT, client_config};
use testkit::{Broker, LONG_TIMEOUT, eventually_within, program, retry, serve_command, signal};

/// Runs the binary as a client of a broker.
trait Client {
    fn run(&self, arguments: &[&str], input: &str) -> Output;

    /// Runs a command that must succeed, and returns its standard output.
    fn ok(&self, arguments: &[&str], input: &str) -> String {
        let output = self.run(arguments, input);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail, and returns its exit code and standard error.
    fn fails(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.run(arguments, "");
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    }
}

impl Client for str {
    fn run(&self, arguments: &[&str], input: &str) -> Output {
        let mut child = Command::new(program())
            .args(arguments)
            .env("CORELANE_BOOTSTRAP", self)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    }
}

impl Client for Broker {
    fn run(&self, arguments: &[&str], input: &str) -> Output {
        self.bootstrap().run(arguments, input)
    }
}

/// A background command whose output is redirected to files.
struct BackgroundCommand {
    child: Child,
    dir: tempfile::TempDir,
}

impl BackgroundCommand {
    fn start(server: &str, arguments: &[&str]) -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let file = |name: &str| std::fs::File::create(dir.path().join(name)).unwrap();
        let child = Command::new(program())
            .args(arguments)
            .env("CORELANE_BOOTSTRAP", server)
            .stdin(Stdio::piped())
            .stdout(file("stdout"))
            .stderr(file("stderr"))
            .spawn()
            .unwrap();
        Self { child, dir }
    }

    fn output(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    fn wait_for_output(&self, name: &str, text: &str) {
        let found = retry(LONG_TIMEOUT, || self.output(name).find(text).ok_or(()));
        assert!(found.is_ok(), "timed out waiting for {text:?} in {:?}", self.output(name));
    }

    /// Sends a signal, waits for the command to exit, and returns its exit code.
    fn stop_with(&mut self, name: &str) -> Option<i32> {
        signal(name, self.child.id());
        self.child.wait().unwrap().code()
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn quick_start_commands_work() {
    let broker = Broker::spawn(&[]);
    assert_eq!(
        broker.ok(&["topic", "create", "orders", "-p", "3"], ""),
        "created orders with 3 partitions\n"
    );
    broker.ok(&["produce", "orders", "-K", ":"], "a:1\nb:2\na:3\n");
    let printed = broker.ok(&["consume", "orders", "--exit", "--format", "%k=%v\\n"], "");
    let mut lines: Vec<_> = printed.lines().collect();
    assert!(lines.iter().position(|line| *line == "a=1") < lines.iter().position(|line| *line == "a=3"));
    lines.sort_unstable();
    assert_eq!(lines, ["a=1", "a=3", "b=2"]);
    assert_eq!(broker.ok(&["topic", "list"], ""), "orders\n");
    let described = broker.ok(&["topic", "describe", "orders"], "");
    assert!(described.contains("3 partitions, 1 replica each"), "{described}");
    let status = broker.ok(&["status"], "");
    assert!(status.contains("2 shards") && status.contains("1 topic, 3 partitions\n"), "{status}");
    assert!(status.contains("commit logs of up to 512.0 MiB"), "{status}");
    let table = broker.ok(&["topic", "ls", "--long"], "");
    assert!(table.contains("\norders           3         1        3  "), "{table}");
    assert_eq!(broker.ok(&["topic", "delete", "orders"], ""), "deleted orders\n");
    assert_eq!(broker.ok(&["topic", "list"], ""), "");
}

#[test]
fn relative_data_dir_is_shown_as_absolute_path() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let cwd = std::env::current_dir().unwrap();
    let up = "../".repeat(cwd.components().count() - 1);
    let data = Path::new(&up).join(dir.path().strip_prefix("/").unwrap()).join("data");
    let broker = Broker::spawn_in(Some(&data), &[], &[]);
    let absolute = cwd.join(&data).display().to_string();
    assert!(broker.log().contains(&absolute), "{}", broker.log());
    let status = broker.ok(&["status"], "");
    assert!(status.contains(&format!("  {absolute}: ")), "{status}");
}

#[test]
fn systemd_unit_restarts_except_after_configuration_errors() {
    let unit = include_str!("../../../deploy/systemd/corelane.service");
    let value = |name: &str| {
        let mut lines = unit.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        lines.next().unwrap_or_else(|| panic!("{name} is not set"))
    };
    assert_eq!((value("Restart"), value("RestartPreventExitStatus")), ("on-failure", "78"));
    // Otherwise the broker would stay down after another process has kept the disk full for a few minutes.
    assert_eq!(value("StartLimitIntervalSec"), "0");
}

#[test]
fn group_resumes_from_committed_offsets() {
    let broker = Broker::spawn(&[]);
    let numbers = (0..1000).map(|number| number.to_string()).collect::<Vec<_>>().join("\n") + "\n";
    broker.ok(&["produce", "numbers", "-z", "lz4"], &numbers);
    let first = broker.ok(&["consume", "numbers", "--group", "g", "-n", "400"], "");
    let second = broker.ok(&["consume", "numbers", "--group", "g", "--exit"], "");
    assert_eq!(first + &second, numbers);
    assert_eq!(broker.ok(&["consume", "numbers", "--group", "g", "--exit"], ""), "");
    assert_eq!(broker.ok(&["consume", "numbers", "--from", "-2", "--exit"], ""), "998\n999\n");
}

#[test]
fn warns_about_missing_keys_and_out_of_range_offsets() {
    let broker = Broker::spawn(&[]);
    let output =
        broker.run(&["produce", "t", "-K", ":", "--tombstones", "-H", "from=me"], "a:1\nplain\nb:\n");
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains(r#"key separator ":" not found in "plain""#), "{stderr}");
    assert!(stderr.ends_with("sent 3 records to t, 1 without a key\n"), "{stderr}");
    let format = ["consume", "t", "--exit", "--null", "none", "--format", "%k=%v %h\\n"];
    assert_eq!(broker.ok(&format, ""), "a=1 from=me\nnone=plain from=me\nb=none from=me\n");
    let output = broker.run(&["consume", "t", "--from", "99", "--exit"], "");
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(
        stderr,
        "corelane: --from 99 is past the end offset (3 in partition 0); printing only new records\n"
    );
    assert_eq!(broker.ok(&["consume", "t", "--from", "1h", "--exit"], "").lines().count(), 3);
    broker.ok(&["produce", "whole", "--whole"], "a\nb\n");
    assert_eq!(broker.ok(&["consume", "whole", "--exit", "--format", "[%v]"], ""), "[a\nb\n]");
}

#[test]
fn unreachable_advertised_address_fails_fast() {
    let broker = Broker::spawn(&["cores=1", "advertised.listeners=PLAINTEXT://127.0.0.1:1"]);
    broker.ok(&["topic", "create", "t"], "");
    for command in [&["status"][..], &["produce", "t"], &["consume", "t"], &["consume", "t", "--group", "g"]]
    {
        let started = Instant::now();
        let output = broker.run(command, "a\n");
        let stderr = String::from_utf8(output.stderr).unwrap();
        let message = format!(
            "the broker at {} advertises 127.0.0.1:1, which is not reachable from this host",
            broker.bootstrap()
        );
        assert_eq!(output.status.code(), Some(3), "{command:?}: {stderr}");
        assert!(
            stderr.contains(&message) && stderr.contains("advertised.listeners"),
            "{command:?}: {stderr}"
        );
        assert!(started.elapsed() < Duration::from_secs(10), "{command:?}");
    }
}

#[test]
fn health_uses_admin_port_and_swapped_ports_are_diagnosed() {
    let mut broker = Broker::spawn(&["advertised.listeners=PLAINTEXT://nowhere.invalid:9092"]);
    let admin = broker.admin_address();
    let run = |arguments: &[&str]| {
        let output = Command::new(program()).args(arguments).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap() + &String::from_utf8_lossy(&output.stderr);
        (output.status.code().unwrap(), text)
    };
    assert_eq!(run(&["health", "--admin", &admin]), (0, "alive\n".to_owned()));
    assert_eq!(run(&["health", "--ready", "--admin", &admin]), (0, "ready: serving clients\n".to_owned()));
    let (code, text) = run(&["status", "--server", &admin]);
    assert!(
        code == 3 && text.contains("responded with HTTP instead of the Kafka protocol"),
        "{code}: {text}"
    );
    let (code, text) = run(&["health", "--admin", broker.bootstrap()]);
    assert!(code == 1 && text.contains("is not a Corelane admin port"), "{code}: {text}");
    let mut browser = TcpStream::connect(broker.bootstrap()).unwrap();
    browser.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
    let mut response = String::new();
    browser.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 400 ") && response.contains("admin.listener"), "{response}");
    broker.stop();
    let (code, text) = run(&["health", "--admin", &admin]);
    assert!(code == 1 && text.contains("cannot reach the admin port"), "{code}: {text}");
}

#[test]
fn consumers_resume_after_broker_restart() {
    let mut broker = Broker::spawn(&[]);
    let server = broker.bootstrap().to_owned();
    let produce = |lines: &str| {
        let mut child = BackgroundCommand::start(&server, &["produce", "t"]);
        child.child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
        assert!(child.child.wait().unwrap().success(), "{}", child.output("stderr"));
    };
    produce("1\n2\n");
    let mut standalone = BackgroundCommand::start(&server, &["consume", "t"]);
    let mut member = BackgroundCommand::start(&server, &["consume", "t", "--group", "g"]);
    for consumer in [&standalone, &member] {
        consumer.wait_for_output("stdout", "2\n");
    }
    for (round, lines) in ["3\n", "4\n"].into_iter().enumerate() {
        if round == 0 {
            broker.kill();
        } else {
            broker.stop();
        }
        std::thread::sleep(Duration::from_millis(1500));
        broker.restart();
        produce(lines);
        for consumer in [&standalone, &member] {
            consumer.wait_for_output("stdout", lines);
        }
    }
    for consumer in [&mut standalone, &mut member] {
        assert_eq!(consumer.output("stdout"), "1\n2\n3\n4\n");
        assert!(consumer.output("stderr").contains("recovered; continuing"), "{}", consumer.output("stderr"));
        assert_eq!(consumer.stop_with("INT"), Some(130));
    }
    // The interrupted member left the group, so the next one neither waits for a session timeout nor prints
    // duplicates.
    produce("5\n");
    let started = Instant::now();
    let mut next = BackgroundCommand::start(&server, &["consume", "t", "--group", "g", "--exit"]);
    assert!(next.child.wait().unwrap().success());
    assert_eq!(next.output("stdout"), "5\n");
    assert!(started.elapsed() < Duration::from_secs(6), "{:?}", started.elapsed());
}

#[test]
fn interrupted_producer_reports_sent_count() {
    let broker = Broker::spawn(&[]);
    let mut producer = BackgroundCommand::start(broker.bootstrap(), &["produce", "t"]);
    // Keep standard input open until the end. `Child::wait` would close it first, which would complete the
    // partial last line.
    let mut input = producer.child.stdin.take().unwrap();
    input.write_all(b"1\n2\nhalf").unwrap();
    eventually_within(LONG_TIMEOUT, "both complete lines arrive", || {
        broker.run(&["consume", "t", "--exit"], "").stdout == b"1\n2\n"
    });
    assert_eq!(producer.stop_with("INT"), Some(130));
    drop(input);
    assert_eq!(producer.output("stderr"), "sent 2 records to t\n");
    assert_eq!(broker.ok(&["consume", "t", "--exit"], ""), "1\n2\n");
}

#[test]
fn failures_print_one_message_and_set_exit_code() {
    let broker = Broker::spawn(&[]);
    let (code, message) = broker.fails(&["consume", "nothing"]);
    assert_eq!((code, message.as_str()), (1, "corelane: topic nothing: the topic does not exist\n"));
    broker.ok(&["topic", "create", "a"], "");
    let (code, message) = broker.fails(&["topic", "create", "a"]);
    assert_eq!(code, 1);
    assert_eq!(message, "corelane: cannot create topic a: Topic 'a' already exists.\n");
    broker.ok(&["topic", "create", "x.y"], "");
    let (code, message) = broker.fails(&["produce", "x_y"]);
    assert!(code == 1 && message.contains("cannot create topic x_y: Topic 'x_y' collides"), "{message}");
    let (code, message) = broker.fails(&["topic", "create", "b", "--config", "durability=replicated"]);
    assert_eq!(code, 1);
    assert!(message.contains("replicated is not supported yet"), "{message}");
    let (code, message) = broker.fails(&["status", "--server", "127.0.0.1:1"]);
    assert_eq!(code, 3);
    assert!(message.starts_with("corelane: cannot reach a broker at 127.0.0.1:1"), "{message}");
    assert_eq!(broker.fails(&["consume", "a", "--from", "middle"]).0, 2);
}

#[test]
fn invalid_setting_fails_startup_with_message() {
    let dir = tempfile::tempdir().unwrap();
    let start = |set: &str| serve_command(dir.path(), &[set]).output().unwrap();
    let output = start("num.partitions=none");
    // The systemd unit lists this exit code to prevent a restart.
    assert_eq!(output.status.code(), Some(78));
    let message = String::from_utf8(output.stderr).unwrap();
    let expected =
        "corelane: num.partitions=none (from --set): Not a number of type INT; allowed: an integer from 1";
    assert!(message.starts_with(expected), "{message}");
    let message = String::from_utf8(start("durability=memory").stderr).unwrap();
    assert!(message.contains("memory is not supported yet"), "{message}");
    let json = serve_command(dir.path(), &["num.partitions=0", "log.format=json"]).output();
    let line = String::from_utf8(json.unwrap().stderr).unwrap();
    assert!(line.starts_with('{') && line.contains(r#""reason":"num.partitions=0 (from --set)"#), "{line}");
}

#[test]
fn check_validates_configuration_without_starting() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let file = dir.path().join("server.properties");
    let check = |text: &str| {
        std::fs::write(&file, format!("log.dirs={}/data\n{text}\n", dir.path().display())).unwrap();
        let output =
            Command::new(program()).args(["serve", "--check", "--config"]).arg(&file).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap() + &String::from_utf8_lossy(&output.stderr);
        (output.status.code().unwrap(), printed)
    };
    let (code, printed) = check("plugin.option=3\nadvertised.listeners=PLAINTEXT://nowhere.invalid:9092");
    assert!(
        code == 0
            && printed.contains("the configuration is valid: the broker would listen on 127.0.0.1:9092"),
        "{printed}"
    );
    assert!(printed.contains("plugin.option is ignored") && printed.contains("nowhere.invalid"), "{printed}");
    // A service manager must retry the start, because the name server may only be down.
    for setting in ["listeners=PLAINTEXT://nowhere.invalid:9092", "admin.listener=nowhere.invalid:9644"] {
        let (code, printed) = check(setting);
        assert!(code == 1 && printed.contains("cannot resolve this host"), "{setting}: {code}: {printed}");
    }
    for invalid in
        ["log.retention.hours=7d", "log.level=a=b=c", "listen=direct\nlisteners=PLAINTEXT://:65535"]
    {
        let (code, printed) = check(invalid);
        assert!(code == 78 && printed.starts_with("corelane: "), "{invalid}: {code}: {printed}");
    }
    let (code, printed) = check("cores=1000\nfree.bytes.min=9000000000000000000\nmin.insync.replicas=2");
    assert_eq!(code, 0, "{printed}");
    for warning in ["cores=1000, but", "free.bytes.min=9000000000000000000, but", "this is a standalone node"]
    {
        assert!(printed.contains(warning), "{printed}");
    }
    let batches = |bytes: &str| check(&format!("commit.log.bytes=8388608\nmessage.max.bytes={bytes}")).1;
    assert!(batches("10000000").contains("message.max.bytes=10000000, but commit.log.bytes=8388608"));
    assert!(!batches("3000000").contains("message.max.bytes"));
    assert!(!dir.path().join("data").exists(), "--check must not create files");
}

#[test]
fn check_and_start_report_the_same_errors() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path_of = |name: &str| format!("{}/{name}", dir.path().display());
    drop(Broker::spawn_in(Some(Path::new(&path_of("used"))), &[], &["cores=1"]));
    std::fs::write(path_of("file"), "x").unwrap();
    let before = tree(dir.path());
    let (used, file, inner) = (path_of("used"), path_of("file"), path_of("file/data"));
    let mut cases = vec![
        (vec![format!("log.dirs={file}")], "is not a directory"),
        (vec![format!("log.dirs={inner}")], "is not a directory"),
        (vec![format!("commit.log.dir={file}")], "is not a directory"),
        // Root cannot store files there, and other users cannot write there at all.
        (vec!["log.dirs=/proc/corelane".to_owned()], " cannot "),
        (vec![format!("log.dirs={used}"), "node.id=2".to_owned()], "belongs to node 1"),
        (vec![format!("commit.log.dir={used}")], "it is a broker's data directory"),
        (vec!["admin.listener=127.0.0.1:25999".to_owned()], "both need 127.0.0.1:25999"),
        (vec!["zookeeper.connect=localhost:2181".to_owned()], "to form a cluster, set cluster"),
        (vec!["listeners=PLAINTEXT://192.0.2.1:25999".to_owned()], "does not have that address"),
    ];
    if std::fs::read_to_string("/proc/self/mountinfo").unwrap().contains(" /dev/shm rw") {
        cases.push((vec!["log.dirs=/dev/shm/corelane".to_owned()], "storage.volatile=true"));
    }
    for (settings, reason) in cases {
        let run = |check: &[&str]| {
            let mut all = vec!["listeners=PLAINTEXT://127.0.0.1:25999"];
            all.extend(settings.iter().map(String::as_str));
            let mut command = serve_command(&dir.path().join("new"), &all);
            let output = command.args(check).env("RUST_LOG", "off").output().unwrap();
            (output.status.code(), String::from_utf8(output.stderr).unwrap())
        };
        let checked = run(&["--check"]);
        assert!(checked.0 == Some(78) && checked.1.contains(reason), "{settings:?}: {checked:?}");
        assert_eq!(tree(dir.path()), before, "{settings:?}: --check must not change files");
        assert_eq!(run(&[]), checked, "{settings:?}");
        let _ = std::fs::remove_dir_all(path_of("new"));
    }
}

#[test]
fn topic_commands_retry_when_throttled() {
    let broker = Broker::spawn(&["cores=1"]);
    broker.ok(&["quota", "set", "--client-id", "*", "--mutation-rate", "1"], "");
    // The burst is 11 partitions, so each command leaves a debt that throttles the next one.
    let started = Instant::now();
    broker.ok(&["topic", "create", "first", "--partitions", "12"], "");
    broker.ok(&["topic", "create", "second", "--partitions", "1"], "");
    assert!(broker.ok(&["topic", "add-partitions", "second", "1"], "").contains("now has 2 partitions"));
    assert!(broker.ok(&["topic", "delete", "second", "--yes"], "").contains("deleted second"));
    assert!(started.elapsed() >= Duration::from_secs(3), "the commands were not throttled");
}

#[test]
fn trimming_a_compacted_topic_fails_before_the_preview() {
    let broker = Broker::spawn(&["cores=1"]);
    broker.ok(&["topic", "create", "t", "--config", "cleanup.policy=compact"], "");
    let output = broker.run(&["topic", "trim", "t", "--before", "end", "--dry-run"], "");
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(1), &[][..]));
    assert!(String::from_utf8(output.stderr).unwrap().contains("cleanup.policy"));
}

#[test]
fn cluster_wait_waits_for_the_expected_number_of_nodes() {
    let broker = Broker::spawn(&["cores=1"]);
    broker.ok(&["cluster", "wait", "--nodes", "1"], "");
    let (code, stderr) = broker.fails(&["cluster", "wait", "--nodes", "2", "--timeout", "0"]);
    assert!(code == 1 && stderr.contains("1 of 2 nodes have joined"), "{stderr}");
}

#[test]
fn options_of_rpk_and_kafka_tools_are_accepted() {
    let broker = Broker::spawn(&["cores=1"]);
    let run = |line: &str, input: &str| broker.ok(&line.split(' ').collect::<Vec<_>>(), input);
    run("topic create a b --replication-factor 1 -c retention.ms=7d", "");
    assert_eq!(run("topic create --topic a --if-not-exists", ""), "a already exists\n");
    run("topic create never -d", "");
    assert_eq!(run("topic list", ""), "a\nb\n");
    run("topic alter-config a -s retention.bytes=2GiB", "");
    let settings = run("config get --topic a retention.ms retention.bytes --json", "");
    assert!(settings.contains("604800000") && settings.contains("2147483648"), "{settings}");

    run("topic produce a -k user1 -H from:me", "{\"id\":\"user1\"}\nsecond\n");
    run("produce --topic b", "other\n");
    assert_eq!(run("topic consume a -f %k|%v|%h -o start -n 1", ""), "user1|{\"id\":\"user1\"}|from=me");
    assert_eq!(run("consume a b -o -1:end", ""), "second\nother\n");

    run("consume --topic a --group g --from-beginning --max-messages 2", "");
    run("group reset --group g --all-topics --shift-by -1 --execute", "");
    assert_eq!(run("consume a -g g -e", ""), "second\n");
    run("group reset g --shift-by -100 --yes", "");
    assert_eq!(run("consume a -g g -e", "").lines().count(), 2);
    run("topic delete b never --if-exists", "");
    assert_eq!(run(&format!("topic list -b {}", broker.bootstrap()), ""), "a\n");
    assert!(run("version", "").starts_with("corelane "));
}

#[test]
fn unknown_settings_fail_and_suggest_the_nearest_name() {
    let broker = Broker::spawn(&["cores=1"]);
    broker.ok(&["topic", "create", "t"], "");
    for (line, name) in [
        ("topic create u -c retension.ms=1", "retention.ms"),
        ("topic alter t -c retension.ms=1", "retention.ms"),
        ("config get --topic t retension.ms", "retention.ms"),
        ("config unset --topic t retension.ms", "retention.ms"),
        ("config set log.retension.ms=1", "log.retention.ms"),
        ("config unset log.retension.ms", "log.retention.ms"),
        ("config set --group g --force share.fliter=a", "share.filter"),
    ] {
        let (code, error) = broker.fails(&line.split(' ').collect::<Vec<_>>());
        assert!(code != 0 && error.contains(&format!("; did you mean '{name}'?")), "{line}: {error}");
    }
}

#[test]
fn search_merges_partitions_by_time_and_pages_in_both_directions() {
    let broker = Broker::spawn(&["cores=1"]);
    broker.ok(&["topic", "create", "t", "-p", "5"], "");
    let line = |n: u64| {
        let (headers, timestamp) =
            (serde_json::json!({ "shop": format!("s{}", n % 100) }), 1_700_000_000_000 + n);
        let record = serde_json::json!({ "key": format!("k{n}"), "value": format!("Order {n}."), "headers": headers, "timestamp": timestamp });
        format!("{record}\n")
    };
    broker.ok(&["produce", "t", "--json-lines"], &(0..3000).map(line).collect::<String>());
    // Follows the cursor to the end, and returns the numbers of the matching records.
    let search = |options: &[&str]| {
        let (mut found, mut cursor) = (Vec::new(), None::<String>);
        loop {
            let resume = cursor.iter().flat_map(|cursor| ["--cursor", cursor]);
            let arguments: Vec<_> =
                ["search", "t", "--json"].iter().chain(options).copied().chain(resume).collect();
            let mut lines: Vec<serde_json::Value> =
                broker.ok(&arguments, "").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            cursor = lines.pop().unwrap()["search"]["cursor"].as_str().map(str::to_owned);
            found.extend(
                lines.iter().map(|record| record["key"].as_str().unwrap()[1..].parse::<u64>().unwrap()),
            );
            if cursor.is_none() {
                return found;
            }
        }
    };
    assert_eq!(search(&["-n", "700"]), (0..3000).collect::<Vec<_>>());
    assert_eq!(search(&["-n", "700", "--newest-first"]), (0..3000).rev().collect::<Vec<_>>());
    assert_eq!(search(&["--value", "Order 1234."]), [1234]);
    assert_eq!(search(&["--value", "order 12.", "-i", "--newest-first", "--time-limit-ms", "0"]), [12]);
    assert_eq!(search(&["--value", "r 2.7\\.", "--regex", "-H", "shop=s17"]), [217]);
    assert_eq!(search(&["-k", "k5", "-H", "shop"]), [5]);
    assert_eq!(search(&["--from", "@1700000000010", "--until", "@1700000000013"]), [10, 11, 12]);
    assert_eq!(broker.fails(&["search", "t", "--cursor", "9:0-5"]).0, 2);
}

#[test]
fn search_marks_or_skips_aborted_and_pending_records() {
    use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

    let broker = Broker::spawn(&["cores=1", "transaction.state.log.num.partitions=1"]);
    broker.ok(&["topic", "create", "t", "-p", "1"], "");
    let producer: BaseProducer =
        client_config(broker.bootstrap(), &[("transactional.id", "x")]).create().unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    for value in ["aborted", "committed", "pending"] {
        producer.begin_transaction().unwrap();
        producer.send(BaseRecord::<(), _>::to("t").payload(value)).unwrap();
        producer.flush(TIMEOUT).unwrap();
        match value {
            "aborted" => producer.abort_transaction(TIMEOUT).unwrap(),
            "committed" => producer.commit_transaction(TIMEOUT).unwrap(),
            _ => {}
        }
    }
    assert_eq!(broker.ok(&["search", "t", "--committed", "-f", "%v;"], ""), "committed;");
    let output = broker.ok(&["search", "t", "--json"], "");
    let state = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["state"].to_string();
    assert_eq!(
        output.lines().take(3).map(state).collect::<Vec<_>>(),
        ["\"aborted\"", "\"visible\"", "\"uncommitted\""]
    );
}

/// Lists all paths under a directory recursively, in sorted order.
fn tree(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut paths = vec![dir.to_path_buf()];
    let mut next = 0;
    while let Some(path) = paths.get(next).cloned() {
        next += 1;
        let entries = std::fs::read_dir(path).into_iter().flatten();
        paths.extend(entries.map(|entry| entry.unwrap().path()));
    }
    paths.sort();
    paths
}

#[test]
fn notifies_systemd_and_survives_closed_output() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let next_notification = || {
        let mut state = [0; 200];
        let length = socket.recv(&mut state).unwrap();
        String::from_utf8(state[..length].to_vec()).unwrap()
    };
    let mut child = serve_command(&dir.path().join("data"), &[])
        .env("NOTIFY_SOCKET", dir.path().join("notify"))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // As with `| head -1`, every write to standard output or standard error fails from now on.
    drop((child.stdout.take(), child.stderr.take()));
    assert!(next_notification().starts_with("READY=1\n"));
    signal("TERM", child.id());
    assert!(next_notification().starts_with("STOPPING=1\n"));
    assert!(child.wait().unwrap().success());
}

#[test]
fn wait_for_address_ends_on_live_broker_or_signal() {
    let broker = Broker::spawn(&[]);
    let data = broker.data_dir();
    let start = |address: &str| {
        serve_command(&data, &["storage.volatile=true"])
            .args(["--listen", address])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let started = Instant::now();
    let output = start(broker.bootstrap()).wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && stderr.contains("the address is already in use"), "{stderr}");
    assert!(started.elapsed() < Duration::from_secs(20));
    // This port is bound but never responds, like that of a process that was just killed.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut waiting = start(&silent.local_addr().unwrap().to_string());
    let mut lines = BufReader::new(waiting.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("listener address is in use; waiting for it")));
    signal("TERM", waiting.id());
    assert!(waiting.wait().unwrap().success());
}

/// Reads one frame, including its length prefix.
fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut frame = vec![0; 4 + u32::from_be_bytes(length) as usize];
    frame[..4].copy_from_slice(&length);
    stream.read_exact(&mut frame[4..])?;
    Ok(frame)
}

/// Proxies frames between one client and the broker. The first `faults` `Produce` responses are dropped by
/// closing the connection.
fn proxy(mut client: TcpStream, broker: &str, faults: &AtomicUsize) -> io::Result<()> {
    let mut broker = TcpStream::connect(broker)?;
    loop {
        let request = read_frame(&mut client)?;
        broker.write_all(&request)?;
        let response = read_frame(&mut broker)?;
        let is_produce = request[4..6] == [0, 0];
        let decrement = |faults: usize| faults.checked_sub(1);
        if is_produce && faults.fetch_update(Ordering::SeqCst, Ordering::SeqCst, decrement).is_ok() {
            return Ok(());
        }
        client.write_all(&response)?;
    }
}

#[test]
fn lost_produce_responses_are_retried_without_duplicates() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy_address = listener.local_addr().unwrap().to_string();
    let broker = Broker::spawn(&[&format!("advertised.listeners=PLAINTEXT://{proxy_address}")]);
    let (target, faults) = (broker.bootstrap().to_owned(), Arc::new(AtomicUsize::new(2)));
    let shared_faults = faults.clone();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (target, faults) = (target.clone(), shared_faults.clone());
            std::thread::spawn(move || proxy(client.unwrap(), &target, &faults));
        }
    });
    let run = |arguments: &[&str], input: &str| {
        let output = proxy_address.run(arguments, input);
        let text = String::from_utf8(output.stdout).unwrap() + &String::from_utf8_lossy(&output.stderr);
        (output.status.success(), text)
    };
    let (ok, text) = run(&["produce", "t"], "a\nb\nc\n");
    assert!(ok && text.contains("sent 3 records"), "{text}");
    assert_eq!(faults.load(Ordering::SeqCst), 0, "both responses must have been dropped");
    assert_eq!(run(&["consume", "t", "--exit"], "").1, "a\nb\nc\n");
    // Without idempotence, a broken connection is fatal, because the records may have been stored.
    faults.store(1, Ordering::SeqCst);
    let (ok, text) = run(&["produce", "t", "--acks", "1"], "d\n");
    assert!(!ok && text.contains("cannot reach a broker"), "{text}");
}
