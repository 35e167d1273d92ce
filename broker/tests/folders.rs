//! Whose folders are, on what they lie and who may read them: with the real binary, for locks, links and file systems are the
//! system's.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod support;

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use support::records::{Record, poll, reader, send_all};
use support::{Broker, ends};
use tempfile::TempDir;

fn folder() -> TempDir {
    tempfile::Builder::new().prefix("corelane-test-").tempdir().unwrap()
}

/// What a start says that must be refused.
fn refused(data: &Path, settings: &[String]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelane"));
    command
        .args(["--cores", "1", "--listen", "127.0.0.1:0", "--set", "admin.listener=none", "--data"])
        .arg(data);
    for setting in settings {
        command.args(["--set", setting]);
    }
    let output = ends(&mut command);
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(status.success());
}

fn assert_is_kept(broker: &Broker) {
    let records = poll(&reader(broker.bootstrap(), "kept", 1), 1);
    assert_eq!(records[0].value.as_deref(), Some(&b"acknowledged"[..]));
}

#[test]
fn the_folder_of_commit_logs_is_one_brokers() {
    let dir = folder();
    let (fast, link) = (dir.path().join("fast"), dir.path().join("link"));
    fs::create_dir(&fast).unwrap();
    symlink(&fast, &link).unwrap();
    let logs_in = |folder: &Path| format!("commit.log.dir={}", folder.display());
    let also = |folder: &Path| vec![logs_in(folder), "storage.volatile=true".to_owned()];
    let (data, other) = (dir.path().join("data"), dir.path().join("other"));
    let mut broker = Broker::spawn_in(Some(&data), &[], &[&logs_in(&fast)]);

    for folder in [&fast, &link, &fast.join("inner"), &data] {
        let said = refused(&other, &also(folder));
        assert!(said.contains("process"), "names who has {}: {said}", folder.display());
    }
    assert!(refused(&fast, &also(&other)).contains("in use by another process"));

    let mut sent = [Record::new(0, b"acknowledged".to_vec())];
    send_all(broker.bootstrap(), "kept", &[], &mut sent);
    broker.kill();
    let said = refused(&other, &also(&link));
    assert!(said.contains("it has the commit logs of the data folder") && said.contains("data;"), "{said}");
    let twin = dir.path().join("twin");
    copy(&data, &twin);
    let said = refused(&twin, &also(&fast));
    assert!(said.contains("is a copy"), "{said}");
    broker.restart();
    assert_is_kept(&broker);
    broker.stop();

    // Both copied: they are a broker of their own, and so is what was moved.
    let fast_twin = dir.path().join("fast-twin");
    copy(&fast, &fast_twin);
    fs::remove_dir_all(&twin).unwrap();
    copy(&data, &twin);
    let second = Broker::spawn_in(Some(&twin), &[], &[&logs_in(&fast_twin)]);
    assert_is_kept(&second);
    let moved = dir.path().join("moved");
    fs::rename(&data, &moved).unwrap();
    let first = Broker::spawn_in(Some(&moved), &[], &[&logs_in(&fast)]);
    assert_is_kept(&first);
}

#[test]
fn a_folder_of_kafka_is_refused_and_stays_as_it_is() {
    let folder = folder();
    fs::write(folder.path().join("meta.properties"), "version=1\n").unwrap();
    let said = refused(folder.path(), &[]);
    assert!(said.contains("is a data folder of Kafka"), "{said}");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
}

#[test]
fn a_folder_in_memory_is_refused_unless_it_is_asked_for() {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    if !mounts.lines().any(|line| line.contains(" /dev/shm ") && line.contains(" - tmpfs ")) {
        return;
    }
    let (memory, disk) = (tempfile::tempdir_in("/dev/shm").unwrap(), folder());
    let data = memory.path().join("data");
    let said = refused(&data, &[]);
    assert!(said.contains("is on tmpfs") && said.contains("storage.volatile=true"), "{said}");
    let said = refused(disk.path(), &[format!("commit.log.dir={}", data.display())]);
    assert!(said.contains("tmpfs"), "{said}");
    assert!(!data.exists(), "nothing was made");
    for inside in ["topics", "metadata", "shard-1"] {
        let disk = folder();
        std::os::unix::fs::symlink(memory.path(), disk.path().join(inside)).unwrap();
        let said = refused(disk.path(), &[]);
        assert!(said.contains(&format!("{inside} is on tmpfs")), "{said}");
    }
}

#[test]
fn only_its_user_reads_what_a_broker_makes() {
    let dir = folder();
    let data = dir.path().join("data");
    let mut broker = Broker::spawn_in(Some(&data), &[], &[]);
    send_all(broker.bootstrap(), "private", &[], &mut [Record::new(0, vec![7; 5000])]);
    broker.stop();
    let mut seen = 0;
    let mut folders = vec![data.clone()];
    while let Some(folder) = folders.pop() {
        assert_eq!(
            fs::metadata(&folder).unwrap().permissions().mode() & 0o777,
            0o700,
            "{}",
            folder.display()
        );
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            seen += 1;
            assert_eq!(
                fs::metadata(&path).unwrap().permissions().mode() & 0o777,
                0o600,
                "{}",
                path.display()
            );
        }
    }
    assert!(seen > 5);
    // As a version before had made it.
    let topics = data.join("topics");
    fs::set_permissions(&topics, fs::Permissions::from_mode(0o755)).unwrap();
    broker.restart();
    assert_eq!(fs::metadata(&topics).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn so_is_another_one_in_the_place_of_a_folder_in_it() {
    let dir = folder();
    let (data, fast) = (dir.path().join("data"), dir.path().join("fast"));
    fs::create_dir(&fast).unwrap();
    let logs = format!("commit.log.dir={}", fast.display());
    let mut broker = Broker::spawn_in(Some(&data), &[], &["cores=1", &logs]);
    for path in [data.join("topics"), data.join("metadata"), data.join("shard-0"), fast.join("shard-0")] {
        send_all(broker.bootstrap(), "kept", &[], &mut [Record::new(0, b"acknowledged".to_vec())]);
        // As if a disk were mounted over it.
        let moved = dir.path().join("moved");
        fs::rename(&path, &moved).unwrap();
        fs::create_dir(&path).unwrap();
        // What follows it is brought into segments when the broker ends.
        broker.await_left();
        let said = format!("{}: the folder was moved", path.display());
        assert!(broker.said().contains("a disk mounted over it"), "{said}: {}", broker.said());
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0, "{said}, and it has written there");
        fs::remove_dir(&path).unwrap();
        fs::rename(&moved, &path).unwrap();
        broker.restart();
        assert_is_kept(&broker);
    }
}

#[test]
fn another_folder_in_the_place_of_a_running_brokers_is_left_alone_and_ends_it() {
    let dir = folder();
    let (path, moved, kept) = (dir.path().join("data"), dir.path().join("moved"), dir.path().join("kept"));
    // The data of months, on a disk that is not mounted yet.
    let mut broker = Broker::spawn_in(Some(&path), &[], &["cores=1"]);
    send_all(broker.bootstrap(), "kept", &[], &mut [Record::new(0, b"acknowledged".to_vec())]);
    broker.stop();
    fs::rename(&path, &kept).unwrap();
    // A broker that began without it, in which the same topic has the same names.
    broker.restart();
    send_all(broker.bootstrap(), "kept", &[], &mut [Record::new(0, b"since then".to_vec())]);
    copy(&kept, &dir.path().join("before"));
    fs::rename(&path, &moved).unwrap();
    fs::rename(&kept, &path).unwrap();
    broker.await_left();
    assert!(broker.said().contains("the folder was moved, or a disk mounted over it"), "{}", broker.said());
    let same = Command::new("diff").arg("-r").args([&dir.path().join("before"), &path]).status().unwrap();
    assert!(same.success(), "it has written to the folder that came to its place");

    broker.restart();
    assert_is_kept(&broker);
    let since = Broker::spawn_in(Some(&moved), &[], &["cores=1"]);
    let records = poll(&reader(since.bootstrap(), "kept", 1), 1);
    assert_eq!(records[0].value.as_deref(), Some(&b"since then"[..]));
}

#[test]
fn a_file_that_another_user_has_left_is_found_by_a_check_as_by_a_start() {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
    use std::os::unix::process::CommandExt as _;
    const NOBODY: u32 = 65534;

    // Where any user may come, and not in the folder of the build.
    let open = tempfile::tempdir().unwrap();
    let (data, program) = (open.path().join("data"), open.path().join("corelane"));
    Broker::spawn_in(Some(&data), &[], &["storage.volatile=true"]).stop();
    let left = data.join("shard-0/checkpoint-0");
    let is_root = std::fs::metadata(&left).unwrap().uid() == 0;
    // By a process of its own: a program cannot be run while a child of another test has it open for writing.
    copy(Path::new(env!("CARGO_BIN_EXE_corelane")), &program);
    if is_root {
        assert!(
            Command::new("chown")
                .args(["-R", &NOBODY.to_string()])
                .arg(open.path())
                .status()
                .unwrap()
                .success()
        );
        std::os::unix::fs::chown(&left, Some(0), None).unwrap();
    } else {
        std::fs::set_permissions(&left, std::fs::Permissions::from_mode(0o400)).unwrap();
    }
    let serve = |check: &[&str]| {
        let mut command = Command::new(&program);
        command.arg("serve").args(check).args(["--set", "storage.volatile=true", "--data"]).arg(&data);
        if is_root {
            command.uid(NOBODY);
        }
        ends(&mut command)
    };
    for check in [&["--check"][..], &[]] {
        let ended = serve(check);
        let said = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(78), "{said}");
        assert!(
            said.contains("shard-0/checkpoint-0, which belongs to uid") && said.contains("chown -R"),
            "{said}"
        );
    }
    // What is not the broker's may be anybody's, as on a disk of its own.
    fs::rename(&left, data.join("shard-0/lost+found")).unwrap();
    assert!(serve(&["--check"]).status.success());
}
