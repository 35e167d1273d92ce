//! `corelane upgrade` on data that the real build b8b00ef0 has written.
//!
//! The fixture `fixtures/format-2.tar.gz` holds a standalone broker and a cluster, each with all of [`contents`]. Node 1
//! of the cluster has two disks, and node 2 a separate commit log directory. Node 3 has stopped early, so its logs and
//! its metadata are behind. `killed/` is a broker that did not stop cleanly.

mod clients;
mod contents;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};

use broker_upgrade::NodeDirs;
use tempfile::TempDir;
use testkit::disks::corelane;
use testkit::{Broker, files_under, free_port};

use super::refusals::{assert_refused, assert_start_refused};
use super::{Node, SETTINGS, tar};
use clients::Ports;

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/format-2.tar.gz");
const FIXTURE_CRC: u32 = 0xa4d6_2197;
/// The nodes of the fixture dial their old addresses when they start, so these are ports that no test uses.
const RECORDED_PORTS: [u16; 3] = [19_940, 19_950, 19_960];

/// The directories of a node, relative to the fixture.
#[derive(Clone, Copy)]
struct Layout {
    data: &'static [&'static str],
    commit_logs: Option<&'static str>,
    cores: u32,
}

const STANDALONE: Layout = Layout { data: &["standalone"], commit_logs: None, cores: 2 };
const KILLED: Layout = Layout { data: &["killed"], commit_logs: None, cores: 1 };
const CLUSTER: [Layout; 3] = [
    Layout { data: &["1a", "1b"], commit_logs: None, cores: 2 },
    Layout { data: &["2"], commit_logs: Some("2-logs"), cores: 1 },
    Layout { data: &["3"], commit_logs: None, cores: 1 },
];

/// The fixture was recorded with the binary of b8b00ef0 in `CORELANE_BIN`, by:
/// `UPDATE_GOLDEN=1 PLACEMENT=packed cargo test --workspace --test integration fixture_of_format_2`
#[test]
fn fixture_of_format_2_is_unchanged() {
    if !Path::new(FIXTURE).exists() && std::env::var_os("UPDATE_GOLDEN").is_some() {
        record();
    }
    let crc = wire::checksum::crc32c(&fs::read(FIXTURE).unwrap());
    assert!(crc == FIXTURE_CRC, "{FIXTURE} has the checksum {crc:#x}; a fixture is recorded only once");
}

fn record() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    let (mut node, _) = KILLED.start_alone(root);
    node.cli.ok("topic create orders -p 1");
    node.cli.ok_with_input("produce orders", "only in the commit log");
    node.broker.kill();

    let (mut node, ports) = STANDALONE.start_alone(root);
    contents::write_first(&node, ports, root);
    node.broker.stop();
    node.broker.restart();
    contents::write_backlog(&node);
    let held = contents::write_rest(&node, ports);
    node.broker.stop();
    drop(held);

    let [(mut first, ports), (mut second, _), (mut third, _)] = start_cluster(root, RECORDED_PORTS);
    contents::write_first(&first, ports, root);
    let has_snapshot =
        || files_under(&root.join("1a/metadata")).iter().any(|file| has_extension(file, "snapshot"));
    third.broker.stop();
    while !has_snapshot() {
        first.cli.ok(&format!("amqp exchange declare filler --arg text={}", "x".repeat(30_000)));
        first.cli.ok("amqp exchange delete filler --yes");
    }
    let held = contents::write_rest(&first, ports);
    first.broker.stop();
    second.broker.stop();
    drop(held);

    assert_eq!(fs::read_to_string(root.join("standalone/format")).unwrap(), "corelane 2\n");
    tar(root, &["--exclude=reserve", "--owner=0", "--group=0", "--sort=name", "-czf", FIXTURE, "."]);
}

#[test]
fn standalone_broker_keeps_the_data_of_every_protocol() {
    let dir = extract(&[STANDALONE]);
    let root = dir.path();
    assert_start_refused(root, &["format 2", "corelane upgrade --data"], &root.join("standalone"), &[]);
    let before = contents_of(root);
    assert!(corelane("upgrade").unwrap_err().contains("name the directory"));
    assert!(STANDALONE.upgrade(root, "--dry-run").unwrap().contains("can be upgraded"));
    assert!(contents_of(root) == before);
    assert!(STANDALONE.upgrade(root, "").unwrap().starts_with("upgraded"));

    let before = contents_of(root);
    assert!(STANDALONE.upgrade(root, "").unwrap().contains("needs no upgrade"));
    assert!(contents_of(root) == before);

    let (mut node, ports) = STANDALONE.start_alone(root);
    node.broker.kill();
    node.broker.restart();
    contents::check(&node, ports);
    contents::check_backlog(&node);
    assert!(!node.broker.log().contains("corrupt"), "{}", node.broker.log());
}

#[test]
fn cluster_keeps_the_data_of_every_protocol_on_a_node_that_was_behind() {
    let dir = extract(&CLUSTER);
    let root = dir.path();
    for layout in CLUSTER {
        layout.upgrade(root, "").unwrap();
    }
    let [ahead, behind] = ["2", "3"].map(|node| mqtt_logs(&root.join(node)));
    assert!(ahead != behind && behind.values().any(|log| !log.is_empty()));
    for (name, log) in &behind {
        assert!(ahead[name].starts_with(log), "the replicas of {name} differ");
    }

    let [(mut first, _), _second, (third, ports)] = start_cluster(root, [(); 3].map(|()| free_port()));
    // The others take over with what they have converted themselves, and what node 3 has fetched since.
    first.broker.stop();
    contents::check(&third, ports);
}

/// Tries every fifth step from a random one, and with `EVERY_STEP=1`, as in `.ci/long`, all of them.
#[test]
fn upgrade_that_is_interrupted_at_any_step_finishes_when_repeated() {
    let stride = if std::env::var_os("EVERY_STEP").is_some() { 1 } else { 5 };
    for layout in &CLUSTER[..2] {
        let (original, finished) = (extract(&[*layout]), extract(&[*layout]));
        let steps = Cell::new(0);
        broker_upgrade::upgrade(&layout.dirs(finished.path()), &|| steps.set(steps.get() + 1)).unwrap();
        let (old, new) = (contents_of(original.path()), contents_of(finished.path()));
        let mut marked_steps = 0;
        for step in (fastrand::usize(..stride)..steps.get()).step_by(stride) {
            let dir = extract(&[*layout]);
            let (root, dirs) = (dir.path(), layout.dirs(dir.path()));
            assert!(is_interrupted(&dirs, step));
            let format = fs::read_to_string(dirs.data[0].join("format")).unwrap();
            if format.starts_with("corelane 2\n") {
                let found = contents_of(root);
                assert!(
                    old.iter().all(|(path, crc)| found.get(path) == Some(crc)),
                    "step {step} changed the data"
                );
            } else {
                // b8b00ef0 opens only a directory with the line `corelane 1` or `corelane 2`.
                assert!(format.starts_with(storage::UPGRADE_MARK), "{format}");
                marked_steps += 1;
                if marked_steps == 1 {
                    let settings = layout.settings(root);
                    let settings: Vec<&str> = settings.iter().map(String::as_str).collect();
                    assert_start_refused(root, &["`corelane upgrade"], &layout.log_dirs(root), &settings);
                }
            }
            // The next attempt does not get far either.
            is_interrupted(&dirs, 1);
            broker_upgrade::upgrade(&dirs, &|| ()).unwrap();
            assert!(contents_of(root) == new, "the result differs after a crash at step {step}");
        }
        assert!(marked_steps >= 6 / stride, "{marked_steps} of {steps:?}");
    }
}

#[test]
fn killed_running_or_incomplete_node_is_refused_without_a_change() {
    let dir = extract(&[KILLED, CLUSTER[0], CLUSTER[1], CLUSTER[2]]);
    let root = dir.path();
    let refused = |layout: Layout, text| assert_refused(root, &[text], || layout.upgrade(root, ""));
    refused(KILLED, "did not stop cleanly");
    refused(Layout { data: &["1a"], ..CLUSTER[0] }, "pass all directories");
    refused(Layout { data: &["1b"], ..CLUSTER[0] }, "pass all directories");
    refused(Layout { data: &["1b", "1a"], ..CLUSTER[0] }, "pass all directories");
    refused(Layout { commit_logs: None, ..CLUSTER[1] }, "commit.log.dir");
    refused(Layout { commit_logs: Some("2-logs"), ..CLUSTER[2] }, "of another data directory");
    refused(Layout { data: &["missing"], ..KILLED }, "is not a data directory");

    let lock = File::open(root.join("3/lock")).unwrap();
    lock.lock().unwrap();
    refused(CLUSTER[2], "in use");
    lock.unlock().unwrap();

    fs::write(root.join("3/format"), "corelane 1\n").unwrap();
    refused(CLUSTER[2], "start and stop build b8b00ef0");
}

#[test]
fn root_is_refused_on_the_files_of_another_user() {
    let dir = extract(&CLUSTER[2..]);
    let files = || files_under(&dir.path().join("3"));
    // Only root can give files away. For anyone else, this tests that the owner is accepted.
    if dir.path().metadata().unwrap().uid() != 0 {
        return drop(CLUSTER[2].upgrade(dir.path(), "").unwrap());
    }
    fs::write(dir.path().join("3/lock"), "").unwrap();
    for file in files() {
        std::os::unix::fs::chown(file, Some(4_711), None).unwrap();
    }
    assert_refused(dir.path(), &["sudo -u '#4711'"], || CLUSTER[2].upgrade(dir.path(), ""));
}

impl Layout {
    fn dirs(self, root: &Path) -> NodeDirs {
        let data = self.data.iter().map(|name| root.join(name)).collect();
        NodeDirs { data, commit_logs: self.commit_logs.map(|name| root.join(name)) }
    }

    fn log_dirs(self, root: &Path) -> PathBuf {
        testkit::disks::join(&self.dirs(root).data).into()
    }

    fn settings(self, root: &Path) -> Vec<String> {
        let commit_logs = self.dirs(root).commit_logs.map(|dir| format!("commit.log.dir={}", dir.display()));
        commit_logs.into_iter().chain([format!("cores={}", self.cores)]).collect()
    }

    fn upgrade(self, root: &Path, flags: &str) -> Result<String, String> {
        let settings = self.settings(root).join(" --set ");
        corelane(&format!("upgrade --data {} --set {settings} {flags}", self.log_dirs(root).display()))
    }

    fn launch(self, root: &Path, port: u16, extra: &[&str]) -> (Node, Ports) {
        let ports = Ports::new();
        let mut own = self.settings(root);
        let keys = root.join("rocketmq-keys");
        fs::write(&keys, "guest=guest-secret\n").unwrap();
        fs::set_permissions(&keys, fs::Permissions::from_mode(0o600)).unwrap();
        own.extend([ports.listeners(port), format!("rocketmq.credentials.file={}", keys.display())]);
        let own: Vec<&str> = own.iter().map(String::as_str).collect();
        let broker =
            Broker::launch(port, Some(&self.log_dirs(root)), &[], &[&own, &SETTINGS[..], extra].concat());
        (Node { cli: broker.cli(), broker, mqtt_port: ports.mqtt }, ports)
    }

    /// Starts a standalone broker. Its many session coordinators each get so little memory that a backlog moves to disk.
    fn start_alone(self, root: &Path) -> (Node, Ports) {
        let started = self.launch(root, free_port(), &["mqtt.session.partitions=64"]);
        started.0.broker.wait_ready();
        started
    }
}

fn start_cluster(root: &Path, ports: [u16; 3]) -> [(Node, Ports); 3] {
    let list = format!("cluster={}", ports.map(|port| format!("127.0.0.1:{port}")).join(","));
    let nodes = [0, 1, 2]
        .map(|index| CLUSTER[index].launch(root, ports[index], &[&list, &format!("node.id={}", index + 1)]));
    for (node, _) in &nodes {
        node.broker.wait_ready();
    }
    nodes[0].0.cli.ok("cluster wait");
    nodes
}

fn extract(nodes: &[Layout]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let names = nodes.iter().flat_map(|node| node.data.iter().chain(&node.commit_logs));
    let members: Vec<String> = names.map(|name| format!("./{name}")).collect();
    let members: Vec<&str> = members.iter().map(String::as_str).collect();
    tar(dir.path(), &[&["-xzf", FIXTURE], &members[..]].concat());
    dir
}

/// Runs an upgrade that ends before its change number `step` as if it were killed. Returns whether it got that far.
fn is_interrupted(dirs: &NodeDirs, step: usize) -> bool {
    let changes = Cell::new(0);
    let crash = || {
        if changes.replace(changes.get() + 1) == step {
            resume_unwind(Box::new(()));
        }
    };
    catch_unwind(AssertUnwindSafe(|| broker_upgrade::upgrade(dirs, &crash))).map(Result::unwrap).is_err()
}

/// Returns the checksum of each file below `root`, by its relative path.
fn contents_of(root: &Path) -> BTreeMap<PathBuf, u32> {
    let entry = |file: PathBuf| {
        (file.strip_prefix(root).unwrap().into(), wire::checksum::crc32c(&fs::read(&file).unwrap()))
    };
    files_under(root).into_iter().map(entry).collect()
}

/// Returns the batches of each MQTT log in a data directory, by the name of its partition.
fn mqtt_logs(data: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = files_under(&data.join("topics"));
    files.sort();
    let mut logs = BTreeMap::<String, Vec<u8>>::new();
    for file in files.iter().filter(|file| has_extension(file, "log")) {
        let dir = file.parent().unwrap().file_name().unwrap().to_str().unwrap();
        if let Some((name, _log_id)) = dir.rsplit_once('-').filter(|_| dir.starts_with("__mqtt_")) {
            logs.entry(name.to_owned()).or_default().extend(fs::read(file).unwrap());
        }
    }
    logs
}

fn has_extension(file: &Path, extension: &str) -> bool {
    file.extension().is_some_and(|found| found == extension)
}
