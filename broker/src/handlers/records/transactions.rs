//! `ListTransactions` and `DescribeTransactions` (KIP-664). No transaction can begin here yet ([`missing`](crate::handlers::missing)),
//! so these are the answers of a Kafka on which none has.

use std::rc::Rc;

use indexmap::IndexSet;
use wire::kafka::describe_transactions::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, TransactionState,
};
use wire::kafka::list_transactions::{ListTransactionsRequest, ListTransactionsResponse};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::response::{Response, answer_long};
use crate::handlers::{Context, Incoming, Refusal, paced};

/// Kafka's names of the states of a transaction.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

/// Answers a `ListTransactions` request.
pub async fn list(
    context: &Rc<Context>,
    request: &Incoming,
    body: ListTransactionsRequest,
) -> Result<Response, Refusal> {
    let _long = request.long_turn(context, body.state_filters.len()).await?;
    let mut unknown = IndexSet::with_capacity(body.state_filters.len());
    let note = |state: Str| {
        if !STATES.contains(&state.as_str()) {
            unknown.insert(state);
        }
    };
    paced::each(body.state_filters, note).await;
    let unknown_state_filters = paced::collect(unknown.into_iter()).await;
    answer_long(context, request, ListTransactionsResponse { unknown_state_filters, ..Default::default() })
        .await
}

/// Answers a `DescribeTransactions` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeTransactionsRequest,
) -> Result<Response, Refusal> {
    let _long = request.long_turn(context, body.transactional_ids.len()).await?;
    let states = body.transactional_ids.into_iter().map(|transactional_id| {
        let code = if transactional_id.is_empty() {
            ErrorCode::InvalidRequest
        } else {
            ErrorCode::TransactionalIdNotFound
        };
        TransactionState { error_code: code.code(), transactional_id, ..Default::default() }
    });
    let transaction_states = paced::collect(states).await;
    answer_long(context, request, DescribeTransactionsResponse { transaction_states, ..Default::default() })
        .await
}
