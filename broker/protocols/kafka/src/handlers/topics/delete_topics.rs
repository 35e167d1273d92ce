//! `DeleteTopics`: deletes topics by name or by ID.

use std::rc::Rc;

use broker_controller::command::Mode;
use broker_controller::commands::delete_topic::DeleteTopic;
use wire::kafka::delete_topics::{DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse};
use wire::kafka::{ErrorCode, Uuid};

use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Handles a `DeleteTopics` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DeleteTopicsRequest,
) -> Result<Response, RequestError> {
    // Versions up to 5 have only names. As in Kafka, an entry must have either a name or an ID.
    let by_name = body.topic_names.into_iter().map(|name| (Some(name), Uuid::ZERO));
    let requested = by_name.chain(body.topics.into_iter().map(|topic| (topic.name, topic.topic_id)));
    let count = requested.size_hint().0;
    let (mut responses, mut keys) = (Vec::with_capacity(count), Vec::with_capacity(count));
    yielding::for_each(requested, |requested| match requested {
        (Some(name), Uuid::ZERO) => keys.push(DeleteTopic::Name(name)),
        (None, id) if !id.is_zero() => keys.push(DeleteTopic::Id(id)),
        (name, topic_id) => responses.push(DeletableTopicResult {
            name,
            topic_id,
            error_code: ErrorCode::InvalidRequest.code(),
            error_message: Some("Neither topic name nor id were specified.".into()),
        }),
    })
    .await;
    let outcomes =
        request.control(context).propose(yielding::collect(keys.iter().cloned()).await, Mode::Apply).await;
    let outcomes = outcomes.map_err(|_| RequestError::Stopping)?;
    let results = keys.into_iter().zip(outcomes).map(|(key, outcome)| match outcome {
        Ok(deleted) => {
            DeletableTopicResult { name: Some(deleted.name), topic_id: deleted.id, ..Default::default() }
        }
        Err(error) => {
            let (name, topic_id) = match key {
                DeleteTopic::Name(name) => (Some(name), Uuid::ZERO),
                DeleteTopic::Id(id) => (None, id),
            };
            let error_message = Some(error.message.into());
            DeletableTopicResult { name, topic_id, error_code: error.code.code(), error_message }
        }
    });
    yielding::for_each(results, |result| responses.push(result)).await;
    respond_yielding(request, DeleteTopicsResponse { responses, ..Default::default() }).await
}
