//! `corelane transactions`: lists, describes and aborts transactions (KIP-664).

use broker_client::cluster::{Cluster, CoordinatorType};
use broker_client::error::CliError;
use broker_client::output;
use broker_client::position::now_ms;
use broker_client::retry::with_retries;
use serde_json::{Value, json};
use wire::kafka::ErrorCode;
use wire::kafka::describe_transactions::{DescribeTransactionsRequest, TransactionState};
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::list_transactions::ListTransactionsRequest;

use crate::args::groups::TransactionCommand;

const COLUMNS: [&str; 6] = ["id", "state", "open_for_ms", "timeout_ms", "producer_id", "epoch"];
const ONGOING: &str = "Ongoing";
const OPEN: [&str; 3] = [ONGOING, "PrepareCommit", "PrepareAbort"];
const IDS_PER_REQUEST: usize = 200;

pub(crate) fn run(command: &TransactionCommand) -> Result<(), CliError> {
    let mut cluster = Cluster::connect_default()?;
    match command {
        TransactionCommand::List { open } => list(&mut cluster, if *open { &OPEN } else { &[] }),
        TransactionCommand::Describe { id } => {
            output::print(&row(&describe(&mut cluster, id)?), |description| {
                output::sections([
                    output::table(&json!([description]), &COLUMNS),
                    output::table(&description["topics"], &["topic", "partitions"]),
                ])
            })
        }
        TransactionCommand::Abort { id } => abort(&mut cluster, id),
    }
}

fn list(cluster: &mut Cluster, states: &[&str]) -> Result<(), CliError> {
    let request = ListTransactionsRequest {
        state_filters: states.iter().map(|state| (*state).into()).collect(),
        ..Default::default()
    };
    let mut transactions = Vec::new();
    for broker in cluster.brokers()? {
        let connection = cluster.connection_to(broker)?;
        let listed = with_retries(|| {
            let response = connection.call(&request)?;
            CliError::check(
                || format!("cannot list the transactions of broker {broker}"),
                response.error_code,
                None,
            )
            .map(|()| response)
        })?;
        for chunk in listed.transaction_states.chunks(IDS_PER_REQUEST) {
            let transactional_ids = chunk.iter().map(|listing| listing.transactional_id.clone()).collect();
            transactions.extend(
                connection.call(&DescribeTransactionsRequest { transactional_ids })?.transaction_states,
            );
        }
    }
    transactions.retain(|transaction| transaction.error_code != ErrorCode::TransactionalIdNotFound.code());
    transactions.iter().try_for_each(check)?;
    transactions.sort_by(|a, b| a.transactional_id.cmp(&b.transactional_id));
    output::list(transactions.iter().map(row).collect(), &COLUMNS)
}

fn describe(cluster: &mut Cluster, id: &str) -> Result<TransactionState, CliError> {
    with_retries(|| {
        let coordinator = cluster.coordinator(CoordinatorType::Transaction, id)?;
        let response = cluster
            .connection_to(coordinator)?
            .call(&DescribeTransactionsRequest { transactional_ids: vec![id.into()] })?;
        let state = CliError::single_result(response.transaction_states)?;
        check(&state).map(|()| state)
    })
}

/// Aborts the open transaction by sending `InitProducerId`, as a new producer with the same transactional ID
/// would.
fn abort(cluster: &mut Cluster, id: &str) -> Result<(), CliError> {
    let TransactionState { transaction_state: state, transaction_timeout_ms, .. } = describe(cluster, id)?;
    if *state != *ONGOING {
        return Err(CliError::Failed(format!("{id} has no transaction to abort: its state is {state}")));
    }
    let request = InitProducerIdRequest {
        transactional_id: Some(id.into()),
        // `transaction.max.timeout.ms` may have been lowered in the meantime. The next producer sets its own
        // timeout anyway.
        transaction_timeout_ms: transaction_timeout_ms.min(1_000),
        ..Default::default()
    };
    with_retries(|| {
        let coordinator = cluster.coordinator(CoordinatorType::Transaction, id)?;
        CliError::check(
            || format!("cannot abort the transaction of {id}"),
            cluster.connection_to(coordinator)?.call(&request)?.error_code,
            None,
        )
    })?;
    output::print_message(&format!("aborted the transaction of {id} and fenced its producer"))
}

fn check(state: &TransactionState) -> Result<(), CliError> {
    CliError::check(|| output::sanitize(&state.transactional_id), state.error_code, None)
}

fn row(state: &TransactionState) -> Value {
    let is_open = OPEN.contains(&&*state.transaction_state);
    json!({
        "id": &*state.transactional_id,
        "state": &*state.transaction_state,
        "open_for_ms": is_open.then(|| now_ms().saturating_sub(state.transaction_start_time_ms).max(0)),
        "timeout_ms": state.transaction_timeout_ms,
        // Use a string, because many JSON parsers lose precision on 64-bit integers.
        "producer_id": state.producer_id.to_string(),
        "epoch": state.producer_epoch,
        "topics": state.topics.iter().map(|topic| json!({ "topic": &*topic.topic, "partitions": topic.partitions })).collect::<Value>(),
    })
}
