//! Tests the ownership, file system type and permissions of data directories. These tests use the real
//! binary, because locks, symlinks and mounts belong to the operating system.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use testkit::records::{Record, poll, reader, send_all};
use testkit::{Broker, run_to_exit, serve_command};

fn temp_dir() -> TempDir {
    tempfile::Builder::new().prefix("corelane-test-").tempdir().unwrap()
}

/// Starts a broker, asserts that startup fails, and returns its stderr.
fn startup_error(data: &Path, settings: &[String]) -> String {
    let settings: Vec<&str> = settings.iter().map(String::as_str).collect();
    let output = run_to_exit(&mut serve_command(data, &settings));
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(status.success());
}

fn assert_record_survived(broker: &Broker) {
    let records = poll(&reader(broker.bootstrap(), "kept", 1), 1);
    assert_eq!(records[0].value.as_deref(), Some(&b"acknowledged"[..]));
}

#[test]
fn commit_log_dir_belongs_to_one_broker() {
    let dir = temp_dir();
    let (fast, link) = (dir.path().join("fast"), dir.path().join("link"));
    fs::create_dir(&fast).unwrap();
    symlink(&fast, &link).unwrap();
    let log_dir_setting = |directory: &Path| format!("commit.log.dir={}", directory.display());
    let settings_for =
        |directory: &Path| vec![log_dir_setting(directory), "storage.volatile=true".to_owned()];
    let (data, other) = (dir.path().join("data"), dir.path().join("other"));
    let mut broker = Broker::spawn_in(Some(&data), &[], &[&log_dir_setting(&fast)]);

    for directory in [&fast, &link, &fast.join("inner"), &data] {
        let output = startup_error(&other, &settings_for(directory));
        assert!(
            output.contains("process"),
            "the error should name the process that uses {}: {output}",
            directory.display()
        );
    }
    assert!(startup_error(&fast, &settings_for(&other)).contains("in use by another process"));

    let mut sent = [Record::new(0, b"acknowledged".to_vec())];
    send_all(broker.bootstrap(), "kept", &[], &mut sent);
    broker.kill();
    let output = startup_error(&other, &settings_for(&link));
    assert!(
        output.contains("it holds the commit logs of data directory") && output.contains("data;"),
        "{output}"
    );
    let data_copy = dir.path().join("twin");
    copy(&data, &data_copy);
    let output = startup_error(&data_copy, &settings_for(&fast));
    assert!(output.contains("is a copy"), "{output}");
    broker.restart();
    assert_record_survived(&broker);
    broker.stop();

    // A copy of both directories is an independent broker, and a moved data directory still works.
    let fast_copy = dir.path().join("fast-twin");
    copy(&fast, &fast_copy);
    fs::remove_dir_all(&data_copy).unwrap();
    copy(&data, &data_copy);
    let second = Broker::spawn_in(Some(&data_copy), &[], &[&log_dir_setting(&fast_copy)]);
    assert_record_survived(&second);
    let moved = dir.path().join("moved");
    fs::rename(&data, &moved).unwrap();
    let first = Broker::spawn_in(Some(&moved), &[], &[&log_dir_setting(&fast)]);
    assert_record_survived(&first);
}

#[test]
fn kafka_data_dir_is_rejected_and_left_untouched() {
    let dir = temp_dir();
    fs::write(dir.path().join("meta.properties"), "version=1\n").unwrap();
    let output = startup_error(dir.path(), &[]);
    assert!(output.contains("is a Kafka data directory"), "{output}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn tmpfs_data_dir_is_rejected_unless_volatile() {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    if !mounts.lines().any(|line| line.contains(" /dev/shm ") && line.contains(" - tmpfs ")) {
        return;
    }
    let (memory, disk) = (tempfile::tempdir_in("/dev/shm").unwrap(), temp_dir());
    let data = memory.path().join("data");
    let output = startup_error(&data, &[]);
    assert!(output.contains("is on tmpfs") && output.contains("storage.volatile=true"), "{output}");
    let output = startup_error(disk.path(), &[format!("commit.log.dir={}", data.display())]);
    assert!(output.contains("tmpfs"), "{output}");
    assert!(!data.exists(), "a failed start must not create the directory");
    for subdir in ["topics", "metadata", "shard-1"] {
        let disk = temp_dir();
        std::os::unix::fs::symlink(memory.path(), disk.path().join(subdir)).unwrap();
        let output = startup_error(disk.path(), &[]);
        assert!(output.contains(&format!("{subdir} is on tmpfs")), "{output}");
    }
}

#[test]
fn data_files_are_accessible_only_to_owner() {
    let dir = temp_dir();
    let data = dir.path().join("data");
    let mut broker = Broker::spawn_in(Some(&data), &[], &[]);
    send_all(broker.bootstrap(), "private", &[], &mut [Record::new(0, vec![7; 5000])]);
    broker.stop();
    let mut file_count = 0;
    let mut dirs = vec![data.clone()];
    while let Some(dir) = dirs.pop() {
        assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o777, 0o700, "{}", dir.display());
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
                continue;
            }
            file_count += 1;
            assert_eq!(
                fs::metadata(&path).unwrap().permissions().mode() & 0o777,
                0o600,
                "{}",
                path.display()
            );
        }
    }
    assert!(file_count > 5);
    // Simulate a directory that was copied with wider permissions.
    let topics = data.join("topics");
    fs::set_permissions(&topics, fs::Permissions::from_mode(0o755)).unwrap();
    broker.restart();
    assert_eq!(fs::metadata(&topics).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn broker_exits_without_writing_to_replaced_subdirectory() {
    let dir = temp_dir();
    let (data, fast) = (dir.path().join("data"), dir.path().join("fast"));
    fs::create_dir(&fast).unwrap();
    let logs = format!("commit.log.dir={}", fast.display());
    let mut broker = Broker::spawn_in(Some(&data), &[], &["cores=1", &logs]);
    for path in [data.join("topics"), data.join("metadata"), data.join("shard-0"), fast.join("shard-0")] {
        send_all(broker.bootstrap(), "kept", &[], &mut [Record::new(0, b"acknowledged".to_vec())]);
        // Simulate a disk being mounted over the directory.
        let moved = dir.path().join("moved");
        fs::rename(&path, &moved).unwrap();
        fs::create_dir(&path).unwrap();
        // The broker writes back its remaining data on exit, which must not go to the new directory.
        broker.await_failure_exit();
        let output = format!("{}: the directory was moved", path.display());
        assert!(broker.log().contains("moved or mounted over"), "{output}: {}", broker.log());
        assert_eq!(
            fs::read_dir(&path).unwrap().count(),
            0,
            "{output}, but the broker wrote to its replacement"
        );
        fs::remove_dir(&path).unwrap();
        fs::rename(&moved, &path).unwrap();
        broker.restart();
        assert_record_survived(&broker);
    }
}

#[test]
fn broker_exits_without_writing_to_replaced_data_dir() {
    let dir = temp_dir();
    let (path, moved, original) =
        (dir.path().join("data"), dir.path().join("moved"), dir.path().join("kept"));
    // Create the real data, then hide it as if its disk were not mounted yet.
    let mut broker = Broker::spawn_in(Some(&path), &[], &["cores=1"]);
    send_all(broker.bootstrap(), "kept", &[], &mut [Record::new(0, b"acknowledged".to_vec())]);
    broker.stop();
    fs::rename(&path, &original).unwrap();
    // Start a broker without it. The same topic gets the same file names.
    broker.restart();
    send_all(broker.bootstrap(), "kept", &[], &mut [Record::new(0, b"since then".to_vec())]);
    copy(&original, &dir.path().join("before"));
    fs::rename(&path, &moved).unwrap();
    fs::rename(&original, &path).unwrap();
    broker.await_failure_exit();
    assert!(broker.log().contains("storage directory was moved or mounted over"), "{}", broker.log());
    let diff = Command::new("diff").arg("-r").args([&dir.path().join("before"), &path]).status().unwrap();
    assert!(diff.success(), "the broker wrote to the directory that replaced its own");

    broker.restart();
    assert_record_survived(&broker);
    let interim = Broker::spawn_in(Some(&moved), &[], &["cores=1"]);
    let records = poll(&reader(interim.bootstrap(), "kept", 1), 1);
    assert_eq!(records[0].value.as_deref(), Some(&b"since then"[..]));
}

#[test]
fn file_owned_by_another_user_fails_check_and_startup() {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
    use std::os::unix::process::CommandExt as _;
    const NOBODY: u32 = 65534;

    // Use a location that any user can reach, outside the build directory.
    let public_dir = tempfile::tempdir().unwrap();
    let (data, program) = (public_dir.path().join("data"), public_dir.path().join("corelane"));
    Broker::spawn_in(Some(&data), &[], &["storage.volatile=true"]).stop();
    let foreign_file = data.join("shard-0/checkpoint-0");
    let is_root = std::fs::metadata(&foreign_file).unwrap().uid() == 0;
    // Copy in a subprocess. A binary cannot be executed while a child forked by another test holds it open
    // for writing.
    copy(Path::new(testkit::program()), &program);
    if is_root {
        assert!(
            Command::new("chown")
                .args(["-R", &NOBODY.to_string()])
                .arg(public_dir.path())
                .status()
                .unwrap()
                .success()
        );
        std::os::unix::fs::chown(&foreign_file, Some(0), None).unwrap();
    } else {
        std::fs::set_permissions(&foreign_file, std::fs::Permissions::from_mode(0o400)).unwrap();
    }
    let serve = |check: &[&str]| {
        let mut command = Command::new(&program);
        command.args(serve_command(&data, &["storage.volatile=true"]).get_args()).args(check);
        if is_root {
            command.uid(NOBODY);
        }
        run_to_exit(&mut command)
    };
    for check in [&["--check"][..], &[]] {
        let result = serve(check);
        let output = String::from_utf8_lossy(&result.stderr);
        assert_eq!(result.status.code(), Some(78), "{output}");
        assert!(
            output.contains("shard-0/checkpoint-0, which is owned by uid") && output.contains("chown -R"),
            "{output}"
        );
    }
    // Files that the broker does not use may have any owner, like `lost+found` on a dedicated disk.
    fs::rename(&foreign_file, data.join("shard-0/lost+found")).unwrap();
    assert!(serve(&["--check"]).status.success());
}
