//! The real binary under load is killed at random moments and started again on the same data. Everything that was
//! acknowledged is there, at its offset, in order, and once for idempotent producers; there is no gap and no record
//! that nobody sent; committed offsets and the set of topics are as they were acknowledged.
//!
//! `CRASH_ROUNDS` rounds (3 by default) share one data directory. `CRASH_SEED` repeats the choices of a run. Three runs:
//! as the broker is by default, and with each way to sync and another number of cores at every start.
//!
//! In a fourth the power is cut: the disk, real ext4, keeps only what was flushed and whatever else it likes
//! ([`volatile_disk`]). `POWER_CUTS` says how many, 3 by default. It needs root and says so where it cannot run; with
//! `REQUIRE_LOOP` set it fails there.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]
#![allow(unreachable_pub, reason = "modules of one program")]

mod committer;
mod ledger;
#[path = "../support/mod.rs"]
mod support;
mod volatile_disk;
mod writer;

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use committer::Committer;
use ledger::Ledger;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use support::records::{Random, client_config, now_ms};
use support::{Broker, SetAtEnd};
use volatile_disk::VolatileDisk;
use writer::{KINDS, Writer};

const PATIENCE: Duration = Duration::from_secs(30);
/// Every so many rounds the logs are read from their beginning.
const WHOLE_CHECK_EVERY: u64 = 25;
/// A topic that a round made is deleted so many rounds later.
const TOPIC_LIFE_ROUNDS: usize = 4;
/// Of the disk whose power is cut,
const DISK_BYTES: usize = 1 << 30;
/// which is a new one after so many cuts.
const CUTS_A_DISK: u64 = 25;
/// How long answers that a stopped broker has sent may be under way.
const ANSWERS_ARRIVE_WITHIN: Duration = Duration::from_millis(30);

fn setting<T: FromStr>(name: &str, default: T) -> T {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

#[test]
fn acknowledged_records_survive_kills_under_load() {
    survive(&[], Cores::Kept);
}

#[test]
fn acknowledged_records_survive_with_linked_fdatasync_and_other_cores_at_each_start() {
    survive(&["commit.sync.method=fdatasync", "commit.log.bytes=8388608"], Cores::Changed);
}

#[test]
fn acknowledged_records_survive_with_synced_writes_and_other_cores_at_each_start() {
    survive(&["commit.sync.method=dsync", "commit.log.bytes=8388608"], Cores::Changed);
}

#[test]
fn acknowledged_records_survive_power_cuts_of_a_real_file_system() {
    let seed = setting("CRASH_SEED", now_ms() as u64);
    let cuts = setting("POWER_CUTS", 3_u64);
    println!("repeat with CRASH_SEED={seed} POWER_CUTS={cuts}");
    for first in (0..cuts).step_by(CUTS_A_DISK as usize) {
        let disk = match VolatileDisk::new(DISK_BYTES) {
            Ok(disk) => disk,
            Err(why) => {
                assert!(std::env::var_os("REQUIRE_LOOP").is_none(), "power cuts cannot be tested: {why}");
                eprintln!("\nNOT TESTED: power cuts, which need root, FUSE and loop devices: {why}\n");
                return;
            }
        };
        let settings = ["commit.log.bytes=16777216", "free.bytes.min=16777216"];
        let cores = if (first / CUTS_A_DISK).is_multiple_of(2) { Cores::Kept } else { Cores::Changed };
        let mut history = History::new(seed ^ first, &settings, cores, Some(disk));
        history.go_through(CUTS_A_DISK.min(cuts - first));
    }
}

/// Whether each start has another number of cores.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cores {
    Kept,
    Changed,
}

fn survive(settings: &[&str], cores: Cores) {
    let seed = setting("CRASH_SEED", now_ms() as u64);
    // The variants need fewer to have met their own ways to start and to sync.
    let share = if cores == Cores::Changed { 5 } else { 1 };
    let rounds = setting("CRASH_ROUNDS", 3_u64).div_ceil(share);
    println!("repeat with CRASH_SEED={seed} CRASH_ROUNDS={rounds}");
    History::new(seed, settings, cores, None).go_through(rounds);
}

/// One topic with its writers and what they know of it.
struct Topic {
    name: String,
    writers: Vec<Writer>,
    ledger: Arc<Mutex<Ledger>>,
}

struct History {
    broker: Broker,
    cores: Cores,
    admin: AdminClient<DefaultClientContext>,
    runtime: tokio::runtime::Runtime,
    random: Random,
    seed: u64,
    writer_count: u32,
    lasting: Vec<Topic>,
    passing: Vec<Topic>,
    committer: Committer,
    /// Dropped after the broker that uses it.
    disk: Option<VolatileDisk>,
}

impl History {
    fn new(seed: u64, settings: &[&str], cores: Cores, disk: Option<VolatileDisk>) -> Self {
        let data = disk.as_ref().map(|disk| disk.path().join("data"));
        let broker = Broker::spawn_in(data.as_deref(), &[], settings);
        if let Some(method) = settings.iter().find_map(|s| s.strip_prefix("commit.sync.method=")) {
            broker.await_said(&format!("({method})"));
        }
        let settings =
            [("reconnect.backoff.ms", "20"), ("reconnect.backoff.max.ms", "100"), ("log_level", "2")];
        let admin = client_config(broker.bootstrap(), &settings).create().unwrap();
        let committer = Committer::new(broker.bootstrap(), "lasting-0");
        let mut history = Self {
            broker,
            cores,
            admin,
            runtime: tokio::runtime::Builder::new_current_thread().build().unwrap(),
            random: Random::new(seed),
            seed,
            writer_count: 0,
            lasting: Vec::new(),
            passing: Vec::new(),
            committer,
            disk,
        };
        for (index, partitions) in [1, 3, 6].into_iter().enumerate() {
            let topic = history.create(&format!("lasting-{index}"), partitions, &[index * 2, index * 2 + 1]);
            history.lasting.push(topic);
        }
        history.committer.begin();
        history
    }

    fn go_through(&mut self, rounds: u64) {
        for round in 0..rounds {
            let started = Instant::now();
            let away = self.round(round);
            let loaded = started.elapsed();
            let whole = round % WHOLE_CHECK_EVERY == WHOLE_CHECK_EVERY - 1 || round == rounds - 1;
            self.check(whole);
            println!(
                "round {round}: {} acknowledged and offset {} in {} ms, of which the broker was away {}; checked in {} ms",
                self.acked(),
                self.committer.acked(),
                loaded.as_millis(),
                away,
                started.elapsed().saturating_sub(loaded).as_millis()
            );
        }
    }

    fn options() -> AdminOptions {
        AdminOptions::new().operation_timeout(Some(PATIENCE)).request_timeout(Some(PATIENCE))
    }

    /// Makes a topic, with one writer of each of these kinds.
    fn create(&mut self, name: &str, partitions: i32, kinds: &[usize]) -> Topic {
        let new = NewTopic::new(name, partitions, TopicReplication::Fixed(1));
        let results = self.runtime.block_on(self.admin.create_topics([&new], &Self::options())).unwrap();
        results[0].as_ref().unwrap_or_else(|(name, error)| panic!("create {name}: {error}"));
        let ledger = Arc::new(Mutex::new(Ledger::new(name, partitions)));
        let mut writers = Vec::new();
        for kind in kinds {
            self.writer_count += 1;
            let id = self.writer_count;
            writers.push(Writer::new(self.broker.bootstrap(), id, KINDS[*kind], name, partitions, &ledger));
        }
        Topic { name: name.to_owned(), writers, ledger }
    }

    fn delete(&mut self, topic: &Topic) {
        let names = [topic.name.as_str()];
        let results = self.runtime.block_on(self.admin.delete_topics(&names, &Self::options())).unwrap();
        results[0].as_ref().unwrap_or_else(|(name, error)| panic!("delete {name}: {error}"));
    }

    /// Topics come and go, then load, the end of the process at some moment of it, and a new one. Says how it ended
    /// and for how long.
    fn round(&mut self, round: u64) -> String {
        if self.passing.len() >= TOPIC_LIFE_ROUNDS {
            let mut old = self.passing.remove(0);
            // A producer that lives on asks for the metadata of the topic, which makes it again.
            old.writers.clear();
            self.delete(&old);
            if self.random.below(2) == 0 {
                // Under the same name at once: nothing of the old one may show.
                let again = self.create(&old.name, 2, &[0]);
                self.passing.push(again);
            }
        }
        let kind = self.random.below(KINDS.len() as u64) as usize;
        let fresh = self.create(&format!("passing-{round}"), 2, &[kind]);
        self.passing.push(fresh);

        let load_ms = 30 + self.random.below(500);
        let gently = self.random.below(8) == 0;
        // Partitions are handed over at each start but of the same number; a second kill hits some hand-overs.
        let cores = (self.cores == Cores::Changed).then(|| 1 + self.random.below(4) as u32);
        let killed_again_after_ms = (self.random.below(4) == 0).then(|| self.random.below(60));
        let stop = AtomicBool::new(false);
        let (seed, broker, committer) = (self.seed ^ round, &mut self.broker, &mut self.committer);
        let (mut disk, random) = (self.disk.as_mut(), &mut self.random);
        let topics = || self.lasting.iter().chain(&self.passing);
        let away = std::thread::scope(|scope| {
            for writer in topics().flat_map(|topic| &topic.writers) {
                let stop = &stop;
                scope.spawn(move || writer.run(seed, stop));
            }
            scope.spawn(|| committer.run(&stop));
            // Dropped also when the main thread panics, so that the others end and the panic shows.
            let _stop = SetAtEnd(&stop);
            std::thread::sleep(Duration::from_millis(load_ms));
            let away = Instant::now();
            let how = match &mut disk {
                Some(disk) => {
                    cut_power(broker, disk, random);
                    "power cut"
                }
                None if gently => {
                    broker.stop();
                    "SIGTERM"
                }
                None => {
                    broker.kill();
                    "SIGKILL"
                }
            };
            let stopped = away.elapsed();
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
            let all = away.elapsed().as_millis();
            std::thread::sleep(Duration::from_millis(60));
            format!("{all} ms ({how} took {} ms)", stopped.as_millis())
        });
        topics().flat_map(|topic| &topic.writers).for_each(Writer::settle);
        away
    }

    fn check(&mut self, whole: bool) {
        let metadata = self.admin.inner().fetch_metadata(None, PATIENCE).unwrap();
        let found: BTreeSet<&str> = metadata
            .topics()
            .iter()
            .map(rdkafka::metadata::MetadataTopic::name)
            .filter(|name| !name.starts_with("__"))
            .collect();
        let expected: BTreeSet<&str> =
            self.lasting.iter().chain(&self.passing).map(|topic| topic.name.as_str()).collect();
        assert_eq!(found, expected, "topics after the restart");
        for topic in self.lasting.iter().chain(&self.passing) {
            topic.ledger.lock().unwrap().check(self.broker.bootstrap(), whole);
        }
        self.committer.check();
    }

    fn acked(&self) -> u64 {
        self.lasting.iter().chain(&self.passing).map(|topic| topic.ledger.lock().unwrap().acked_count()).sum()
    }
}

/// Ends the broker and the disk's power at one moment. Whatever was acknowledged by then is known to its client.
fn cut_power(broker: &mut Broker, disk: &mut VolatileDisk, random: &mut Random) {
    broker.freeze();
    std::thread::sleep(ANSWERS_ARRIVE_WITHIN);
    disk.cut(random);
    broker.kill();
    disk.replace();
}
