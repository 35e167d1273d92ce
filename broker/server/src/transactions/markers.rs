//! Transaction markers.
//!
//! The coordinator sends markers for each prepared transaction and retries until all are committed. Partition
//! leaders write the markers that they receive.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_config::ids::ShardAddress;
use broker_coordinator::transaction::limits::{
    COMPLETING_TRANSACTIONS_MAX, COMPLETING_WIDE_TRANSACTIONS_MAX, CONCURRENT_MARKERS_MAX,
    LEADER_CHECK_INTERVAL, MARKER_FOLLOWUP_TIMEOUT, MARKER_RETRY_BACKOFF, MARKER_TIMEOUT,
    STUCK_MARKER_LOG_INTERVAL, WIDE_TRANSACTION_PARTITIONS,
};
use broker_coordinator::transaction::runtimes::PreparedTransaction;
use broker_metadata::image::MetadataImage;
use broker_metadata::session::Session;
use broker_metadata::view::{Operation, PartitionAccess, TopicRef};
use broker_shard::PartitionId;
use broker_shard::shard::Shard;
use broker_shard::transactions::{Marker, MarkerRequest, MarkerResult, ObservedTxnState};
use futures_util::future::join_all;
use reactor::Priority;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use reactor::resource::{FairPermit, FairSemaphore};
use storage::Purpose;
use tracing::warn;
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::context::Context;
use crate::{rpc, yielding};

const NOT_LEADER: MarkerResult = MarkerResult::Failed(ErrorCode::NotLeaderOrFollower.code());
const TIMED_OUT: MarkerResult = MarkerResult::Failed(ErrorCode::RequestTimedOut.code());

/// A partition whose marker is not known to be committed.
struct PendingMarker {
    topic: Str,
    index: i32,
    /// The result of the last attempt.
    last_result: MarkerResult,
    confirmed: Option<ObservedTxnState>,
}

/// Limits the transactions that have markers in flight.
///
/// A slow follower can hold a permit for a long time, so one address gets at most half of them.
struct MarkerLimiter {
    total: Rc<FairSemaphore>,
    /// The permits of each address. The map is bounded by the number of address buckets in an [`ClientKey`].
    by_address: RefCell<BTreeMap<usize, Rc<FairSemaphore>>>,
}

/// Limiters indexed by whether the transaction is wide, and then by whether its last attempt timed out.
type MarkerLimiters = [[MarkerLimiter; 2]; 2];

impl MarkerLimiter {
    fn new(permits: usize) -> Self {
        Self { total: FairSemaphore::new(permits), by_address: RefCell::default() }
    }

    async fn acquire(&self, client_key: ClientKey) -> [FairPermit; 2] {
        let parts = if is_injected(InjectedBug::MarkerPermitsUnfair) { 1 } else { 2 };
        let half = || FairSemaphore::new(self.total.total() / parts);
        let per_address =
            Rc::clone(self.by_address.borrow_mut().entry(client_key.client_buckets().1).or_insert_with(half));
        [per_address.acquire_many(client_key, 1).await, self.total.acquire_many(client_key, 1).await]
    }
}

/// Sends the markers of prepared transactions for the lifetime of the shard.
pub async fn run_marker_sender(context: Rc<Context>) {
    let limiters = Rc::new(
        [COMPLETING_TRANSACTIONS_MAX, COMPLETING_WIDE_TRANSACTIONS_MAX]
            .map(|permits| [permits, permits / 2].map(MarkerLimiter::new)),
    );
    while let Ok(prepared) = context.transactions.prepared.recv().await {
        reactor::spawn(
            Priority::Latency,
            "markers",
            complete_transaction(Rc::clone(&context), prepared, Rc::clone(&limiters)),
        )
        .detach();
        reactor::yield_if_needed().await;
    }
}

/// Writes a marker to partitions that this shard leads. The writes run concurrently, so that they share
/// commits.
pub async fn write(
    owner: &Context,
    MarkerRequest { marker, partitions }: MarkerRequest,
) -> Vec<MarkerResult> {
    let offsets_topic_id = owner.shard.image().offsets_topic().map(|topic| topic.id);
    let mark = |&(topic, index, confirmed)| async move {
        Some(if Some(Uuid(topic)) == offsets_topic_id {
            Box::pin(owner.groups.get(index)?.write_marker(marker, confirmed)).await
        } else {
            let partition =
                owner.shard.partition_after_move(PartitionId { topic: Uuid(topic), index }).await?;
            partition.write_marker(&marker, confirmed, Purpose::Data).await
        })
    };
    let (mut outcomes, mut timeout) =
        (Vec::with_capacity(partitions.len()), owner.shard.disk_timeout(MARKER_TIMEOUT));
    for chunk in partitions.chunks(CONCURRENT_MARKERS_MAX) {
        let results = join_all(chunk.iter().map(|target| reactor::timeout(timeout, mark(target)))).await;
        if results.iter().any(Result::is_err) {
            timeout = MARKER_FOLLOWUP_TIMEOUT;
        }
        outcomes.extend(
            results.into_iter().map(|marked| marked.map_or(TIMED_OUT, |marked| marked.unwrap_or(NOT_LEADER))),
        );
        reactor::yield_if_needed().await;
    }
    outcomes
}

/// Sends one transaction's markers until all are committed, and then completes the transaction.
async fn complete_transaction(
    context: Rc<Context>,
    (runtime, id): PreparedTransaction,
    limiters: Rc<MarkerLimiters>,
) {
    let Some((marker, partitions)) = runtime.marker(&id).await else { return };
    let all = partitions.into_iter().flat_map(|(topic, indexes)| {
        indexes.into_iter().map(move |index| PendingMarker {
            topic: topic.clone(),
            index,
            last_result: NOT_LEADER,
            confirmed: None,
        })
    });
    let (mut remaining, mut backoff, mut last_logged) =
        (yielding::collect(all).await, MARKER_RETRY_BACKOFF.0, reactor::now());
    while !runtime.is_stopped() {
        let is_late = remaining.iter().any(|pending| pending.last_result == TIMED_OUT);
        let limiter =
            &limiters[usize::from(remaining.len() > WIDE_TRANSACTION_PARTITIONS)][usize::from(is_late)];
        let permits = limiter.acquire(runtime.client_key_of(&id)).await;
        remaining = Box::pin(send(&context, marker, remaining)).await;
        if (remaining.is_empty() || is_injected(InjectedBug::CompleteBeforeMarkers))
            && Box::pin(runtime.complete(&id)).await.is_ok()
        {
            let metrics = &context.shard.metrics;
            return if marker.is_commit {
                &metrics.transactions_committed
            } else {
                &metrics.transactions_aborted
            }
            .add(1);
        }
        drop(permits);
        // Only this task lets the next transaction begin. If this node is still the coordinator, what the
        // leader saw cannot belong to a later transaction.
        if remaining.iter().any(|pending| pending.seen().is_some())
            && runtime.confirm_leadership().await.is_ok()
        {
            yielding::for_each(&mut remaining, |pending| pending.confirmed = pending.seen()).await;
        }
        if let Some(first) = remaining.first().filter(|_| {
            last_logged.elapsed() >= STUCK_MARKER_LOG_INTERVAL && context.shard.log_limiter.allows()
        }) {
            last_logged = reactor::now();
            let partition = format!("{}-{}", first.topic, first.index);
            warn!(transactional_id = ?id.as_str(), partition, partitions = remaining.len(), last_result = ?first.last_result, "cannot complete transaction: failed to write its marker");
        }
        reactor::sleep(backoff).await;
        backoff = (2 * backoff).min(MARKER_RETRY_BACKOFF.1);
    }
}

/// Makes one call to each leader and returns the partitions that still need the marker.
async fn send(context: &Rc<Context>, marker: Marker, markers: Vec<PendingMarker>) -> Vec<PendingMarker> {
    let (image, mut by_leader, mut remaining) =
        (context.shard.image(), BTreeMap::<_, Vec<_>>::new(), Vec::new());
    let knows_all_topics =
        context.replica_manager.as_ref().is_none_or(|replica_manager| replica_manager.is_metadata_current());
    yielding::for_each(markers, |pending| match pending.locate(&context.shard, &image) {
        Some((topic, Some(leader))) => by_leader.entry(leader).or_default().push((topic, pending)),
        None if knows_all_topics => {}
        _ => remaining.push(pending),
    })
    .await;
    drop(image);
    remaining.extend(
        join_all(by_leader.into_iter().map(|(leader, chunk)| send_to(context, leader, marker, chunk)))
            .await
            .into_iter()
            .flatten(),
    );
    remaining
}

async fn send_to(
    context: &Rc<Context>,
    leader: ShardAddress,
    marker: Marker,
    markers: Vec<(Uuid, PendingMarker)>,
) -> Vec<PendingMarker> {
    let partitions =
        markers.iter().map(|(topic, pending)| (topic.0, pending.index, pending.confirmed)).collect();
    // A partitioned or paused leader never responds, so also watch for a leader change.
    let replaced = async {
        let mut leads_all = true;
        while leads_all {
            reactor::sleep(LEADER_CHECK_INTERVAL).await;
            let image = context.shard.image();
            yielding::for_each(&markers, |(topic, pending)| {
                leads_all &= pending.locate(&context.shard, &image) == Some((*topic, Some(leader)));
            })
            .await;
        }
    };
    let request = MarkerRequest { marker, partitions };
    let outcomes = rpc::call_until(context, leader, request, replaced).await.unwrap_or_default();
    let results = markers.into_iter().zip(outcomes.into_iter().chain(std::iter::repeat(NOT_LEADER)));
    // If a later epoch has already written to the partition, this epoch has no open transaction there.
    let done = [MarkerResult::Committed, MarkerResult::Failed(ErrorCode::InvalidProducerEpoch.code())];
    results
        .filter(|(_, result)| !done.contains(result))
        .map(|((_, pending), last_result)| PendingMarker { last_result, ..pending })
        .collect()
}

impl PendingMarker {
    /// Returns the topic ID and the current leader, or `None` if the partition has been deleted.
    fn locate(&self, shard: &Shard, image: &MetadataImage) -> Option<(Uuid, Option<ShardAddress>)> {
        let (lookup, session) = (
            PartitionAccess {
                topic: TopicRef::Name(&self.topic),
                index: self.index,
                operation: Operation::Describe,
            },
            Session::INTERNAL,
        );
        image
            .view_for(&session)
            .find_partition(lookup)
            .ok()
            .map(|(topic, partition)| (topic.id, shard.leader_address(image, partition)))
    }

    fn seen(&self) -> Option<ObservedTxnState> {
        if let MarkerResult::NeedsConfirmation(seen) = self.last_result { Some(seen) } else { None }
    }
}
