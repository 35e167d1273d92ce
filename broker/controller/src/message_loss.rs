//! Finds the topics, queues and groups that can lose messages through a metadata change.
//!
//! Deletion protection rejects such a change, and `corelane apply` asks for `--delete-messages`. The search
//! compares the effective settings before and after the change, so it does not matter whether a limit comes from a
//! topic, a default or a policy. It does not count messages, because more can arrive at any time.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use broker_config::BrokerConfig;
use broker_config::ids::NodeId;
use broker_config::share_config::ShareConfig;
use broker_config::topic_config::{Layers, Overrides};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::messaging::arguments::Subject;
use broker_metadata::messaging::bindings::{Binding, Destination};
use broker_metadata::messaging::exchange::ExchangeKind;
use broker_metadata::messaging::queue::{Overflow, QueueDefinition, QueueSettings, QueueType};
use broker_metadata::messaging::settings::DELIVERY_LIMIT_DEFAULT;
use broker_metadata::messaging::vhost::Vhost;
use broker_metadata::records::Record;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::topic_name::SHARE_TOPIC;
use wire::amqp::properties::Properties;
use wire::kafka::{Str, Uuid};

/// The cause of a loss by deletion.
pub const DELETED: &str = "it is deleted";
/// The cause of a loss by `x-expires`, which has no effect while a queue is protected.
pub(crate) const EXPIRES: &str = "it expires sooner";
const LOWER_LIMIT: &str = "it gets a lower limit";
const LOSES_DEAD_LETTERS: &str = "its dead letters lose their route";
const LOSES_DELAYED: &str = "its delayed messages lose their route";
/// The number of definitions that a scan passes per unit of work.
const SCANNED_PER_WORK: usize = 32;

/// Something that has messages, as it is before the change.
#[derive(Clone, Copy)]
pub enum Holder<'a> {
    /// A topic.
    Topic(&'a Topic),
    /// An AMQP queue, or the internal queue of a delayed exchange or an MQTT rule.
    Queue(&'a QueueDefinition),
    /// A share group.
    Group(&'a str),
}

/// A way in which a change can delete messages.
pub struct Loss<'a> {
    /// The topic, queue or group that loses messages.
    pub holder: Holder<'a>,
    /// A clause such as "it retains less".
    pub cause: &'static str,
}

/// The search for the losses of one batch of records.
pub struct Search<'a> {
    before: &'a MetadataImage,
    config: &'a BrokerConfig,
    records: &'a [Record],
    selects: &'a dyn Fn(Holder<'_>) -> bool,
    /// The image after the change. Most batches do not need it.
    after: OnceCell<Option<MetadataImage>>,
    /// The losses that were found.
    pub losses: Vec<Loss<'a>>,
    /// The work units that the search has taken.
    pub work: u64,
}

impl<'a> Search<'a> {
    /// Finds what the holders that `selects` accepts can lose if `records` are applied to `before`.
    pub fn run(
        before: &'a MetadataImage,
        config: &'a BrokerConfig,
        records: &'a [Record],
        selects: &'a dyn Fn(Holder<'_>) -> bool,
    ) -> Self {
        let mut search =
            Self { before, config, records, selects, after: OnceCell::new(), losses: Vec::new(), work: 0 };
        let (mut topics, mut nodes, mut groups) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for record in records {
            match record {
                // The removal of a queue has a record of its own.
                Record::RemoveTopic { topic }
                    if before.messaging().owner_of_topic(&Uuid(*topic)).is_none() =>
                {
                    if let Some(topic) = before.topic_by_id(&Uuid(*topic)).filter(|topic| !topic.is_view()) {
                        search.add(Holder::Topic(topic), DELETED);
                    }
                }
                Record::TopicConfig { topic, .. } if topics.insert(topic) => {
                    search.compare_topic(Uuid(*topic));
                }
                Record::BrokerConfig { node, .. } if nodes.insert(node) => {
                    search.compare_defaults(node.map(NodeId));
                }
                Record::GroupConfig { group, .. } if groups.insert(group) => search.compare_group(group),
                Record::Messaging(record) => _ = search.visit_messaging(record),
                _ => {}
            }
        }
        search
    }

    /// Returns the image after the change, unless the records are inconsistent.
    pub(crate) fn after(&self) -> Option<&MetadataImage> {
        self.after.get_or_init(|| self.before.apply(self.records).ok().map(|delta| delta.image)).as_ref()
    }

    fn add(&mut self, holder: Holder<'a>, cause: &'static str) {
        if (self.selects)(holder) {
            self.losses.push(Loss { holder, cause });
        }
    }

    fn compare_topic(&mut self, id: Uuid) {
        let Some(topic) = self.before.topic_by_id(&id) else { return };
        if !topic.is_view()
            && (self.selects)(Holder::Topic(topic))
            && let Some(changed) = self.after().and_then(|after| after.topic_by_id(&id))
            && let Some(cause) = self.of_topic(topic, &changed.overrides, Some(self.before.local_node()))
        {
            self.add(Holder::Topic(topic), cause);
        }
    }

    /// Compares what topics inherit from the dynamic settings of a node, or of all nodes.
    fn compare_defaults(&mut self, node: Option<NodeId>) {
        let before = self.before;
        // Topics with equal overrides share them.
        let mut causes = BTreeMap::new();
        for topic in before.topics().filter(|topic| !topic.internal && !topic.is_view()) {
            if (self.selects)(Holder::Topic(topic))
                && let Some(cause) = *causes
                    .entry((Arc::as_ptr(&topic.overrides), self.may_have_queues(topic)))
                    .or_insert_with(|| self.of_topic(topic, &topic.overrides, node))
            {
                self.add(Holder::Topic(topic), cause);
            }
        }
        self.work += (before.topic_count() / SCANNED_PER_WORK + causes.len()) as u64;
    }

    /// Returns why a topic can lose records on `node` if it gets `overrides`, along with the rest of the change.
    fn of_topic(&self, topic: &Topic, overrides: &Overrides, node: Option<NodeId>) -> Option<&'static str> {
        let none = Overrides::new();
        let resolve = |image: &MetadataImage, overrides: &Overrides| {
            let of_node = node.and_then(|node| image.broker_overrides(Some(node)));
            image.with_layers(overrides, |layers| {
                let layers = Layers { node: of_node.map_or(&none, |it| &**it), ..layers };
                Some((layers.resolve().ok()?, layers.has_default_retention()))
            })
        };
        let (before, has_waited) = resolve(self.before, &topic.overrides)?;
        let (after, waits) = resolve(self.after()?, overrides)?;
        if after.keeps_less_than(&before) {
            return Some("it retains less");
        }
        (has_waited && !waits && after.total_retention().0.is_some() && self.may_have_queues(topic))
            .then_some("an explicit retention does not wait for queues")
    }

    /// The metadata has the topics of only some share groups.
    fn may_have_queues(&self, topic: &Topic) -> bool {
        self.before.has_topic(SHARE_TOPIC)
            || self.before.messaging().queues_of_topic(&topic.id).any(|queue| queue.kind != QueueType::Stream)
    }

    fn compare_group(&mut self, group: &'a str) {
        let before = self.before;
        if !(self.selects)(Holder::Group(group)) {
            return;
        }
        let Some(after) = self.after() else { return };
        let old = before.group_overrides(group);
        let new = after.group_overrides(group);
        let has_filter = |overrides| ShareConfig::resolve(overrides, &self.config.queue).filter.is_some();
        let releases_skipped = has_filter(old)
            && !has_filter(new)
            && before.topics_of_group(group).iter().any(|id| before.protects_backlogs(&Uuid(*id)));
        let released = releases_skipped.then_some("what its filter has skipped would count as consumed");
        let Some(cause) = of_group(old, new, self.config).or(released) else { return };
        let mut topics = before.topics_of_group(group).iter().filter_map(|id| before.topic_by_id(&Uuid(*id)));
        // A group without settings is probably new. If it is not, most topics keep what it skips.
        if old.is_some() || topics.any(|topic| topic.config.retention_consumed) {
            self.add(Holder::Group(group), cause);
        }
    }

    /// Returns `None` if the record names something that does not exist yet.
    fn visit_messaging(&mut self, record: &MessagingRecord) -> Option<()> {
        let definitions = self.before.messaging();
        match record {
            MessagingRecord::Queue(new) if definitions.owner_of_topic(&Uuid(new.topic)).is_none() => {
                let topic = self.before.topic_by_id(&Uuid(new.topic))?;
                let is_new = definitions.queue_by_id(&Uuid(new.id)).is_none();
                if is_new && topic.config.retention_consumed && (self.selects)(Holder::Topic(topic)) {
                    let queue = self.after()?.messaging().queue_by_id(&Uuid(new.id))?;
                    if queue.kind != QueueType::Stream && dropping_limits(&queue.settings) != [u64::MAX; 3] {
                        self.add(Holder::Topic(topic), "what a new queue drops would count as consumed");
                    }
                }
            }
            MessagingRecord::RemoveQueue { vhost, name } => {
                self.add(Holder::Queue(definitions.vhost(vhost)?.queues.get(name.as_str())?), DELETED);
            }
            MessagingRecord::RemoveExchange { vhost, name } => {
                let vhost = definitions.vhost(vhost)?;
                let exchange = vhost.exchanges.get(name.as_str())?;
                if let Some(queue) = &exchange.delay_queue {
                    self.add(Holder::Queue(queue), DELETED);
                }
                if exchange.alternate.is_some() || vhost.bindings.with_source(name).next().is_some() {
                    self.cut_route(vhost, &exchange.name, None);
                }
            }
            MessagingRecord::RemoveBinding(record) => {
                let (vhost, binding) =
                    (definitions.vhost(&record.vhost)?, Binding::from_record(record).ok()?);
                self.cut_route(vhost, &binding.source, Some(&binding));
            }
            MessagingRecord::RemoveRule { vhost, name } => {
                let rule = definitions.vhost(vhost)?.rules.get(name.as_str())?;
                self.remove_rule(definitions.queue_by_id(&Uuid(rule.id))?);
            }
            MessagingRecord::RemoveNamespace { name } => {
                definitions.rule_queues(definitions.vhost(name)?).for_each(|queue| self.remove_rule(queue));
            }
            MessagingRecord::Policy { vhost, .. } | MessagingRecord::RemovePolicy { vhost, .. } => {
                let changed = Arc::clone(self.after()?.messaging().vhost(vhost)?);
                self.compare_policies(definitions.vhost(vhost)?, &changed);
            }
            _ => {}
        }
        Some(())
    }

    fn remove_rule(&mut self, queue: &'a QueueDefinition) {
        let topic = queue.topic().and_then(|id| self.before.topic_by_id(&id));
        if queue.kind != QueueType::Stream && topic.is_some_and(|topic| topic.config.retention_consumed) {
            self.add(Holder::Queue(queue), DELETED);
        }
    }

    fn compare_policies(&mut self, before: &'a Vhost, after: &Vhost) {
        self.work += (before.queues.size() + before.exchanges.size()) as u64;
        for queue in before.queues.values() {
            if let Some(changed) = after.queues.get(&queue.name)
                && let Some(cause) = of_queue(&queue.settings, &changed.settings)
            {
                self.add(Holder::Queue(queue), cause);
            }
        }
        for exchange in before.exchanges.values().filter(|exchange| exchange.alternate.is_some()) {
            if after.exchanges.get(&exchange.name).is_some_and(|it| it.alternate != exchange.alternate) {
                self.cut_route(before, &exchange.name, None);
            }
        }
    }

    /// Adds the holders of the delayed messages and dead letters that would have left the exchange `source` by a
    /// binding, or by any route. Their publishers are gone, so they are dropped.
    fn cut_route(&mut self, vhost: &'a Vhost, source: &Str, binding: Option<&Binding>) {
        let Some(kind) = vhost.exchanges.get(source).map(|exchange| exchange.kind) else { return };
        let upstream = upstream_of(vhost, source);
        let delay_queues: Vec<_> =
            upstream.iter().filter_map(|name| vhost.exchanges.get(name)?.delay_queue.as_ref()).collect();
        let prefix = binding.map_or("", |binding| key_prefix(kind, &binding.routing_key));
        let mut sources: Vec<_> =
            upstream.iter().flat_map(|name| vhost.dead_letter_sources(name, prefix)).collect();
        self.work += ((upstream.len() + sources.len()) / SCANNED_PER_WORK) as u64;
        sources.retain(|queue| {
            let key = queue.settings.dead_letter_routing_key.as_ref();
            binding.zip(key).is_none_or(|(binding, key)| may_take(vhost, kind, binding, key))
        });
        if (sources.is_empty() && delay_queues.is_empty())
            || binding.is_some_and(|it| is_replaced(vhost, kind, it))
        {
            return;
        }
        for queue in sources {
            self.add(Holder::Queue(queue), LOSES_DEAD_LETTERS);
        }
        for queue in &delay_queues {
            self.add(Holder::Queue(queue), LOSES_DELAYED);
        }
        let all = vhost.bindings.with_source(source).map(|each| &**each).take_while(|_| binding.is_none());
        for each in all.chain(binding).take_while(|_| !delay_queues.is_empty()) {
            if let Destination::Queue(name) = &each.destination
                && let Some(queue) = vhost.queues.get(name)
            {
                self.add(Holder::Queue(queue), LOSES_DELAYED);
            }
        }
    }
}

impl fmt::Display for Holder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Topic(topic) => write!(f, "topic '{}'", topic.name),
            Self::Group(group) => write!(f, "group '{group}'"),
            Self::Queue(queue) => match &queue.rule {
                Some(rule) => write!(f, "MQTT rule '{}' in vhost '{}'", rule.name, rule.vhost),
                None if queue.is_delay_queue => write!(f, "{}", Subject::exchange(&queue.vhost, &queue.name)),
                None => write!(f, "{}", Subject::queue(&queue.vhost, &queue.name)),
            },
        }
    }
}

/// Returns why an AMQP queue can lose messages if its settings change. A stream has its limits on its topic.
pub fn of_queue(before: &QueueSettings, after: &QueueSettings) -> Option<&'static str> {
    let had_route = before.dead_letter_exchange.is_some();
    // A first dead-letter exchange comes with a delivery limit.
    let implied = (!had_route && after.dead_letter_exchange.is_some()).then_some(DELIVERY_LIMIT_DEFAULT);
    let delivery_limit = before.delivery_limit.or(implied);
    if dropping_limits(after).into_iter().zip(dropping_limits(before)).any(|(new, old)| new < old)
        || after.delivery_limit.is_some_and(|new| delivery_limit.is_none_or(|old| new < old))
        || (after.uses_dead_letter_queue && after.expired_ttl_ms < before.expired_ttl_ms)
    {
        return Some(LOWER_LIMIT);
    }
    let changes_route = after.dead_letter_exchange != before.dead_letter_exchange
        || after.dead_letter_routing_key != before.dead_letter_routing_key
        || (before.dead_letters_at_least_once && !after.dead_letters_at_least_once);
    if had_route && changes_route {
        return Some(LOSES_DEAD_LETTERS);
    }
    (after.expires_ms.unwrap_or(i64::MAX) < before.expires_ms.unwrap_or(i64::MAX)).then_some(EXPIRES)
}

/// Returns the TTL, length and size beyond which a queue drops messages.
fn dropping_limits(settings: &QueueSettings) -> [u64; 3] {
    let dropping = |limit: Option<u64>| limit.filter(|_| settings.overflow == Overflow::DropHead);
    let ttl_ms = settings.message_ttl_ms.map(i64::unsigned_abs);
    [ttl_ms, dropping(settings.length_max), dropping(settings.bytes_max)].map(|it| it.unwrap_or(u64::MAX))
}

/// Returns why a share group can lose records, on a topic with or without `retention.consumed`.
fn of_group(old: Option<&Overrides>, new: Option<&Overrides>, config: &BrokerConfig) -> Option<&'static str> {
    [false, true].into_iter().find_map(|is_consumed| {
        let [before, after] = [old, new].map(|overrides| {
            let mut settings = ShareConfig::resolve(overrides, &config.queue);
            if is_consumed {
                settings.protect_dead_records(overrides);
            }
            settings
        });
        let keeps_dead =
            |it: &ShareConfig| it.dead_letter_topic.is_some() && (it.copies_dead_records || !is_consumed);
        let deliveries = |it: &ShareConfig| {
            if keeps_dead(it) || it.dead_letters_per_minute_max == 0 { u16::MAX } else { it.delivery_limit }
        };
        [
            (after.filter.is_some() && after.filter != before.filter, "it skips what its new filter rejects"),
            (after.has_backlog_limit && !before.has_backlog_limit, "its backlog gets a limit"),
            (keeps_dead(&before) && !keeps_dead(&after), LOSES_DEAD_LETTERS),
            (deliveries(&after) < deliveries(&before), LOWER_LIMIT),
        ]
        .into_iter()
        .find_map(|(applies, cause)| applies.then_some(cause))
    })
}

/// Returns a prefix of every routing key that can take a binding with this key.
fn key_prefix(kind: ExchangeKind, key: &str) -> &str {
    match kind {
        ExchangeKind::Direct => key,
        ExchangeKind::Topic => key.split(['*', '#']).next().unwrap_or_default().trim_end_matches('.'),
        _ => "",
    }
}

/// Returns whether the same messages also take a binding to another destination.
fn is_replaced(vhost: &Vhost, kind: ExchangeKind, binding: &Binding) -> bool {
    let is_other = |destination: &Destination| {
        *destination != binding.destination
            && (kind == ExchangeKind::Fanout
                || vhost.bindings.contains(&Binding { destination: destination.clone(), ..binding.clone() }))
    };
    if !matches!(kind, ExchangeKind::Direct | ExchangeKind::Topic) || binding.is_selective() {
        return vhost.bindings.with_source(&binding.source).any(|other| is_other(&other.destination));
    }
    // A pattern matches its own text.
    let mut is_found = false;
    vhost.bindings.route(&binding.source, &binding.routing_key, &Properties::default(), &mut |destination| {
        is_found = is_found || is_other(destination);
    });
    is_found
}

/// Returns whether a message with this routing key may take a binding of an exchange of this kind.
fn may_take(vhost: &Vhost, kind: ExchangeKind, binding: &Binding, key: &Str) -> bool {
    match kind {
        ExchangeKind::Direct => *key == binding.routing_key,
        ExchangeKind::Topic => {
            let mut is_reached = false;
            vhost.bindings.route(&binding.source, key, &Properties::default(), &mut |destination| {
                is_reached |= *destination == binding.destination;
            });
            is_reached
        }
        _ => true,
    }
}

/// Returns an exchange and all exchanges that route messages to it, directly or indirectly.
fn upstream_of(vhost: &Vhost, exchange: &Str) -> BTreeSet<Str> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![exchange.clone()]);
    while let Some(name) = pending.pop() {
        if found.insert(name.clone()) {
            pending.extend(vhost.exchanges_with_alternate(&name));
            let bindings = vhost.bindings.with_destination(&Destination::Exchange(name));
            pending.extend(bindings.map(|binding| binding.source.clone()));
        }
    }
    found
}
