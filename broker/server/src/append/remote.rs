//! Stages the batches that connections on other shards send to this shard's partitions.
//!
//! The calls of one connection are staged in order. Calls from heavy producers may wait for the commit
//! backlog to shrink, and calls with many partitions are slow. A short call overtakes both kinds, unless its
//! own connection has such a call pending or one of its partitions would block it.

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::rc::Rc;

use async_channel::Receiver;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, Partition};
use broker_shard::rejected_batches::ProduceStream;
use broker_shard::validate::PreparedBatch;
use broker_shard::{Acks, PartitionId};
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::resource::CpuMeter;
use reactor::{Priority, SchedulingGroup, YieldBudget};
use storage::Weight;
use wire::kafka::reserved_headers::ReservedHeaders;

use super::call::{AppendCall, ProduceCall};
use super::in_order::{self, BatchSource};
use super::{AppendFailure, AppendResult, AppendSuccess, record_produce_metrics};
use crate::client_keys::scheduling_group_for;
use crate::context::Context;
use crate::limits;

/// The result of staging one batch. `None` if the partition is not on this shard.
pub(super) type StageResult = Option<(Rc<Partition>, Result<AppendHandle, AppendError>)>;

/// Calls that are served off the main loop so that they do not block others. Each connection's calls run in
/// order, on a task in its client's scheduling group. The queues are bounded because the requests stay
/// charged on their source shard.
#[derive(Default)]
struct SlowCalls {
    /// The queued calls per connection. A queue stays in the map while its last call is being staged.
    by_connection: RefCell<BTreeMap<u64, VecDeque<Queued>>>,
}

enum Queued {
    Call(AppendCall),
    /// A [`ProduceCall::Barrier`], which is reached when every queue has dropped it.
    Barrier {
        _reached_tx: Rc<oneshot::Sender<()>>,
    },
}

impl SlowCalls {
    fn has(&self, connection: u64) -> bool {
        self.by_connection.borrow().contains_key(&connection)
    }

    fn push_barrier(&self, reached_tx: oneshot::Sender<()>) {
        let reached_tx = Rc::new(reached_tx);
        for queue in self.by_connection.borrow_mut().values_mut() {
            queue.push_back(Queued::Barrier { _reached_tx: Rc::clone(&reached_tx) });
        }
    }

    fn push(self: &Rc<Self>, context: &Rc<Context>, call: AppendCall) {
        let (connection, group) = (call.connection, scheduling_group_for(call.client_key));
        match self.by_connection.borrow_mut().entry(connection) {
            Entry::Occupied(calls) => return calls.into_mut().push_back(Queued::Call(call)),
            Entry::Vacant(entry) => entry.insert(VecDeque::from([Queued::Call(call)])),
        };
        let serving = self.clone().serve(context.clone(), connection);
        reactor::spawn_in_group(group, Priority::Latency, "mesh-produce-slow", serving).detach();
    }

    async fn serve(self: Rc<Self>, context: Rc<Context>, connection: u64) {
        let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        let mut next = self.next(connection);
        while let Some(call) = next {
            let staged = stage(&context, call, &mut yield_budget).await;
            next = self.next(connection);
            match staged {
                Some(staged) if next.is_none() => staged.respond().await,
                Some(staged) => staged.respond_later(),
                None => {}
            }
        }
    }

    fn next(&self, connection: u64) -> Option<AppendCall> {
        let mut queues = self.by_connection.borrow_mut();
        let queue = queues.get_mut(&connection)?;
        while let Some(next) = queue.pop_front() {
            if let Queued::Call(call) = next {
                return Some(call);
            }
        }
        queues.remove(&connection);
        None
    }
}

/// Serves the produce calls from one other shard until the mesh is closed.
pub async fn serve_produce_calls(context: Rc<Context>, calls: Receiver<ProduceCall>) {
    let slow_calls = Rc::new(SlowCalls::default());
    // Yield across calls too, because the channel may hold many small ones.
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    while let Ok(call) = calls.recv().await {
        let call = match call {
            ProduceCall::Append(call) => call,
            ProduceCall::Barrier(reached_tx) => {
                slow_calls.push_barrier(reached_tx);
                continue;
            }
        };
        let has_large_append = |(id, _): &(PartitionId, PreparedBatch)| {
            context.shard.partition(*id).is_some_and(|partition| partition.log.is_staging_large_batch())
        };
        let is_paused = |(id, _): &(PartitionId, PreparedBatch)| {
            context.shard.partition(*id).is_some_and(|partition| partition.appends_paused())
        };
        let needs_inspection = |(id, batch): &(PartitionId, PreparedBatch)| {
            batch.reserved_headers != ReservedHeaders::NONE
                && context.shard.partition(*id).is_some_and(|partition| {
                    super::reserved_headers::needs_inspection(&partition, batch)
                        || super::reserved_headers::needs_delay_check(&partition, batch)
                })
        };
        let is_short = call.weight == Weight::Light
            && call.appends.len() <= limits::INLINE_APPENDS_MAX
            && !call.appends.iter().any(needs_inspection)
            && !(context.shard.store.is_staging_large_batch() && call.appends.iter().any(has_large_append))
            && !(context.replica_manager.is_some() && call.appends.iter().any(is_paused));
        if is_short && !slow_calls.has(call.connection) {
            if let Some(staged) = stage(&context, call, &mut yield_budget).await {
                staged.respond_later();
            }
        } else {
            slow_calls.push(&context, call);
            yield_budget.step().await;
        }
    }
}

/// Stages a call's batches. Returns `None` if the results needed no wait and have been sent.
async fn stage(
    context: &Rc<Context>,
    call: AppendCall,
    yield_budget: &mut YieldBudget,
) -> Option<StagedCall> {
    let _awaited = call.is_awaited.then(reactor::boost_priority);
    CpuMeter::set_current(call.cpu_meter);
    let AppendCall { source_shard, connection, has_evicted, oversize_policy, client_key, weight, .. } = call;
    let AppendCall { appends, acks, result_tx, growth, misdirected_tx, durable_tx, .. } = call;
    let mut misdirected = Vec::new();
    let mut staged = Vec::with_capacity(appends.len());
    for (id, batch) in appends {
        yield_budget.step().await;
        let stream = ProduceStream::by_id(id, (source_shard, connection));
        let source = BatchSource { stream, has_evicted, oversize_policy, client_key, weight, acks };
        let Some(partition) = context.shard.partition(id) else {
            in_order::record_missing_partition(context, source, &batch);
            misdirected.push(staged.len());
            staged.push(None);
            continue;
        };
        let appended = in_order::append(context, &partition, &batch, source).await;
        let appended =
            appended.inspect(|appended| record_produce_metrics(context, &partition, &batch, *appended));
        if appended.as_ref().is_err_and(|error| super::forward::is_misdirected(&partition, error)) {
            misdirected.push(staged.len());
        }
        staged.push(Some((partition, appended)));
    }
    // This task also serves other clients.
    CpuMeter::set_current(None);
    drop(growth);
    if let Some(misdirected_tx) = misdirected_tx {
        let _ = misdirected_tx.send(misdirected);
    }
    if acks == Acks::None {
        let outcome = |result: StageResult| {
            let (partition, appended) = result.ok_or(AppendFailure::NOT_LEADER)?;
            appended
                .map(|append| AppendSuccess::new(&partition, append))
                .map_err(|error| AppendFailure::new(&partition, error))
        };
        // The client may have disconnected.
        let _ = result_tx.send(staged.into_iter().map(outcome).collect());
        return None;
    }
    Some(StagedCall { staged, group: scheduling_group_for(client_key), result_tx, durable_tx })
}

/// A call whose batches are staged. The senders are those of [`AppendCall`].
struct StagedCall {
    staged: Vec<StageResult>,
    group: SchedulingGroup,
    result_tx: oneshot::Sender<Vec<AppendResult>>,
    durable_tx: Option<oneshot::Sender<()>>,
}

impl StagedCall {
    fn respond_later(self) {
        reactor::spawn_in_group(self.group, Priority::Latency, "produce-wait", self.respond()).detach();
    }

    /// Sends the results once the batches are acknowledged.
    async fn respond(self) {
        let Self { staged, mut result_tx, durable_tx, .. } = self;
        let Some(durable_tx) = durable_tx else {
            return drop(result_tx.send(wait_for_results(staged).await));
        };
        if let Some((partition, Ok(last))) = staged.iter().flatten().rfind(|(_, result)| result.is_ok()) {
            // Any error is reported below.
            let _ = partition.wait_for_acks(last.with_leader_acks()).await;
        }
        // From here on nothing is charged for this task if the client disconnects, so it must be canceled
        // with the caller.
        drop(durable_tx);
        if let Either::Left((outcomes, _)) =
            select(pin!(wait_for_results(staged)), result_tx.cancellation()).await
        {
            let _ = result_tx.send(outcomes);
        }
    }
}

async fn wait_for_results(staged: Vec<StageResult>) -> Vec<AppendResult> {
    let (mut outcomes, mut checks_left) =
        (Vec::with_capacity(staged.len()), limits::LEADERSHIP_CHECKS_PER_REQUEST);
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for append in staged {
        yield_budget.step().await;
        outcomes.push(match append {
            Some((partition, Ok(appended))) => AppendSuccess::wait(&partition, appended).await,
            Some((partition, Err(error))) => {
                Err(AppendFailure::new(&partition, partition.resolve_error(error, &mut checks_left).await))
            }
            None => Err(AppendFailure::NOT_LEADER),
        });
    }
    outcomes
}
