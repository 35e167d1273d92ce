//! Builds a `Produce` response from the results of an append.
//!
//! A small request can cause many errors, so only the first few get a message. The rest carry just their code.

use broker_server::append::{AppendSuccess, PartitionError, Pending, TopicKey};
use broker_server::route::Leader;
use broker_shard::validate::record_error_message;
use reactor::YieldBudget;
use wire::kafka::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, ProduceResponse,
    TopicProduceResponse,
};
use wire::kafka::record_validation::RecordError;
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::handlers::Context;
use crate::handlers::brokers::{Broker, Brokers};
use crate::handlers::response::throttle_ms;
use crate::limits;

/// The first version whose response includes a partition's current leader.
const CURRENT_LEADER_MIN_VERSION: i16 = 10;

/// Waits for the results of `batches` and returns the response body for them.
pub(super) async fn build(
    context: &Context,
    brokers: &Brokers,
    batches: &mut Pending,
    version: i16,
) -> ProduceResponse {
    let throttle_time_ms = throttle_ms(batches.throttle());
    let topics = batches.finish().await;
    let mut responses = Vec::with_capacity(topics.len());
    let (mut node_endpoints, mut messages_left) = (Vec::new(), limits::PRODUCE_ERROR_DETAILS_MAX);
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for (topic, results) in topics {
        let mut partition_responses = Vec::with_capacity(results.len());
        for (index, result) in results {
            yield_budget.step().await;
            let leader = result.as_ref().err().and_then(|error| error.leader.as_deref());
            let current_leader = leader
                .filter(|_| version >= CURRENT_LEADER_MIN_VERSION)
                .and_then(|leader| redirect(context, brokers, leader, &mut node_endpoints))
                .unwrap_or_default();
            let response = partition_response(index, result, &mut messages_left);
            partition_responses.push(PartitionProduceResponse { current_leader, ..response });
        }
        let (name, topic_id) = match topic {
            TopicKey::Name(name) => (name, Uuid::ZERO),
            TopicKey::Id(id) => (Str::default(), id),
        };
        responses.push(TopicProduceResponse { name, topic_id, partition_responses });
        yield_budget.step().await;
    }
    ProduceResponse { responses, throttle_time_ms, node_endpoints }
}

/// Returns the redirect to `leader`, and adds its broker to `endpoints` unless it is listed (KIP-951).
fn redirect(
    context: &Context,
    brokers: &Brokers,
    leader: &Leader,
    endpoints: &mut Vec<NodeEndpoint>,
) -> Option<LeaderIdAndEpoch> {
    let Broker { id, host, port, rack } = brokers.redirect_to(&context.shard.image(), leader)?;
    if endpoints.iter().all(|endpoint| endpoint.node_id != id) {
        endpoints.push(NodeEndpoint { node_id: id, host, port, rack });
    }
    Some(LeaderIdAndEpoch { leader_id: id, leader_epoch: leader.epoch.0 })
}

/// Builds the response for one partition. `messages_left` is the number of error messages that the response
/// may still include.
fn partition_response(
    index: i32,
    result: Result<AppendSuccess, PartitionError>,
    messages_left: &mut usize,
) -> PartitionProduceResponse {
    let error = match result {
        Ok(outcome) => {
            return PartitionProduceResponse {
                index,
                error_code: ErrorCode::None.code(),
                base_offset: outcome.base_offset,
                log_append_time_ms: outcome.append_time_ms,
                log_start_offset: outcome.log_start_offset,
                ..Default::default()
            };
        }
        Err(error) => error,
    };
    let mut response = PartitionProduceResponse {
        index,
        error_code: error.code.code(),
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset: error.log_start_offset,
        ..Default::default()
    };
    if *messages_left > 0
        && let Some(message) = error.message()
    {
        *messages_left -= 1;
        response.record_errors = error.invalid_records().iter().map(record_error).collect();
        response.error_message = Some(Str::from(message));
    }
    response
}

fn record_error(error: &RecordError) -> BatchIndexAndErrorMessage {
    BatchIndexAndErrorMessage {
        batch_index: error.index as i32,
        batch_index_error_message: Some(Str::from(record_error_message(error.rule))),
    }
}
