//! The steps of a commit, as they travel to the hosts of its queues, and the intents that those store.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::rc::Rc;

use broker_config::ids::ShardAddress;
use broker_server::rpc;
use bytes::Bytes;
use reactor::Instant;
use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::Uuid;

use crate::Messaging;
use crate::consume::protocol::{Settled, SubscriptionId};
use crate::consume::retry::Backoff;
use crate::publish::receiver;
use crate::store::StoreError;
use crate::topology::{HostOf, QueuePart};

/// Identifies a commit. A gateway runs one commit at a time with each producer ID, and with rising epochs.
///
/// The batches of the commit's first chunk have this producer ID and epoch, and each further chunk has the next epoch.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommitId {
    pub(crate) producer: i64,
    pub(crate) epoch: i16,
}

/// One step of a commit, for the host of one part. Every step may be repeated.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Request {
    pub(crate) part: QueuePart,
    pub(crate) id: CommitId,
    pub(crate) step: Step,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum Step {
    /// Checks that a target accepts messages, and replaces the commit's share of its length limit.
    Reserve(Demand),
    /// Appends a chunk to the anchor's own log.
    Stage(Bytes),
    /// Locks the messages of a source until the anchor has decided.
    Prepare { anchor: QueuePart, settled: SettledBy },
    /// Makes the anchor decide, and waits until it has carried out a commit.
    Commit { settled: SettledBy, work: Work },
    /// Appends a batch of a committed transaction, whatever the target's length limit is.
    Append { batch: Bytes, has_ids: bool },
    /// Passes the decision to a prepared source, or the rollback to an anchor that has staged chunks.
    Finish { is_committed: bool },
    /// Asks the anchor for its decision. Without one, it rolls the commit back.
    Resolve,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Response {
    /// The step has succeeded. For [`Step::Commit`] and [`Step::Resolve`], the transaction has taken effect.
    Done,
    /// The chunk is committed at this offset.
    Staged(i64),
    /// The transaction has no effect, and a repetition cannot change that.
    RolledBack,
    /// The host has closed, and the step may have had an effect.
    Interrupted,
    /// This attempt has stored no intent.
    Failed(StoreError),
}

/// A number of messages, and the size of their bodies.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    pub(crate) messages: u64,
    pub(crate) body_bytes: u64,
}

/// The messages that a transaction removes from one part, each with the subscription that must still hold it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct SettledBy {
    pub(crate) gateway: ShardAddress,
    pub(crate) runs: Vec<(SubscriptionId, Settled)>,
}

/// Everything that the anchor must do once it has committed, apart from its own settlements.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub(crate) struct Work {
    pub(crate) chunks: Vec<Chunk>,
    /// The prepared sources.
    pub(crate) sources: Vec<QueuePart>,
    /// Whether a chunk has MQTT copies or direct replies, whose repetition nothing recognizes.
    pub(crate) has_unqueued: bool,
}

/// The place of an archive of [`Sends`](crate::publish::sends::Sends).
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum Chunk {
    Inline(Bytes),
    Staged { offset: i64, bytes: u64 },
}

/// The last commit of one producer ID in the state of a queue. Its layout is part of the data format.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Intent {
    pub(crate) epoch: i16,
    pub(crate) phase: Phase,
    /// The messages of this queue that stay locked until the intent ends.
    pub(crate) settlements: Vec<Settled>,
    /// The leader epoch to whose log they refer.
    pub(crate) leader_epoch: i32,
    /// An offset that no staged chunk is below.
    pub(crate) staged_from: Option<i64>,
}

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Phase {
    Staging,
    Prepared {
        anchor: QueuePart,
    },
    Committed(Work),
    /// Only the outcome is left, for repeated requests.
    Ended {
        is_committed: bool,
    },
}

/// A step for which no host has given a final response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unanswered {
    /// The last error.
    pub(crate) cause: StoreError,
    /// Whether an attempt may have had an effect, or may still have one.
    pub(crate) is_in_doubt: bool,
}

impl Chunk {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Inline(archive) => archive.len(),
            Self::Staged { bytes, .. } => *bytes as usize,
        }
    }
}

impl Request {
    /// Makes one attempt on the current host of the part.
    pub(crate) async fn attempt(self, messaging: &Rc<Messaging>) -> Response {
        let (part, topology) = (self.part, messaging.topology());
        let exists =
            topology.queue_by_id(&Uuid(part.queue)).is_some_and(|it| topology.parts_of(it).len() > 0);
        if topology.host_of(part).is_none() {
            return Response::Failed(if exists { StoreError::Unavailable } else { StoreError::Deleted });
        }
        drop(topology);
        match rpc::call_leader(&messaging.context, HostOf(messaging, part), self).await {
            None => Response::Interrupted,
            // This shard's topology decides, because the host may not know a new temporary queue yet.
            Some(Response::Failed(StoreError::Deleted)) => Response::Failed(StoreError::Unavailable),
            Some(response) => {
                if response == Response::Failed(StoreError::DiskFull) {
                    receiver::note_full_host(messaging, part);
                }
                response
            }
        }
    }

    /// Repeats the step through moves and failovers, until it has a result or `deadline` has passed.
    pub(crate) async fn call(
        self,
        messaging: &Rc<Messaging>,
        deadline: Instant,
    ) -> Result<Response, Unanswered> {
        let mut unanswered = Unanswered { cause: StoreError::Unavailable, is_in_doubt: false };
        let mut backoff = Backoff::default();
        while reactor::now() < deadline {
            let attempt = reactor::timeout(deadline.since(reactor::now()), self.clone().attempt(messaging));
            match attempt.await.unwrap_or(Response::Interrupted) {
                Response::Interrupted => unanswered.is_in_doubt = true,
                Response::Failed(cause) => {
                    unanswered.cause = cause;
                    // A leader with a full disk hands its partitions to a replica that has space.
                    let may_move =
                        cause == StoreError::DiskFull && messaging.context.replica_manager.is_some();
                    if cause != StoreError::Unavailable && !may_move {
                        break;
                    }
                }
                response => return Ok(response),
            }
            backoff.wait_for_change(messaging).await;
        }
        Err(unanswered)
    }
}

#[cfg(test)]
mod tests {
    use broker_config::ids::{NodeId, ShardId};
    use golden::assert_variants;

    use super::*;
    use crate::store::Settlement;

    const PART: QueuePart = QueuePart { queue: [1; 16], partition: 2 };

    fn settled() -> Settled {
        Settled { offsets: 3..4, settlement: Settlement::Reject }
    }

    fn work() -> Work {
        let chunks = vec![Chunk::Inline(Bytes::from_static(b"sends")), Chunk::Staged { offset: 5, bytes: 6 }];
        Work { chunks, sources: vec![PART], has_unqueued: true }
    }

    #[test]
    fn steps_keep_their_format() {
        let gateway = ShardAddress::new(NodeId(7), ShardId(8));
        let settled = SettledBy { gateway, runs: vec![(SubscriptionId(9), settled())] };
        let steps = [
            Step::Reserve(Demand { messages: 10, body_bytes: 11 }),
            Step::Stage(Bytes::from_static(b"chunk")),
            Step::Prepare { anchor: PART, settled: settled.clone() },
            Step::Commit { settled, work: work() },
            Step::Append { batch: Bytes::from_static(b"batch"), has_ids: true },
            Step::Finish { is_committed: true },
            Step::Resolve,
        ];
        assert_variants!("commit_step", steps);
        let responses = [
            Response::Done,
            Response::Staged(12),
            Response::RolledBack,
            Response::Interrupted,
            Response::Failed(StoreError::DiskFull),
        ];
        assert_variants!("commit_response", responses);
    }

    #[test]
    fn intents_keep_their_format() {
        let phases = [
            Phase::Staging,
            Phase::Prepared { anchor: PART },
            Phase::Committed(work()),
            Phase::Ended { is_committed: true },
        ];
        let intent = |phase| Intent {
            epoch: 7,
            phase,
            settlements: vec![settled()],
            leader_epoch: 8,
            staged_from: Some(9),
        };
        golden::assert_bytes!("intent", phases.map(|phase| golden::archive(&intent(phase))));
    }
}
