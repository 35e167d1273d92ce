//! The command line as a newcomer uses it: the real program, serving and being its own client.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod support;

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use support::Broker;

const PROGRAM: &str = env!("CARGO_BIN_EXE_corelane");

/// The program as a client of a broker.
trait Client {
    fn run(&self, arguments: &[&str], input: &str) -> Output;

    /// What a command that succeeds prints.
    fn ok(&self, arguments: &[&str], input: &str) -> String {
        let output = self.run(arguments, input);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// How a command that fails ends: its code and its sentence.
    fn fails(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.run(arguments, "");
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    }
}

impl Client for str {
    fn run(&self, arguments: &[&str], input: &str) -> Output {
        let mut child = Command::new(PROGRAM)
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

/// A command that goes on, with its output in files.
struct Running {
    child: Child,
    folder: tempfile::TempDir,
}

impl Running {
    fn start(server: &str, arguments: &[&str]) -> Self {
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let file = |name: &str| std::fs::File::create(folder.path().join(name)).unwrap();
        let child = Command::new(PROGRAM)
            .args(arguments)
            .env("CORELANE_BOOTSTRAP", server)
            .stdin(Stdio::piped())
            .stdout(file("stdout"))
            .stderr(file("stderr"))
            .spawn()
            .unwrap();
        Self { child, folder }
    }

    fn said(&self, name: &str) -> String {
        std::fs::read_to_string(self.folder.path().join(name)).unwrap()
    }

    fn await_said(&self, name: &str, text: &str) {
        let began = Instant::now();
        while !self.said(name).contains(text) {
            assert!(began.elapsed() < Duration::from_secs(60), "{text:?} is not in {:?}", self.said(name));
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Sends a signal and waits for the end; the exit code.
    fn end(&mut self, signal: &str) -> Option<i32> {
        send_signal(signal, &self.child);
        self.child.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn send_signal(signal: &str, child: &Child) {
    let kill = format!("kill -{signal} {}", child.id());
    assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
}

#[test]
fn a_newcomers_first_steps_work() {
    let broker = Broker::spawn(&[]);
    assert_eq!(
        broker.ok(&["topic", "create", "orders", "-p", "3"], ""),
        "created orders with 3 partitions\n"
    );
    broker.ok(&["produce", "orders", "-k", ":"], "a:1\nb:2\na:3\n");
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
fn a_relative_data_folder_is_named_whole_by_the_start_and_by_status() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let here = std::env::current_dir().unwrap();
    let up = "../".repeat(here.components().count() - 1);
    let data = Path::new(&up).join(folder.path().strip_prefix("/").unwrap()).join("data");
    let broker = Broker::spawn_in(Some(&data), &[], &[]);
    let whole = here.join(&data).display().to_string();
    assert!(broker.said().contains(&whole), "{}", broker.said());
    let status = broker.ok(&["status"], "");
    assert!(status.contains(&format!("  {whole}: ")), "{status}");
}

#[test]
fn the_unit_starts_again_for_ever_but_not_what_was_refused() {
    let unit = include_str!("../../deploy/systemd/corelane.service");
    let value = |name: &str| {
        let mut lines = unit.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        lines.next().unwrap_or_else(|| panic!("{name} is not set"))
    };
    assert_eq!((value("Restart"), value("RestartPreventExitStatus")), ("on-failure", "78"));
    assert_eq!(value("RestartForceExitStatus"), "SIGHUP");
    // Else it stays down when others have kept the disk full for some minutes.
    assert_eq!(value("StartLimitIntervalSec"), "0");
}

#[test]
fn a_group_goes_on_where_it_was() {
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
fn lines_without_a_key_and_places_that_are_not_there_are_remarked() {
    let broker = Broker::spawn(&[]);
    let output =
        broker.run(&["produce", "t", "-k", ":", "--tombstones", "-H", "from=me"], "a:1\nplain\nb:\n");
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains(r#"there is no ":" in "plain""#), "{said}");
    assert!(said.ends_with("sent 3 records to t, 1 without a key\n"), "{said}");
    let format = ["consume", "t", "--exit", "--null", "none", "--format", "%k=%v %h\\n"];
    assert_eq!(broker.ok(&format, ""), "a=1 from=me\nnone=plain from=me\nb=none from=me\n");
    let output = broker.run(&["consume", "t", "--from", "99", "--exit"], "");
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!(
        said,
        "corelane: --from 99 is beyond the end, which is 3 of partition 0: what comes is printed\n"
    );
    assert_eq!(broker.ok(&["consume", "t", "--from", "1h", "--exit"], "").lines().count(), 3);
    broker.ok(&["produce", "whole", "--whole"], "a\nb\n");
    assert_eq!(broker.ok(&["consume", "whole", "--exit", "--format", "[%v]"], ""), "[a\nb\n]");
}

#[test]
fn an_address_that_cannot_be_reached_is_named_at_once() {
    let broker = Broker::spawn(&["cores=1", "advertised.listeners=PLAINTEXT://127.0.0.1:1"]);
    broker.ok(&["topic", "create", "t"], "");
    for command in [&["status"][..], &["produce", "t"], &["consume", "t"], &["consume", "t", "--group", "g"]]
    {
        let began = Instant::now();
        let output = broker.run(command, "a\n");
        let said = String::from_utf8(output.stderr).unwrap();
        let sentence = format!(
            "the broker at {} tells clients to connect to 127.0.0.1:1, which cannot be reached from here",
            broker.bootstrap()
        );
        assert_eq!(output.status.code(), Some(3), "{command:?}: {said}");
        assert!(said.contains(&sentence) && said.contains("advertised.listeners"), "{command:?}: {said}");
        assert!(began.elapsed() < Duration::from_secs(10), "{command:?}");
    }
}

#[test]
fn health_is_asked_at_the_admin_port_and_mixed_up_ports_are_said() {
    let mut broker = Broker::spawn(&["advertised.listeners=PLAINTEXT://nowhere.invalid:9092"]);
    let admin = broker.admin();
    let run = |arguments: &[&str]| {
        let output = Command::new(PROGRAM).args(arguments).output().unwrap();
        let said = String::from_utf8(output.stdout).unwrap() + &String::from_utf8_lossy(&output.stderr);
        (output.status.code().unwrap(), said)
    };
    assert_eq!(run(&["health", "--admin", &admin]), (0, "alive\n".to_owned()));
    assert_eq!(run(&["health", "--ready", "--admin", &admin]), (0, "ready: clients are served\n".to_owned()));
    let (code, said) = run(&["status", "--server", &admin]);
    assert!(code == 3 && said.contains("speaks HTTP, not Kafka's protocol"), "{code}: {said}");
    let (code, said) = run(&["health", "--admin", broker.bootstrap()]);
    assert!(code == 1 && said.contains("is no admin port"), "{code}: {said}");
    let mut browser = TcpStream::connect(broker.bootstrap()).unwrap();
    browser.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
    let mut answer = String::new();
    browser.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 400 ") && answer.contains("admin.listener"), "{answer}");
    broker.stop();
    let (code, said) = run(&["health", "--admin", &admin]);
    assert!(code == 1 && said.contains("no admin port answers"), "{code}: {said}");
}

#[test]
fn consumers_go_on_where_they_were_when_the_broker_restarts() {
    let mut broker = Broker::spawn(&[]);
    let server = broker.bootstrap().to_owned();
    let produce = |lines: &str| {
        let mut child = Running::start(&server, &["produce", "t"]);
        child.child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
        assert!(child.child.wait().unwrap().success(), "{}", child.said("stderr"));
    };
    produce("1\n2\n");
    let mut alone = Running::start(&server, &["consume", "t"]);
    let mut member = Running::start(&server, &["consume", "t", "--group", "g"]);
    for consumer in [&alone, &member] {
        consumer.await_said("stdout", "2\n");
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
        for consumer in [&alone, &member] {
            consumer.await_said("stdout", lines);
        }
    }
    for consumer in [&mut alone, &mut member] {
        assert_eq!(consumer.said("stdout"), "1\n2\n3\n4\n");
        assert!(consumer.said("stderr").contains("it works again"), "{}", consumer.said("stderr"));
        assert_eq!(consumer.end("INT"), Some(130));
    }
    // Who was interrupted has left: the next one does not wait for the end of a session, and prints nothing again.
    produce("5\n");
    let began = Instant::now();
    let mut next = Running::start(&server, &["consume", "t", "--group", "g", "--exit"]);
    assert!(next.child.wait().unwrap().success());
    assert_eq!(next.said("stdout"), "5\n");
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
}

#[test]
fn an_interrupted_producer_says_how_many_records_were_sent() {
    let broker = Broker::spawn(&[]);
    let mut producer = Running::start(broker.bootstrap(), &["produce", "t"]);
    // Held to the end: who waits for a child closes what it reads first, and then the last line is whole.
    let mut input = producer.child.stdin.take().unwrap();
    input.write_all(b"1\n2\nhalf").unwrap();
    let began = Instant::now();
    while broker.run(&["consume", "t", "--exit"], "").stdout != b"1\n2\n" {
        assert!(began.elapsed() < Duration::from_secs(60), "both whole lines are sent");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(producer.end("INT"), Some(130));
    drop(input);
    assert_eq!(producer.said("stderr"), "sent 2 records to t\n");
    assert_eq!(broker.ok(&["consume", "t", "--exit"], ""), "1\n2\n");
}

#[test]
fn failures_are_one_sentence_and_a_code() {
    let broker = Broker::spawn(&[]);
    let (code, sentence) = broker.fails(&["consume", "nothing"]);
    assert_eq!((code, sentence.as_str()), (1, "corelane: topic nothing: there is no such topic\n"));
    broker.ok(&["topic", "create", "a"], "");
    let (code, sentence) = broker.fails(&["topic", "create", "a"]);
    assert_eq!(code, 1);
    assert_eq!(sentence, "corelane: topic a is not created: Topic 'a' already exists.\n");
    broker.ok(&["topic", "create", "x.y"], "");
    let (code, sentence) = broker.fails(&["produce", "x_y"]);
    assert!(code == 1 && sentence.contains("topic x_y is not created: Topic 'x_y' collides"), "{sentence}");
    let (code, sentence) = broker.fails(&["topic", "create", "b", "--config", "durability=memory"]);
    assert_eq!(code, 1);
    assert!(sentence.contains("memory is not supported yet"), "{sentence}");
    let (code, sentence) = broker.fails(&["status", "--server", "127.0.0.1:1"]);
    assert_eq!(code, 3);
    assert!(sentence.starts_with("corelane: no broker answers at 127.0.0.1:1"), "{sentence}");
    assert_eq!(broker.fails(&["consume", "a", "--from", "middle"]).0, 2);
}

#[test]
fn a_wrong_setting_ends_the_start_with_a_sentence() {
    let start = |set: &str| Command::new(PROGRAM).args(["--set", set]).output().unwrap();
    let output = start("num.partitions=none");
    // The code that the unit names, so that systemd does not try again.
    assert_eq!(output.status.code(), Some(78));
    let sentence = String::from_utf8(output.stderr).unwrap();
    let expected = "corelane: num.partitions=none (from --set): Not a number of type INT; allowed: a whole number from 1";
    assert!(sentence.starts_with(expected), "{sentence}");
    let sentence = String::from_utf8(start("durability=memory").stderr).unwrap();
    assert!(sentence.contains("memory is not supported yet"), "{sentence}");
    let json = Command::new(PROGRAM).args(["--set", "num.partitions=0", "--set", "log.format=json"]).output();
    let line = String::from_utf8(json.unwrap().stderr).unwrap();
    assert!(line.starts_with('{') && line.contains(r#""reason":"num.partitions=0 (from --set)"#), "{line}");
}

#[test]
fn a_configuration_can_be_checked_without_a_start() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let file = folder.path().join("server.properties");
    let check = |text: &str| {
        std::fs::write(&file, format!("log.dirs={}/data\n{text}\n", folder.path().display())).unwrap();
        let output =
            Command::new(PROGRAM).args(["serve", "--check", "--config"]).arg(&file).output().unwrap();
        let said = String::from_utf8(output.stdout).unwrap() + &String::from_utf8_lossy(&output.stderr);
        (output.status.code().unwrap(), said)
    };
    let (code, said) = check("num.partitons=3\nadvertised.listeners=PLAINTEXT://nowhere.invalid:9092");
    assert!(code == 0 && said.contains("the configuration is fine: listens on 127.0.0.1:9092"), "{said}");
    assert!(said.contains("num.partitons is ignored") && said.contains("nowhere.invalid"), "{said}");
    for wrong in ["log.retention.hours=7d", "log.level=a=b=c", "listen=direct\nlisteners=PLAINTEXT://:65535"]
    {
        let (code, said) = check(wrong);
        assert!(code == 78 && said.starts_with("corelane: "), "{wrong}: {code}: {said}");
    }
    let (code, said) = check("cores=1000\nfree.bytes.min=9000000000000000000\ndefault.replication.factor=3");
    assert_eq!(code, 0, "{said}");
    for doubt in ["cores=1000, but", "free.bytes.min=9000000000000000000, but", "there is one node"] {
        assert!(said.contains(doubt), "{said}");
    }
    let batches = |bytes: &str| check(&format!("commit.log.bytes=8388608\nmessage.max.bytes={bytes}")).1;
    assert!(batches("10000000").contains("message.max.bytes=10000000, but with commit.log.bytes=8388608"));
    assert!(!batches("3000000").contains("message.max.bytes"));
    assert!(!folder.path().join("data").exists(), "nothing is touched");
}

#[test]
fn what_a_start_refuses_is_refused_by_its_check_in_the_same_words() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let of = |name: &str| format!("{}/{name}", folder.path().display());
    drop(Broker::spawn_in(Some(Path::new(&of("used"))), &[], &["cores=1"]));
    std::fs::write(of("file"), "x").unwrap();
    let before = tree(folder.path());
    let (used, file, inner) = (of("used"), of("file"), of("file/data"));
    let mut wrong = vec![
        (vec![format!("log.dirs={file}")], "is no folder"),
        (vec![format!("log.dirs={inner}")], "is no folder"),
        (vec![format!("commit.log.dir={file}")], "is no folder"),
        (vec!["log.dirs=/proc/corelane".to_owned()], "keeps no files"),
        (vec![format!("log.dirs={used}"), "node.id=2".to_owned()], "belongs to node 1"),
        (vec![format!("commit.log.dir={used}")], "it is the data folder of a broker"),
        (vec!["admin.listener=127.0.0.1:25999".to_owned()], "both need 127.0.0.1:25999"),
        (vec!["listeners=PLAINTEXT://192.0.2.1:25999".to_owned()], "does not have that address"),
    ];
    if std::fs::read_to_string("/proc/self/mountinfo").unwrap().contains(" /dev/shm rw") {
        wrong.push((vec!["log.dirs=/dev/shm/corelane".to_owned()], "storage.volatile=true"));
    }
    for (settings, reason) in wrong {
        let run = |check: &[&str]| {
            let mut command = Command::new(PROGRAM);
            command.arg("serve").args(check).args([
                "--cores",
                "1",
                "--set",
                "listeners=PLAINTEXT://127.0.0.1:25999",
            ]);
            command.args(["--set", "admin.listener=none", "--set", &format!("log.dirs={}", of("new"))]);
            command.args(settings.iter().flat_map(|setting| ["--set", setting]));
            let output = command.env("RUST_LOG", "off").output().unwrap();
            (output.status.code(), String::from_utf8(output.stderr).unwrap())
        };
        let checked = run(&["--check"]);
        assert!(checked.0 == Some(78) && checked.1.contains(reason), "{settings:?}: {checked:?}");
        assert_eq!(tree(folder.path()), before, "{settings:?}: nothing is touched");
        assert_eq!(run(&[]), checked, "{settings:?}");
        let _ = std::fs::remove_dir_all(of("new"));
    }
}

/// Every path in a folder.
fn tree(folder: &Path) -> Vec<std::path::PathBuf> {
    let mut all = vec![folder.to_path_buf()];
    let mut next = 0;
    while let Some(path) = all.get(next).cloned() {
        next += 1;
        let entries = std::fs::read_dir(path).into_iter().flatten();
        all.extend(entries.map(|entry| entry.unwrap().path()));
    }
    all.sort();
    all
}

#[test]
fn a_supervisor_is_told_and_nobody_has_to_read_what_is_said() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let socket = UnixDatagram::bind(folder.path().join("notify")).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let told = || {
        let mut state = [0; 200];
        let length = socket.recv(&mut state).unwrap();
        String::from_utf8(state[..length].to_vec()).unwrap()
    };
    let mut child = Command::new(PROGRAM)
        .args(["--cores", "1", "--listen", "127.0.0.1:0", "--set", "admin.listener=none", "--data"])
        .arg(folder.path().join("data"))
        .env("NOTIFY_SOCKET", folder.path().join("notify"))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // As with `| head -1`: every line that is said from now on fails to be written.
    drop((child.stdout.take(), child.stderr.take()));
    assert!(told().starts_with("READY=1\n"));
    send_signal("TERM", &child);
    assert!(told().starts_with("STOPPING=1\n"));
    assert!(child.wait().unwrap().success());
}

#[test]
fn a_broker_does_not_share_an_address_that_another_has_taken_during_its_start() {
    let faults = support::faults::Faults::none();
    let mut first = Broker::spawn_in(None, &faults.env(), &["cores=1"]);
    first.stop();
    faults.set(&["open */shard-0/ring-0.log BUSY=3000 times=1"]);
    first.relaunch(Duration::ZERO);
    first.await_said("metadata loaded");
    first.freeze();
    let dir = tempfile::tempdir().unwrap();
    let mut second = Command::new(PROGRAM)
        .args([
            "--listen",
            first.bootstrap(),
            "--set",
            "admin.listener=none",
            "--set",
            "storage.volatile=true",
        ])
        .arg("--data")
        .arg(dir.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(second.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert!(Command::new("kill").args(["-CONT", &first.pid().to_string()]).status().unwrap().success());
    let refused = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        first.await_said("another process has this address");
    }));
    second.kill().unwrap();
    second.wait().unwrap();
    assert!(line.contains("is ready on") && refused.is_ok(), "{line}");
}

#[test]
fn a_start_that_waits_for_its_address_ends_when_somebody_lives_there_or_when_it_is_told_to() {
    let broker = Broker::spawn(&[]);
    let data = broker.data_dir();
    let start = |address: &str| {
        Command::new(PROGRAM)
            .args(["--listen", address, "--set", "admin.listener=none", "--set", "storage.volatile=true"])
            .arg("--data")
            .arg(&data)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let began = Instant::now();
    let output = start(broker.bootstrap()).wait_with_output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && said.contains("another process has this address"), "{said}");
    assert!(began.elapsed() < Duration::from_secs(20));
    // Nobody answers here, as after a kill.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut waiting = start(&silent.local_addr().unwrap().to_string());
    let mut line = String::new();
    BufReader::new(waiting.stderr.take().unwrap()).read_line(&mut line).unwrap();
    assert!(line.contains("address in use, waiting for it"), "{line}");
    send_signal("TERM", &waiting);
    assert!(waiting.wait().unwrap().success());
}

/// One frame with its length.
fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut frame = vec![0; 4 + u32::from_be_bytes(length) as usize];
    frame[..4].copy_from_slice(&length);
    stream.read_exact(&mut frame[4..])?;
    Ok(frame)
}

/// Carries frames between one client and the broker; the first `faults` answers to Produce are lost with the connection.
fn carry(mut client: TcpStream, broker: &str, faults: &AtomicUsize) -> io::Result<()> {
    let mut broker = TcpStream::connect(broker)?;
    loop {
        let request = read_frame(&mut client)?;
        broker.write_all(&request)?;
        let answer = read_frame(&mut broker)?;
        let is_produce = request[4..6] == [0, 0];
        let left = |faults: usize| faults.checked_sub(1);
        if is_produce && faults.fetch_update(Ordering::SeqCst, Ordering::SeqCst, left).is_ok() {
            return Ok(());
        }
        client.write_all(&answer)?;
    }
}

#[test]
fn records_whose_answers_are_lost_are_sent_again_and_stored_once() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let between = listener.local_addr().unwrap().to_string();
    let broker = Broker::spawn(&[&format!("advertised.listeners=PLAINTEXT://{between}")]);
    let (target, faults) = (broker.bootstrap().to_owned(), Arc::new(AtomicUsize::new(2)));
    let counted = faults.clone();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (target, faults) = (target.clone(), counted.clone());
            std::thread::spawn(move || carry(client.unwrap(), &target, &faults));
        }
    });
    let run = |arguments: &[&str], input: &str| {
        let output = between.run(arguments, input);
        let said = String::from_utf8(output.stdout).unwrap() + &String::from_utf8_lossy(&output.stderr);
        (output.status.success(), said)
    };
    let (ok, text) = run(&["produce", "t"], "a\nb\nc\n");
    assert!(ok && text.contains("sent 3 records"), "{text}");
    assert_eq!(faults.load(Ordering::SeqCst), 0, "two answers were lost");
    assert_eq!(run(&["consume", "t", "--exit"], "").1, "a\nb\nc\n");
    // Without numbers a broken connection is the end: the records may have been stored.
    faults.store(1, Ordering::SeqCst);
    let (ok, text) = run(&["produce", "t", "--acks", "1"], "d\n");
    assert!(!ok && text.contains("no broker answers"), "{text}");
}
