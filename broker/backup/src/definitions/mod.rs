//! The *definitions* of a cluster: the part of its metadata that does not depend on its nodes.
//!
//! Backups and the requests of the tools have them in the same JSON form, which the tools convert to that of a file.
//! Binary values, which include AMQP field tables, are in base64.

mod access;
pub(crate) mod apply;
pub(crate) mod export;
pub(crate) mod import;
mod losses;
mod prune;
mod rule;
mod update;

use std::num::NonZeroU32;

use broker_bucket::Bucket;
use broker_config::topic_config::Overrides;
use serde_derive::{Deserialize, Serialize};

use crate::error::Result;
use crate::format;

/// One definition. It may depend on those of earlier variants.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Definition {
    /// A dynamic setting of all brokers.
    BrokerConfig {
        name: String,
        value: String,
    },
    Topic(TopicDefinition),
    View {
        name: String,
        configs: Overrides,
        #[serde(skip_serializing_if = "Option::is_none")]
        owner: Option<access::Owner>,
    },
    /// `entity` has the keys `user` and `client-id`, whose value is null for the default.
    Quota {
        entity: std::collections::BTreeMap<String, Option<String>>,
        name: String,
        value: f64,
    },
    User(UserDefinition),
    ClusterName {
        name: String,
    },
    GlobalParameter {
        name: String,
        value: String,
    },
    /// A namespace, which is also a virtual host.
    Namespace {
        name: String,
        prefix: String,
        settings: Overrides,
    },
    Policy {
        vhost: String,
        name: String,
        pattern: String,
        apply_to: String,
        priority: i64,
        definition: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        owner: Option<access::Owner>,
    },
    TopicPermissions {
        vhost: String,
        user: String,
        write: Vec<String>,
        read: Vec<String>,
    },
    Permissions {
        vhost: String,
        user: String,
        configure: String,
        write: String,
        read: String,
    },
    Exchange(ExchangeDefinition),
    Queue(QueueDefinition),
    Binding {
        vhost: String,
        source: String,
        destination: String,
        to_queue: bool,
        routing_key: String,
        arguments: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        owner: Option<access::Owner>,
    },
    MqttRule(rule::RuleDefinition),
    GroupConfig {
        name: String,
        configs: Overrides,
        #[serde(skip_serializing_if = "Option::is_none")]
        owner: Option<access::Owner>,
    },
    Acl(AclDefinition),
    Grant(access::GrantDefinition),
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TopicDefinition {
    pub(crate) name: String,
    pub(crate) partitions: i32,
    pub(crate) replication_factor: i16,
    pub(crate) configs: Overrides,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stored: Option<StoredTopic>,
}

/// The fields of a topic that only a backup records.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StoredTopic {
    pub(crate) id: [u8; 16],
    /// The highest leader epoch of any partition.
    pub(crate) leader_epoch: i32,
    /// Whether the topic belongs to an AMQP queue, which determines its settings.
    pub(crate) is_queue: bool,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UserDefinition {
    name: String,
    scram: Vec<ScramDefinition>,
    /// The previous password during a rotation, if an export asks for it.
    #[serde(skip_deserializing, skip_serializing_if = "Vec::is_empty")]
    old_scram: Vec<ScramDefinition>,
    /// The tags for RabbitMQ's management API, if the user has AMQP attributes.
    tags: Option<Vec<String>>,
    /// The algorithm and value of a password hash that was imported from RabbitMQ.
    password_hash: Option<(String, String)>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    disabled: bool,
}

#[derive(Clone, Serialize, Deserialize)]
struct ScramDefinition {
    mechanism: String,
    iterations: NonZeroU32,
    salt: String,
    stored_key: String,
    server_key: String,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExchangeDefinition {
    pub(crate) vhost: String,
    pub(crate) name: String,
    kind: String,
    durable: bool,
    auto_delete: bool,
    internal: bool,
    arguments: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<access::Owner>,
    /// The delay queue of a delayed exchange in a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    stored: Option<StoredQueue>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct QueueDefinition {
    pub(crate) vhost: String,
    pub(crate) name: String,
    kind: String,
    durable: bool,
    auto_delete: bool,
    pub(crate) arguments: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stored: Option<StoredQueue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<access::Owner>,
    /// Whether the queue is protected against deletion. A backup has this in the settings of its topic or group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    protected: bool,
}

/// The backup-only fields of a queue: the ids that connect it to its messages and their state.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StoredQueue {
    pub(crate) id: [u8; 16],
    pub(crate) topic: [u8; 16],
    pub(crate) owns_topic: bool,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AclDefinition {
    principal: String,
    permission: String,
    operation: String,
    resource: String,
    name: String,
    pattern: String,
    host: String,
}

impl Definition {
    pub(crate) async fn read_page(bucket: &Bucket, key: &str) -> Result<Vec<Self>> {
        format::read(bucket, key).await
    }

    /// Names the definition in a message.
    fn subject(&self) -> String {
        let (kind, name) = match self {
            Self::BrokerConfig { name, .. } => ("Broker setting", name),
            Self::Topic(topic) => ("Topic", &topic.name),
            Self::View { name, .. } => ("View", name),
            Self::GroupConfig { name, .. } => ("Group", name),
            Self::Quota { name, .. } => ("Quota", name),
            Self::User(user) => ("User", &user.name),
            Self::ClusterName { name } => ("Cluster name", name),
            Self::GlobalParameter { name, .. } => ("Global parameter", name),
            Self::Namespace { name, .. } => ("Namespace", name),
            Self::Policy { name, .. } => ("Policy", name),
            Self::TopicPermissions { user, .. } => ("Topic permissions of", user),
            Self::Permissions { user, .. } => ("Permissions of", user),
            Self::Exchange(exchange) => ("Exchange", &exchange.name),
            Self::Queue(queue) => ("Queue", &queue.name),
            Self::Binding { destination, .. } => ("Binding to", destination),
            Self::MqttRule(rule) => ("MQTT rule", &rule.name),
            Self::Grant(grant) => ("Grant of", &grant.user),
            Self::Acl(acl) => ("ACL of", &acl.principal),
        };
        format!("{kind} '{name:.255}'")
    }
}
