//! Creates topics with the settings that RocketMQ's features need. An existing topic is never reconfigured.
//!
//! All functions take wire names.

use std::sync::Arc;

use broker_config::topic_config::{DURABILITY, MESSAGE_TYPE, ROCKETMQ_GROUP};
use broker_controller::ControlClient;
use broker_controller::command::{Command, CommandError, Mode};
use broker_controller::commands::create_topic::CreateTopic;
use broker_controller::commands::ensure_topic::{CreateForClient, CreateOnFirstUse};
use broker_controller::mutation_quota::{Enforcement, MutationQuota};
use broker_metadata::access::audit;
use broker_metadata::client_quotas::Quota;
use broker_metadata::image::Topic;
use broker_metadata::session::{Principal, Session};
use broker_metadata::topic_name;
use broker_metadata::view::{Access, Operation};
use broker_server::throttle;
use wire::kafka::{ErrorCode, Str};
use wire_rocketmq::limits::BODY_BYTES_MAX;
use wire_rocketmq::names;
use wire_rocketmq::response_code::{NO_PERMISSION, TOPIC_NOT_EXIST};

use crate::access;
use crate::client::Client;
use crate::limits::{
    AUTO_CREATED_QUEUES_MAX, CLUSTER_TOPIC_QUEUES, NEW_TOPIC_MESSAGE_BYTES_MAX, RETRY_TIMEOUT,
};
use crate::outcome::{Failure, Outcome};

/// The topic whose route clients use to send to a topic that does not exist yet.
pub(crate) const AUTO_CREATE_TOPIC: &str = "TBW102";
/// The topic to which clients send their message traces.
const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";

/// Returns the number of queues of a *system topic*, which has a route before its first send creates it.
///
/// RocketMQ has these topics from the start. Tools and its proxy use their routes to find the brokers.
pub(crate) fn system_queue_count(client: &Client, name: &str) -> Option<i32> {
    let config = &client.context().config.rocketmq;
    if name == config.cluster_name {
        Some(CLUSTER_TOPIC_QUEUES)
    } else {
        (name == config.broker_name || name == TRACE_TOPIC).then_some(1)
    }
}

/// Returns a topic to which the client may write. Creates it if it is missing, provided that it is a system topic, it
/// belongs to a consumer group, or `auto.create.topics.enable` is set. A proxy does not check whether its client may create
/// topics.
pub(crate) async fn ensure_topic(client: &Client, name: &str, queues: i32) -> Outcome<Arc<Topic>> {
    let is_automatic =
        || client.context().config.log.auto_create_topics || system_queue_count(client, name).is_some();
    match access::topic(client, name, Operation::Write) {
        Err(Failure { code: TOPIC_NOT_EXIST, .. })
            if (is_automatic() && !client.is_proxy()) || group_of(name).is_some() => {}
        found => return found,
    }
    let queues = system_queue_count(client, name).unwrap_or(queues.clamp(1, AUTO_CREATED_QUEUES_MAX));
    let creating = create_topic(client, name, queues, None, system_queue_count(client, name).is_none());
    // Boxed to keep the future of every connection small.
    let created = Box::pin(reactor::timeout(RETRY_TIMEOUT, creating)).await;
    created.map_err(|_| Failure::system(format!("topic {name} is still being created")))??;
    access::topic(client, name, Operation::Write)
}

/// Creates a topic unless it exists. This needs `Create` on the topic, or `Read` on the group of a retry or dead-letter
/// topic, which always gets one queue. For the trace topic with its single queue, `Write` is enough.
/// Other topics get only a share of the partition limit if `is_first_use`.
pub(crate) async fn create_topic(
    client: &Client,
    name: &str,
    queues: i32,
    message_type: Option<&str>,
    is_first_use: bool,
) -> Outcome<()> {
    if name == AUTO_CREATE_TOPIC || topic_name::is_internal(name) {
        return Err(Failure::new(NO_PERMISSION, format!("the topic name {name} is reserved")));
    }
    let stored = names::stored_topic(name)?;
    let setting = |name: &'static str, value: &str| (Str::from_static(name), Some(Str::from(value)));
    let mut topic = CreateTopic {
        name: Str::from(&*stored),
        partitions: queues,
        replication_factor: -1,
        assignments: Vec::new(),
        allows_similar_name: true,
        // The broker's default may be compaction, which excludes delays.
        configs: vec![
            setting("cleanup.policy", "delete"),
            setting("delay.enable", "true"),
            setting("index.keys", "true"),
        ],
    };
    topic.configs.extend(message_type.map(|value| setting(MESSAGE_TYPE, value)));
    let created = if let Some(group) = group_of(name) {
        let group = access::group(client, group, Access::Read)?;
        if !client.context().shard.image().namespaces().have_same_owner(&group, &stored) {
            let reason =
                format!("topic {stored} would be in another namespace than group {group}; rename the group");
            return Err(Failure::new(NO_PERMISSION, reason));
        }
        topic.partitions = 1;
        // The topic takes repeated copies of messages from any source.
        topic.configs.extend([
            setting(ROCKETMQ_GROUP, &group),
            setting("max.message.bytes", &BODY_BYTES_MAX.to_string()),
            setting("dedup.window.ms", "0"),
            setting(DURABILITY, "fsync"),
        ]);
        let session = client.session();
        let command = CreateForClient(topic, session.clone());
        let created = propose_with(&control(client, &Session::INTERNAL), command).await;
        if created.is_ok() && session.principal != Principal::Anonymous {
            audit::log_change(&session, &format!("created topic {stored}"));
        }
        created
    } else {
        topic.configs.push(setting("max.message.bytes", &NEW_TOPIC_MESSAGE_BYTES_MAX.to_string()));
        if name == TRACE_TOPIC && queues == 1 && message_type.is_none() {
            access::topic_name(client, name, Operation::Write)?;
            propose_with(&control(client, &Session::INTERNAL), topic).await
        } else if is_first_use {
            propose(client, CreateOnFirstUse(topic)).await
        } else {
            propose(client, topic).await
        }
    };
    match created {
        Err(error) if error.code != ErrorCode::TopicAlreadyExists => Err(Failure::new(
            Failure::from(error.code).code,
            format!("cannot create topic {stored}: {error}"),
        )),
        _ => Ok(()),
    }
}

/// Applies a command with the client's permissions and its `controller_mutation_rate` quota.
pub(crate) async fn propose<C: Command>(client: &Client, command: C) -> Result<C::Response, CommandError> {
    propose_with(&control(client, &client.session()), command).await
}

/// Returns a control client that has the permissions of `authority` and the quota of `client`.
fn control(client: &Client, authority: &Session) -> ControlClient {
    let (context, session) = (client.context(), client.session());
    let limit = throttle::client_quota(context, Quota::ControllerMutationRate, &client.caller(&session));
    let quota = limit.map(|limit| Arc::new(MutationQuota::new(&limit, Enforcement::Strict)));
    context.control.on_behalf_of(client.key(), authority).with_mutation_quota(quota)
}

async fn propose_with<C: Command>(control: &ControlClient, command: C) -> Result<C::Response, CommandError> {
    let outcome = control.propose(vec![command], Mode::Apply).await?.pop();
    outcome.unwrap_or_else(|| {
        Err(CommandError::new(ErrorCode::UnknownServerError, "The command has no result."))
    })
}

/// Returns the group to which a retry or dead-letter topic belongs.
fn group_of(topic: &str) -> Option<&str> {
    names::retry_group(topic).or_else(|| names::dead_letter_group(topic))
}
