//! `CreatePartitions` (KIP-195): adds partitions to topics.

use std::rc::Rc;

use broker_controller::command::Mode;
use broker_controller::commands::create_partitions::CreatePartitions;
use wire::kafka::Str;
use wire::kafka::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult,
};

use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Handles a `CreatePartitions` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: CreatePartitionsRequest,
) -> Result<Response, RequestError> {
    let mode = if body.validate_only { Mode::ValidateOnly } else { Mode::Apply };
    let names: Vec<Str> = yielding::collect(body.topics.iter().map(|topic| topic.name.clone())).await;
    let commands = body.topics.into_iter().map(|topic| CreatePartitions {
        topic: topic.name,
        count: topic.count,
        assignments: topic
            .assignments
            .map(|assignments| assignments.into_iter().map(|assignment| assignment.broker_ids).collect()),
    });
    let outcomes = request.control(context).propose(yielding::collect(commands).await, mode).await;
    let outcomes = outcomes.map_err(|_| RequestError::Stopping)?;
    let results = names.into_iter().zip(outcomes).map(|(name, outcome)| {
        let (error_code, error_message) = match outcome {
            Ok(()) => (0, None),
            Err(error) => (error.code.code(), Some(Str::from(error.message))),
        };
        CreatePartitionsTopicResult { name, error_code, error_message }
    });
    let results = yielding::collect(results).await;
    respond_yielding(request, CreatePartitionsResponse { results, ..Default::default() }).await
}
