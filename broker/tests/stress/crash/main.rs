//! Crash tests: the real binary is killed at random times under load and restarted on the same data.
//!
//! Every acknowledged record must be present at its offset, in order, and exactly once for idempotent
//! producers. Logs must have no gaps and no records that were never sent. Committed offsets and the set of
//! topics must match what was acknowledged.
//!
//! `CRASH_ROUNDS` rounds (default 3) share one data directory, and `CRASH_SEED` reproduces the random choices
//! of a run. One test uses the default settings. Two more use each sync method and change the core count at
//! every start.
//!
//! A fourth test simulates power loss on a real ext4 or XFS file system, whose disk keeps flushed writes and a
//! random subset of the others ([`volatile_disk`]). `POWER_CUTS` sets the number of power failures (default
//! 4). This test needs root. If it cannot run, it prints a notice, or fails if `REQUIRE_LOOP` is set.
//! A fifth does the same with a threshold at which its batches bypass the commit log, a sixth with
//! hundreds of partitions, and [`async_durability`] with acknowledgements that precede the sync. In
//! [`failed_writeback`], the disk also fails writes.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]
#![allow(unreachable_pub, reason = "these modules are private to one test binary")]

mod async_durability;
mod committer;
mod failed_writeback;
mod ledger;
mod volatile_disk;
mod writer;

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use testkit::metrics::sum;
use testkit::records::{client_config, now_ms};
use testkit::{Broker, LONG_TIMEOUT, SetOnDrop, eventually_within};

use committer::Committer;
use ledger::Ledger;
use volatile_disk::VolatileDisk;
use writer::{PROFILES, Writer};

const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval, in rounds, at which logs are verified from the beginning.
const FULL_CHECK_INTERVAL: u64 = 25;
/// Number of rounds after which a temporary topic is deleted.
const TOPIC_LIFETIME_ROUNDS: usize = 4;
/// The partition counts of the topics that last for a whole test.
const PARTITIONS: [i32; 3] = [1, 3, 6];
/// Size of the disk in the power loss test.
const DISK_BYTES: usize = 1 << 30;
/// The settings with which a broker fits on that disk.
const DISK_SETTINGS: [&str; 2] = ["commit.log.bytes=16777216", "free.bytes.min=16777216"];
/// Number of power failures after which the test starts over with a fresh disk.
const POWER_CUTS_PER_DISK: u64 = 25;
/// Time allowed for in-flight responses from a paused broker to reach the clients.
const RESPONSE_DRAIN_TIME: Duration = Duration::from_millis(30);

fn env_or<T: FromStr>(name: &str, default: T) -> T {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

#[test]
fn acknowledged_records_survive_kills_under_load() {
    run_crash_test(&[], Cores::Fixed);
}

#[test]
fn acknowledged_records_survive_with_fdatasync_and_changing_core_count() {
    run_crash_test(&["commit.sync.method=fdatasync", "commit.log.bytes=8388608"], Cores::Varying);
}

#[test]
fn acknowledged_records_survive_with_dsync_and_changing_core_count() {
    run_crash_test(&["commit.sync.method=dsync", "commit.log.bytes=8388608"], Cores::Varying);
}

#[test]
fn acknowledged_records_survive_power_cuts() {
    run_power_cuts(&[], &PARTITIONS);
}

/// A checkpoint of this many files syncs the whole file system instead of each file.
#[test]
fn checkpoints_with_syncfs_survive_power_cuts() {
    run_power_cuts(&[], &[1, 3, 400]);
}

#[test]
fn batches_that_bypass_the_commit_log_survive_power_cuts() {
    let bypassed_bytes =
        run_power_cuts(&["commit.bypass.min.bytes=4096", "log.segment.bytes=4194304"], &PARTITIONS);
    assert_ne!(bypassed_bytes, Some(0), "no batch bypassed the commit log before a power cut");
}

/// Returns the bytes that bypassed the commit log, or `None` if power cuts cannot be tested.
fn run_power_cuts(extra_settings: &[&str], partitions: &[i32; 3]) -> Option<u64> {
    let mut bypassed_bytes = 0;
    let seed = env_or("CRASH_SEED", now_ms() as u64);
    let cuts = env_or("POWER_CUTS", 4_u64);
    println!("reproduce with CRASH_SEED={seed} POWER_CUTS={cuts}");
    for first in (0..cuts).step_by(POWER_CUTS_PER_DISK as usize) {
        let disk = new_disk()?;
        let settings = [&DISK_SETTINGS, extra_settings].concat();
        let cores =
            if (first / POWER_CUTS_PER_DISK).is_multiple_of(2) { Cores::Fixed } else { Cores::Varying };
        let mut test = CrashTest::new(seed ^ first, &settings, partitions, cores, Some(disk));
        test.run_rounds(POWER_CUTS_PER_DISK.min(cuts - first));
        bypassed_bytes += test.bypassed_bytes;
    }
    println!("{bypassed_bytes} bytes bypassed the commit log");
    Some(bypassed_bytes)
}

/// Returns an empty disk, or `None` if power cuts cannot be tested.
fn new_disk() -> Option<VolatileDisk> {
    let report = |reason: &String| {
        assert!(std::env::var_os("REQUIRE_LOOP").is_none(), "power cuts cannot be tested: {reason}");
        eprintln!("\nNOT TESTED: power cuts, which need root, FUSE and loop devices: {reason}\n");
    };
    VolatileDisk::new(DISK_BYTES).inspect_err(report).ok()
}

/// Whether the core count changes at each restart.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cores {
    Fixed,
    Varying,
}

fn run_crash_test(settings: &[&str], cores: Cores) {
    let seed = env_or("CRASH_SEED", now_ms() as u64);
    // The variants need fewer rounds to cover their own startup and sync paths.
    let divisor = if cores == Cores::Varying { 5 } else { 1 };
    let rounds = env_or("CRASH_ROUNDS", 3_u64).div_ceil(divisor);
    println!("reproduce with CRASH_SEED={seed} CRASH_ROUNDS={rounds}");
    CrashTest::new(seed, settings, &PARTITIONS, cores, None).run_rounds(rounds);
}

/// A topic, its writers, and the ledger of what they produced.
struct Topic {
    name: String,
    writers: Vec<Writer>,
    ledger: Arc<Mutex<Ledger>>,
}

struct CrashTest {
    broker: Broker,
    cores: Cores,
    admin: AdminClient<DefaultClientContext>,
    runtime: tokio::runtime::Runtime,
    random: Rng,
    seed: u64,
    writer_count: u32,
    /// The bytes that had bypassed the commit log shortly before each crash, in total.
    bypassed_bytes: u64,
    permanent_topics: Vec<Topic>,
    temporary_topics: Vec<Topic>,
    committer: Committer,
    /// Declared last, so that it is dropped after the broker that uses it.
    disk: Option<VolatileDisk>,
}

impl CrashTest {
    fn new(
        seed: u64,
        settings: &[&str],
        partitions: &[i32; 3],
        cores: Cores,
        disk: Option<VolatileDisk>,
    ) -> Self {
        let data = disk.as_ref().map(|disk| disk.path().join("data"));
        let broker = Broker::spawn_in(data.as_deref(), &[], settings);
        if let Some(method) = settings.iter().find_map(|s| s.strip_prefix("commit.sync.method=")) {
            broker.await_log(&format!("({method})"));
        }
        let settings =
            [("reconnect.backoff.ms", "20"), ("reconnect.backoff.max.ms", "100"), ("log_level", "2")];
        let admin = client_config(broker.bootstrap(), &settings).create().unwrap();
        let committer = Committer::new(broker.bootstrap(), "lasting-0");
        let mut test = Self {
            broker,
            cores,
            admin,
            runtime: tokio::runtime::Builder::new_current_thread().build().unwrap(),
            random: Rng::with_seed(seed),
            seed,
            writer_count: 0,
            bypassed_bytes: 0,
            permanent_topics: Vec::new(),
            temporary_topics: Vec::new(),
            committer,
            disk,
        };
        for (index, partitions) in partitions.iter().copied().enumerate() {
            let topic = test.create(&format!("lasting-{index}"), partitions, &[index * 2, index * 2 + 1]);
            test.permanent_topics.push(topic);
        }
        test.committer.commit_until_acked();
        test
    }

    fn run_rounds(&mut self, rounds: u64) {
        for round in 0..rounds {
            let started = Instant::now();
            let downtime = self.round(round);
            let loaded = started.elapsed();
            let from_start = round % FULL_CHECK_INTERVAL == FULL_CHECK_INTERVAL - 1 || round == rounds - 1;
            self.check(from_start);
            println!(
                "round {round}: {} records acknowledged and offset {} committed in {} ms, broker down \
                 for {}; verified in {} ms",
                self.acked(),
                self.committer.acked(),
                loaded.as_millis(),
                downtime,
                started.elapsed().saturating_sub(loaded).as_millis()
            );
        }
    }

    fn options() -> AdminOptions {
        AdminOptions::new().operation_timeout(Some(ADMIN_TIMEOUT)).request_timeout(Some(ADMIN_TIMEOUT))
    }

    /// Creates a topic with one writer for each index into `PROFILES`.
    fn create(&mut self, name: &str, partitions: i32, profiles: &[usize]) -> Topic {
        let new = NewTopic::new(name, partitions, TopicReplication::Fixed(1));
        let results = self.runtime.block_on(self.admin.create_topics([&new], &Self::options())).unwrap();
        results[0].as_ref().unwrap_or_else(|(name, error)| panic!("create {name}: {error}"));
        let ledger = Arc::new(Mutex::new(Ledger::new(name, partitions)));
        let mut writers = Vec::new();
        for profile in profiles {
            self.writer_count += 1;
            let id = self.writer_count;
            writers.push(Writer::new(
                self.broker.bootstrap(),
                id,
                PROFILES[*profile],
                name,
                partitions,
                &ledger,
            ));
        }
        Topic { name: name.to_owned(), writers, ledger }
    }

    fn delete(&mut self, topic: &Topic) {
        let names = [topic.name.as_str()];
        let results = self.runtime.block_on(self.admin.delete_topics(&names, &Self::options())).unwrap();
        results[0].as_ref().unwrap_or_else(|(name, error)| panic!("delete {name}: {error}"));
    }

    /// Runs one round: creates and deletes topics, applies load, and stops and restarts the broker at a
    /// random point. Returns a description of how the broker was stopped and how long it was down.
    fn round(&mut self, round: u64) -> String {
        if self.temporary_topics.len() >= TOPIC_LIFETIME_ROUNDS {
            let mut old = self.temporary_topics.remove(0);
            // A live producer would request the topic's metadata and so auto-create it again.
            old.writers.clear();
            self.delete(&old);
            if self.random.u64(..2) == 0 {
                // Recreate the topic immediately. None of the old data may reappear.
                let recreated = self.create(&old.name, 2, &[0]);
                self.temporary_topics.push(recreated);
            }
        }
        let profile = self.random.usize(..PROFILES.len());
        let fresh = self.create(&format!("passing-{round}"), 2, &[profile]);
        self.temporary_topics.push(fresh);

        let load_ms = 30 + self.random.u64(..500);
        let graceful = self.random.u64(..8) == 0;
        // Partitions are handed over whenever the core count changes. A second kill sometimes interrupts the
        // handover.
        let cores = (self.cores == Cores::Varying).then(|| 1 + self.random.u32(..4));
        let killed_again_after_ms = (self.random.u64(..4) == 0).then(|| self.random.u64(..60));
        let stop = AtomicBool::new(false);
        let (seed, broker, committer) = (self.seed ^ round, &mut self.broker, &mut self.committer);
        let (mut disk, random) = (self.disk.as_mut(), &mut self.random);
        let topics = || self.permanent_topics.iter().chain(&self.temporary_topics);
        let downtime = std::thread::scope(|scope| {
            for writer in topics().flat_map(|topic| &topic.writers) {
                let stop = &stop;
                scope.spawn(move || writer.run(seed, stop));
            }
            scope.spawn(|| committer.run(&stop));
            // The guard also fires if the main thread panics, so that the other threads exit and the panic is
            // reported.
            let _stop = SetOnDrop(&stop);
            std::thread::sleep(Duration::from_millis(load_ms));
            self.bypassed_bytes += sum(broker, "corelane_commit_log_bypassed_bytes_total") as u64;
            let down_since = Instant::now();
            let method = match &mut disk {
                // After a checkpoint, the records that it covers exist only in their segments.
                Some(disk) if round % 4 == 2 => {
                    await_checkpoint(broker);
                    cut_power(broker, disk, random);
                    "checkpoint and power cut"
                }
                // A kill leaves dirty pages behind, which the next process can read although they are not durable.
                Some(disk) if round % 4 == 3 => {
                    broker.kill();
                    broker.restart();
                    std::thread::sleep(Duration::from_millis(random.u64(..500)));
                    cut_power(broker, disk, random);
                    "SIGKILL, restart and power cut"
                }
                Some(disk) => {
                    cut_power(broker, disk, random);
                    "power cut"
                }
                None if graceful => {
                    broker.stop();
                    "SIGTERM"
                }
                None => {
                    broker.kill();
                    "SIGKILL"
                }
            };
            let stopped = down_since.elapsed();
            if let Some(cores) = cores {
                broker.set_cores(cores);
            }
            if let Some(after_ms) = killed_again_after_ms {
                broker.relaunch(Duration::from_millis(after_ms));
                match &mut disk {
                    Some(disk) => cut_power(broker, disk, random),
                    None => broker.kill(),
                }
            }
            broker.restart();
            let total_ms = down_since.elapsed().as_millis();
            std::thread::sleep(Duration::from_millis(60));
            format!("{total_ms} ms ({method} took {} ms)", stopped.as_millis())
        });
        topics().flat_map(|topic| &topic.writers).for_each(Writer::flush);
        downtime
    }

    fn check(&mut self, from_start: bool) {
        let metadata = self.admin.inner().fetch_metadata(None, ADMIN_TIMEOUT).unwrap();
        let found: BTreeSet<&str> = metadata
            .topics()
            .iter()
            .map(rdkafka::metadata::MetadataTopic::name)
            .filter(|name| !name.starts_with("__"))
            .collect();
        let expected: BTreeSet<&str> = self
            .permanent_topics
            .iter()
            .chain(&self.temporary_topics)
            .map(|topic| topic.name.as_str())
            .collect();
        assert_eq!(found, expected, "topics after the restart");
        for topic in self.permanent_topics.iter().chain(&self.temporary_topics) {
            topic.ledger.lock().unwrap().check(self.broker.bootstrap(), from_start);
        }
        self.committer.check();
    }

    fn acked(&self) -> u64 {
        self.permanent_topics
            .iter()
            .chain(&self.temporary_topics)
            .map(|topic| topic.ledger.lock().unwrap().acked_count())
            .sum()
    }
}

fn await_checkpoint(broker: &Broker) {
    let checkpoints = || sum(broker, "corelane_checkpoints_total");
    let before = checkpoints();
    eventually_within(LONG_TIMEOUT, "a checkpoint is written", || checkpoints() > before);
}

/// Simulates a power failure of the broker and its disk. Clients first receive every acknowledgment that was
/// already sent.
fn cut_power(broker: &mut Broker, disk: &mut VolatileDisk, random: &mut Rng) {
    broker.pause();
    std::thread::sleep(RESPONSE_DRAIN_TIME);
    disk.cut_power(random);
    broker.kill();
    disk.remount();
}
