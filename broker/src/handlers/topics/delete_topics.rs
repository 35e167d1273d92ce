//! `DeleteTopics`, by name or by id.

use std::rc::Rc;

use wire::kafka::delete_topics::{DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse};
use wire::kafka::{ErrorCode, Uuid};

use crate::control::command::Mode;
use crate::control::commands::delete_topic::DeleteTopic;
use crate::handlers::response::{Response, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};

/// Answers a `DeleteTopics` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: DeleteTopicsRequest,
) -> Result<Response, Refusal> {
    // Up to version 5 there are only names; a topic without either is refused as Kafka refuses it.
    let by_name = body.topic_names.into_iter().map(|name| (Some(name), Uuid::ZERO));
    let asked = by_name.chain(body.topics.into_iter().map(|topic| (topic.name, topic.topic_id)));
    let count = asked.size_hint().0;
    let (mut responses, mut keys) = (Vec::with_capacity(count), Vec::with_capacity(count));
    paced::each(asked, |asked| match asked {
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
        request.control(context).propose(paced::collect(keys.iter().cloned()).await, Mode::Apply).await;
    let outcomes = outcomes.map_err(|_| Refusal::Stopping)?;
    let answered = keys.into_iter().zip(outcomes).map(|(key, outcome)| match outcome {
        Ok(deleted) => {
            DeletableTopicResult { name: Some(deleted.name), topic_id: deleted.id, ..Default::default() }
        }
        Err(refusal) => {
            let (name, topic_id) = match key {
                DeleteTopic::Name(name) => (Some(name), Uuid::ZERO),
                DeleteTopic::Id(id) => (None, id),
            };
            let error_message = Some(refusal.message.into());
            DeletableTopicResult { name, topic_id, error_code: refusal.code.code(), error_message }
        }
    });
    paced::each(answered, |one| responses.push(one)).await;
    answer_paced(request, DeleteTopicsResponse { responses, ..Default::default() }).await
}
