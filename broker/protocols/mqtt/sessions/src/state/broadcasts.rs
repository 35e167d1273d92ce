//! Makes the publishers of *broadcasts*, which are publications with many recipients, wait instead of other clients.
//!
//! Batches and lanes are processed in order, and their size does not bound the work of their broadcasts. A broadcast
//! therefore gets [`Reply::Postponed`] while earlier ones have used up the work of its batch or its lanes, or the memory.
//! So do the later publications of its origin in the batch. None of this state is durable, except for those replies.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::State;
use crate::limits::{BROADCAST_RECIPIENTS_MIN, BROADCAST_RECORDS_PER_BATCH, RECIPIENTS_PER_RECORD};
use crate::protocol::{Command, CommandBatch, Operation, PartitionSet, Relay, Reply};
use crate::{Publication, Qos, SessionKey};

/// The broadcasts in a gateway's current batch.
#[derive(Default)]
pub(super) struct Broadcasts {
    /// The number of the batch's first command.
    batch: Option<u64>,
    records: usize,
    /// The origins that have a postponed publication.
    postponed: BTreeSet<Arc<SessionKey>>,
}

/// The latest round of broadcasts that a coordinator has put into its lanes.
#[derive(Default)]
pub(super) struct RelayedBroadcasts {
    /// The recipients in this partition. Sessions are spread evenly, so each receiver has about as many.
    recipients: usize,
    /// One past the number of the last relay.
    end: u64,
}

impl Broadcasts {
    /// Returns the state for a batch, of which a previous coordinator may have applied a part with these `replies`.
    pub(super) fn resume(self, batch: &CommandBatch, replies: &[(u64, Reply)]) -> Self {
        if self.batch == Some(batch.first) {
            return self;
        }
        let postponed = replies.iter().filter(|(_, reply)| *reply == Reply::Postponed);
        let origins =
            postponed.filter_map(|(number, _)| Some(Arc::clone(&batch.publication(*number)?.origin)));
        Self { batch: Some(batch.first), records: 0, postponed: origins.collect() }
    }

    /// Counts the records and the work that a command has caused.
    pub(super) fn count(&mut self, command: &Command, records: usize, work: usize) {
        if work >= BROADCAST_RECIPIENTS_MIN.count() && command.is_publication() {
            self.records += records.max(work / RECIPIENTS_PER_RECORD);
        }
    }
}

impl State {
    /// Decides whether the next command of a batch is postponed.
    pub(super) fn postpones(&self, broadcasts: &mut Broadcasts, command: &Command) -> bool {
        let Some(publication) = command.publication() else { return false };
        let is_busy = match command {
            Command::Session(_, Operation::Publish(_, _, targets)) => self.is_relaying_full_round(*targets),
            _ => {
                broadcasts.records >= BROADCAST_RECORDS_PER_BATCH.count()
                    || self.lacks_memory_for(publication)
            }
        };
        broadcasts.postponed.contains(&publication.origin)
            || (is_busy
                && self.is_broadcast(publication)
                && broadcasts.postponed.insert(Arc::clone(&publication.origin)))
    }

    /// Returns whether an incoming relay is a broadcast that must wait for a spill.
    pub(super) fn holds_back(&self, relay: &Relay) -> bool {
        matches!(relay, Relay::Publish(publication, _)
            if self.lacks_memory_for(publication) && self.is_broadcast(publication))
    }

    /// Adds the publication of the latest relay to the current round, if it is a broadcast.
    pub(super) fn count_relayed(&mut self, publication: &Publication) {
        let recipients_max = BROADCAST_RECORDS_PER_BATCH.count();
        let recipients =
            self.filters.count_matches(&publication.origin.vhost, &publication.topic, usize::MAX);
        if recipients >= BROADCAST_RECIPIENTS_MIN.count() {
            let round = &mut self.relays.broadcasts;
            let earlier = if round.recipients < recipients_max { round.recipients } else { 0 };
            *round = RelayedBroadcasts { recipients: earlier + recipients, end: self.relays.end };
        }
    }

    /// Returns whether a full round is still in the lanes to `targets`. The stalled lanes of other partitions do not
    /// count, because those may have no leader.
    fn is_relaying_full_round(&self, targets: PartitionSet) -> bool {
        let round = &self.relays.broadcasts;
        let lanes = (targets - self.relays.stalled) | PartitionSet::only(self.partition);
        round.recipients >= BROADCAST_RECORDS_PER_BATCH.count()
            && lanes.iter().any(|lane| !self.has_relayed_to(lane, round.end))
    }

    fn lacks_memory_for(&self, broadcast: &Publication) -> bool {
        broadcast.qos > Qos::AtMostOnce && self.is_overdrawn()
    }

    fn is_broadcast(&self, publication: &Publication) -> bool {
        let enough = BROADCAST_RECIPIENTS_MIN.count();
        self.filters.count_matches(&publication.origin.vhost, &publication.topic, enough) == enough
    }
}
