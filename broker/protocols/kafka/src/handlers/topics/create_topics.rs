//! `CreateTopics`. The response is sent after every shard has applied the new metadata image, so the client
//! can produce immediately.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::topic_config::Overrides;
use broker_controller::command::{self, Mode};
use broker_controller::commands::create_topic::{Assignment, CreateTopic, CreatedTopic};
use broker_metadata::describe;
use broker_metadata::view::Operation;
use wire::kafka::Str;
use wire::kafka::create_topics::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
};

use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits;

/// The first version whose response lists the settings of each topic (KIP-525).
const CONFIGS_MIN_VERSION: i16 = 5;

/// The settings that a response lists, by the overrides and the derived `min.insync.replicas` of their topics.
type DescribedConfigs = BTreeMap<(Arc<Overrides>, Option<i32>), Vec<CreatableTopicConfigs>>;

/// Handles a `CreateTopics` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: CreateTopicsRequest,
) -> Result<Response, RequestError> {
    let mode = if body.validate_only { Mode::ValidateOnly } else { Mode::Apply };
    let names: Vec<Str> = yielding::collect(body.topics.iter().map(|topic| topic.name.clone())).await;
    let mut commands = Vec::with_capacity(names.len());
    for topic in body.topics {
        commands.push(new_topic(topic));
        reactor::yield_if_needed().await;
    }
    let outcomes =
        request.control(context).propose(commands, mode).await.map_err(|_| RequestError::Stopping)?;
    // The response lists all settings of each topic, so it can be large.
    let is_large = names.len() > limits::SMALL_CREATE_TOPICS_MAX;
    if is_large {
        request.grow_for_large_response(context).await?;
    }
    let (mut topics, mut described) = (Vec::with_capacity(names.len()), DescribedConfigs::new());
    for (name, outcome) in names.into_iter().zip(outcomes) {
        topics.push(match outcome {
            Ok(created) => created_result(context, request, created, &mut described),
            Err(error) => error_result(name, error),
        });
        // A small response is built without yielding. Otherwise thousands of half-built responses could
        // coexist without being charged.
        if is_large {
            reactor::yield_if_needed().await;
        }
    }
    let response = CreateTopicsResponse { topics, ..Default::default() };
    if is_large { respond_yielding(request, response).await } else { respond(request, &response) }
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
        allows_similar_name: false,
        configs: topic.configs.into_iter().map(|config| (config.name, config.value)).collect(),
    }
}

fn created_result(
    context: &Context,
    request: &IncomingRequest,
    created: CreatedTopic,
    described: &mut DescribedConfigs,
) -> CreatableTopicResult {
    let image = context.shard.image();
    if let Err(denied) = image
        .view_for(&request.session)
        .unaudited()
        .authorize_topic(&created.name, Operation::DescribeConfigs)
    {
        return CreatableTopicResult {
            name: created.name,
            topic_id: created.id,
            topic_config_error_code: denied.code.code(),
            configs: Some(Vec::new()),
            ..Default::default()
        };
    }
    let min_isr = image.derived_min_isr(created.replication_factor as usize, &created.overrides);
    if described.len() >= limits::DESCRIBED_CONFIGS_MAX {
        described.pop_last();
    }
    let configs = described.entry((created.overrides, min_isr)).or_insert_with_key(|(overrides, _)| {
        if request.header.api_version < CONFIGS_MIN_VERSION {
            return Vec::new();
        }
        let mut entries = describe::topic(&image, overrides, min_isr);
        entries.sort_unstable_by_key(|entry| entry.name);
        let configs = entries.into_iter().map(|entry| CreatableTopicConfigs {
            name: Str::from_static(entry.name),
            value: entry.value.map(Str::from),
            read_only: entry.read_only,
            config_source: entry.source as i8,
            is_sensitive: entry.sensitive,
        });
        configs.collect()
    });
    CreatableTopicResult {
        name: created.name,
        topic_id: created.id,
        num_partitions: created.partitions,
        replication_factor: created.replication_factor,
        configs: Some(configs.clone()),
        ..Default::default()
    }
}

fn error_result(name: Str, error: command::CommandError) -> CreatableTopicResult {
    CreatableTopicResult {
        name,
        error_code: error.code.code(),
        error_message: Some(Str::from(error.message)),
        configs: Some(Vec::new()),
        ..Default::default()
    }
}
