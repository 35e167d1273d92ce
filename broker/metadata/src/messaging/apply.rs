//! Applies [`MessagingRecord`]s to the definitions, and converts the definitions back into records.

use std::sync::Arc;

use rpds::RedBlackTreeMapSync;
use wire::amqp::Table;
use wire::kafka::{Str, Uuid};

use super::bindings::{Binding, Destination};
use super::exchange::{Exchange, ExchangeKind, SYSTEM_DELAYS, is_reserved_name};
use super::pattern::Pattern;
use super::policy::Policy;
use super::queue::{QueueDefinition, QueueSettings, QueueStorage, QueueType};
use super::rule::Rule;
use super::topic_permissions::{OTHER_USERS, TopicPermissions};
use super::vhost::{DEFAULT_VHOST, Definitions, Permissions, UserAttributes, Vhost, VhostAttributes};
use crate::accounting::definition_bytes;
use crate::records::access::ForwardId;
use crate::records::messaging::{BindingRecord, ExchangeRecord, MessagingRecord, QueueRecord};
use crate::topic_name;

/// The result of applying a record. The error says how the record contradicts the definitions.
type Applied<T = ()> = Result<T, String>;

impl Definitions {
    /// Applies a record.
    pub(crate) fn apply(&mut self, record: &MessagingRecord) -> Applied {
        if !record.is_removal()
            && !matches!(record, MessagingRecord::ClusterName { .. } | MessagingRecord::RouteSummary { .. })
        {
            self.bytes += definition_bytes(record);
        }
        match record {
            MessagingRecord::Namespace { name, prefix, settings } => {
                self.put_vhost(name, prefix, settings)?;
            }
            MessagingRecord::RemoveNamespace { name } => self.remove_vhost(name)?,
            MessagingRecord::Exchange(exchange) => self.add_exchange(exchange)?,
            MessagingRecord::RemoveExchange { vhost, name } => self.remove_exchange(vhost, name)?,
            MessagingRecord::Queue(queue) => self.add_queue(queue)?,
            MessagingRecord::RemoveQueue { vhost, name } => self.remove_queue(vhost, name)?,
            MessagingRecord::Binding(binding) => self.add_binding(binding)?,
            MessagingRecord::RemoveBinding(binding) => {
                self.remove_binding(&binding.vhost, &Binding::from_record(binding)?)?;
            }
            MessagingRecord::Policy { vhost, name, pattern, apply_to, priority, definition } => {
                let policy = Policy {
                    name: name.as_str().into(),
                    pattern: pattern.clone(),
                    apply_to: apply_to.clone(),
                    priority: *priority,
                    definition: decode(definition)?,
                };
                self.set_policy(vhost, name, Some(policy))?;
            }
            MessagingRecord::RemovePolicy { vhost, name } => self.set_policy(vhost, name, None)?,
            MessagingRecord::Permissions { vhost, user, patterns } => {
                self.set_permissions(vhost, user, Some(Permissions::compile(patterns)?))?;
            }
            MessagingRecord::RemovePermissions { vhost, user } => self.set_permissions(vhost, user, None)?,
            MessagingRecord::TopicPermissions { vhost, user, write, read } => {
                let permissions = TopicPermissions { write: write.clone(), read: read.clone() };
                permissions.validate()?;
                self.set_topic_permissions(vhost, user, Some(permissions))?;
            }
            MessagingRecord::RemoveTopicPermissions { vhost, user } => {
                self.set_topic_permissions(vhost, user, None)?;
            }
            MessagingRecord::User { name, tags, password_hash } => {
                self.set_user(
                    name,
                    Some(UserAttributes { tags: tags.clone(), password_hash: password_hash.clone() }),
                );
            }
            MessagingRecord::RemoveUser { name } => {
                self.set_user(name, None);
                let vhosts = self.vhosts.clone();
                for vhost in vhosts.values().filter(|vhost| vhost.mentions_user(name)) {
                    self.set_permissions(&vhost.name, name, None)?;
                    if name != OTHER_USERS {
                        self.set_topic_permissions(&vhost.name, name, None)?;
                    }
                }
            }
            MessagingRecord::ClusterName { name } => self.cluster_name = Some(name.as_str().into()),
            MessagingRecord::GlobalParameter { name, value } => {
                self.set_global_parameter(name, Some(value.clone()));
            }
            MessagingRecord::RemoveGlobalParameter { name } => self.set_global_parameter(name, None),
            MessagingRecord::Rule(rule) => self.set_rule(&rule.vhost, &rule.name, Some(Rule::clone(rule)))?,
            MessagingRecord::RemoveRule { vhost, name } => self.set_rule(vhost, name, None)?,
            MessagingRecord::RouteSummary { partition, summary } => match summary {
                Some(summary) => self.route_summaries.insert_mut(*partition, (**summary).clone()),
                None => _ = self.route_summaries.remove_mut(partition),
            },
        }
        Ok(())
    }

    /// Returns the records that rebuild the definitions. There are none unless something was defined.
    pub fn snapshot_records(&self) -> impl Iterator<Item = MessagingRecord> {
        let removed_default = self.vhost(DEFAULT_VHOST).is_none();
        let removal =
            removed_default.then(|| MessagingRecord::RemoveNamespace { name: DEFAULT_VHOST.to_owned() });
        let name = self.cluster_name().map(|name| MessagingRecord::ClusterName { name: name.to_string() });
        let users = self.users().map(|(name, user)| user.to_record(name));
        let parameters = self.global_parameters().map(|(name, value)| MessagingRecord::GlobalParameter {
            name: name.to_owned(),
            value: value.to_owned(),
        });
        let summaries = self.route_summaries.iter().map(|(partition, summary)| {
            MessagingRecord::RouteSummary { partition: *partition, summary: Some(Box::new(summary.clone())) }
        });
        removal
            .into_iter()
            .chain(name)
            .chain(parameters)
            .chain(summaries)
            .chain(users)
            .chain(self.vhosts().flat_map(|vhost| vhost.records()))
    }

    fn vhost_mut(&mut self, name: &str) -> Applied<&mut Vhost> {
        self.vhosts.get_mut(name).map(Arc::make_mut).ok_or_else(|| format!("unknown vhost {name}"))
    }

    /// Stops charging for a definition that was removed or replaced.
    fn release(&mut self, record: &MessagingRecord) {
        self.bytes = self.bytes.saturating_sub(definition_bytes(record));
    }

    fn put_vhost(&mut self, name: &str, prefix: &str, settings: &[(String, String)]) -> Applied {
        let key = topic_name::normalized(prefix);
        match self.vhost(name) {
            Some(before) if before.prefix != prefix => {
                return Err(format!("the prefix of vhost {name} changes"));
            }
            Some(before) => before.own_record().into_iter().for_each(|before| self.release(&before)),
            None if self.prefixes.contains(&key) => return Err(format!("prefix {prefix} is in use")),
            None => {
                self.prefixes.insert_mut(key);
                self.vhosts.insert_mut(name.into(), Arc::new(Vhost::new(name, prefix)));
            }
        }
        let vhost = self.vhost_mut(name)?;
        vhost.settings = Arc::new(settings.iter().cloned().collect());
        vhost.attributes = VhostAttributes::from_settings(&vhost.settings);
        if vhost.own_record().is_none() {
            let implicit = vhost.to_record(&vhost.attributes);
            self.release(&implicit);
        }
        Ok(())
    }

    fn remove_vhost(&mut self, name: &str) -> Applied {
        let vhost = take(&mut self.vhosts, name).ok_or_else(|| format!("unknown vhost {name}"))?;
        if !vhost.queues.is_empty() || vhost.exchanges.values().any(|exchange| exchange.delay_queue.is_some())
        {
            return Err(format!("vhost {name} still has queues"));
        }
        for rule in vhost.rules.values() {
            self.unindex_queue(&rule.to_queue());
        }
        self.owners.remove_vhost(name);
        self.prefixes.remove_mut(&topic_name::normalized(&vhost.prefix));
        let of_permissions = vhost.permissions.values().flat_map(|permissions| &permissions.0);
        for pattern in vhost.policy_patterns.values().map(AsRef::as_ref).chain(of_permissions) {
            self.bytes -= pattern.compiled_bytes();
        }
        vhost.records().for_each(|record| self.release(&record));
        Ok(())
    }

    fn add_exchange(&mut self, record: &ExchangeRecord) -> Applied {
        let (vhost, name) = (self.vhost_mut(&record.vhost)?, Str::from(record.name.as_str()));
        if vhost.exchanges.contains_key(&name) {
            return Err(format!("exchange {name} already exists"));
        }
        let delay_queue = record.delay_queue.map(|(id, topic)| {
            Arc::new(QueueDefinition {
                id: Uuid(id),
                vhost: vhost.name.clone(),
                name: name.clone(),
                kind: QueueType::Classic,
                is_durable: record.is_durable,
                is_auto_delete: false,
                is_delay_queue: true,
                declarer: None,
                rule: None,
                arguments: Table::default(),
                storage: QueueStorage::Topic(Uuid(topic)),
                settings: QueueSettings::default(),
            })
        });
        let arguments = decode(&record.arguments)?;
        let exchange = Exchange {
            name: name.clone(),
            kind: ExchangeKind::from_name(&record.kind).ok_or("unknown exchange type")?,
            is_durable: record.is_durable,
            is_auto_delete: record.is_auto_delete,
            is_internal: record.is_internal,
            alternate: vhost.alternate_exchange(&name, &arguments),
            arguments,
            delay_queue: delay_queue.clone(),
        };
        vhost.set_exchange(&name, Some(exchange));
        if let Some(queue) = delay_queue {
            self.index_queue(queue);
        }
        Ok(())
    }

    fn remove_exchange(&mut self, vhost: &str, name: &str) -> Applied {
        let host = self.vhost_mut(vhost)?;
        let exchange = host.set_exchange(name, None).ok_or_else(|| format!("unknown exchange {name}"))?;
        let (bindings, destination) = (host.bindings.clone(), Destination::Exchange(exchange.name.clone()));
        let from_others = bindings.with_destination(&destination).filter(|binding| binding.source != name);
        for binding in bindings.with_source(name).chain(from_others) {
            self.remove_binding(vhost, binding)?;
        }
        if let Some(queue) = &exchange.delay_queue {
            self.unindex_queue(queue);
        }
        self.owners.remove(&ForwardId::Exchange { vhost: vhost.to_owned(), name: name.to_owned() });
        self.release(&exchange.to_record(vhost));
        Ok(())
    }

    fn add_queue(&mut self, record: &QueueRecord) -> Applied {
        let (vhost, name) = (self.vhost_mut(&record.vhost)?, Str::from(record.name.as_str()));
        if vhost.queues.contains_key(&name) {
            return Err(format!("queue {name} already exists"));
        }
        let kind = QueueType::from_name(&record.kind).ok_or("unknown queue type")?;
        let (arguments, topic) = (decode(&record.arguments)?, Uuid(record.topic));
        let queue = Arc::new(QueueDefinition {
            id: Uuid(record.id),
            vhost: vhost.name.clone(),
            name: name.clone(),
            kind,
            is_durable: record.is_durable,
            is_auto_delete: record.is_auto_delete,
            is_delay_queue: false,
            declarer: None,
            rule: None,
            storage: if record.owns_topic { QueueStorage::Topic(topic) } else { QueueStorage::Source(topic) },
            settings: QueueSettings::of_valid(vhost, &name, kind, &arguments, !record.is_auto_delete),
            arguments,
        });
        vhost.set_queue(&name, Some(Arc::clone(&queue)));
        self.index_queue(queue);
        Ok(())
    }

    fn remove_queue(&mut self, vhost: &str, name: &str) -> Applied {
        let host = self.vhost_mut(vhost)?;
        let queue = host.set_queue(name, None).ok_or_else(|| format!("unknown queue {name}"))?;
        let (bindings, destination) = (host.bindings.clone(), Destination::Queue(queue.name.clone()));
        for binding in bindings.with_destination(&destination) {
            self.remove_binding(vhost, binding)?;
        }
        self.unindex_queue(&queue);
        self.owners.remove(&ForwardId::Queue { vhost: vhost.to_owned(), name: name.to_owned() });
        self.release(&queue.to_record());
        Ok(())
    }

    fn index_queue(&mut self, queue: Arc<QueueDefinition>) {
        self.topic_queues.insert_mut((queue.topic().unwrap_or_default(), queue.id));
        if let QueueStorage::Source(topic) = queue.storage
            && !self.queues.contains_key(&queue.id)
        {
            let readers = self.source_readers.get(&topic).map_or(1, |readers| readers + 1);
            self.source_readers.insert_mut(topic, readers);
        }
        self.queue_changes.record(queue.id);
        self.queues.insert_mut(queue.id, queue);
    }

    fn unindex_queue(&mut self, queue: &QueueDefinition) {
        self.queue_changes.record(queue.id);
        self.topic_queues.remove_mut(&(queue.topic().unwrap_or_default(), queue.id));
        if self.queues.remove_mut(&queue.id)
            && let QueueStorage::Source(topic) = queue.storage
        {
            match self.source_readers.get(&topic).copied() {
                Some(readers @ 2..) => self.source_readers.insert_mut(topic, readers - 1),
                _ => _ = self.source_readers.remove_mut(&topic),
            }
        }
    }

    fn add_binding(&mut self, record: &BindingRecord) -> Applied {
        let (vhost, binding) = (self.vhost_mut(&record.vhost)?, Binding::from_record(record)?);
        let kind = vhost.check_ends(&binding).map_err(|error| error.reason)?;
        vhost.bindings.insert(kind, Arc::new(binding));
        Ok(())
    }

    fn remove_binding(&mut self, vhost: &str, binding: &Binding) -> Applied {
        self.vhost_mut(vhost)?.bindings.remove(binding);
        self.owners.remove(&ForwardId::Binding(Box::new(binding.to_record(vhost))));
        self.release(&MessagingRecord::Binding(binding.to_record(vhost)));
        Ok(())
    }

    /// Replaces or removes a policy, and updates the queues and exchanges whose settings this changes.
    fn set_policy(&mut self, vhost: &str, name: &str, policy: Option<Policy>) -> Applied {
        if policy.is_none() {
            self.owners.remove(&ForwardId::Policy { vhost: vhost.to_owned(), name: name.to_owned() });
        }
        let host = self.vhost_mut(vhost)?;
        let before = host.policies.get(name).cloned();
        let replaced = host.policy_patterns.get(name).cloned();
        let queues = host.set_policy(name, policy)?;
        if let Some(pattern) = host.policy_patterns.get(name).cloned() {
            self.bytes += pattern.compiled_bytes();
        }
        if let Some(pattern) = replaced {
            self.bytes -= pattern.compiled_bytes();
        }
        for queue in queues {
            self.index_queue(queue);
        }
        if let Some(before) = before {
            self.release(&before.to_record(vhost));
        }
        Ok(())
    }

    fn set_permissions(&mut self, vhost: &str, user: &str, permissions: Option<Permissions>) -> Applied {
        for pattern in permissions.iter().flat_map(|permissions| &permissions.0) {
            self.bytes += pattern.compiled_bytes();
        }
        if let Some(before) = replace(&mut self.vhost_mut(vhost)?.permissions, user, permissions) {
            for pattern in &before.0 {
                self.bytes -= pattern.compiled_bytes();
            }
            self.release(&before.to_record(vhost, user));
        }
        Ok(())
    }

    fn set_topic_permissions(
        &mut self,
        vhost: &str,
        user: &str,
        topics: Option<TopicPermissions>,
    ) -> Applied {
        if let Some(before) = replace(&mut self.vhost_mut(vhost)?.topic_permissions, user, topics) {
            self.release(&before.to_record(vhost, user));
        }
        Ok(())
    }

    fn set_rule(&mut self, vhost: &str, name: &str, rule: Option<Rule>) -> Applied {
        let rules = &mut self.vhost_mut(vhost)?.rules;
        let before = replace(rules, name, rule);
        let queue = rules.get(name).map(Rule::to_queue);
        if let Some(before) = before {
            self.unindex_queue(&before.to_queue());
            self.release(&before.to_record());
        }
        if let Some(queue) = queue {
            self.index_queue(Arc::new(queue));
        }
        Ok(())
    }

    fn set_global_parameter(&mut self, name: &str, value: Option<String>) {
        if let Some(before) = replace(&mut self.global_parameters, name, value) {
            self.release(&MessagingRecord::GlobalParameter {
                name: name.to_owned(),
                value: before.to_string(),
            });
        }
    }

    fn set_user(&mut self, name: &str, user: Option<UserAttributes>) {
        if let Some(before) = replace(&mut self.users, name, user) {
            self.release(&before.to_record(name));
        }
    }
}

impl Vhost {
    /// Replaces or removes a policy, and updates the queues and exchanges. Returns the queues that have changed.
    ///
    /// # Errors
    /// Fails if the policy's pattern is invalid.
    pub fn set_policy(
        &mut self,
        name: &str,
        policy: Option<Policy>,
    ) -> Result<Vec<Arc<QueueDefinition>>, String> {
        let pattern = policy.as_ref().map(|policy| Pattern::new(&policy.pattern)).transpose()?;
        replace(&mut self.policies, name, policy);
        let replaced = replace(&mut self.policy_patterns, name, pattern.clone());
        let is_selected =
            |name: &str| pattern.iter().chain(replaced.as_deref()).any(|pattern| pattern.matches(name));
        for exchange in self.exchanges.clone().values().filter(|exchange| is_selected(&exchange.name)) {
            let alternate = self.alternate_exchange(&exchange.name, &exchange.arguments);
            if alternate != exchange.alternate {
                self.set_exchange(&exchange.name, Some(Exchange { alternate, ..exchange.as_ref().clone() }));
            }
        }
        let may_change = |queue: &&Arc<QueueDefinition>| {
            queue.settings.policy.as_deref() == Some(name)
                || pattern.as_ref().is_some_and(|pattern| pattern.matches(&queue.name))
        };
        let mut changed = Vec::new();
        for queue in self.queues.clone().values().filter(may_change) {
            let settings = QueueSettings::of_valid(
                self,
                &queue.name,
                queue.kind,
                &queue.arguments,
                queue.is_permanent(),
            );
            if settings != queue.settings {
                let queue = Arc::new(QueueDefinition { settings, ..queue.as_ref().clone() });
                self.set_queue(&queue.name, Some(Arc::clone(&queue)));
                changed.push(queue);
            }
        }
        Ok(changed)
    }

    /// Returns the record that gives the namespace these attributes, and keeps its other settings.
    pub fn to_record(&self, attributes: &VhostAttributes) -> MessagingRecord {
        let mut settings = self.settings.as_ref().clone();
        attributes.write_to(&mut settings);
        let (name, prefix) = (self.name.to_string(), self.prefix.to_string());
        MessagingRecord::Namespace { name, prefix, settings: settings.into_iter().collect() }
    }

    /// Returns the record of the namespace, unless it is the default one in its initial state.
    fn own_record(&self) -> Option<MessagingRecord> {
        (self.name != DEFAULT_VHOST || !self.settings.is_empty()).then(|| self.to_record(&self.attributes))
    }

    /// Returns the records of the virtual host and its contents. Policies come first, so that the settings of each
    /// queue are resolved once.
    pub(crate) fn records(&self) -> impl Iterator<Item = MessagingRecord> {
        let (name, exchanges) = (self.name.as_str(), self.exchanges.values());
        self.own_record()
            .into_iter()
            .chain(self.policies.values().map(|policy| policy.to_record(name)))
            .chain(self.topic_permissions.iter().map(|(user, topics)| topics.to_record(name, user)))
            .chain(self.permissions.iter().map(|(user, permissions)| permissions.to_record(name, user)))
            .chain(
                exchanges
                    .filter(|found| !is_reserved_name(&found.name) || found.name == SYSTEM_DELAYS)
                    .map(|found| found.to_record(name)),
            )
            .chain(self.queues.values().map(|queue| queue.to_record()))
            .chain(self.bindings.all().map(|binding| MessagingRecord::Binding(binding.to_record(name))))
            .chain(self.rules.values().map(|rule| rule.to_record()))
    }
}

impl Exchange {
    fn to_record(&self, vhost: &str) -> MessagingRecord {
        MessagingRecord::Exchange(ExchangeRecord {
            vhost: vhost.to_owned(),
            name: self.name.to_string(),
            kind: self.kind.name().to_owned(),
            is_durable: self.is_durable,
            is_auto_delete: self.is_auto_delete,
            is_internal: self.is_internal,
            arguments: self.arguments.to_bytes(),
            delay_queue: self.delay_queue.as_ref().and_then(|queue| Some((queue.id.0, queue.topic()?.0))),
        })
    }
}

impl QueueDefinition {
    fn to_record(&self) -> MessagingRecord {
        MessagingRecord::Queue(QueueRecord {
            id: self.id.0,
            vhost: self.vhost.to_string(),
            name: self.name.to_string(),
            kind: self.kind.name().to_owned(),
            is_durable: self.is_durable,
            is_auto_delete: self.is_auto_delete,
            arguments: self.arguments.to_bytes(),
            topic: self.topic().unwrap_or_default().0,
            owns_topic: matches!(self.storage, QueueStorage::Topic(_)),
        })
    }
}

impl Binding {
    /// Returns the stored form of the binding.
    pub fn to_record(&self, vhost: &str) -> BindingRecord {
        let (Destination::Queue(destination) | Destination::Exchange(destination)) = &self.destination;
        BindingRecord {
            vhost: vhost.to_owned(),
            source: self.source.to_string(),
            destination: destination.to_string(),
            is_to_queue: matches!(self.destination, Destination::Queue(_)),
            routing_key: self.routing_key.to_string(),
            arguments: self.arguments.to_bytes(),
        }
    }

    /// Decodes a record. Fails if its arguments are malformed.
    pub fn from_record(record: &BindingRecord) -> Applied<Self> {
        let name = record.destination.as_str().into();
        Ok(Self {
            source: record.source.as_str().into(),
            destination: if record.is_to_queue {
                Destination::Queue(name)
            } else {
                Destination::Exchange(name)
            },
            routing_key: record.routing_key.as_str().into(),
            arguments: decode(&record.arguments)?,
        })
    }
}

impl Policy {
    /// Returns the record that sets the policy.
    pub fn to_record(&self, vhost: &str) -> MessagingRecord {
        MessagingRecord::Policy {
            vhost: vhost.to_owned(),
            name: self.name.to_string(),
            pattern: self.pattern.clone(),
            apply_to: self.apply_to.clone(),
            priority: self.priority,
            definition: self.definition.to_bytes(),
        }
    }
}

impl Permissions {
    /// Returns the record that grants the permissions.
    pub fn to_record(&self, vhost: &str, user: &str) -> MessagingRecord {
        let patterns = self.0.each_ref().map(|pattern| pattern.as_str().to_owned());
        MessagingRecord::Permissions { vhost: vhost.to_owned(), user: user.to_owned(), patterns }
    }
}

impl UserAttributes {
    /// Returns the record that sets the attributes.
    pub fn to_record(&self, name: &str) -> MessagingRecord {
        let Self { tags, password_hash } = self.clone();
        MessagingRecord::User { name: name.to_owned(), tags, password_hash }
    }
}

fn decode(encoded: &[u8]) -> Applied<Table> {
    Table::decode(encoded).map_err(|error| error.to_string())
}

fn take<T>(map: &mut RedBlackTreeMapSync<Str, Arc<T>>, name: &str) -> Option<Arc<T>> {
    replace(map, name, None)
}

/// Sets or removes an entry, and returns the previous value.
fn replace<T>(map: &mut RedBlackTreeMapSync<Str, Arc<T>>, name: &str, value: Option<T>) -> Option<Arc<T>> {
    let before = map.get(name).cloned();
    match value {
        Some(value) => map.insert_mut(name.into(), Arc::new(value)),
        None => _ = map.remove_mut(name),
    }
    before
}
