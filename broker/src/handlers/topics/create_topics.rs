//! `CreateTopics`. Answered when every shard has taken the new image, so a client that gets the answer can produce.

use std::rc::Rc;

use wire::kafka::Str;
use wire::kafka::create_topics::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
};

use crate::control::command::{self, Mode};
use crate::control::commands::create_topic::{Assignment, CreateTopic, CreatedTopic};
use crate::handlers::response::{Response, answer, answer_long};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::describe;
use crate::metadata::view::Operation;

/// Answers a `CreateTopics` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: CreateTopicsRequest,
) -> Result<Response, Refusal> {
    let mode = if body.validate_only { Mode::ValidateOnly } else { Mode::Apply };
    let names: Vec<Str> = paced::collect(body.topics.iter().map(|topic| topic.name.clone())).await;
    let mut wanted = Vec::with_capacity(names.len());
    for topic in body.topics {
        wanted.push(new_topic(topic));
        reactor::give_way().await;
    }
    let outcomes = request.control(context).propose(wanted, mode).await.map_err(|_| Refusal::Stopping)?;
    // Each is told with all of its settings.
    let is_long = names.len() > limits::TOPICS_MADE_SHORT;
    let _long = if is_long { request.long_turn(context, names.len()).await? } else { None };
    let mut topics = Vec::with_capacity(names.len());
    for (name, outcome) in names.into_iter().zip(outcomes) {
        topics.push(match outcome {
            Ok(created) => made(context, request, created),
            Err(refusal) => refused(name, refusal),
        });
        // Else in one go: of a crowd thousands would be half made at a time, and charged to nothing.
        if is_long {
            reactor::give_way().await;
        }
    }
    let answered = CreateTopicsResponse { topics, ..Default::default() };
    if is_long { answer_long(context, request, answered).await } else { answer(request, &answered) }
}

fn new_topic(topic: CreatableTopic) -> CreateTopic {
    let assignment = |assigned: wire::kafka::create_topics::CreatableReplicaAssignment| Assignment {
        partition: assigned.partition_index,
        brokers: assigned.broker_ids,
    };
    CreateTopic {
        name: topic.name.detached(),
        partitions: topic.num_partitions,
        replication_factor: topic.replication_factor,
        assignments: topic.assignments.into_iter().map(assignment).collect(),
        configs: topic.configs.into_iter().map(|config| (config.name, config.value)).collect(),
    }
}

fn made(context: &Context, request: &Incoming, created: CreatedTopic) -> CreatableTopicResult {
    let image = context.shard.image();
    if let Err(denied) =
        image.seen_by(&request.session).quietly().may(&created.name, Operation::DescribeConfigs)
    {
        return CreatableTopicResult {
            name: created.name,
            topic_id: created.id,
            topic_config_error_code: denied.code.code(),
            configs: Some(Vec::new()),
            ..Default::default()
        };
    }
    let mut entries = describe::topic(&image, &created.overrides);
    entries.sort_unstable_by_key(|entry| entry.name);
    let configs = entries.into_iter().map(|entry| CreatableTopicConfigs {
        name: Str::from_static(entry.name),
        value: entry.value.map(Str::from),
        read_only: entry.read_only,
        config_source: entry.source as i8,
        is_sensitive: entry.sensitive,
    });
    CreatableTopicResult {
        name: created.name,
        topic_id: created.id,
        num_partitions: created.partitions,
        replication_factor: created.replication_factor,
        configs: Some(configs.collect()),
        ..Default::default()
    }
}

fn refused(name: Str, refusal: command::Refusal) -> CreatableTopicResult {
    CreatableTopicResult {
        name,
        error_code: refusal.code.code(),
        error_message: Some(Str::from(refusal.message)),
        configs: Some(Vec::new()),
        ..Default::default()
    }
}
