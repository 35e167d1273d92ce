//! `CreatePartitions`: adds partitions to topics (KIP-195).

use std::rc::Rc;

use wire::kafka::Str;
use wire::kafka::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult,
};

use crate::control::command::Mode;
use crate::control::commands::create_partitions::CreatePartitions;
use crate::handlers::response::{Response, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};

/// Answers a `CreatePartitions` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: CreatePartitionsRequest,
) -> Result<Response, Refusal> {
    let mode = if body.validate_only { Mode::ValidateOnly } else { Mode::Apply };
    let names: Vec<Str> = paced::collect(body.topics.iter().map(|topic| topic.name.clone())).await;
    let wanted = body.topics.into_iter().map(|topic| CreatePartitions {
        topic: topic.name,
        count: topic.count,
        assignments: topic.assignments.map(|all| all.into_iter().map(|each| each.broker_ids).collect()),
    });
    let outcomes = request.control(context).propose(paced::collect(wanted).await, mode).await;
    let outcomes = outcomes.map_err(|_| Refusal::Stopping)?;
    let results = names.into_iter().zip(outcomes).map(|(name, outcome)| {
        let (error_code, error_message) = match outcome {
            Ok(()) => (0, None),
            Err(refusal) => (refusal.code.code(), Some(Str::from(refusal.message))),
        };
        CreatePartitionsTopicResult { name, error_code, error_message }
    });
    let results = paced::collect(results).await;
    answer_paced(request, CreatePartitionsResponse { results, ..Default::default() }).await
}
