//! `corelane transactions`: what coordinators know of transactional ids (KIP-664).

use serde_json::{Value, json};
use wire::kafka::ErrorCode;
use wire::kafka::describe_transactions::{DescribeTransactionsRequest, TransactionState};
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::list_transactions::ListTransactionsRequest;

use super::cluster::{Cluster, Coordinated};
use super::error::CliError;
use super::output;
use super::patience::persistently;
use super::place::now_ms;
use crate::args::groups::TransactionCommand;

const COLUMNS: [&str; 6] = ["id", "state", "open_for_ms", "timeout_ms", "producer_id", "epoch"];
const ONGOING: &str = "Ongoing";
const OPEN: [&str; 3] = [ONGOING, "PrepareCommit", "PrepareAbort"];
const IDS_A_REQUEST: usize = 200;

pub(super) fn run(command: &TransactionCommand) -> Result<(), CliError> {
    let mut cluster = Cluster::named()?;
    match command {
        TransactionCommand::List { open } => list(&mut cluster, if *open { &OPEN } else { &[] }),
        TransactionCommand::Describe { id } => output::print(&row(&describe(&mut cluster, id)?), |told| {
            output::sections([
                output::table(&json!([told]), &COLUMNS),
                output::table(&told["topics"], &["topic", "partitions"]),
            ])
        }),
        TransactionCommand::Abort { id } => abort(&mut cluster, id),
    }
}

fn list(cluster: &mut Cluster, states: &[&str]) -> Result<(), CliError> {
    let request = ListTransactionsRequest {
        state_filters: states.iter().map(|state| (*state).into()).collect(),
        ..Default::default()
    };
    let mut all = Vec::new();
    for broker in cluster.brokers()? {
        let connection = cluster.node(broker)?;
        let listed = persistently(|| {
            let answer = connection.call(&request)?;
            CliError::check(|| format!("the transactions of broker {broker}"), answer.error_code, None)
                .map(|()| answer)
        })?;
        for some in listed.transaction_states.chunks(IDS_A_REQUEST) {
            let transactional_ids = some.iter().map(|each| each.transactional_id.clone()).collect();
            all.extend(
                connection.call(&DescribeTransactionsRequest { transactional_ids })?.transaction_states,
            );
        }
    }
    all.retain(|each| each.error_code != ErrorCode::TransactionalIdNotFound.code());
    all.iter().try_for_each(check)?;
    all.sort_by(|a, b| a.transactional_id.cmp(&b.transactional_id));
    output::list(all.iter().map(row).collect(), &COLUMNS)
}

fn describe(cluster: &mut Cluster, id: &str) -> Result<TransactionState, CliError> {
    persistently(|| {
        let coordinator = cluster.coordinator(Coordinated::Transaction, id)?;
        let answer = cluster
            .node(coordinator)?
            .call(&DescribeTransactionsRequest { transactional_ids: vec![id.into()] })?;
        let state = CliError::one(answer.transaction_states)?;
        check(&state).map(|()| state)
    })
}

/// As the next producer of that id would.
fn abort(cluster: &mut Cluster, id: &str) -> Result<(), CliError> {
    let TransactionState { transaction_state: state, transaction_timeout_ms, .. } = describe(cluster, id)?;
    if *state != *ONGOING {
        return Err(CliError::Unwell(format!(
            "{id} has no transaction that can be aborted: its state is {state}"
        )));
    }
    let request = InitProducerIdRequest {
        transactional_id: Some(id.into()),
        // The bound may have been lowered since. The next producer brings its own.
        transaction_timeout_ms: transaction_timeout_ms.min(1_000),
        ..Default::default()
    };
    persistently(|| {
        let coordinator = cluster.coordinator(Coordinated::Transaction, id)?;
        CliError::check(
            || format!("aborting {id}"),
            cluster.node(coordinator)?.call(&request)?.error_code,
            None,
        )
    })?;
    output::done(&format!("the producer of {id} is fenced, and what it had not committed is aborted"))
}

fn check(state: &TransactionState) -> Result<(), CliError> {
    CliError::check(|| output::harmless(&state.transactional_id), state.error_code, None)
}

fn row(state: &TransactionState) -> Value {
    let is_open = OPEN.contains(&&*state.transaction_state);
    json!({
        "id": &*state.transactional_id,
        "state": &*state.transaction_state,
        "open_for_ms": is_open.then(|| now_ms().saturating_sub(state.transaction_start_time_ms).max(0)),
        "timeout_ms": state.transaction_timeout_ms,
        // It has more digits than many readers of JSON keep of a number.
        "producer_id": state.producer_id.to_string(),
        "epoch": state.producer_epoch,
        "topics": state.topics.iter().map(|each| json!({ "topic": &*each.topic, "partitions": each.partitions })).collect::<Value>(),
    })
}
