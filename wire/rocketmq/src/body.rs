//! The JSON bodies of the requests and responses with which consumers coordinate. All names are wire names.
//!
//! Decoding ignores unknown members and, like RocketMQ, the case of keys.
//! It fails if the JSON is malformed, exceeds [`JSON_BODY_BYTES_MAX`] or lacks a name.

use std::fmt;

use bytes::Bytes;

use crate::cursor::lossy;
use crate::error::DecodeError;
use crate::json::{Parser, put_string};
use crate::limits::JSON_BODY_BYTES_MAX;

type Result<T> = std::result::Result<T, DecodeError>;

/// The body of a heartbeat, which lists all producers and consumers of a client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The ID under which the client is a member of its groups.
    pub client_id: String,
    /// The groups of its producers.
    pub producer_groups: Vec<String>,
    /// One consumer for each of its consumer groups.
    pub consumers: Vec<Consumer>,
}

/// A consumer in a [`Heartbeat`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Consumer {
    /// The consumer group.
    pub group: String,
    /// Whether it is a push consumer, as opposed to a pull or lite pull consumer.
    pub is_push: bool,
    /// Whether it reads every queue and stores its own offsets.
    pub is_broadcast: bool,
    /// Whether it starts from a time in queues without a committed offset.
    pub starts_from_time: bool,
    /// One subscription for each topic.
    pub subscriptions: Vec<Subscription>,
}

/// A consumer's filter for one topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subscription {
    /// The topic.
    pub topic: String,
    /// The filter. A tag expression that is empty or `*` matches all messages.
    pub expression: String,
    /// Whether the filter is SQL92, as opposed to a tag expression.
    pub is_sql: bool,
    /// A number that grows with each change. Pulls carry it as `subVersion`.
    pub version: i64,
}

/// The body of a request to lock or unlock queues.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockRequest {
    /// The consumer group.
    pub group: String,
    /// The member that holds or wants the locks.
    pub client_id: String,
    /// The queues.
    pub queues: Vec<MessageQueue>,
}

/// The body of a request for the queues of one consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AssignmentQuery {
    /// The consumer group.
    pub group: String,
    /// The member that asks.
    pub client_id: String,
    /// The topic.
    pub topic: String,
    /// The name of the allocation strategy.
    pub strategy: String,
    /// Whether the member reads every queue.
    pub is_broadcast: bool,
}

/// A client's name for a partition. It displays as a JSON object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MessageQueue {
    /// The topic.
    pub topic: String,
    /// The broker name from the topic's route.
    pub broker_name: String,
    /// The partition's index.
    pub queue_id: i32,
}

impl Heartbeat {
    /// Decodes the body of `HEART_BEAT`.
    pub fn decode(body: &[u8]) -> Result<Self> {
        let mut heartbeat = Self::default();
        read_body(body, |parser, key| {
            match key.to_ascii_lowercase().as_str() {
                "clientid" => heartbeat.client_id = text(parser)?,
                "producerdataset" => heartbeat.producer_groups = parser.array(producer_group)?,
                "consumerdataset" => heartbeat.consumers = parser.array(Consumer::read)?,
                _ => parser.skip()?,
            }
            Ok(())
        })?;
        heartbeat.producer_groups.retain(|group| !group.is_empty());
        require("clientID", &heartbeat.client_id)?;
        Ok(heartbeat)
    }
}

impl Consumer {
    fn read(parser: &mut Parser<'_>) -> Result<Self> {
        let mut consumer = Self::default();
        parser.object(|parser, key| {
            match key.to_ascii_lowercase().as_str() {
                "groupname" => consumer.group = text(parser)?,
                "consumetype" => consumer.is_push = is_variant(parser, "CONSUME_PASSIVELY", "1")?,
                "messagemodel" => consumer.is_broadcast = is_variant(parser, "BROADCASTING", "0")?,
                "consumefromwhere" => {
                    consumer.starts_from_time = is_variant(parser, "CONSUME_FROM_TIMESTAMP", "5")?;
                }
                "subscriptiondataset" => consumer.subscriptions = parser.array(Subscription::read)?,
                _ => parser.skip()?,
            }
            Ok(())
        })?;
        require("groupName", &consumer.group)?;
        Ok(consumer)
    }
}

impl Subscription {
    /// Decodes the subscription in the body of `CHECK_CLIENT_CONFIG`.
    pub fn decode_check(body: &[u8]) -> Result<Self> {
        let mut subscription = None;
        read_body(body, |parser, key| match key.to_ascii_lowercase().as_str() {
            "subscriptiondata" => Self::read(parser).map(|read| subscription = Some(read)),
            _ => parser.skip(),
        })?;
        subscription.ok_or(DecodeError::Missing("subscriptionData"))
    }

    fn read(parser: &mut Parser<'_>) -> Result<Self> {
        let mut subscription = Self::default();
        parser.object(|parser, key| {
            match key.to_ascii_lowercase().as_str() {
                "topic" => subscription.topic = text(parser)?,
                "substring" => subscription.expression = text(parser)?,
                "expressiontype" => subscription.is_sql = parser.scalar()? == Some("SQL92"),
                "subversion" => subscription.version = parser.number("subVersion")?,
                _ => parser.skip()?,
            }
            Ok(())
        })?;
        require("topic", &subscription.topic)?;
        Ok(subscription)
    }
}

impl LockRequest {
    /// Decodes the body of `LOCK_BATCH_MQ` or `UNLOCK_BATCH_MQ`.
    pub fn decode(body: &[u8]) -> Result<Self> {
        let mut request = Self::default();
        read_body(body, |parser, key| {
            match key.to_ascii_lowercase().as_str() {
                "consumergroup" => request.group = text(parser)?,
                "clientid" => request.client_id = text(parser)?,
                "mqset" => request.queues = parser.array(MessageQueue::read)?,
                _ => parser.skip()?,
            }
            Ok(())
        })?;
        require("consumerGroup", &request.group)?;
        require("clientId", &request.client_id)?;
        Ok(request)
    }
}

impl AssignmentQuery {
    /// Decodes the body of `QUERY_ASSIGNMENT`.
    pub fn decode(body: &[u8]) -> Result<Self> {
        let mut query = Self::default();
        read_body(body, |parser, key| {
            match key.to_ascii_lowercase().as_str() {
                "consumergroup" => query.group = text(parser)?,
                "clientid" => query.client_id = text(parser)?,
                "topic" => query.topic = text(parser)?,
                "strategyname" => query.strategy = text(parser)?,
                "messagemodel" => query.is_broadcast = is_variant(parser, "BROADCASTING", "0")?,
                _ => parser.skip()?,
            }
            Ok(())
        })?;
        require("consumerGroup", &query.group)?;
        require("topic", &query.topic)?;
        Ok(query)
    }
}

impl MessageQueue {
    fn read(parser: &mut Parser<'_>) -> Result<Self> {
        let mut queue = Self::default();
        parser.object(|parser, key| {
            match key.to_ascii_lowercase().as_str() {
                "topic" => queue.topic = text(parser)?,
                "brokername" => queue.broker_name = text(parser)?,
                "queueid" => queue.queue_id = parser.number("queueId")?,
                _ => parser.skip()?,
            }
            Ok(())
        })?;
        require("topic", &queue.topic)?;
        Ok(queue)
    }
}

impl fmt::Display for MessageQueue {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (broker, topic) = (quoted(&self.broker_name), quoted(&self.topic));
        write!(formatter, r#"{{"brokerName":{broker},"queueId":{},"topic":{topic}}}"#, self.queue_id)
    }
}

/// Returns the body of the response to `LOCK_BATCH_MQ`, which lists the queues that the client now holds.
pub fn encode_locked(queues: &[MessageQueue]) -> Bytes {
    encode_list("lockOKMQSet", queues.iter().map(MessageQueue::to_string))
}

/// Returns the body of the response to `GET_CONSUMER_LIST_BY_GROUP`.
pub fn encode_consumer_ids(client_ids: &[impl AsRef<str>]) -> Bytes {
    encode_list("consumerIdList", client_ids.iter().map(|id| quoted(id.as_ref())))
}

/// Returns the body of the response to `QUERY_ASSIGNMENT`.
pub fn encode_assignment(queues: impl Iterator<Item = MessageQueue>, is_pop: bool) -> Bytes {
    let mode = if is_pop { "POP" } else { "PULL" };
    let assign = |queue| format!(r#"{{"messageQueue":{queue},"mode":"{mode}"}}"#);
    encode_list("messageQueueAssignments", queues.map(assign))
}

fn encode_list(key: &str, elements: impl Iterator<Item = String>) -> Bytes {
    format!(r#"{{"{key}":[{}]}}"#, elements.collect::<Vec<_>>().join(",")).into()
}

fn quoted(text: &str) -> String {
    let mut out = Vec::new();
    put_string(&mut out, text);
    lossy(&out).into_owned()
}

pub(crate) fn read_body(body: &[u8], member: impl FnMut(&mut Parser<'_>, &str) -> Result<()>) -> Result<()> {
    if body.len() > JSON_BODY_BYTES_MAX {
        return Err(DecodeError::TooLarge { limit: JSON_BODY_BYTES_MAX });
    }
    Parser(&lossy(body)).object(member)
}

fn producer_group(parser: &mut Parser<'_>) -> Result<String> {
    let mut group = String::new();
    parser.object(|parser, key| match key.to_ascii_lowercase().as_str() {
        "groupname" => text(parser).map(|name| group = name),
        _ => parser.skip(),
    })?;
    Ok(group)
}

pub(crate) fn text(parser: &mut Parser<'_>) -> Result<String> {
    Ok(parser.string()?.unwrap_or_default())
}

/// Reads the value of an enum. The C++ client writes ordinals, and the Go client writes names in mixed case.
fn is_variant(parser: &mut Parser<'_>, name: &str, ordinal: &str) -> Result<bool> {
    Ok(parser.scalar()?.is_some_and(|value| value == ordinal || value.eq_ignore_ascii_case(name)))
}

fn require(name: &'static str, value: &str) -> Result<()> {
    if value.is_empty() { Err(DecodeError::Missing(name)) } else { Ok(()) }
}
