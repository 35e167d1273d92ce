//! Data with an older or a newer format is refused before anything is changed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use storage::FORMAT_VERSION;
use testkit::disks::{SMALL_COMMIT_LOG, corelane, join};
use testkit::{Broker, Bucket, Cluster, files_under, run_to_exit, serve_command};

/// Each refused version, and the texts that its error must contain.
const OTHER_VERSIONS: [(u32, &[&str]); 2] =
    [(FORMAT_VERSION - 1, WAY_OUT), (FORMAT_VERSION + 1, &["from a newer version"])];
const WAY_OUT: &[&str] = &["development build before 0.1.0", "backup export", "a link", "amqp shovel"];

/// Returns everything below `dir`, with the modification time and the content of each file.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<(SystemTime, Vec<u8>)>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let file = if path.is_dir() {
            found.extend(contents(&path));
            None
        } else {
            Some((path.metadata().unwrap().modified().unwrap(), fs::read(&path).unwrap()))
        };
        found.insert(path, file);
    }
    found
}

/// Asserts that `attempt` fails with all of `expected`, and leaves everything below `root` as it was.
#[track_caller]
pub(super) fn assert_refused(
    root: &Path,
    expected: &[&str],
    attempt: impl FnOnce() -> Result<String, String>,
) {
    let before = contents(root);
    let error = attempt().unwrap_err();
    assert!(expected.iter().all(|text| error.contains(text)), "{error}");
    assert!(contents(root) == before, "files were changed before the error: {error}");
}

/// Asserts that both `corelane serve` and `corelane serve --check` refuse to use `data`.
#[track_caller]
pub(super) fn assert_start_refused(root: &Path, expected: &[&str], data: &Path, settings: &[&str]) {
    for flag in [None, Some("--check")] {
        assert_refused(root, expected, || {
            let mut command = serve_command(data, &[&["storage.volatile=true"], settings].concat());
            let output = run_to_exit(command.args(flag));
            let text = String::from_utf8(output.stderr).unwrap();
            if output.status.success() { Ok(text) } else { Err(text) }
        });
    }
}

/// Replaces the version in the first line of a `format` or `owner` file.
fn set_version(file: &Path, version: u32) {
    let text = fs::read_to_string(file).unwrap();
    fs::write(file, format!("corelane {version}\n{}", text.split_once('\n').unwrap().1)).unwrap();
}

/// Leaves the directories of a killed node below `root`, without their lock files.
fn create_node(root: &Path, data: &Path, settings: &[&str]) {
    Broker::spawn_in(Some(data), &[], &[&[SMALL_COMMIT_LOG, "cores=1"], settings].concat()).kill();
    for lock in files_under(root).iter().filter(|file| file.ends_with("lock")) {
        fs::remove_file(lock).unwrap();
    }
}

#[test]
fn data_directory_is_refused_by_the_broker_and_by_offline_tools() {
    let root = tempfile::tempdir().unwrap();
    let (root, data) = (root.path(), root.path().join("data"));
    create_node(root, &data, &[]);
    for (version, expected) in OTHER_VERSIONS {
        set_version(&data.join("format"), version);
        assert_start_refused(root, expected, &data, &[]);
        for line in [
            "cluster recover --data ROOT/data --lost 2,3 --yes",
            "disks rebalance --data ROOT/data,ROOT/added --allow-shared-file-system",
            "backup create ROOT/backup --data ROOT/data",
        ] {
            assert_refused(root, expected, || corelane(&line.replace("ROOT", root.to_str().unwrap())));
        }
    }
}

#[test]
fn any_of_several_disks_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let (root, dirs) = (root.path(), ["first", "second"].map(|name| root.path().join(name)));
    let list = join(&dirs);
    create_node(root, Path::new(&list), &[]);
    for dir in &dirs {
        for (version, expected) in OTHER_VERSIONS {
            set_version(&dir.join("format"), version);
            assert_start_refused(root, expected, Path::new(&list), &[]);
            for command in ["rebalance".to_owned(), format!("replace {}", dirs[1].display())] {
                let line = format!("disks {command} --data {list} --allow-shared-file-system");
                assert_refused(root, expected, || corelane(&line));
            }
        }
        set_version(&dir.join("format"), FORMAT_VERSION);
    }
}

#[test]
fn commit_log_directory_is_refused_even_with_a_new_data_directory() {
    let root = tempfile::tempdir().unwrap();
    let (root, owner) = (root.path(), root.path().join("logs/owner"));
    let setting = format!("commit.log.dir={}", root.join("logs").display());
    create_node(root, &root.join("data"), &[&setting]);
    for (version, expected) in OTHER_VERSIONS {
        set_version(&owner, version);
        assert_start_refused(root, expected, &root.join("data"), &[&setting]);
        assert_start_refused(root, expected, &root.join("new"), &[&setting]);
    }
    // In format 2, this file has no version.
    fs::write(owner, "commit logs of the data folder /data\nid 0f\nits 1 2\nown 3 4\n").unwrap();
    assert_start_refused(root, &["format 2", "corelane upgrade"], &root.join("new"), &[&setting]);
}

#[test]
fn file_backup_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let (root, backup) = (root.path(), root.path().join("backup"));
    let broker = Broker::spawn(&[SMALL_COMMIT_LOG, "cores=1"]);
    corelane(&format!("backup create {} --data {}", backup.display(), broker.data_dir().display())).unwrap();
    let (format, manifest) = (backup.join("files/format"), backup.join("manifest"));
    let manifest_line = || {
        let bytes = fs::read(&format).unwrap();
        format!("{:08x} {} format\n", wire::checksum::crc32c(&bytes), bytes.len())
    };
    let restore = format!("backup restore {} --data {}", backup.display(), root.join("restored").display());
    for (version, expected) in OTHER_VERSIONS {
        let previous_line = manifest_line();
        set_version(&format, version);
        assert_refused(root, &["is corrupt"], || corelane(&restore));
        let text = fs::read_to_string(&manifest).unwrap().replace(&previous_line, &manifest_line());
        fs::write(&manifest, text).unwrap();
        assert_refused(root, expected, || corelane(&restore));
        assert_refused(root, expected, || corelane(&format!("backup check {}", backup.display())));
    }
}

#[test]
fn cluster_backup_is_refused() {
    let bucket = Bucket::new();
    let [source, target] = [(); 2].map(|()| Cluster::with_bucket(1, &bucket, &[]));
    source.cli().ok("topic create orders -p 1");
    source.cli().ok("backup create --cluster");
    drop(source);
    let (backups, cli) = (bucket.path().join("backups"), target.cli());
    let root = files_under(&backups.join("roots")).remove(0);
    let index = broker_bucket::unseal("root", fs::read(&root).unwrap().into()).unwrap();
    let mut index: serde_json::Value = serde_json::from_slice(&index).unwrap();
    for (version, expected) in OTHER_VERSIONS {
        index["format"] = version.into();
        fs::write(&root, broker_bucket::seal(index.to_string().as_bytes())).unwrap();
        assert_refused(&backups, expected, || cli.attempt("backup restore --cluster"));
        assert_eq!(cli.ok("topic list"), "");
        assert_eq!(cli.json("backup status")["operations"], serde_json::json!([]));
    }
}
