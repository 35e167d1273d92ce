//! `access/can`: puts to the evaluator the questions that each protocol asks for an operation.

use std::net::SocketAddr;
use std::rc::Rc;

use broker_command_line::CommandLine;
use broker_config::ids::ShardId;
use broker_config::listener::Service;
use broker_controller::command::CommandError;
use broker_messaging::Topology;
use broker_messaging::auth::{GUEST, is_guest_enabled};
use broker_metadata::access::{
    Action, Actor, Explanation, Object, QueueOperation, Rights, Role, VhostAction,
};
use broker_metadata::messaging::queue::{QueueDefinition, QueueSettings, QueueStorage, QueueType};
use broker_metadata::messaging::vhost::{DEFAULT_VHOST, Permission};
use broker_metadata::records::acl::{self, Access, CLUSTER, Resource};
use broker_metadata::session::{ClientSoftware, Principal, Session};
use broker_metadata::view::{Operation, TopicRef};
use broker_operations::Reference;
use broker_operations::access::{Can, Decision, Decisions};
use broker_server::operations::{Reply, invalid};
use wire::amqp::Table;
use wire::kafka::Uuid;

use super::known::require_known;
use crate::limits::{ACCESS_QUEUES_MAX, ACCESS_RULES_MAX};
use crate::operations::Call;

pub(super) const KAFKA: &[&str] = &["kafka"];
const ROCKETMQ: &[&str] = &["rocketmq"];
const KAFKA_AND_ROCKETMQ: &[&str] = &["kafka", "rocketmq"];
pub(super) const MANAGEMENT: &[&str] = &["management"];
pub(super) const QUEUE_PROTOCOLS: &[&str] = &["amqp", "stomp"];
pub(super) const VHOST_PROTOCOLS: &[&str] = &["amqp", "mqtt", "stomp"];
/// The default client ID. With it, a filter that contains the variable covers itself.
const CLIENT_ID_VARIABLE: &str = "{client_id}";

/// A user whose rights are examined. It need not be connected, or even stored.
pub(super) struct Examined<'a> {
    pub(super) name: &'a str,
    pub(super) topology: Rc<Topology>,
    pub(super) session: Session,
    pub(super) is_superuser: bool,
    /// Whether this node's `rocketmq.credentials.file` has the name.
    pub(super) has_access_key: bool,
    /// The protocols of this node that use topics and groups directly.
    pub(super) topic_protocols: &'static [&'static str],
    client_id: Option<&'a str>,
}

/// The decision about one operation in some protocols.
pub(super) struct Verdict {
    protocols: &'static [&'static str],
    pub(super) operation: String,
    pub(super) explanation: Explanation,
    /// Whether it concerns another object with the same messages: the topic of a queue, or the reverse.
    pub(super) is_indirect: bool,
}

pub(super) async fn can(call: &Call, request: Can) -> Reply<Decisions> {
    let operation = request.operation.as_str();
    let mut user = Examined::requested(call, &request.user, request.force).await?;
    user.client_id = request.client_id.as_deref().or(user.client_id);
    if let Some(host) = &request.host {
        user.session.address =
            SocketAddr::new(host.parse().map_err(|_| invalid("The host must be an IP address."))?, 0);
    }
    let mut notes = Vec::new();
    let verdicts = match request.object.kind.as_str() {
        "vhost" => user.login(&request.object.name),
        "cluster" => user.on_cluster(operation),
        _ => {
            let object = parse_object(&request.object)?;
            notes.extend((operation == "read").then(|| user.reading_note(&object)).flatten());
            user.verdicts(&object, operation)
        }
    };
    // A denial can name objects of other namespaces, or show that they exist.
    let sees_all = call.has(Access::Describe);
    let mut items = Vec::new();
    for Verdict { protocols, operation, explanation: Explanation { is_allowed, mut rule }, is_indirect } in
        verdicts
    {
        if !(is_allowed || sees_all) {
            if is_indirect {
                continue;
            }
            "an administrator can show the reason".clone_into(&mut rule);
        }
        for protocol in
            protocols.iter().filter(|it| request.protocol.as_deref().is_none_or(|only| only == **it))
        {
            items.push(Decision {
                protocol: (*protocol).to_owned(),
                operation: operation.clone(),
                allowed: is_allowed,
                rule: rule.clone(),
            });
        }
    }
    if items.is_empty() {
        return Err(invalid(format!(
            "The operation '{operation:.50}' does not exist for this object and protocol."
        )));
    }
    notes.extend(user.password_note(call));
    Ok(Decisions { items, notes })
}

/// Converts a reference to an object on which a user can have rights.
pub(super) fn parse_object(Reference { kind, vhost, name }: &Reference) -> Result<Object, CommandError> {
    Object::new(kind, vhost.as_deref().unwrap_or(DEFAULT_VHOST), name)
        .ok_or_else(|| invalid("An object needs a name and a kind such as topic or queue."))
}

/// Returns the command line's name of an enum variant, such as `describe-configs`.
pub(super) fn kebab_case(variant: impl std::fmt::Debug) -> String {
    let mut name = String::new();
    for letter in format!("{variant:?}").chars() {
        name.extend((letter.is_uppercase() && !name.is_empty()).then_some('-'));
        name.push(letter.to_ascii_lowercase());
    }
    name
}

impl<'a> Examined<'a> {
    /// Returns the user `name` as if it connected from the caller's address.
    pub(super) fn new(call: &Call, name: &'a str) -> Self {
        let context = &call.caller.context;
        let has_rocketmq =
            context.config.listeners.iter().any(|it| it.protocol.service() == Service::RocketMq);
        let is_superuser = context.config.administrators.names.contains(name)
            || (name == GUEST && is_guest_enabled(&call.messaging));
        let session = Session { principal: Principal::User(name.into()), ..call.caller.session.clone() };
        Self {
            name,
            topology: call.messaging.topology(),
            session,
            is_superuser,
            has_access_key: context.access_keys().any(|keys| keys.contains(name)),
            topic_protocols: if has_rocketmq { KAFKA_AND_ROCKETMQ } else { KAFKA },
            client_id: Some(CLIENT_ID_VARIABLE),
        }
    }

    /// Returns the user `name`, if the caller may inspect it. Without `force`, the name must be known.
    pub(super) async fn requested(call: &Call, name: &'a str, force: bool) -> Result<Self, CommandError> {
        if call.caller.session.principal.user() != Some(name) {
            call.require(Access::Describe)?;
        }
        Principal::from_user_name(name).map_err(invalid)?;
        if !force {
            require_known(call, name, true).await?;
        }
        Ok(Self::new(call, name))
    }

    pub(super) fn allows(&self, action: Action<'_>) -> bool {
        let actor = Actor { session: &self.session, is_superuser: self.is_superuser, client_id: None };
        self.topology.image.allows(actor, action)
    }

    /// Decides an operation in every protocol that has it. The result is empty if none has.
    pub(super) fn verdicts(&self, object: &Object, operation: &str) -> Vec<Verdict> {
        let operations: &[&str] = match (operation, object) {
            ("manage", Object::Topic(_)) => &["create", "alter", "alter-configs", "delete"],
            ("manage", Object::Group(_)) => &["alter-configs", "delete"],
            ("manage", Object::Queue { .. }) => &["create", "bind", "purge", "delete"],
            ("manage", Object::Exchange { .. }) => &["create", "delete"],
            _ => &[operation],
        };
        let mut verdicts: Vec<_> =
            operations.iter().flat_map(|operation| self.direct(object, operation)).collect();
        if matches!(operation, "read" | "write") {
            for other in self.objects_with_same_messages(object) {
                let through = |verdict| Verdict {
                    operation: format!("{operation} {other}"),
                    is_indirect: true,
                    ..verdict
                };
                verdicts.extend(self.direct(&other, operation).into_iter().map(through));
            }
        }
        verdicts
    }

    /// Returns a note for each of the granted `rights` that another rule makes ineffective.
    pub(super) fn ineffective(&self, object: &Object, rights: Rights) -> Vec<String> {
        if self.topology.image.is_disabled(self.name) {
            return Vec::new();
        }
        let note = |right| {
            let verdicts = self.verdicts(object, right);
            let native = verdicts.first()?.protocols;
            let denied =
                verdicts.into_iter().find(|it| it.protocols == native && !it.explanation.is_allowed)?;
            Some(format!(
                "{} on {object} is granted but refused: {}",
                denied.operation, denied.explanation.rule
            ))
        };
        rights.names().filter_map(note).collect()
    }

    /// Returns a note if the right to read `object` does not alone decide what a consumer gets.
    pub(super) fn reading_note(&self, object: &Object) -> Option<String> {
        match object {
            Object::Topic(name)
                if self.allows(Action::Kafka(Access::Read, Resource::Topic, name)) && !self.has_group() =>
            {
                let effect = if self.has_access_key {
                    "a RocketMQ consumer receives nothing"
                } else {
                    "a Kafka consumer with a group.id gets GROUP_AUTHORIZATION_FAILED"
                };
                Some(format!(
                    "{} may use no consumer group, so {effect}; run `{}`",
                    self.name,
                    CommandLine::new("corelane user grant")
                        .name(self.name)
                        .name("read")
                        .flags("--group GROUP_ID")
                ))
            }
            Object::MqttTopic { vhost, filter } if !filter.contains('{') => {
                let allows = |action| self.allows(Action::InVhost(vhost, action));
                (!allows(VhostAction::MqttReadAll(filter)) && allows(VhostAction::MqttReadSome(filter)))
                    .then(|| "an MQTT client can subscribe to this filter, but gets only the topics that it may read".to_owned())
            }
            _ => None,
        }
    }

    /// Returns whether a client is known to be able to log in under the name.
    pub(super) fn has_credentials(&self, call: &Call) -> bool {
        self.is_superuser
            || self.has_access_key
            || self.topology.image.has_password(self.name)
            || call.configured_users().any(|name| name == self.name)
            || [call.caller.session.principal.user(), Principal::Anonymous.user()].contains(&Some(self.name))
    }

    /// Returns a note if no password is stored for the name, which is often a typing error.
    pub(super) fn password_note(&self, call: &Call) -> Option<String> {
        (!self.has_credentials(call) && call.has(Access::Describe)).then(|| {
            format!(
                "{} has no stored password; check the name, which for a certificate or token must be the one in \
                 `corelane connection list`",
                self.name
            )
        })
    }

    /// Returns the protocols in which an ACL on this kind of resource allows anything.
    pub(super) fn protocols_of(&self, resource: Resource) -> &'static [&'static str] {
        if matches!(resource, Resource::Topic | Resource::Group | Resource::Cluster) {
            self.topic_protocols
        } else {
            KAFKA
        }
    }

    fn has_group(&self) -> bool {
        let (image, principal) = (&self.topology.image, format!("User:{}", self.name));
        let granted = image.grants(Some(self.name)).filter_map(|(_, object, _)| {
            if let Object::Group(name) = object { Some(name.as_str()) } else { None }
        });
        let acls = image
            .acls()
            .list(Some(&principal))
            .chain(image.acls().list(Some("User:*")))
            .take(ACCESS_RULES_MAX);
        let allowed =
            acls.filter(|acl| acl.resource == Resource::Group && acl.permission == acl::Permission::Allow);
        // NUL stands for the groups that no rule names.
        let mut groups = granted.chain(allowed.map(|acl| acl.name.as_str())).chain(["\0"]);
        groups.any(|group| self.allows(Action::Kafka(Access::Read, Resource::Group, group)))
    }

    fn objects_with_same_messages(&self, object: &Object) -> Vec<Object> {
        let image = &self.topology.image;
        match object {
            Object::Topic(name) => {
                let topic = image.operator_view().find(TopicRef::Name(name), Operation::Describe);
                let queues = topic.into_iter().flat_map(|topic| image.messaging().queues_of_topic(&topic.id));
                let queues = queues
                    .filter(|queue| queue.rule.is_none() && !queue.is_delay_queue)
                    .take(ACCESS_QUEUES_MAX);
                queues
                    .map(|queue| Object::Queue {
                        vhost: queue.vhost.to_string(),
                        name: queue.name.to_string(),
                    })
                    .collect()
            }
            Object::Queue { vhost, name } => {
                let id = self.topology.queue(vhost, name).and_then(|queue| queue.topic());
                let topic =
                    id.and_then(|id| image.operator_view().find(TopicRef::Id(id), Operation::Describe).ok());
                Vec::from_iter(topic.map(|topic| Object::Topic(topic.name.to_string())))
            }
            _ => Vec::new(),
        }
    }

    fn direct(&self, object: &Object, operation: &str) -> Vec<Verdict> {
        let topic = object.name().replace("{username}", self.name);
        let (vhost, action) = match (object, operation) {
            (Object::Group(_), "write") | (Object::TransactionalId(_), "read") => return Vec::new(),
            (Object::Topic(name), _) => return self.on_kafka(Resource::Topic, name, operation),
            (Object::Group(name), _) => return self.on_kafka(Resource::Group, name, operation),
            (Object::TransactionalId(name), _) => {
                return self.on_kafka(Resource::TransactionalId, name, operation);
            }
            (Object::Queue { vhost, name }, "write") => return vec![self.publish_to_queue(vhost, name)],
            (Object::Queue { vhost, name }, "read") => {
                (vhost, VhostAction::Queue(QueueOperation::Consume, name))
            }
            (Object::Queue { vhost, name }, "create") => {
                (vhost, VhostAction::Queue(QueueOperation::Create, name))
            }
            (Object::Queue { vhost, name }, "bind") => {
                (vhost, VhostAction::Queue(QueueOperation::Bind, name))
            }
            (Object::Queue { vhost, name }, "purge") => {
                (vhost, VhostAction::Queue(QueueOperation::Purge, name))
            }
            (Object::Queue { vhost, name }, "delete") => {
                (vhost, VhostAction::Queue(QueueOperation::Delete, name))
            }
            (Object::Exchange { vhost, name }, "read" | "bind") => {
                (vhost, VhostAction::Exchange(Permission::Read, name))
            }
            (Object::Exchange { vhost, name }, "write") => {
                (vhost, VhostAction::Exchange(Permission::Write, name))
            }
            (Object::Exchange { vhost, name }, "create") => {
                (vhost, VhostAction::Exchange(Permission::Configure, name))
            }
            (Object::Exchange { vhost, name }, "delete") => (vhost, VhostAction::DeleteExchange(name)),
            (Object::MqttTopic { vhost, .. }, "read") => (vhost, VhostAction::MqttReadAll(&topic)),
            (Object::MqttTopic { vhost, .. }, "write") => (vhost, VhostAction::MqttPublish(&topic)),
            _ => return Vec::new(),
        };
        let (open, action) = ([Action::InVhost(vhost, VhostAction::Open)], Action::InVhost(vhost, action));
        let mqtt = matches!(object, Object::MqttTopic { .. })
            .then(|| self.decide(&["mqtt"], operation, &open, action));
        mqtt.into_iter().chain([self.decide(QUEUE_PROTOCOLS, operation, &open, action)]).collect()
    }

    fn on_kafka(&self, resource: Resource, name: &str, operation: &str) -> Vec<Verdict> {
        let Some(access) = Access::EACH.iter().find(|access| kebab_case(access) == operation) else {
            return Vec::new();
        };
        let action = Action::Kafka(*access, resource, name);
        let verdict = self.decide(self.protocols_of(resource), operation, &[], action);
        if verdict.protocols == KAFKA_AND_ROCKETMQ && !verdict.explanation.is_allowed {
            // For RocketMQ clients, a group also covers its retry and dead-letter topics.
            let session = Session { software: ClientSoftware::RocketMq, ..self.session.clone() };
            let client = Self { session, topology: Rc::clone(&self.topology), ..*self };
            if client.allows(action) {
                return vec![
                    Verdict { protocols: KAFKA, ..verdict },
                    client.decide(ROCKETMQ, operation, &[], action),
                ];
            }
        }
        vec![verdict]
    }

    fn on_cluster(&self, operation: &str) -> Vec<Verdict> {
        let (operation, role) = match operation {
            "read" | "describe" => ("describe", Some(Role::Monitoring)),
            "write" | "manage" | "alter" => ("alter", Some(Role::Administrator)),
            other => (other, None),
        };
        let mut verdicts = self.on_kafka(Resource::Cluster, CLUSTER, operation);
        verdicts.extend(role.map(|role| self.decide(MANAGEMENT, operation, &[], Action::Manage(role))));
        verdicts
    }

    fn login(&self, vhost: &str) -> Vec<Verdict> {
        vec![
            self.decide(self.topic_protocols, "login", &[], Action::Login),
            self.decide(VHOST_PROTOCOLS, "login", &[], Action::InVhost(vhost, VhostAction::Open)),
            self.decide(MANAGEMENT, "login", &[], Action::Manage(Role::Management)),
        ]
    }

    /// Decides a publish through the default exchange. A missing queue is treated like a new one without arguments.
    fn publish_to_queue(&self, vhost: &str, name: &str) -> Verdict {
        let missing = QueueDefinition {
            id: Uuid::default(),
            vhost: vhost.into(),
            name: name.into(),
            kind: QueueType::Classic,
            is_durable: false,
            is_auto_delete: false,
            is_delay_queue: false,
            rule: None,
            declarer: None,
            arguments: Table::default(),
            storage: QueueStorage::Temporary {
                node: self.topology.image.local_node(),
                shard: ShardId(0),
                owner: None,
            },
            settings: QueueSettings::default(),
        };
        let queue = self.topology.queue(vhost, name).map_or(&missing, |queue| &**queue);
        let action = Action::InVhost(vhost, VhostAction::Enqueue { exchange: "", queue });
        self.decide(QUEUE_PROTOCOLS, "write", &[Action::InVhost(vhost, VhostAction::Open)], action)
    }

    /// Explains the first of the `preconditions` that is denied, or else `action`.
    fn decide(
        &self,
        protocols: &'static [&'static str],
        operation: &str,
        preconditions: &[Action<'_>],
        action: Action<'_>,
    ) -> Verdict {
        let image = &self.topology.image;
        let actor = Actor {
            session: &self.session,
            is_superuser: self.is_superuser,
            client_id: self.client_id.filter(|_| protocols.contains(&"mqtt")),
        };
        let denied = preconditions.iter().copied().find(|precondition| !image.allows(actor, *precondition));
        let explanation = image.explain(actor, denied.unwrap_or(action));
        Verdict { protocols, operation: operation.to_owned(), explanation, is_indirect: false }
    }
}
