//! Tracks the cross-shard calls of a produce request and the memory that it holds until it completes.
//!
//! All clients of a shard wait for the same disk, but not for the same followers. A slow request that is
//! already durable on this node therefore releases its frame and working memory, and is parked (decision
//! 0033).

use broker_shard::budgets::memory::MemoryCharge;
use broker_shard::budgets::permit::RequestPermit;
use futures_channel::oneshot::{Canceled, Receiver};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{Instant, Priority};

use super::errors::PartitionError;
use super::{AppendFailure, AppendResult, AppendSuccess, Backlog};
use crate::limits;

/// The outstanding remote calls and memory charges of a produce request. The frame stays charged until the
/// owning shards have stored its batches, even if the client disconnects first.
pub(super) struct InFlight {
    pub(super) calls: Vec<RemoteCall>,
    /// The charges for the frame and for working memory.
    pub(super) charges: Option<RequestPermit>,
    /// The charge that replaces `charges` once the request is parked.
    parked: Option<MemoryCharge>,
    /// When parking first failed for lack of memory.
    park_failed_since: Option<Instant>,
}

/// A call that appends batches on another shard, and its results once they have arrived.
pub(super) struct RemoteCall {
    result_rx: Receiver<Vec<AppendResult>>,
    /// See [`ProduceCall::durable_tx`](super::ProduceCall::durable_tx).
    durable_rx: Option<Receiver<()>>,
    outcomes: Option<Vec<AppendResult>>,
}

impl InFlight {
    pub(super) fn new(calls: Vec<RemoteCall>, permit: RequestPermit) -> Self {
        let charges = (!calls.is_empty() || permit.work.is_some()).then_some(permit);
        Self { calls, charges, parked: None, park_failed_since: None }
    }

    /// Returns whether no other shard needs the frame anymore.
    pub(super) fn is_stored(&mut self) -> bool {
        self.calls.iter_mut().all(RemoteCall::is_stored)
    }

    /// Replaces the request's charges with the one that `try_charge` returns, once no other shard needs the
    /// frame. Fails if parking has been impossible for too long while others wait for the memory.
    pub(super) fn park(&mut self, try_charge: impl FnOnce() -> Option<MemoryCharge>) -> Result<(), Backlog> {
        if self.charges.is_none() || !self.is_stored() || is_injected(InjectedBug::WaitingProduceHoldsMemory)
        {
            return Ok(());
        }
        self.parked = try_charge();
        if self.parked.is_some() {
            self.charges = None;
        } else if self.park_failed_since.get_or_insert_with(reactor::now).elapsed()
            >= limits::PARK_FAILED_PRODUCE_TIMEOUT
            && self.charges.as_ref().is_some_and(RequestPermit::blocks_others)
        {
            return Err(Backlog);
        }
        Ok(())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let Some(charges) = self.charges.take() else { return };
        if self.is_stored() {
            return;
        }
        let calls = std::mem::take(&mut self.calls);
        let wait = async move {
            for mut call in calls {
                match call.durable_rx {
                    Some(durable_rx) => _ = durable_rx.await,
                    None => call.wait().await,
                }
            }
            drop(charges);
        };
        reactor::spawn(Priority::Latency, "produce-wait", wait).detach();
    }
}

impl RemoteCall {
    pub(super) fn new(result_rx: Receiver<Vec<AppendResult>>, durable_rx: Option<Receiver<()>>) -> Self {
        Self { result_rx, durable_rx, outcomes: None }
    }

    fn is_stored(&mut self) -> bool {
        self.is_ready() || self.durable_rx.as_mut().is_some_and(|durable_rx| durable_rx.try_recv().is_err())
    }

    pub(super) fn is_ready(&mut self) -> bool {
        if self.outcomes.is_none() {
            self.outcomes = match self.result_rx.try_recv() {
                Ok(outcomes) => outcomes,
                Err(Canceled) => Some(Vec::new()),
            };
        }
        self.outcomes.is_some()
    }

    pub(super) async fn wait(&mut self) {
        if self.outcomes.is_none() {
            self.outcomes = Some((&mut self.result_rx).await.unwrap_or_default());
        }
    }

    /// Returns whether the owning shard has reported a failed append, or has stopped without any results.
    pub(super) fn has_failed(&self) -> bool {
        self.outcomes.as_ref().is_some_and(|results| results.is_empty() || results.iter().any(Result::is_err))
    }

    /// Returns the result of the append at `index`. If the owning shard has stopped, returns an error that
    /// makes the client refresh its metadata.
    pub(super) fn outcome(&self, index: usize) -> Result<AppendSuccess, PartitionError> {
        match self.outcomes.as_ref().and_then(|outcomes| outcomes.get(index)) {
            Some(Ok(outcome)) => Ok(*outcome),
            Some(Err(failed)) => Err(failed.into()),
            None => Err((&AppendFailure::NOT_LEADER).into()),
        }
    }
}
