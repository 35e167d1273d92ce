//! Tracks the cross-shard calls of a produce request and the memory that it holds until it completes.
//!
//! All clients of a shard wait for the same disk, but not for the same followers. A slow request that is
//! already durable on this node therefore releases its frame and working memory, and is parked.

use std::rc::Rc;

use broker_shard::budgets::permit::RequestPermit;
use futures_channel::oneshot::{Canceled, Receiver};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::{ClientKey, MemoryPool};
use reactor::{Instant, Priority};

use super::errors::PartitionError;
use super::{AppendFailure, AppendResult, AppendSuccess, Backlog};
use crate::limits;

/// The outstanding remote calls and memory charges of a produce request. The frame stays charged until the
/// owning shards have stored its batches, even if the client disconnects first.
pub(super) struct InFlight {
    pub(super) calls: Vec<RemoteCall>,
    /// The request's memory. It holds nothing if the request was staged locally and needs no working memory.
    pub(super) permit: RequestPermit,
    /// When parking first failed for lack of memory.
    park_failed_since: Option<Instant>,
}

/// A call that appends batches on another shard, and its results once they have arrived.
pub(super) struct RemoteCall {
    result_rx: Receiver<Vec<AppendResult>>,
    /// See [`AppendCall::durable_tx`](super::AppendCall::durable_tx).
    durable_rx: Option<Receiver<()>>,
    outcomes: Option<Vec<AppendResult>>,
}

impl InFlight {
    pub(super) fn new(calls: Vec<RemoteCall>, mut permit: RequestPermit) -> Self {
        if calls.is_empty() && !permit.has_working_memory() {
            permit.release();
        }
        Self { calls, permit, park_failed_since: None }
    }

    /// Returns whether no other shard needs the frame anymore.
    pub(super) fn is_stored(&mut self) -> bool {
        self.calls.iter_mut().all(RemoteCall::is_stored)
    }

    /// Parks the request with `retained_bytes` in `pool`, once no other shard needs the frame. Fails if parking
    /// has been impossible for too long while others wait for the memory.
    pub(super) fn park(
        &mut self,
        pool: &Rc<MemoryPool>,
        client: ClientKey,
        retained_bytes: usize,
    ) -> Result<(), Backlog> {
        if !self.is_stored()
            || is_injected(InjectedBug::WaitingProduceHoldsMemory)
            || self.permit.park(pool, client, retained_bytes)
        {
            return Ok(());
        }
        let failed_for = self.park_failed_since.get_or_insert_with(reactor::now).elapsed();
        let is_overdue = failed_for >= limits::PARK_FAILED_PRODUCE_TIMEOUT && self.permit.blocks_others();
        if is_overdue { Err(Backlog) } else { Ok(()) }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if !self.permit.may_block_others() || self.is_stored() {
            return;
        }
        let permit = std::mem::take(&mut self.permit);
        let calls = std::mem::take(&mut self.calls);
        let wait = async move {
            for mut call in calls {
                match call.durable_rx {
                    Some(durable_rx) => _ = durable_rx.await,
                    None => call.wait().await,
                }
            }
            drop(permit);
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
