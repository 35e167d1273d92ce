//! The cluster in a fixture. Its first node has two disks, its second has a separate commit log directory, and the
//! oldest records of its topic are only in the bucket.

use std::fs;
use std::path::Path;

use testkit::disks::SMALL_COMMIT_LOG;
use testkit::tiering::{FAST, TIERED, assert_records, produce, wait_for, wait_for_nodes};
use testkit::{Broker, eventually, files_under, free_port};

const SETTINGS: [&str; 4] = [
    SMALL_COMMIT_LOG,
    "log.retention.ms=-1",
    "offsets.retention.minutes=2147483647",
    "remote.log.storage.system.enable=true",
];
/// The nodes of a fixture dial their old addresses when they start, so these are ports that no test uses.
const RECORDED_PORTS: [u16; 3] = [19_910, 19_920, 19_930];

/// Writes the directories of the nodes and the bucket to `dir`. As in the standalone broker, some records precede a
/// clean restart. So does a snapshot of the metadata.
pub(super) fn generate(dir: &Path) {
    fs::create_dir_all(dir.join("cluster/bucket")).unwrap();
    let mut nodes = start(dir, RECORDED_PORTS);
    let cli = nodes[2].cli();
    cli.ok(&format!("topic create tiered -p 1 {TIERED}"));
    cli.ok("topic create local -p 1");
    produce(&cli, "local", 0..10);
    for first in [0, 10] {
        produce(&cli, "tiered", first..first + 10);
    }
    wait_for(&cli, "tiered", "local_start", 20);
    let has_snapshot = |data: &&str| {
        let files = files_under(&dir.join("cluster").join(data).join("metadata"));
        files.iter().any(|file| file.extension().is_some_and(|extension| extension == "snapshot"))
    };
    while !["1a", "2", "3"].iter().all(has_snapshot) {
        cli.ok(&format!("amqp exchange declare filler --arg text={}", "x".repeat(30_000)));
        cli.ok("amqp exchange delete filler --yes");
    }
    for node in &mut nodes[..2] {
        node.stop();
        node.restart();
        cli.ok("cluster wait");
    }
    produce(&cli, "local", 10..20);
    assert_eq!(cli.ok("consume local --group readers --count 5 --format %o,"), "0,1,2,3,4,");
    nodes.iter_mut().for_each(Broker::kill);
}

/// Starts the nodes that [`generate`] has written to `dir` at new addresses, and reads their data.
pub(super) fn check(dir: &Path) {
    let nodes = start(dir, [(); 3].map(|()| free_port()));
    let cli = nodes[0].cli();
    cli.ok("cluster wait");
    produce(&cli, "local", 20..30);
    assert_records(&cli, "local", 0..30);
    assert_eq!(cli.ok("consume local --group readers --count 1 --format %o"), "5");
    assert_records(&cli, "tiered", 0..20);
    // Adoption reads the claims.
    eventually("the bucket is adopted", || cli.attempt("remote adopt --yes").is_ok());
    wait_for_nodes(&cli, 3, "ok");
    assert_records(&cli, "tiered", 0..20);
}

fn start(dir: &Path, ports: [u16; 3]) -> [Broker; 3] {
    let root = format!("{}/cluster", dir.display());
    let list = format!("cluster={}", ports.map(|port| format!("127.0.0.1:{port}")).join(","));
    let bucket = format!("remote.log.storage.url=file://{root}/bucket");
    let layouts = [
        (format!("{root}/1a,{root}/1b"), "cores=2".to_owned()),
        (format!("{root}/2"), format!("commit.log.dir={root}/2-logs")),
        (format!("{root}/3"), "cores=1".to_owned()),
    ];
    let nodes = [0, 1, 2].map(|index| {
        let ((data, layout), id) = (&layouts[index], format!("node.id={}", index + 1));
        let own = [layout, "cores=1", &id, &list, &bucket];
        Broker::launch(ports[index], Some(Path::new(data)), &[], &[&own[..], &SETTINGS, &FAST].concat())
    });
    nodes.iter().for_each(Broker::wait_ready);
    nodes
}
