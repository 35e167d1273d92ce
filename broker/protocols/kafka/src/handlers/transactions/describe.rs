//! Handlers for `ListTransactions` and `DescribeTransactions` (KIP-664, KIP-994, KIP-1152).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardId;
use broker_coordinator::transaction::limits::FILTERS_WITH_PATTERN_MAX;
use broker_coordinator::transaction::state::{Status, Transaction};
use broker_metadata::image::Owner;
use broker_metadata::view::{Access, Operation};
use broker_server::join::join_all;
use broker_server::transactions::coordinator_partition;
use indexmap::IndexSet;
use wire::kafka::describe_transactions::{
    self as described, DescribeTransactionsRequest, DescribeTransactionsResponse, TopicData,
};
use wire::kafka::list_transactions::{self as listed, ListTransactionsRequest, ListTransactionsResponse};
use wire::kafka::{ErrorCode, Str};

use super::{check_transactional_id, with_coordinator};
use crate::handlers::brokers::AsBroker as _;
use crate::handlers::groups::query_coordinators;
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits::FRAME_SMALL_BYTES;

/// States that Kafka defines but that no transaction here is ever in.
const UNUSED_STATES: [&str; 2] = ["Dead", "PrepareEpochFence"];

/// The filters of a `ListTransactions` request.
struct Filter {
    /// Whether each state is included, indexed by [`Status::code`].
    states: [bool; Status::ALL.len()],
    producers: BTreeSet<i64>,
    min_duration_ms: i64,
}

/// Handles a `ListTransactions` request by collecting from every shard that belongs to this broker.
pub async fn list(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: ListTransactionsRequest,
) -> Result<Response, RequestError> {
    let (jobs, client_key, mut matching) = (context.groups.jobs(), request.client_key(context), None);
    if let Some(pattern) = body.transactional_id_pattern.filter(|pattern| !pattern.is_empty()) {
        if body.state_filters.len() + body.producer_id_filters.len() > FILTERS_WITH_PATTERN_MAX
            || request.frame_bytes > FRAME_SMALL_BYTES
        {
            let error_code = ErrorCode::InvalidRequest.code();
            return respond(request, &ListTransactionsResponse { error_code, ..Default::default() });
        }
        // Matching can take seconds, so let others build their responses in the meantime.
        if !request.park(context, request.frame_bytes + request.body.heap_bytes()) {
            let error_code = ErrorCode::CoordinatorLoadInProgress.code();
            return respond(request, &ListTransactionsResponse { error_code, ..Default::default() });
        }
        matching = Some((pattern, request.wait_while_connected(jobs.acquire_list_permit(client_key)).await?));
        request.grow_for_large_response(context).await?;
    }
    let mut filter = Filter {
        states: [body.state_filters.is_empty(); _],
        producers: BTreeSet::new(),
        min_duration_ms: body.duration_filter,
    };
    let mut unknown = IndexSet::with_capacity(body.state_filters.len());
    yielding::for_each(body.state_filters, |state| {
        match Status::ALL.iter().position(|(_, name)| *name == state.as_str()) {
            Some(code) => filter.states[code] = true,
            None => unknown.extend(Some(state).filter(|state| !UNUSED_STATES.contains(&state.as_str()))),
        }
    })
    .await;
    yielding::for_each(body.producer_id_filters, |id| _ = filter.producers.insert(id)).await;
    let filter = Arc::new(filter);
    let lists = context.shards_of_broker().map(|shard| {
        let filter = Arc::clone(&filter);
        context.on_shard(shard, move |owner| async move { filter.apply(&owner).await })
    });
    let mut response = ListTransactionsResponse {
        unknown_state_filters: yielding::collect(unknown.into_iter()).await,
        ..Default::default()
    };
    for listed in join_all(lists).await {
        let listed = listed.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable));
        for entry in listed.inspect_err(|code| response.error_code = code.code()).unwrap_or_default() {
            let id = &entry.transactional_id;
            if context
                .shard
                .with_view(&request.session, |view| {
                    view.unaudited().authorize_transactional_id(id, Access::Describe)
                })
                .is_ok()
            {
                response.transaction_states.push(entry);
            }
            reactor::yield_if_needed().await;
        }
    }
    let Some((pattern, _list_permit)) = matching else {
        return respond_yielding(request, response).await;
    };
    request.permit.release_response_permit();
    let all = std::mem::take(&mut response.transaction_states);
    match request
        .wait_while_connected(Box::pin(
            jobs.filter(client_key, pattern, all, |entry| &entry.transactional_id),
        ))
        .await?
    {
        Ok(matches) => response.transaction_states = matches,
        Err(code) => response.error_code = code.code(),
    }
    request.grow_for_large_response(context).await?;
    respond_yielding(request, response).await
}

/// Handles a `DescribeTransactions` request. Duplicate IDs are described once.
pub async fn describe(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeTransactionsRequest,
) -> Result<Response, RequestError> {
    let (mut requested, mut seen) = (Vec::new(), BTreeSet::new());
    yielding::for_each(body.transactional_ids, |id| {
        if seen.insert(id.clone()) {
            requested.push((check_transactional_id(context, request, &id, Access::Describe), id));
        }
    })
    .await;
    let find = |owner, (allowed, id): (Result<(), ErrorCode>, Str)| async move {
        (find(&owner, allowed, &id).await, id)
    };
    let results = Box::pin(query_coordinators(
        context,
        requested,
        |context, (_, id)| coordinator_shard(context, id),
        find,
    ))
    .await?;
    let mut transaction_states = Vec::with_capacity(results.len());
    for (found, transactional_id) in results {
        reactor::yield_if_needed().await;
        let found = match found {
            Ok(state) => describe_transaction(context, request, state).await,
            Err(code) => described::TransactionState { error_code: code.code(), ..Default::default() },
        };
        transaction_states.push(described::TransactionState { transactional_id, ..found });
    }
    respond_yielding(request, DescribeTransactionsResponse { transaction_states, ..Default::default() }).await
}

fn coordinator_shard(context: &Context, id: &str) -> Option<ShardId> {
    let image = context.shard.image();
    if let Owner::Shard(shard) = image.owner_of(coordinator_partition(&image, id)?) {
        Some(shard)
    } else {
        None
    }
}

async fn find(
    owner: &Rc<Context>,
    allowed: Result<(), ErrorCode>,
    id: &Str,
) -> Result<Transaction, ErrorCode> {
    allowed?;
    let (transactional_id, unknown) = (id.clone(), ErrorCode::TransactionalIdNotFound);
    owner.shard.image().transactions_topic().ok_or(unknown)?;
    with_coordinator(owner, id, move |runtime| async move { runtime.describe(&transactional_id) })
        .await?
        .ok_or(unknown)
}

async fn describe_transaction(
    context: &Context,
    request: &IncomingRequest,
    state: Transaction,
) -> described::TransactionState {
    let image = context.shard.image();
    let visible = state.partitions.into_iter().filter(|(topic, _)| {
        image.view_for(&request.session).unaudited().authorize_topic(topic, Operation::Describe).is_ok()
    });
    described::TransactionState {
        transaction_state: status_name(state.status),
        transaction_timeout_ms: state.timeout_ms,
        transaction_start_time_ms: state.start_ms,
        producer_id: state.writer.id,
        producer_epoch: state.writer.epoch,
        topics: yielding::collect(
            visible.map(|(topic, indexes)| TopicData { topic, partitions: indexes.into_iter().collect() }),
        )
        .await,
        ..Default::default()
    }
}

impl Filter {
    async fn apply(&self, owner: &Context) -> Result<Vec<listed::TransactionState>, ErrorCode> {
        let (mut matches, now_ms) = (Vec::new(), owner.shard.store.age_clock().stamp().0);
        let mut visit = |id: &Str, state: &Transaction| {
            if self.states[state.status.code()]
                && (self.producers.is_empty() || self.producers.contains(&state.writer.id))
                && (self.min_duration_ms < 0 || now_ms.saturating_sub(state.start_ms) > self.min_duration_ms)
            {
                matches.push(listed::TransactionState {
                    transactional_id: id.clone(),
                    producer_id: state.writer.id,
                    transaction_state: status_name(state.status),
                });
            }
        };
        // The coordinator of an unreplicated partition outlives its disk, but no other request reaches it.
        if owner.is_disk_offline() {
            return Ok(Vec::new());
        }
        for runtime in owner.transactions.leaders.all() {
            runtime.list(&mut visit).await.map_err(|_| ErrorCode::CoordinatorLoadInProgress)?;
        }
        Ok(matches)
    }
}

fn status_name(status: Status) -> Str {
    Str::from_static(Status::ALL[status.code()].1)
}
