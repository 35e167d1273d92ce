//! Randomized test of streams groups.
//!
//! The threads of three processes join, leave and crash. Meanwhile topics come and go, responses are lost,
//! appends are delayed or fail, snapshots trim the log, and the coordinator reloads. The test checks that:
//!
//! - No two threads believe that they own the same active task.
//! - No process has two copies of a task.
//! - No member is fenced.
//! - A replay of the log equals the live state.
//! - Once faults stop, each task gets its owner and its standbys, and each thread learns all endpoints.
//!
//! Set `SEEDS=n` to run more seeds, or `SEED=n` to run one.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use wire::kafka::streams_group_heartbeat::{Endpoint, EndpointToPartitions};
use wire::kafka::{ErrorCode, Str};

use super::{Harness, Request, Tasks, assignment, harness_with, heartbeat_at, join, report};
use crate::ScanCursor;

const PROCESSES: usize = 3;
const THREADS: usize = 2 * PROCESSES;
const TOPICS: [&str; 3] = ["text", "words", "changelog"];

/// A stream thread that behaves like the Java client.
#[derive(Default)]
struct Thread {
    id: Str,
    process: usize,
    epoch: i32,
    active: Tasks,
    standby: Tasks,
    /// Whether the coordinator is known to have received the current tasks.
    is_reported: bool,
    endpoint_epoch: i32,
    endpoints: Vec<EndpointToPartitions>,
    pending_token: Option<u64>,
}

impl Thread {
    /// Sends a heartbeat, or handles the response to the last one.
    fn act(&mut self, harness: &mut Harness) {
        let Some(token) = self.pending_token else {
            let request = match (self.epoch, self.is_reported) {
                (0, _) => Request {
                    user_endpoint: Some(Endpoint { host: "h".into(), port: self.process as u16 }),
                    ..join(&self.id, &self.process.to_string())
                },
                (epoch, false) => report(&self.id, epoch, &self.active, &self.standby),
                (epoch, true) => heartbeat_at(&self.id, epoch),
            };
            let request = Request { endpoint_information_epoch: self.endpoint_epoch, ..request };
            (self.pending_token, self.is_reported) = (Some(harness.send_streams(&request)), true);
            return;
        };
        let Some(response) = harness.take_streams_reply(token).map(|reply| reply.response) else { return };
        self.pending_token = None;
        if response.error_code != 0 {
            let retriable =
                [ErrorCode::NotCoordinator, ErrorCode::CoordinatorNotAvailable].map(ErrorCode::code);
            assert!(retriable.contains(&response.error_code), "{response:?}");
            return self.is_reported = false;
        }
        (self.epoch, self.endpoint_epoch) = (response.member_epoch, response.endpoint_information_epoch);
        if let Some((active, standby)) = assignment(&response) {
            self.is_reported &= (&active, &standby) == (&self.active, &self.standby);
            (self.active, self.standby) = (active, standby);
        }
        if let Some(endpoints) = response.partitions_by_user_endpoint {
            self.endpoints = endpoints;
        }
    }
}

struct Run {
    harness: Harness,
    rng: Rng,
    threads: BTreeMap<usize, Thread>,
    partitions: usize,
    /// The running snapshot's start position in the log, and its cursor.
    snapshot: Option<(usize, Option<ScanCursor>)>,
}

impl Run {
    fn step(&mut self) {
        let (harness, rng) = (&mut self.harness, &mut self.rng);
        let slot = rng.usize(..THREADS);
        match (rng.u64(..200), self.threads.get_mut(&slot)) {
            (0..120, Some(thread)) => thread.act(harness),
            (120..160, _) => harness.finish_append(Ok(())),
            (160..172, _) => harness.advance_time(rng.i64(0..500)),
            (172..178, _) => harness.advance_job(),
            (178..180, _) => harness.finish_append(Err(ErrorCode::NotEnoughReplicas)),
            (180..184, Some(thread)) => (thread.pending_token, thread.is_reported) = (None, false),
            (184..188, _) => self.replace(slot),
            (188, _) if slot == 0 => harness.add_partitions(TOPICS[rng.usize(..3)], 0),
            (189, _) => self.create_topics(),
            (190, _) => {
                if let Some(append) = harness.appends.pop_front().filter(|_| slot < 3) {
                    harness.write(&append.records);
                }
                self.snapshot = None;
                harness.reload();
            }
            (191, _) => assert_ne!(harness.matches_log(), Some(false)),
            (192.., _) => {
                let (start, after) = self.snapshot.take().unwrap_or((harness.log.len(), None));
                let unstaged = harness.appends.front().map(|append| append.id);
                let part = harness.coordinator.snapshot(after.as_ref(), 1 + rng.u64(..9), unstaged);
                harness.write(&part.records);
                match part.next {
                    None => drop(harness.log.drain(..start)),
                    next => self.snapshot = Some((start, next)),
                }
            }
            _ => {}
        }
        self.check_ownership();
    }

    /// Stops a thread, gracefully or not, and usually starts another in its place.
    fn replace(&mut self, slot: usize) {
        if let Some(stopped) = self.threads.remove(&slot).filter(|_| self.rng.u64(..5) > 0) {
            self.harness.send_streams(&heartbeat_at(&stopped.id, -1));
        }
        if self.rng.u64(..4) > 0 {
            let id = self.rng.u64(..).to_string().into();
            self.threads.insert(slot, Thread { id, process: slot % PROCESSES, ..Thread::default() });
        }
    }

    fn create_topics(&mut self) {
        for topic in TOPICS {
            if !self.harness.topics().by_name.contains_key(topic) {
                self.harness.add_partitions(topic, self.partitions);
            }
        }
    }

    fn check_ownership(&self) {
        let (mut active, mut copies) = (BTreeSet::new(), BTreeSet::new());
        for thread in self.threads.values() {
            assert!(thread.active.iter().all(|task| active.insert(task)), "an active task has two owners");
            let mut tasks = thread.active.iter().chain(&thread.standby);
            assert!(
                tasks.all(|task| copies.insert((thread.process, task))),
                "a process has two copies of a task"
            );
        }
    }

    fn converge(&mut self, standby_replicas: usize) {
        self.create_topics();
        for _ in 0..80 {
            for slot in 0..THREADS {
                if let Some(thread) = self.threads.get_mut(&slot) {
                    thread.act(&mut self.harness);
                    self.check_ownership();
                }
            }
            self.harness.run(1_000);
        }
        assert_eq!(self.harness.matches_log(), Some(true));
        let processes = self.threads.values().map(|thread| thread.process).collect::<BTreeSet<_>>().len();
        if processes == 0 {
            return;
        }
        assert_eq!(self.harness.describe_streams().unwrap().group_state, "Stable");
        let count = |tasks: fn(&Thread) -> &Tasks| {
            self.threads.values().map(|thread| tasks(thread).len()).sum::<usize>()
        };
        assert_eq!(count(|thread| &thread.active), 2 * self.partitions);
        assert_eq!(count(|thread| &thread.standby), self.partitions * standby_replicas.min(processes - 1));
        // Subtopology 0 reads `text`, and subtopology 1 reads `words`.
        let mut expected = BTreeSet::new();
        for thread in self.threads.values() {
            let port = thread.process as u16;
            expected.extend(thread.active.iter().map(|(id, partition)| (port, id == "0", *partition)));
        }
        for thread in self.threads.values() {
            let mut known = BTreeSet::new();
            for EndpointToPartitions { user_endpoint, active_partitions, .. } in &thread.endpoints {
                for topic in active_partitions {
                    known.extend(
                        topic
                            .partitions
                            .iter()
                            .map(|index| (user_endpoint.port, topic.topic == "text", *index)),
                    );
                }
            }
            assert_eq!((known, thread.endpoints.len()), (expected.clone(), processes));
        }
    }
}

#[test]
fn tasks_have_at_most_one_owner_and_converge() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    for seed in number("SEED").map_or(1..=number("SEEDS").unwrap_or(20), |seed| seed..=seed) {
        println!("SEED={seed}");
        // One seed in twenty has enough tasks that assignments run as jobs.
        let (partitions, standby_replicas) =
            (if seed % 20 == 0 { 150 } else { 1 + seed as usize % 7 }, seed as usize % 3);
        let harness = harness_with(partitions, standby_replicas as i32);
        let mut run =
            Run { harness, rng: Rng::with_seed(seed), threads: BTreeMap::new(), partitions, snapshot: None };
        for _ in 0..3 {
            for _ in 0..800 {
                run.step();
            }
            run.converge(standby_replicas);
        }
    }
}
