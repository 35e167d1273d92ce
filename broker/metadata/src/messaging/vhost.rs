//! Virtual hosts, and the users who may access them.

use std::sync::Arc;

use broker_config::topic_config::Overrides;
use broker_filter::regex::NameRegex;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use wire::amqp::{Exception, Table, Value};
use wire::kafka::{Str, Uuid};

use super::arguments::{ALTERNATE_EXCHANGE, Subject};
use super::bindings::{Binding, Bindings, Destination};
use super::exchange::{Exchange, ExchangeKind, PREDECLARED, SYSTEM_DELAYS};
use super::jms::TOPIC_EXCHANGE;
use super::owners::Owners;
use super::pattern::Pattern;
use super::policy::{Policy, PolicyTarget};
use super::queue::{QueueDefinition, QueueStorage, QueueType};
use super::topic_permissions::TopicPermissions;
use crate::change_log::ChangeLog;
use crate::limits::NAMESPACE_STEM_BYTES_MAX;
use crate::namespaces::Namespaces;
use crate::records::route_summary::RouteSummary;
use crate::records::rule::Rule;
use crate::topic_name;

/// The name of the virtual host that exists without being created.
pub const DEFAULT_VHOST: &str = "/";

// The settings of a namespace that hold its `VhostAttributes`.
const DESCRIPTION: &str = "description";
const TAGS: &str = "tags";
const DEFAULT_QUEUE_TYPE: &str = "default.queue.type";

/// All virtual hosts, and the AMQP attributes of users.
#[derive(Debug, Clone)]
pub struct Definitions {
    pub(super) vhosts: RedBlackTreeMapSync<Str, Arc<Vhost>>,
    /// The prefixes of all virtual hosts, [normalized](topic_name::normalized).
    pub(super) prefixes: RedBlackTreeSetSync<String>,
    /// The stored queues, the delay queues and the queues of rules, by ID.
    pub(super) queues: RedBlackTreeMapSync<Uuid, Arc<QueueDefinition>>,
    /// The latest changes to `queues`.
    pub(crate) queue_changes: ChangeLog,
    /// The topic and the ID of each entry of `queues`.
    pub(super) topic_queues: RedBlackTreeSetSync<(Uuid, Uuid)>,
    /// The number of entries of `queues` that read each existing topic instead of owning one.
    pub(super) source_readers: RedBlackTreeMapSync<Uuid, usize>,
    pub(super) users: RedBlackTreeMapSync<Str, Arc<UserAttributes>>,
    pub(super) cluster_name: Option<Str>,
    pub(super) global_parameters: RedBlackTreeMapSync<Str, Arc<String>>,
    /// The MQTT route summaries by partition. They have a fixed bound, and do not count towards `bytes`.
    pub(super) route_summaries: RedBlackTreeMapSync<i32, RouteSummary>,
    /// The virtual hosts that are namespaces.
    pub(crate) namespaces: Namespaces,
    /// The owners of forwards, including views and share groups. They do not count towards `bytes`.
    pub(crate) owners: Owners,
    /// The estimated memory of all definitions.
    pub(crate) bytes: u64,
}

impl Default for Definitions {
    fn default() -> Self {
        let vhost = Arc::new(Vhost::new(DEFAULT_VHOST, ""));
        Self {
            vhosts: RedBlackTreeMapSync::new_sync().insert(vhost.name.clone(), vhost),
            prefixes: RedBlackTreeSetSync::new_sync().insert(String::new()),
            queues: RedBlackTreeMapSync::new_sync(),
            queue_changes: ChangeLog::default(),
            topic_queues: RedBlackTreeSetSync::new_sync(),
            source_readers: RedBlackTreeMapSync::new_sync(),
            users: RedBlackTreeMapSync::new_sync(),
            cluster_name: None,
            global_parameters: RedBlackTreeMapSync::new_sync(),
            route_summaries: RedBlackTreeMapSync::new_sync(),
            namespaces: Namespaces::default(),
            owners: Owners::default(),
            bytes: 0,
        }
    }
}

impl Definitions {
    /// Returns the virtual host with this name.
    pub fn vhost(&self, name: &str) -> Option<&Arc<Vhost>> {
        self.vhosts.get(name)
    }

    /// Returns all virtual hosts in name order.
    pub fn vhosts(&self) -> impl ExactSizeIterator<Item = &Arc<Vhost>> {
        self.vhosts.values()
    }

    /// Returns a stored queue, or the delay queue of an exchange.
    pub fn queue_by_id(&self, id: &Uuid) -> Option<&Arc<QueueDefinition>> {
        self.queues.get(id)
    }

    /// Returns the number of stored queues, delay queues and queues of rules.
    pub fn queue_count(&self) -> usize {
        self.queues.size()
    }

    /// Like [`Self::queue_count`], but a queue that reads an existing topic counts once for each of its `partitions`.
    pub fn queue_part_count(&self, partitions: impl Fn(&Uuid) -> usize) -> usize {
        let further = |(topic, readers): (&Uuid, &usize)| readers * partitions(topic).saturating_sub(1);
        self.queue_count() + self.source_readers.iter().map(further).sum::<usize>()
    }

    /// Returns the part of [`Self::queue_part_count`] for the queues that read an existing topic.
    pub fn source_part_count(&self, partitions: impl Fn(&Uuid) -> usize) -> usize {
        self.source_readers.iter().map(|(topic, readers)| readers * partitions(topic)).sum()
    }

    /// Returns the queues that keep their messages in a topic, including those with `x-source` and delay queues.
    pub fn queues_of_topic(&self, topic: &Uuid) -> impl Iterator<Item = &Arc<QueueDefinition>> + use<'_> {
        let pairs = self.topic_queues.range((*topic, Uuid::ZERO)..=(*topic, Uuid([u8::MAX; 16])));
        pairs.filter_map(|(_, id)| self.queues.get(id))
    }

    /// Returns the internal queues of the rules in a virtual host, in the order of their names.
    pub fn rule_queues<'a>(&'a self, vhost: &'a Vhost) -> impl Iterator<Item = &'a Arc<QueueDefinition>> {
        vhost.rules.values().filter_map(|rule| self.queues.get(&Uuid(rule.id)))
    }

    /// Returns the queue with which a topic was created, and with which it will be deleted.
    pub fn owner_of_topic(&self, topic: &Uuid) -> Option<&Arc<QueueDefinition>> {
        // Such a topic cannot be the source of other queues.
        self.queues_of_topic(topic).next().filter(|queue| queue.storage == QueueStorage::Topic(*topic))
    }

    /// Returns the attributes of a user, if any were set.
    pub fn user(&self, name: &str) -> Option<&Arc<UserAttributes>> {
        self.users.get(name)
    }

    /// Returns the users that have attributes, in name order.
    pub fn users(&self) -> impl ExactSizeIterator<Item = (&Str, &Arc<UserAttributes>)> {
        self.users.iter()
    }

    /// Returns whether a user has attributes, or permissions in any virtual host.
    pub fn mentions_user(&self, name: &str) -> bool {
        self.users.contains_key(name) || self.vhosts().any(|vhost| vhost.mentions_user(name))
    }

    /// Returns the name that an administrator has given to the cluster.
    pub fn cluster_name(&self) -> Option<&Str> {
        self.cluster_name.as_ref()
    }

    /// Returns the route summary of a partition of `__mqtt_sessions`, whose ID is `topic`.
    pub fn route_summary(&self, topic: &Uuid, partition: i32) -> Option<&RouteSummary> {
        self.route_summaries.get(&partition).filter(|summary| summary.topic == topic.0)
    }

    /// Returns the JSON text of a global parameter.
    pub fn global_parameter(&self, name: &str) -> Option<&str> {
        self.global_parameters.get(name).map(|value| value.as_str())
    }

    /// Returns the names and JSON texts of the global parameters, in name order.
    pub fn global_parameters(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        self.global_parameters.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns an unused topic prefix for a new virtual host. It is the name and a dot if possible, and is otherwise
    /// derived from the name.
    pub fn new_prefix(&self, name: &str) -> String {
        if name == DEFAULT_VHOST {
            return String::new();
        }
        // Namespaces nest one level deep.
        let keeps_dot = name.matches('.').count() == 1;
        let is_legal = |c: char| c.is_ascii_alphanumeric() || c == '_' || (c == '.' && keeps_dot);
        let stem: String =
            name.chars().map(|c| if is_legal(c) { c } else { '-' }).take(NAMESPACE_STEM_BYTES_MAX).collect();
        let stem =
            Some(stem.trim_matches(['-', '.', '_'])).filter(|stem| !stem.is_empty()).unwrap_or("vhost");
        let (mut prefix, mut number) = (format!("{stem}."), 1);
        while self.prefixes.contains(&topic_name::normalized(&prefix)) {
            number += 1;
            prefix = format!("{stem}-{number}.");
        }
        prefix
    }

    /// Returns whether a topic name that starts with the prefix of `vhost` falls into a nested namespace.
    pub fn is_in_other_namespace(&self, vhost: &Vhost, topic: &str) -> bool {
        let name = topic_name::normalized(topic);
        name.match_indices('_')
            .any(|(at, _)| at >= vhost.prefix.len() && self.prefixes.contains(&name[..=at]))
    }
}

/// A virtual host: a namespace as AMQP clients see it.
#[derive(Debug, Clone)]
pub struct Vhost {
    /// The name that clients use.
    pub name: Str,
    /// The prefix of its topics, including the final dot. It is empty for [`DEFAULT_VHOST`].
    pub prefix: Str,
    /// The attributes that an administrator can change.
    pub attributes: VhostAttributes,
    /// The exchanges by name, including the predeclared ones and the default exchange, whose name is empty.
    pub exchanges: RedBlackTreeMapSync<Str, Arc<Exchange>>,
    /// The stored queues by name.
    pub queues: RedBlackTreeMapSync<Str, Arc<QueueDefinition>>,
    /// The bindings to exchanges and stored queues.
    pub bindings: Bindings,
    /// The policies by name.
    pub policies: RedBlackTreeMapSync<Str, Arc<Policy>>,
    /// The permissions by user name.
    pub permissions: RedBlackTreeMapSync<Str, Arc<Permissions>>,
    /// The MQTT topic permissions by user name.
    pub topic_permissions: RedBlackTreeMapSync<Str, Arc<TopicPermissions>>,
    /// The rules between MQTT and Kafka topics, by name.
    pub rules: RedBlackTreeMapSync<Str, Arc<Rule>>,
    /// The dead-letter exchange, dead-letter routing key and name of each queue that drops unroutable dead letters.
    dead_letter_routes: RedBlackTreeSetSync<(Str, Option<Str>, Str)>,
    /// The alternate exchange and the name of each exchange that has one.
    alternates: RedBlackTreeSetSync<(Str, Str)>,
    /// All settings of the namespace, including the attributes.
    pub(super) settings: Arc<Overrides>,
    /// The compiled pattern of each policy.
    pub(super) policy_patterns: RedBlackTreeMapSync<Str, Arc<Pattern>>,
}

impl Vhost {
    /// Returns whether an implicit queue is bound to the topic with its name, and to nothing else.
    pub fn has_only_plain_binding(&self, queue: &QueueDefinition) -> bool {
        if !queue.is_implicit() {
            return false;
        }
        let mut bindings = self.bindings.with_destination(&Destination::Queue(queue.name.clone())).peekable();
        bindings.peek().is_some()
            && bindings.all(|it| it.source == TOPIC_EXCHANGE && it.routing_key == queue.name)
    }

    /// Creates a virtual host that has only the predeclared exchanges.
    pub fn new(name: &str, prefix: &str) -> Self {
        let predeclared = |(name, kind, is_internal)| {
            let name = Str::from_static(name);
            let exchange = Exchange {
                name: name.clone(),
                kind,
                is_durable: true,
                is_auto_delete: false,
                is_internal,
                arguments: Table::default(),
                alternate: None,
                delay_queue: None,
            };
            (name, Arc::new(exchange))
        };
        Self {
            name: name.into(),
            prefix: prefix.into(),
            attributes: VhostAttributes::default(),
            exchanges: PREDECLARED.into_iter().map(predeclared).collect(),
            queues: RedBlackTreeMapSync::new_sync(),
            bindings: Bindings::default(),
            policies: RedBlackTreeMapSync::new_sync(),
            permissions: RedBlackTreeMapSync::new_sync(),
            topic_permissions: RedBlackTreeMapSync::new_sync(),
            rules: RedBlackTreeMapSync::new_sync(),
            dead_letter_routes: RedBlackTreeSetSync::new_sync(),
            alternates: RedBlackTreeSetSync::new_sync(),
            settings: Arc::default(),
            policy_patterns: RedBlackTreeMapSync::new_sync(),
        }
    }

    /// Returns the policy that applies to a queue.
    pub fn queue_policy(&self, name: &str, target: PolicyTarget) -> Option<&Arc<Policy>> {
        self.best_policy(name, target)
    }

    /// Returns the policies that match a queue and outrank its own, but that it ignores. Each comes with the reason.
    pub fn ignored_policies<'a>(
        &'a self,
        queue: &'a QueueDefinition,
    ) -> impl Iterator<Item = (&'a Str, String)> {
        let target = PolicyTarget::of_queue(&queue.name, queue.kind, &queue.arguments);
        let applied = queue.settings.policy.as_ref().and_then(|name| self.policies.get(name));
        self.policies
            .values()
            .zip(self.policy_patterns.values())
            .filter(move |(policy, _)| {
                applied.is_none_or(|applied| policy.precedence() > applied.precedence())
            })
            .filter(move |(policy, pattern)| !policy.applies_to(target) && pattern.matches(&queue.name))
            .filter_map(move |(policy, _)| Some((&policy.name, policy.ignored_by(target)?)))
    }

    /// Returns the policies whose pattern matches a queue. Each comes with a reason if its `apply-to` excludes the queue.
    pub fn matching_policies<'a>(
        &'a self,
        queue: &'a QueueDefinition,
    ) -> impl Iterator<Item = (&'a Str, Option<String>)> {
        let target = PolicyTarget::of_queue(&queue.name, queue.kind, &queue.arguments);
        self.policies
            .values()
            .zip(self.policy_patterns.values())
            .filter(move |(_, pattern)| pattern.matches(&queue.name))
            .map(move |(policy, _)| (&policy.name, policy.excludes(target)))
    }

    /// Returns the policy that applies to an exchange. The default exchange never has one.
    pub fn exchange_policy(&self, name: &str) -> Option<&Arc<Policy>> {
        self.best_policy(name, PolicyTarget::Exchange).filter(|_| !name.is_empty())
    }

    /// Checks that the source and the destination of a stored binding exist, and returns the kind of the source.
    pub fn check_ends(&self, binding: &Binding) -> Result<ExchangeKind, Exception> {
        let exchange = |name: &Str| {
            self.exchanges.get(name).ok_or_else(|| Subject::exchange(&self.name, name).not_found())
        };
        let kind = exchange(&binding.source)?.kind;
        match &binding.destination {
            Destination::Exchange(name) => exchange(name).map(|_| kind),
            Destination::Queue(name) if self.queues.contains_key(name) => Ok(kind),
            Destination::Queue(name) => Err(Subject::queue(&self.name, name).not_found()),
        }
    }

    /// Returns the queues that send dead letters to an exchange and drop the unroutable ones. Those with a dead-letter
    /// routing key are included only if it starts with `prefix`.
    pub fn dead_letter_sources(&self, exchange: &Str, prefix: &str) -> Vec<&QueueDefinition> {
        let from = |key| self.dead_letter_routes.range((exchange.clone(), key, Str::default())..);
        let keyless = from(None).take_while(|(to, key, _)| to == exchange && key.is_none());
        let keyed = from(Some(Str::from(prefix))).take_while(|(to, key, _)| {
            to == exchange && key.as_ref().is_some_and(|it| it.starts_with(prefix))
        });
        keyless.chain(keyed).filter_map(|(.., name)| self.queues.get(name)).map(|queue| &**queue).collect()
    }

    /// Returns the names of the exchanges that have this alternate exchange.
    pub fn exchanges_with_alternate(&self, alternate: &Str) -> Vec<Str> {
        let pairs = self.alternates.range((alternate.clone(), Str::default())..);
        pairs.take_while(|(to, _)| to == alternate).map(|(_, name)| name.clone()).collect()
    }

    /// Adds, replaces or removes a stored queue, and returns the previous one.
    pub(super) fn set_queue(
        &mut self,
        name: &str,
        queue: Option<Arc<QueueDefinition>>,
    ) -> Option<Arc<QueueDefinition>> {
        let route = |queue: &QueueDefinition| {
            let settings = &queue.settings;
            let exchange =
                settings.dead_letter_exchange.clone().filter(|_| !settings.dead_letters_at_least_once)?;
            Some((exchange, settings.dead_letter_routing_key.clone(), queue.name.clone()))
        };
        set_indexed(
            &mut self.queues,
            &mut self.dead_letter_routes,
            name,
            queue.map(|it| (it.name.clone(), it)),
            route,
        )
    }

    /// Adds, replaces or removes an exchange, and returns the previous one.
    pub(super) fn set_exchange(&mut self, name: &str, exchange: Option<Exchange>) -> Option<Arc<Exchange>> {
        let pair = |exchange: &Exchange| Some((exchange.alternate.clone()?, exchange.name.clone()));
        let entry = exchange.map(|it| (it.name.clone(), Arc::new(it)));
        set_indexed(&mut self.exchanges, &mut self.alternates, name, entry, pair)
    }

    /// Returns the bytes charged for the compiled patterns of all policies.
    pub(crate) fn policy_pattern_bytes(&self) -> u64 {
        self.policy_patterns.values().map(|pattern| pattern.compiled_bytes()).sum()
    }

    pub(super) fn mentions_user(&self, name: &str) -> bool {
        self.permissions.contains_key(name) || self.topic_permissions.contains_key(name)
    }

    /// Returns the alternate exchange from the arguments of an exchange, or else from its policy.
    pub(super) fn alternate_exchange(&self, name: &str, arguments: &Table) -> Option<Str> {
        if name == SYSTEM_DELAYS {
            return None;
        }
        let from_policy = || self.exchange_policy(name)?.definition.get(ALTERNATE_EXCHANGE);
        arguments.get(ALTERNATE_EXCHANGE).or_else(from_policy).and_then(Value::as_str).map(Str::from)
    }

    /// Returns the matching policy with the highest precedence.
    fn best_policy(&self, name: &str, target: PolicyTarget) -> Option<&Arc<Policy>> {
        let all = self.policies.values().zip(self.policy_patterns.values());
        let matching = all.filter(|(policy, pattern)| policy.applies_to(target) && pattern.matches(name));
        matching.map(|(policy, _)| policy).max_by_key(|&policy| policy.precedence())
    }
}

/// Replaces the entry `name` of a map, and its key in an index. Returns the previous value.
fn set_indexed<T, K: Ord>(
    map: &mut RedBlackTreeMapSync<Str, Arc<T>>,
    index: &mut RedBlackTreeSetSync<K>,
    name: &str,
    entry: Option<(Str, Arc<T>)>,
    key_of: fn(&T) -> Option<K>,
) -> Option<Arc<T>> {
    let before = map.get(name).cloned();
    if let Some(key) = before.as_deref().and_then(key_of) {
        index.remove_mut(&key);
    }
    if let Some((name, value)) = entry {
        if let Some(key) = key_of(&value) {
            index.insert_mut(key);
        }
        map.insert_mut(name, value);
    } else {
        map.remove_mut(name);
    }
    before
}

/// The changeable attributes of a virtual host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VhostAttributes {
    /// Free text.
    pub description: String,
    /// Free labels.
    pub tags: Vec<String>,
    /// The type of a durable queue that is declared without `x-queue-type`. `None` means classic.
    pub default_queue_type: Option<QueueType>,
}

impl VhostAttributes {
    pub(super) fn from_settings(settings: &Overrides) -> Self {
        Self {
            description: settings.get(DESCRIPTION).cloned().unwrap_or_default(),
            tags: settings
                .get(TAGS)
                .into_iter()
                .flat_map(|tags| tags.split(','))
                .map(str::to_owned)
                .collect(),
            default_queue_type: settings.get(DEFAULT_QUEUE_TYPE).and_then(|name| QueueType::from_name(name)),
        }
    }

    pub(super) fn write_to(&self, settings: &mut Overrides) {
        let queue_type = self.default_queue_type.map_or("", QueueType::name).to_owned();
        for (name, value) in [
            (DESCRIPTION, self.description.clone()),
            (TAGS, self.tags.join(",")),
            (DEFAULT_QUEUE_TYPE, queue_type),
        ] {
            if value.is_empty() {
                settings.remove(name);
            } else {
                settings.insert(name.to_owned(), value);
            }
        }
    }
}

/// The attributes of a RabbitMQ user, in addition to the SCRAM credentials that all protocols share.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserAttributes {
    /// Tags such as `administrator`, which grant access to the management API.
    pub tags: Vec<String>,
    /// A salted hash imported from RabbitMQ, with the name of its algorithm, such as
    /// `rabbit_password_hashing_sha256`. Setting a password removes it.
    pub password_hash: Option<(String, Vec<u8>)>,
}

/// An operation on a queue or an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// Declaring and deleting.
    Configure,
    /// Publishing, and being the destination of a binding.
    Write,
    /// Consuming, purging, and being the source of a binding.
    Read,
}

/// The permissions of one user in one virtual host: a regular expression on names for each [`Permission`].
#[derive(Debug, Clone)]
pub struct Permissions(pub(super) [Pattern; 3]);

impl Permissions {
    /// Compiles the `configure`, `write` and `read` patterns.
    ///
    /// # Errors
    /// Returns a message that names the invalid pattern.
    pub fn new(patterns: &[String; 3]) -> Result<Self, String> {
        for source in patterns {
            NameRegex::validate(source).map_err(|reason| format!("invalid_regexp '{source}': {reason}"))?;
        }
        Self::compile(patterns)
    }

    /// Compiles patterns that were validated earlier.
    pub(super) fn compile([configure, write, read]: &[String; 3]) -> Result<Self, String> {
        Ok(Self([Pattern::new(configure)?, Pattern::new(write)?, Pattern::new(read)?]))
    }

    /// Returns the regular expression for a permission.
    pub fn pattern(&self, permission: Permission) -> &str {
        self.0[permission as usize].as_str()
    }

    /// Returns whether the user has a permission on the queue or exchange with this name. An empty pattern grants
    /// nothing.
    pub(crate) fn allows(&self, permission: Permission, name: &str) -> bool {
        !self.pattern(permission).is_empty() && self.0[permission as usize].matches(name)
    }
}
