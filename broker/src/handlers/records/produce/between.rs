//! What a request has between the shards, and what it is charged with until it is answered.
//!
//! All clients of a shard wait for the same disk, but not for the same followers. So a request that is late, and durable on this node, gives back its
//! frame and its work, and is parked (decision 0033).

use futures_channel::oneshot::{Canceled, Receiver};
use reactor::planted::{Planted, planted};
use reactor::{Instant, Priority};
use storage::fair_turns::FairTurn;

use super::refused::PartitionError;
use super::{AppendOutcome, Failed, Outcome};
use crate::handlers::Refusal;
use crate::handlers::request::is_wanted;
use crate::limits;
use crate::shard::budgets::memory::Held;
use crate::shard::budgets::requests::Charge;

/// The frame stays charged until the owners have stored it, also when the client is gone before.
pub(super) struct Between {
    pub(super) calls: Vec<RemoteCall>,
    /// Of the frame, and of what it was taken apart into.
    pub(super) charged: Option<(Charge, Option<FairTurn>)>,
    /// In place of these.
    parked: Option<Held>,
    /// Since when there is no room for that.
    crowded: Option<Instant>,
}

pub(super) struct RemoteCall {
    answer: Receiver<Vec<AppendOutcome>>,
    /// See [`ProduceCall::storing`](super::ProduceCall::storing).
    stored: Option<Receiver<()>>,
    outcomes: Option<Vec<AppendOutcome>>,
}

impl Between {
    pub(super) fn new(calls: Vec<RemoteCall>, frame: Charge, work: Option<FairTurn>) -> Self {
        let charged = (!calls.is_empty() || work.is_some()).then_some((frame, work));
        Self { calls, charged, parked: None, crowded: None }
    }

    /// Whether no other shard needs the frame any more.
    pub(super) fn is_stored(&mut self) -> bool {
        self.calls.iter_mut().all(RemoteCall::is_stored)
    }

    /// Changes what is charged for `room`, as soon as that can be.
    pub(super) fn park(&mut self, room: impl FnOnce() -> Option<Held>) -> Result<(), Refusal> {
        if self.charged.is_none() || !self.is_stored() || planted(Planted::LateProduceKeepsAll) {
            return Ok(());
        }
        self.parked = room();
        if self.parked.is_some() {
            self.charged = None;
        } else if self.crowded.get_or_insert_with(reactor::now).elapsed() >= limits::NOT_PARKED_PRODUCE_MAX
            && self.charged.as_ref().is_some_and(|(frame, work)| is_wanted(frame, work.as_ref()))
        {
            return Err(Refusal::Backlog);
        }
        Ok(())
    }
}

impl Drop for Between {
    fn drop(&mut self) {
        let Some(charged) = self.charged.take() else { return };
        if self.is_stored() {
            return;
        }
        let calls = std::mem::take(&mut self.calls);
        let wait = async move {
            for mut call in calls {
                match call.stored {
                    Some(stored) => _ = stored.await,
                    None => call.wait().await,
                }
            }
            drop(charged);
        };
        reactor::spawn(Priority::Latency, "produce-wait", wait).detach();
    }
}

impl RemoteCall {
    pub(super) fn new(answer: Receiver<Vec<AppendOutcome>>, stored: Option<Receiver<()>>) -> Self {
        Self { answer, stored, outcomes: None }
    }

    fn is_stored(&mut self) -> bool {
        self.is_ready() || self.stored.as_mut().is_some_and(|stored| stored.try_recv().is_err())
    }

    pub(super) fn is_ready(&mut self) -> bool {
        if self.outcomes.is_none() {
            self.outcomes = match self.answer.try_recv() {
                Ok(outcomes) => outcomes,
                Err(Canceled) => Some(Vec::new()),
            };
        }
        self.outcomes.is_some()
    }

    pub(super) async fn wait(&mut self) {
        if self.outcomes.is_none() {
            self.outcomes = Some((&mut self.answer).await.unwrap_or_default());
        }
    }

    /// Whether an append failed, or nobody answers for it.
    pub(super) fn has_failed(&self) -> bool {
        self.outcomes.as_ref().is_none_or(|all| all.is_empty() || all.iter().any(Result::is_err))
    }

    /// An owner that went away answers for nothing: its clients look up the leader again.
    pub(super) fn outcome(&self, index: usize) -> Result<Outcome, PartitionError> {
        match self.outcomes.as_ref().and_then(|outcomes| outcomes.get(index)) {
            Some(Ok(outcome)) => Ok(*outcome),
            Some(Err(failed)) => Err(failed.into()),
            None => Err((&Failed::NOT_LEADER).into()),
        }
    }
}
