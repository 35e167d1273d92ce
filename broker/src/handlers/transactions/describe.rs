//! `ListTransactions` and `DescribeTransactions` (KIP-664, KIP-994, KIP-1152).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use indexmap::IndexSet;
use wire::kafka::describe_transactions::{
    self as described, DescribeTransactionsRequest, DescribeTransactionsResponse, TopicData,
};
use wire::kafka::list_transactions::{self as listed, ListTransactionsRequest, ListTransactionsResponse};
use wire::kafka::{ErrorCode, Str};

use super::{at_home, check_id, home};
use crate::coordinator::transaction::limits::{FILTERS_BESIDE_A_PATTERN_MAX, ID_BYTES};
use crate::coordinator::transaction::state::{Status, Transaction};
use crate::handlers::groups::at_homes;
use crate::handlers::response::{Response, answer, answer_long};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::ids::ShardId;
use crate::limits::FRAME_SMALL_BYTES;
use crate::metadata::image::Owner;
use crate::metadata::view::{Access, Operation};

/// States that Kafka has a name for, and in which no transaction is ever seen.
const UNSEEN: [&str; 2] = ["Dead", "PrepareEpochFence"];

/// Which are listed.
struct Filter {
    /// By [`Status::number`].
    states: [bool; Status::ALL.len()],
    producers: BTreeSet<i64>,
    longer_ms: i64,
}

/// Answers a `ListTransactions` request: every shard lists what it coordinates, if it is not a broker of its own.
pub async fn list(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: ListTransactionsRequest,
) -> Result<Response, Refusal> {
    let (jobs, origin, mut matching) = (context.groups.jobs(), request.origin(context), None);
    if let Some(pattern) = body.transactional_id_pattern.filter(|pattern| !pattern.is_empty()) {
        if body.state_filters.len() + body.producer_id_filters.len() > FILTERS_BESIDE_A_PATTERN_MAX
            || request.frame_bytes > FRAME_SMALL_BYTES
        {
            let error_code = ErrorCode::InvalidRequest.code();
            return answer(request, &ListTransactionsResponse { error_code, ..Default::default() });
        }
        // It may take seconds, in which others make their long answers.
        request.long = None;
        let Some(parked) = request.park(context, request.frame_bytes + request.body.heap_bytes()) else {
            let error_code = ErrorCode::CoordinatorLoadInProgress.code();
            return answer(request, &ListTransactionsResponse { error_code, ..Default::default() });
        };
        matching = Some((pattern, (parked, request.in_turn(jobs.turn_to_list(origin)).await?)));
    }
    // Shards have about as many each.
    let ids = context.transactions.used_bytes() / ID_BYTES * context.shards_of_broker().count();
    let long = request.long_turn(context, ids + body.state_filters.len()).await?;
    let mut filter = Filter {
        states: [body.state_filters.is_empty(); _],
        producers: BTreeSet::new(),
        longer_ms: body.duration_filter,
    };
    let mut unknown = IndexSet::with_capacity(body.state_filters.len());
    paced::each(body.state_filters, |state| {
        match Status::ALL.iter().position(|(_, name)| *name == state.as_str()) {
            Some(number) => filter.states[number] = true,
            None => unknown.extend(Some(state).filter(|state| !UNSEEN.contains(&state.as_str()))),
        }
    })
    .await;
    paced::each(body.producer_id_filters, |id| _ = filter.producers.insert(id)).await;
    let filter = Arc::new(filter);
    let lists = context.shards_of_broker().map(|shard| {
        let filter = Arc::clone(&filter);
        context.on_shard(shard, move |owner| async move { filter.apply(&owner).await })
    });
    let mut response = ListTransactionsResponse {
        unknown_state_filters: paced::collect(unknown.into_iter()).await,
        ..Default::default()
    };
    for listed in join_all(lists).await {
        let listed = listed.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable));
        for one in listed.inspect_err(|code| response.error_code = code.code()).unwrap_or_default() {
            let id = &one.transactional_id;
            if context
                .shard
                .with_view(&request.session, |view| view.quietly().may_transact(id, Access::Describe))
                .is_ok()
            {
                response.transaction_states.push(one);
            }
            reactor::give_way().await;
        }
    }
    let Some((pattern, _turn)) = matching else { return answer_long(context, request, response).await };
    drop(long);
    let all = std::mem::take(&mut response.transaction_states);
    match request.in_turn(Box::pin(jobs.filter(origin, pattern, all, |one| &one.transactional_id))).await? {
        Ok(kept) => response.transaction_states = kept,
        Err(code) => response.error_code = code.code(),
    }
    let _long = request.long_turn(context, response.transaction_states.len()).await?;
    answer_long(context, request, response).await
}

/// Answers a `DescribeTransactions` request. An id is told once, however often it is named.
pub async fn describe(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeTransactionsRequest,
) -> Result<Response, Refusal> {
    let _long = request.long_turn(context, body.transactional_ids.len()).await?;
    let (mut asked, mut named) = (Vec::new(), BTreeSet::new());
    paced::each(body.transactional_ids, |id| {
        if named.insert(id.clone()) {
            asked.push((check_id(context, request, &id, Access::Describe), id));
        }
    })
    .await;
    let find = |owner, (allowed, id): (Result<(), ErrorCode>, Str)| async move {
        (find(&owner, allowed, &id).await, id)
    };
    let all = Box::pin(at_homes(context, asked, |context, (_, id)| shard_of(context, id), find)).await?;
    let mut transaction_states = Vec::with_capacity(all.len());
    for (found, transactional_id) in all {
        reactor::give_way().await;
        let found = match found {
            Ok(state) => tell(context, request, state).await,
            Err(code) => described::TransactionState { error_code: code.code(), ..Default::default() },
        };
        transaction_states.push(described::TransactionState { transactional_id, ..found });
    }
    answer_long(context, request, DescribeTransactionsResponse { transaction_states, ..Default::default() })
        .await
}

fn shard_of(context: &Context, id: &str) -> Option<ShardId> {
    let image = context.shard.image();
    if let Owner::Shard(shard) = image.owner_of(home(&image, id)?) { Some(shard) } else { None }
}

async fn find(
    owner: &Rc<Context>,
    allowed: Result<(), ErrorCode>,
    id: &Str,
) -> Result<Transaction, ErrorCode> {
    allowed?;
    let (own, unknown) = (id.clone(), ErrorCode::TransactionalIdNotFound);
    owner.shard.image().transactions_topic().ok_or(unknown)?;
    at_home(owner, id, move |host| async move { host.describe(&own) }).await?.ok_or(unknown)
}

async fn tell(context: &Context, request: &Incoming, state: Transaction) -> described::TransactionState {
    let image = context.shard.image();
    let seen = state.partitions.into_iter().filter(|(topic, _)| {
        image.seen_by(&request.session).quietly().may(topic, Operation::Describe).is_ok()
    });
    described::TransactionState {
        transaction_state: name_of(state.status),
        transaction_timeout_ms: state.timeout_ms,
        transaction_start_time_ms: state.began_ms,
        producer_id: state.writer.id,
        producer_epoch: state.writer.epoch,
        topics: paced::collect(
            seen.map(|(topic, all)| TopicData { topic, partitions: all.into_iter().collect() }),
        )
        .await,
        ..Default::default()
    }
}

impl Filter {
    async fn apply(&self, owner: &Context) -> Result<Vec<listed::TransactionState>, ErrorCode> {
        let (mut all, now_ms) = (Vec::new(), owner.shard.store.ages().to_date().0);
        let mut note = |id: &Str, state: &Transaction| {
            if self.states[state.status.number()]
                && (self.producers.is_empty() || self.producers.contains(&state.writer.id))
                && (self.longer_ms < 0 || now_ms.saturating_sub(state.began_ms) > self.longer_ms)
            {
                all.push(listed::TransactionState {
                    transactional_id: id.clone(),
                    producer_id: state.writer.id,
                    transaction_state: name_of(state.status),
                });
            }
        };
        for host in owner.transactions.all() {
            host.list(&mut note).await.map_err(|_| ErrorCode::CoordinatorLoadInProgress)?;
        }
        Ok(all)
    }
}

fn name_of(status: Status) -> Str {
    Str::from_static(Status::ALL[status.number()].1)
}
