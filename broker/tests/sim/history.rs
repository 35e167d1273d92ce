//! The history of what clients did and observed, which the checkers verify.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use reactor::sim::Random;
use wire::kafka::Uuid;

use crate::checkers::bytes::Stamp;

/// The delivery guarantee that is checked for a writer's records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Delivery {
    /// Every record appears exactly once, in sequence order.
    Idempotent,
    /// An acknowledged record is at its offset. An unacknowledged one may or may not be present.
    Plain,
}

/// The state of one writer to one partition.
#[derive(Clone, Debug)]
pub(crate) struct Writer {
    pub(crate) delivery: Delivery,
    /// Number of records sent, which is also the next sequence.
    pub(crate) sent: u32,
    /// All records below this sequence were acknowledged, except for the abandoned ones.
    pub(crate) acked: u32,
    /// Batches that were permanently rejected, as first sequence and record count.
    pub(crate) abandoned: BTreeMap<u32, u32>,
    /// Batches that were in flight behind an abandoned one and whose responses were lost. They are not
    /// retried, and each may have been rejected too.
    pub(crate) in_doubt: BTreeMap<u32, u32>,
}

impl Writer {
    /// Returns the first sequence at or after `sequence` that was not abandoned.
    pub(crate) fn skip_abandoned(&self, mut sequence: u32) -> u32 {
        while let Some(count) = self.abandoned.get(&sequence) {
            sequence += count;
        }
        sequence
    }
}

/// The history of one partition.
#[derive(Default, Debug)]
pub(crate) struct Partition {
    /// Acknowledged records by offset.
    pub(crate) acked: BTreeMap<i64, Stamp>,
    /// Records that a consumer has seen, by offset.
    pub(crate) consumed: BTreeMap<i64, Stamp>,
    pub(crate) writers: BTreeMap<u32, Writer>,
    /// The highest offset passed to `DeleteRecords`.
    pub(crate) requested_start: i64,
    /// The highest log start offset that was acknowledged or observed.
    pub(crate) acked_start: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TopicState {
    Live,
    /// Deletion was requested and may or may not have happened.
    Deleting,
    Deleted,
}

/// A topic's configs, by name.
pub(crate) type Settings = BTreeMap<&'static str, String>;

/// The history of one topic ID. A topic that is recreated under the same name gets a new entry.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) id: Uuid,
    pub(crate) state: TopicState,
    /// Whether retention may delete records.
    pub(crate) has_retention: bool,
    pub(crate) idle: bool,
    /// The topic's `max.message.bytes` override, if any.
    pub(crate) batch_bytes_max: Option<usize>,
    /// The topic's config overrides, as last acknowledged.
    pub(crate) settings: Settings,
    pub(crate) partitions: Vec<Partition>,
}

/// A group's offset commits for one partition.
#[derive(Default, Clone, Debug)]
pub(crate) struct CommittedOffset {
    pub(crate) acked: i64,
    pub(crate) sent: i64,
    /// Commits whose connections broke, each with the last broker incarnation in which it may have arrived.
    pub(crate) in_doubt: Vec<(i64, u32)>,
}

/// Offset commits by group, topic index and partition.
pub(crate) type CommittedOffsets = BTreeMap<(String, usize, i32), CommittedOffset>;

/// Event counters, used to verify that a batch of runs covered what it is meant to test.
#[derive(Default, Clone, Debug)]
pub(crate) struct Counts(pub(crate) BTreeMap<&'static str, u64>);

impl Counts {
    pub(crate) fn add(&mut self, what: &'static str, count: u64) {
        *self.0.entry(what).or_default() += count;
    }
}

/// The history of a run.
#[derive(Default)]
pub(crate) struct History {
    pub(crate) topics: Vec<Topic>,
    pub(crate) offsets: CommittedOffsets,
    pub(crate) counts: Counts,
    pub(crate) writers: u32,
    /// The first invariant violation.
    pub(crate) violation: Option<String>,
}

impl History {
    pub(crate) fn new_writer(&mut self, topic: usize, partition: i32, delivery: Delivery) -> u32 {
        self.writers += 1;
        let writer =
            Writer { delivery, sent: 0, acked: 0, abandoned: BTreeMap::new(), in_doubt: BTreeMap::new() };
        let id = self.writers;
        self.partition(topic, partition).writers.insert(id, writer);
        id
    }

    pub(crate) fn partition(&mut self, topic: usize, partition: i32) -> &mut Partition {
        &mut self.topics[topic].partitions[partition as usize]
    }

    /// Returns a partition's name for use in messages.
    pub(crate) fn partition_label(&self, topic: usize, partition: i32) -> String {
        let topic = &self.topics[topic];
        format!("{}-{partition} of {:?}", topic.name, topic.id)
    }

    pub(crate) fn live(&self) -> impl Iterator<Item = (usize, &Topic)> {
        self.topics.iter().enumerate().filter(|(_, topic)| topic.state == TopicState::Live)
    }

    pub(crate) fn is_live(&self, topic: usize) -> bool {
        self.topics[topic].state == TopicState::Live
    }

    /// Records the violation in `verdict`, unless an earlier one has been recorded.
    pub(crate) fn record_verdict(&mut self, verdict: Result<(), String>) {
        if let Err(reason) = verdict {
            self.violation.get_or_insert(reason);
        }
    }
}

/// The phase of a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Phase {
    /// Clients run their workloads.
    Busy,
    /// Clients finish their pending operations and exit.
    Draining,
    /// The disruptive clients exit too.
    Over,
}

/// State shared by all clients.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) seed: u64,
    pub(crate) address: SocketAddr,
    history: Rc<RefCell<History>>,
    phase: Rc<Cell<Phase>>,
    /// Number of broker incarnations started so far.
    pub(crate) incarnations: Rc<Cell<u32>>,
    /// Number of workload clients that are still running.
    pub(crate) clients: Rc<Cell<u32>>,
    /// Number of disruptive clients that are still running.
    pub(crate) disruptive_clients: Rc<Cell<u32>>,
}

impl Shared {
    pub(crate) fn new(seed: u64, address: SocketAddr) -> Self {
        Self {
            seed,
            address,
            history: Rc::default(),
            phase: Rc::new(Cell::new(Phase::Busy)),
            incarnations: Rc::default(),
            clients: Rc::default(),
            disruptive_clients: Rc::default(),
        }
    }

    pub(crate) fn history(&self) -> Ref<'_, History> {
        self.history.borrow()
    }

    pub(crate) fn history_mut(&self) -> RefMut<'_, History> {
        self.history.borrow_mut()
    }

    pub(crate) fn set_phase(&self, phase: Phase) {
        self.phase.set(phase);
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.phase.get() == Phase::Busy
    }

    pub(crate) fn is_over(&self) -> bool {
        self.phase.get() == Phase::Over
    }

    pub(crate) fn random(&self, name: &str) -> Random {
        Random::new(self.seed, name)
    }
}
