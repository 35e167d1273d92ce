//! Tests startup on hosts that lack or limit `io_uring`, `fallocate` or other system calls, and that `serve --check`
//! predicts a failed start.

use std::fs;
use std::path::Path;
use std::process::Command;

use testkit::admin::Admin;
use testkit::faults::Faults;
use testkit::records::{Record, assert_topic_contains, send};
use testkit::{Broker, eventually, free_port, metrics, mounts, program, run_to_exit, serve_command};

const FALLBACK_WARNING: &str = "using the epoll I/O backend";
const SMALL: [&str; 2] = ["cores=1", "commit.log.bytes=8388608"];

/// Runs `test` on a thread whose child processes cannot use `io_uring`.
fn without_io_uring(test: fn()) {
    let thread = std::thread::spawn(move || {
        reactor::process::forbid_io_uring().unwrap();
        test();
    });
    thread.join().unwrap();
}

fn status(broker: &Broker, options: &[&str]) -> String {
    let output =
        run_to_exit(Command::new(program()).args(["status", "--server", broker.bootstrap()]).args(options));
    String::from_utf8(output.stdout).unwrap()
}

fn assert_reports_backend(broker: &Broker, name: &str) {
    assert!(broker.log().contains(&format!("I/O backend selected backend={name}")));
    assert!(
        metrics::get(broker, "/metrics")
            .1
            .contains(&format!("corelane_io_backend_info{{backend=\"{name}\"}} 1"))
    );
    let text = status(broker, &[]);
    assert!(text.contains(&format!("at {}, 1 shard, {name}", broker.bootstrap())), "{text}");
}

/// Asserts that the log, the metrics and both forms of `status` report a slow path whose reason contains `cause`.
fn assert_reports_slow_path(broker: &Broker, name: &str, cause: &str) {
    assert!(broker.log().contains(cause), "{}", broker.log());
    assert!(takes_slow_path(broker, name));
    let text = status(broker, &[]);
    assert!(text.lines().any(|line| line.starts_with("  slow path: ") && line.contains(cause)), "{text}");
    let report: serde_json::Value = serde_json::from_str(&status(broker, &["--json"])).unwrap();
    assert!(report["brokers"][0]["slow_paths"].as_array().unwrap().iter().any(|path| path["path"] == name));
}

fn takes_slow_path(broker: &Broker, name: &str) -> bool {
    metrics::get(broker, "/metrics").1.contains(&format!("corelane_slow_path{{path=\"{name}\"}} 1"))
}

/// Starts eight shards on a kernel that charges rings to a limit of `limit_kib`, of which others use `taken_kib`.
fn spawn_with_locked_memory(dir: &Path, limit_kib: u32, taken_kib: u32) -> Broker {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/charge_rings.c");
    let library = dir.join(format!("{limit_kib}-{taken_kib}.so"));
    let (limit, taken) = (format!("-DLIMIT_KIB={limit_kib}"), format!("-DTAKEN_KIB={taken_kib}"));
    mounts::run("cc", &["-shared", "-fPIC", &limit, &taken, "-o"], &[&library, &source]).unwrap();
    Broker::spawn_in(None, &[("LD_PRELOAD", &library)], &["cores=8", "commit.log.bytes=8388608"])
}

fn assert_records_survive_a_kill(broker: &mut Broker) {
    let topic = Admin::new(broker).create("kept", 1);
    let mut records: Vec<Record> = (0..20).map(|index| Record::new(0, vec![index; 5000])).collect();
    assert!(send(broker.bootstrap(), &topic, &[("acks", "all")], &mut records).iter().all(Result::is_ok));
    broker.kill();
    broker.restart();
    assert_topic_contains(broker.bootstrap(), &topic, 1, &records);
}

fn serve(data: &Path, settings: &[&str]) -> Command {
    let listeners = format!("listeners=PLAINTEXT://127.0.0.1:{}", free_port());
    let mut command =
        serve_command(data, &[&[listeners.as_str(), "storage.volatile=true"], settings].concat());
    command.env("RUST_LOG", "off");
    command
}

fn assert_check_passes(mut command: Command) {
    let output = run_to_exit(command.arg("--check"));
    assert!(output.status.success(), "{output:?}");
}

/// Asserts that `serve --check` and then a start fail with `code` and the same message, which contains `reason`.
fn assert_both_fail(command: impl Fn() -> Command, code: i32, reason: &str) {
    let [checked, started] = [&["--check"][..], &[]].map(|options| {
        let output = run_to_exit(command().args(options));
        let stderr = String::from_utf8(output.stderr).unwrap();
        (output.status.code(), stderr.lines().last().unwrap_or_default().to_owned())
    });
    assert!(checked.0 == Some(code) && checked.1.contains(reason), "{reason}: {checked:?}, {started:?}");
    assert_eq!(checked, started);
}

#[test]
fn broker_falls_back_to_epoll_if_io_uring_is_blocked() {
    without_io_uring(|| {
        let mut broker = Broker::spawn(&SMALL);
        assert!(broker.log().lines().any(|line| line.contains(FALLBACK_WARNING) && line.contains("seccomp")));
        assert_reports_backend(&broker, "epoll");
        assert_reports_slow_path(&broker, "epoll", "seccomp");
        broker.set("io.backend=epoll");
        assert_records_survive_a_kill(&mut broker);
        assert!(!broker.log().contains("io_uring") && !takes_slow_path(&broker, "epoll"));
    });
}

#[test]
fn lack_of_locked_memory_shrinks_the_rings_and_then_falls_back_to_epoll() {
    if reactor::Backend::probe_io_uring().is_err() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    for (limit_kib, taken_kib, path, cause) in [
        (512, 0, "small_rings", "only 512 KiB of memory may be locked"),
        (64, 0, "epoll", "but the limit is 64 KiB"),
        (512, 448, "epoll", "some shards use the epoll I/O backend"),
    ] {
        let mut broker = spawn_with_locked_memory(dir.path(), limit_kib, taken_kib);
        assert_reports_slow_path(&broker, path, cause);
        assert_eq!(takes_slow_path(&broker, "epoll"), path == "epoll");
        assert_records_survive_a_kill(&mut broker);
    }
}

#[test]
fn broker_reports_that_it_cannot_query_the_page_cache() {
    let test = || {
        reactor::process::forbid_cachestat().unwrap();
        assert!(!takes_slow_path(&Broker::spawn(&SMALL), "no_page_cache_query"));
        reactor::process::forbid_mincore().unwrap();
        let mut broker = Broker::spawn(&SMALL);
        assert_reports_slow_path(&broker, "no_page_cache_query", "allow mincore");
        assert_records_survive_a_kill(&mut broker);
    };
    std::thread::spawn(test).join().unwrap();
}

#[test]
fn status_names_the_slow_paths_of_every_node() {
    let faults = Faults::none();
    faults.set(&["allocate * EOPNOTSUPP"]);
    let mut ports = [free_port(), free_port()];
    ports.sort_unstable();
    let cluster = format!("cluster=127.0.0.1:{},127.0.0.1:{}", ports[0], ports[1]);
    let settings = [&cluster, SMALL[0], SMALL[1]];
    let nodes = [
        Broker::launch(ports[0], None, &[], &settings),
        Broker::launch(ports[1], None, &faults.env(), &settings),
    ];
    nodes.iter().for_each(Broker::wait_ready);
    eventually("status shows a healthy cluster and the slow path of the second node", || {
        let report: serde_json::Value =
            serde_json::from_str(&status(&nodes[0], &["--json"])).unwrap_or_default();
        let is_slow =
            |node: usize| report["brokers"][node]["slow_paths"].to_string().contains("no_fallocate");
        report["health"] == "healthy" && !is_slow(0) && is_slow(1)
    });
}

#[test]
fn required_io_uring_fails_check_and_start_if_it_is_blocked() {
    without_io_uring(|| {
        let dir = tempfile::tempdir().unwrap();
        assert_check_passes(serve(dir.path(), &[]));
        let command = || {
            let mut command = serve(dir.path(), &[]);
            command.env("CORELANE_IO_BACKEND", "io_uring");
            command
        };
        assert_both_fail(command, 78, "seccomp");
    });
}

#[test]
fn cluster_with_different_backends_is_healthy() {
    let default = reactor::Backend::process_default().name();
    let nodes: [Broker; 2] =
        Broker::launch_cluster(|node| vec![format!("io.backend={}", ["auto", "epoll"][node])]);
    nodes.iter().for_each(Broker::wait_ready);
    eventually("status shows a healthy cluster and both backends", || {
        let report: serde_json::Value =
            serde_json::from_str(&status(&nodes[0], &["--json"])).unwrap_or_default();
        let backends = [0, 1].map(|node| report["brokers"][node]["io_backend"].as_str());
        report["health"] == "healthy" && backends == [Some(default), Some("epoll")]
    });
    assert_reports_backend(&nodes[0], default);
    assert_reports_backend(&nodes[1], "epoll");
}

#[test]
fn file_system_without_fallocate_works_and_keeps_its_reserves() {
    let faults = Faults::none();
    faults.set(&["allocate * EOPNOTSUPP"]);
    let mut broker = Broker::spawn_in(None, &faults.env(), &SMALL);
    assert_eq!(broker.log().matches("without fallocate").count(), 1);
    assert_reports_slow_path(&broker, "no_fallocate", "without fallocate");
    assert_records_survive_a_kill(&mut broker);
    assert!(!broker.log().contains("failed to preallocate") && !broker.log().contains("torn write"));
    for file in ["shard-0/checkpoint-0", "shard-0/reserve", "metadata/00000000000000000000.log"] {
        assert!(broker.data_dir().join(file).metadata().unwrap().len() >= 1 << 20, "{file}");
    }
}

#[test]
fn file_system_that_cannot_sync_fails_check_and_start() {
    let (dir, faults) = (tempfile::tempdir().unwrap(), Faults::none());
    let command = || {
        let mut command = serve(dir.path(), &[]);
        command.envs(faults.env());
        command
    };
    for (rule, code) in [("sync * EOPNOTSUPP", 78), ("sync * EIO", 1)] {
        faults.set(&[rule]);
        assert_both_fail(command, code, "cannot sync files in");
    }
}

#[test]
fn damaged_data_directory_fails_check_and_start() {
    let mut broker = Broker::spawn(&SMALL);
    assert_records_survive_a_kill(&mut broker);
    assert_check_passes(serve(&broker.data_dir(), &[]));
    assert_both_fail(|| serve(&broker.data_dir().join("inner"), &[]), 78, "which another broker uses");
    broker.kill();
    assert_check_passes(serve(&broker.data_dir(), &[]));
    for (damage, reason) in [
        ("rm shards", "directory shard-0 exists"),
        ("echo x >shards", "not a valid shard count"),
        ("rm -r shard-0", "no readable checkpoint"),
        ("rm shard-0/checkpoint-*", "no readable checkpoint"),
        ("truncate -s 100 shard-0/ring-0.log", "not a valid size"),
        ("truncate -s 0 shard-0/ring-0.log; truncate -s 2M shard-0/ring-0.log", "not the commit log"),
        ("rm -r metadata", "unknown to the metadata log"),
        ("truncate -s 10 metadata/*.log", "ends inside its header"),
        ("touch metadata/00000000000000000009.log", "its snapshot is missing"),
    ] {
        let copy = broker.data_dir().with_file_name("copy");
        let script = format!("cp -a \"$0\" \"$1\"; cd \"$1\"; {damage}");
        mounts::run("sh", &["-ec", &script], &[&broker.data_dir(), &copy]).unwrap();
        assert_both_fail(|| serve(&copy, &[]), 1, reason);
        fs::remove_dir_all(copy).unwrap();
    }
}

#[test]
fn other_cluster_identity_fails_check_and_start() {
    let mut nodes: [Broker; 2] = Broker::launch_cluster(|_| Vec::new());
    nodes.iter().for_each(Broker::wait_ready);
    nodes[0].kill();
    let listeners = format!("listeners=PLAINTEXT://{}", nodes[0].bootstrap());
    let cluster = format!("cluster={},{}", nodes[0].bootstrap(), nodes[1].bootstrap());
    let with = |setting| serve(&nodes[0].data_dir(), &[&listeners, &cluster, setting]);
    assert_check_passes(with("node.id=1"));
    assert_both_fail(|| with("node.id=2"), 78, "belongs to node 1");
    assert_both_fail(|| with("cluster.id=AAAAAAAAAAAAAAAAAAAAAQ"), 78, "belongs to cluster");
    assert_both_fail(|| serve(&nodes[0].data_dir(), &[]), 78, "belongs to a cluster node");
}

#[test]
fn broken_symbolic_link_fails_check_and_start() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("data");
    std::os::unix::fs::symlink("unmounted/data", &link).unwrap();
    assert_both_fail(|| serve(&link, &[]), 1, "broken symbolic link");
}
