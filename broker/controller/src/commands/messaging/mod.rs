//! Changes the [AMQP definitions](broker_metadata::messaging), atomically with the topics of their queues.
//!
//! The sender checks the permissions in the virtual host. Kafka ACLs are checked here. Every change can be repeated
//! after a timeout.

mod global_parameters;
mod routing;
pub(super) mod rules;
pub(super) mod topics;
pub(super) mod users;
mod vhosts;

use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::arguments::{ALTERNATE_EXCHANGE, check_name};
use broker_metadata::messaging::bindings::Binding;
use broker_metadata::messaging::declaration::{ExchangeDeclaration, QueueDeclaration};
use broker_metadata::messaging::policy::Policy;
use broker_metadata::messaging::rule::Rule;
use broker_metadata::messaging::topic_permissions::TopicPermissions;
use broker_metadata::messaging::vhost::{Vhost, VhostAttributes};
use broker_metadata::records::Record;
use broker_metadata::records::access::ForwardId;
use broker_metadata::records::messaging::MessagingRecord;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};
pub(crate) use routing::transient_removals;
pub use users::{DefaultUser, PasswordChange};

/// One change to the definitions.
#[derive(Clone)]
pub enum ChangeDefinitions {
    /// Creates or updates the virtual host with this name.
    PutVhost(Str, VhostAttributes),
    /// Changes the virtual host with this name, which must exist.
    InVhost(Str, VhostChange),
    /// Creates or updates the user with this name, password and tags.
    PutUser(Str, PasswordChange, Vec<String>),
    /// Deletes the user with this name, with all credentials and permissions.
    DeleteUser(Str),
    /// Sets the name of the cluster.
    SetClusterName(Str),
    /// Sets the global parameter with this name to a JSON text, or deletes it.
    SetGlobalParameter(Str, Option<String>),
    /// Creates the first user with its virtual host and permissions, unless the cluster has had users before.
    CreateDefaultUser(Box<DefaultUser>),
}

/// A change within one virtual host.
#[derive(Clone)]
pub enum VhostChange {
    /// Deletes the virtual host, or a part of it if it is large.
    Delete,
    /// Creates an exchange unless one has its name.
    DeclareExchange(ExchangeDeclaration),
    /// Creates the exchange `amq.delayed` unless it exists.
    DeclareSystemDelays,
    /// Deletes an exchange if it exists.
    DeleteExchange {
        /// The name of the exchange.
        name: Str,
        /// Whether to fail if it is the source of a stored binding.
        if_unused: bool,
    },
    /// Creates a stored queue unless one has its name.
    DeclareQueue(QueueDeclaration),
    /// Deletes the queue with this ID if it exists.
    DeleteQueue(Uuid),
    /// Sets whether the stored queue with this ID, if it exists, is protected against deletion.
    Protect(Uuid, bool),
    /// Turns on deduplication in the topic of the queue with this ID, if that exists.
    Deduplicate(Uuid),
    /// Adds a binding to an exchange or a stored queue unless it exists.
    Bind(Binding),
    /// Removes a binding if it exists.
    Unbind(Binding),
    /// Creates a rule unless an equivalent one exists. The controller sets both of its IDs, and limits
    /// `partitions_from_end` to the partitions that exist.
    CreateRule(Box<Rule>),
    /// Deletes the rule with this name if it exists.
    DeleteRule(Str),
    /// Creates or replaces a policy.
    PutPolicy(Policy),
    /// Deletes the policy with this name.
    DeletePolicy(Str),
    /// Sets the `configure`, `write` and `read` patterns of a user.
    PutPermissions(Str, [String; 3]),
    /// Removes the permissions of a user.
    DeletePermissions(Str),
    /// Sets or removes the MQTT topic permissions of a user.
    SetTopicPermissions(Str, Option<TopicPermissions>),
}

/// The effect of a successful change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The object did not exist before.
    Created,
    /// The object was updated or deleted, or was already as requested.
    Done,
    /// Only a part of the work is done. The sender must repeat the change.
    Partial,
}

/// The reason why a change is not made.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    /// The change violates a rule of AMQP.
    #[error(transparent)]
    Invalid(#[from] Exception),
    /// A command on which the change builds has failed.
    #[error(transparent)]
    Failed(#[from] CommandError),
}

/// The records of a change, with its effect.
type Planned = Result<(Vec<Record>, Effect), Rejection>;

impl Command for ChangeDefinitions {
    type Response = Result<Effect, Exception>;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<Self::Response> {
        match self.plan(context) {
            Ok((records, effect)) => Ok(Decision { records, response: Ok(effect) }),
            Err(Rejection::Invalid(error)) => Ok(Decision { records: Vec::new(), response: Err(error) }),
            Err(Rejection::Failed(error)) => Err(error),
        }
    }
}

impl ChangeDefinitions {
    fn plan(&self, context: &mut CommandContext<'_>) -> Planned {
        match self {
            Self::PutVhost(name, attributes) => vhosts::put(context.image, name, attributes),
            Self::InVhost(name, change) => {
                let (mut records, effect) = change.plan(context, find_vhost(context.image, name)?)?;
                if let Some(forward) = change.forward(name) {
                    super::forwards::claim(context, forward, &mut records).map_err(|error| {
                        match error.code {
                            ErrorCode::TopicAuthorizationFailed => {
                                ReplyCode::AccessRefused.because(error.message).into()
                            }
                            _ => Rejection::Failed(error),
                        }
                    })?;
                }
                Ok((records, effect))
            }
            Self::PutUser(name, password, tags) => users::put(context, name, password, tags),
            Self::DeleteUser(name) => users::delete(context, name),
            Self::SetGlobalParameter(name, value) => global_parameters::set(context, name, value.as_deref()),
            Self::CreateDefaultUser(user) => users::create_default(context, user),
            Self::SetClusterName(name) => {
                check_name("the cluster name", name)?;
                Ok((vec![MessagingRecord::ClusterName { name: name.to_string() }.into()], Effect::Done))
            }
        }
    }
}

impl VhostChange {
    /// Returns the forward that the change defines. A rule names its owner itself.
    fn forward(&self, vhost: &str) -> Option<ForwardId> {
        match self {
            Self::DeclareExchange(it)
                if it.is_delayed() || it.arguments.get(ALTERNATE_EXCHANGE).is_some() =>
            {
                Some(ForwardId::Exchange { vhost: vhost.to_owned(), name: it.name.to_string() })
            }
            Self::DeclareQueue(queue) => ForwardId::of_arguments(vhost, &queue.name, &queue.arguments),
            Self::Bind(binding) => ForwardId::of_binding(vhost, binding),
            Self::PutPolicy(policy) => ForwardId::of_policy(vhost, policy),
            _ => None,
        }
    }

    fn plan(&self, context: &mut CommandContext<'_>, vhost: &Vhost) -> Planned {
        match self {
            Self::Delete if context.image.namespace(&vhost.name).is_some() => {
                let reason =
                    format!("vhost '{}' is a namespace; use `corelane namespace delete`", vhost.name);
                Err(ReplyCode::PreconditionFailed.because(reason).into())
            }
            Self::Delete => vhosts::delete(context, vhost),
            Self::DeclareExchange(exchange) => routing::declare_exchange(context, vhost, exchange),
            Self::DeclareSystemDelays => routing::declare_system_delays(context, vhost),
            Self::DeleteExchange { name, if_unused } => routing::delete_exchange(vhost, name, *if_unused),
            Self::DeclareQueue(queue) => routing::declare_queue(context, vhost, queue),
            Self::DeleteQueue(id) => {
                let queue =
                    context.image.messaging().queue_by_id(id).filter(|queue| queue.vhost == vhost.name);
                Ok((
                    queue.into_iter().flat_map(|queue| topics::removal_records(queue)).collect(),
                    Effect::Done,
                ))
            }
            Self::Protect(id, is_protected) => vhosts::protect_queue(context, vhost, *id, *is_protected),
            Self::Deduplicate(id) => {
                Ok((Vec::from_iter(topics::deduplication_record(context.image, *id)), Effect::Done))
            }
            Self::Bind(binding) => routing::bind(vhost, binding),
            Self::Unbind(binding) => {
                let removal = || MessagingRecord::RemoveBinding(binding.to_record(&vhost.name)).into();
                Ok((Vec::from_iter(vhost.bindings.contains(binding).then(removal)), Effect::Done))
            }
            Self::CreateRule(rule) => rules::create(context, vhost, rule),
            Self::DeleteRule(name) => {
                Ok((Vec::from_iter(rules::removal(vhost, name).map(Record::from)), Effect::Done))
            }
            Self::PutPolicy(policy) => vhosts::put_policy(context, vhost, policy),
            Self::DeletePolicy(name) => vhosts::delete_policy(context, vhost, name),
            Self::PutPermissions(user, patterns) => {
                users::put_permissions(context.image, vhost, user, patterns)
            }
            Self::DeletePermissions(user) => users::delete_permissions(vhost, user),
            Self::SetTopicPermissions(user, topics) => {
                users::set_topic_permissions(context.image, vhost, user, topics.as_ref())
            }
        }
    }
}

/// Returns a virtual host, or fails with `NOT_FOUND`.
pub fn find_vhost<'a>(image: &'a MetadataImage, name: &str) -> Result<&'a Vhost, Exception> {
    let vhost = image.messaging().vhost(name).map(AsRef::as_ref);
    vhost.ok_or_else(|| ReplyCode::NotFound.because(format!("vhost '{name}' not found")))
}

/// Returns the plan that replaces the record `current` of an object, if it has one, by `wanted`.
fn put(current: Option<&MessagingRecord>, wanted: MessagingRecord) -> (Vec<Record>, Effect) {
    match current {
        Some(current) if *current == wanted => (Vec::new(), Effect::Done),
        Some(_) => (vec![wanted.into()], Effect::Done),
        None => (vec![wanted.into()], Effect::Created),
    }
}
