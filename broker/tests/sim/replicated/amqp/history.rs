//! What the clients have published, received and settled.

use std::collections::{BTreeMap, BTreeSet};

use reactor::Instant;

use super::connection::Connection;
use super::topology::{Queue, Route};
use super::transfers::Books;

/// The history of a run. A message is identified by its index in `messages`.
#[derive(Default)]
pub(super) struct History {
    pub(super) messages: Vec<Message>,
    /// The copies that a consumer has received.
    pub(super) copies: BTreeMap<CopyId, Fate>,
    /// The messages that a Kafka consumer has seen in the topic of each queue, in the order of their offsets.
    pub(super) logs: BTreeMap<Queue, Vec<usize>>,
    /// The messages of [`Queue::Backlog`] that no consumer had received before, by the channel that received them.
    pub(super) first_deliveries: BTreeMap<usize, Vec<usize>>,
    /// The number of channels that publishers and consumers have opened.
    channels: usize,
    /// The consumers that have received nothing since the queues were drained, by their names.
    pub(super) starved: BTreeSet<String>,
    /// The connections of consumers that have fallen silent. Only missing heartbeats can end them.
    pub(super) abandoned: Vec<Connection>,
    /// For each node, the number of times that a scenario has begun or finished stopping it.
    stop_events: [u32; 3],
    /// The node that a scenario has cut off from its peers.
    pub(super) isolated_node: Option<usize>,
    /// The gateway of the single active consumer, while that is working.
    pub(super) active_consumer: Option<Process>,
    pub(super) books: Books,
    /// Makes all consumers leave.
    pub(super) is_finished: bool,
}

/// One run of a node.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Process {
    pub(super) node: usize,
    stop_events: u32,
}

/// A message, which is published once.
#[derive(Debug)]
pub(super) struct Message {
    pub(super) route: Route,
    pub(super) channel: usize,
    pub(super) published_ms: i64,
    pub(super) is_confirmed: bool,
    /// Whether consumers keep it unacknowledged until the faults are healed.
    pub(super) is_held: bool,
}

/// The copy of a message in one of the queues of its route, or its dead letter from that queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct CopyId {
    pub(super) number: usize,
    pub(super) queue: Queue,
    pub(super) is_dead_letter: bool,
}

/// What consumers have done with a copy. The broker may not have received a settlement.
#[derive(Default, Debug)]
pub(super) struct Fate {
    /// The number of acknowledgements that have not been rolled back.
    pub(super) acknowledgements: usize,
    /// The number of rejections that have not been rolled back.
    pub(super) rejections: usize,
    /// Whether it was delivered without the flag `redelivered`.
    pub(super) has_unmarked_delivery: bool,
    /// The gateway of the consumer that has received it, and has not requeued it.
    pub(super) owner: Option<Process>,
    /// The acknowledgement that `tx.commit-ok` has followed.
    pub(super) commit: Option<Observation>,
}

/// The moment at which a channel has subscribed or committed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) channel: usize,
    pub(super) at: Instant,
    /// For a subscription, the oldest metadata version on its node. For a commit, the newest in the cluster.
    pub(super) image_version: u64,
}

impl History {
    /// Records that a node is about to stop, or has stopped.
    pub(super) fn record_stop_event(&mut self, node: usize) {
        self.stop_events[node] += 1;
    }

    pub(super) fn process_of(&self, node: usize) -> Process {
        Process { node, stop_events: self.stop_events[node] }
    }

    pub(super) fn is_running(&self, process: Process) -> bool {
        process == self.process_of(process.node) && process.stop_events.is_multiple_of(2)
    }

    pub(super) fn new_channel(&mut self) -> usize {
        self.channels += 1;
        self.channels
    }

    /// Returns the copies of confirmed messages for which neither they nor their dead letters are acknowledged.
    pub(super) fn unfinished(&self) -> impl Iterator<Item = CopyId> {
        let confirmed = self.messages.iter().enumerate().filter(|(_, message)| message.is_confirmed);
        let copies = confirmed.flat_map(|(number, message)| {
            message.route.queues().into_iter().map(move |queue| CopyId {
                number,
                queue,
                is_dead_letter: false,
            })
        });
        let is_acknowledged = |copy| self.copies.get(&copy).is_some_and(|fate| fate.acknowledgements > 0);
        copies.filter(move |copy| {
            !is_acknowledged(*copy) && !is_acknowledged(CopyId { is_dead_letter: true, ..*copy })
        })
    }
}

/// Returns the header `color` of a message, which selectors test.
pub(super) fn color_of(number: usize) -> i64 {
    // Color 0 stays in `pinned`, and the cleaner only rewrites a log of which less than a quarter is needed.
    [0, 1, 2, 1, 2, 1, 2][number % 7]
}

/// Returns the body of a message. A few need more than one frame.
pub(super) fn body_of(number: usize) -> Vec<u8> {
    (number as u32).to_be_bytes().repeat(if number % 37 == 5 { 2_500 } else { 1 + number % 9 })
}

/// Returns the number of the message that has this body, unless the body is corrupt.
pub(super) fn number_of(body: &[u8]) -> Option<usize> {
    Some(u32::from_be_bytes(*body.first_chunk()?) as usize).filter(|number| body == body_of(*number))
}
