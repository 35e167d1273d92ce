//! Counts the messages that a shard discards, by reason and resource.
//!
//! Code that drops an accepted message calls [`Discards::count`], which feeds the metrics, the log and
//! `corelane discards`. A message that is consumed or becomes a dead letter is not discarded, and neither is one
//! whose publish fails. `docs/reference/discards.md` lists every rule.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use reactor::Instant;
use reactor::metrics::Counter;
use reactor::resource::TokenBucket;
use tracing::warn;

use crate::protocols::{ByProtocol, ClientProtocol};

/// The number of pairs of a reason and a resource that a shard remembers.
const ENTRIES_MAX: usize = 512;
/// The length to which names are shortened. Only a group ID can be longer.
const NAME_BYTES_MAX: usize = 255;
/// How long an entry that needs attention ranks above newer ones that do not.
const ATTENTION_SPAN_MS: i64 = 24 * 3_600_000;
/// The shortest time between two warnings about one entry.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The number of warnings that a shard can log at once. The allowance grows back by one per second.
const WARNING_BURST: f64 = 20.0;

/// Declares [`Reason`] from the variant, label and explanation of each reason.
macro_rules! reasons {
    ($($variant:ident $name:literal $cause:literal,)*) => {
        /// Why messages were discarded.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Reason { $(#[doc = $cause] $variant,)* }

        impl Reason {
            /// All reasons, in the order of their discriminants.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the metric label.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns a sentence that explains the reason to an operator.
            pub fn cause(self) -> &'static str {
                match self { $(Self::$variant => $cause,)* }
            }
        }
    };
}

reasons! {
    Retention "retention" "The records exceeded retention.ms or retention.bytes.",
    Compaction "compaction" "Compaction removed superseded records or expired tombstones.",
    Evicted "evicted" "Newer records of memory topics needed the memory.",
    Trimmed "trimmed" "The records were deleted on request, or in the source of a mirror.",
    Deleted "deleted" "The messages were deleted with their topic, queue, MQTT session or virtual host.",
    Unused "unused" "The queue was deleted by x-expires or auto-delete.",
    Purged "purged" "A client purged a queue or cleared retained messages.",
    Expired "expired" "The time to live of the messages ended.",
    LengthLimit "length_limit" "The queue exceeded its length limit.",
    Rejected "rejected" "A consumer rejected the messages, and no dead letter has a copy.",
    Unroutable "unroutable" "No queue was bound, and the messages were not mandatory.",
    Duplicate "duplicate" "The records repeated a message ID within dedup.window.ms.",
    Canceled "canceled" "A client canceled delayed records or rolled back half messages.",
    DeliveryLimit "delivery_limit" "The messages reached the delivery limit, and no dead letter has a copy.",
    Overtaken "overtaken" "The records were deleted before their delivery, by retention or on request.",
    DeadLetterCycle "dead_letter_cycle" "Dead letters would have circled without a consumer rejecting them.",
    ForwardUnroutable "forward_unroutable" "No queue was bound for dead letters or delayed messages.",
    ForwardRefused "forward_refused" "The target refused dead letters, delayed messages or wills.",
    RuleSkipped "rule_skipped" "The records gave an MQTT rule no valid topic, or were too large for MQTT.",
    SlowSubscriber "slow_subscriber" "A subscriber was disconnected because it was too far behind.",
    Truncated "truncated" "A new leader lacked committed records.",
    Corrupt "corrupt" "The messages could not be read from the disk.",
    BacklogLimit "backlog_limit" "An MQTT session, a durable subscription or a consumer group was at the limit of its backlog.",
    NotStored "not_stored" "A target did not store messages whose publisher could not be notified.",
    Denied "denied" "Topic permissions denied publishes, which MQTT 3 cannot reject.",
}

/// The type of a [`Resource`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Topic,
    Group,
    Queue,
    Exchange,
    Mqtt,
}

/// The topic, queue or exchange that has lost messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource<'a> {
    kind: Kind,
    names: [&'a str; 2],
}

/// The discards of one resource for one reason.
#[derive(Debug, Clone)]
pub struct Entry {
    /// Why the messages were discarded.
    pub reason: Reason,
    /// The number of messages since the entry was created.
    pub messages: u64,
    /// The time of the latest discard, in milliseconds since the Unix epoch.
    pub latest_ms: i64,
    kind: Kind,
    names: [Arc<str>; 2],
    warned_at: Option<Instant>,
}

/// The discards of one shard since it started.
#[derive(Debug)]
pub struct Discards {
    totals: [ByProtocol<Counter>; Reason::ALL.len()],
    /// Sorted by reason and resource, so that a lookup needs no owned key.
    entries: RefCell<Vec<Entry>>,
    warnings: TokenBucket,
}

/// A point-in-time copy of [`Discards`].
#[derive(Debug, Clone, Default)]
pub struct DiscardsSnapshot {
    /// The number of messages of all resources, indexed by [`Reason`].
    pub totals: [ByProtocol<u64>; Reason::ALL.len()],
    /// The entries with the highest [rank](Entry::rank).
    pub entries: Vec<Entry>,
}

impl<'a> Resource<'a> {
    /// Names a topic.
    pub fn topic(name: &'a str) -> Self {
        Self::new(Kind::Topic, [name, ""])
    }

    /// Names the queue of a share group on a topic.
    pub fn group(group: &'a str, topic: &'a str) -> Self {
        Self::new(Kind::Group, [group, topic])
    }

    /// Names an AMQP queue.
    pub fn queue(vhost: &'a str, name: &'a str) -> Self {
        Self::new(Kind::Queue, [vhost, name])
    }

    /// Names an AMQP exchange. The default exchange is reported as `amq.default`.
    pub fn exchange(vhost: &'a str, name: &'a str) -> Self {
        Self::new(Kind::Exchange, [vhost, if name.is_empty() { "amq.default" } else { name }])
    }

    /// Names the session queues, wills and retained messages of a virtual host.
    pub fn mqtt(vhost: &'a str) -> Self {
        Self::new(Kind::Mqtt, [vhost, ""])
    }

    /// Returns the names and unescaped values of the labels that the resource has in all metrics.
    pub fn labels(self) -> impl Iterator<Item = (&'static str, &'a str)> {
        let labels: &[&'static str] = match self.kind {
            Kind::Topic => &["topic"],
            Kind::Group => &["group", "topic"],
            Kind::Queue => &["vhost", "queue"],
            Kind::Exchange => &["vhost", "exchange"],
            Kind::Mqtt => &["vhost"],
        };
        labels.iter().copied().zip(self.names)
    }

    /// Returns the protocol that the resource belongs to. STOMP shares all but its subscriptions with AMQP.
    fn protocol(self) -> ClientProtocol {
        match self.kind {
            Kind::Topic | Kind::Group => ClientProtocol::Kafka,
            Kind::Queue if self.names[1].starts_with("stomp-subscription-") => ClientProtocol::Stomp,
            Kind::Queue | Kind::Exchange => ClientProtocol::Amqp,
            Kind::Mqtt => ClientProtocol::Mqtt,
        }
    }

    fn new(kind: Kind, names: [&'a str; 2]) -> Self {
        Self { kind, names: names.map(|name| &name[..name.floor_char_boundary(NAME_BYTES_MAX)]) }
    }
}

impl std::fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [first, second] = self.names;
        match self.kind {
            Kind::Topic => write!(f, "topic {first}"),
            Kind::Group => write!(f, "group {first} on topic {second}"),
            Kind::Queue => write!(f, "queue {second} in vhost {first}"),
            Kind::Exchange => write!(f, "exchange {second} in vhost {first}"),
            Kind::Mqtt => write!(f, "MQTT in vhost {first}"),
        }
    }
}

impl Entry {
    /// Returns the resource that has lost the messages.
    pub fn resource(&self) -> Resource<'_> {
        Resource { kind: self.kind, names: [&self.names[0], &self.names[1]] }
    }

    /// Returns whether the owner of the resource probably did not intend the discards. They are then logged.
    pub fn needs_attention(&self) -> bool {
        match self.reason {
            Reason::DeliveryLimit
            | Reason::Overtaken
            | Reason::DeadLetterCycle
            | Reason::ForwardUnroutable
            | Reason::ForwardRefused
            | Reason::RuleSkipped
            | Reason::SlowSubscriber
            | Reason::BacklogLimit
            | Reason::NotStored
            | Reason::Denied
            | Reason::Truncated
            | Reason::Corrupt => true,
            // AMQP applications reject a message in order to drop it, whereas share consumers report a failure.
            Reason::Rejected => self.kind == Kind::Group,
            _ => false,
        }
    }

    /// Returns the entry's priority where only some entries fit. The highest ranks are kept.
    pub fn rank(&self) -> i64 {
        self.latest_ms + if self.needs_attention() { ATTENTION_SPAN_MS } else { 0 }
    }
}

impl Default for Discards {
    fn default() -> Self {
        Self {
            totals: Default::default(),
            entries: RefCell::default(),
            warnings: TokenBucket::new(1.0, WARNING_BURST),
        }
    }
}

impl Discards {
    /// Counts discarded messages, if there are any, and logs a rate-limited warning if they need attention.
    ///
    /// If all replicas of a partition drop the same records, only the leader counts them. The call allocates only for
    /// a new entry or a warning.
    pub fn count(&self, reason: Reason, resource: Resource<'_>, messages: u64) {
        self.count_for(resource.protocol(), reason, resource, messages);
    }

    /// Like [`Self::count`], but attributes the messages to `protocol` instead of the protocol of the resource.
    pub fn count_for(&self, protocol: ClientProtocol, reason: Reason, resource: Resource<'_>, messages: u64) {
        if messages == 0 {
            return;
        }
        self.totals[reason as usize][protocol as usize].add(messages);
        let mut entries = self.entries.borrow_mut();
        let entry = find_or_insert(&mut entries, reason, resource);
        (entry.messages, entry.latest_ms) = (entry.messages.wrapping_add(messages), reactor::wall_clock_ms());
        if entry.needs_attention()
            && entry.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
            && self.warnings.try_take(1.0, reactor::now())
        {
            entry.warned_at = Some(reactor::now());
            let (resource, total) = (resource.to_string(), entry.messages);
            warn!(reason = %reason.name(), ?resource, total, cause = reason.cause(), "discarded messages");
        }
    }

    /// Returns the number of messages that all resources have lost for a reason.
    pub fn total(&self, reason: Reason) -> u64 {
        self.totals[reason as usize].iter().map(Counter::get).fold(0, u64::wrapping_add)
    }

    /// Returns the number of messages that a protocol has lost, except by retention and compaction, which are the
    /// normal end of every record.
    pub fn total_of_protocol(&self, protocol: ClientProtocol) -> u64 {
        let reasons =
            Reason::ALL.iter().filter(|reason| !matches!(reason, Reason::Retention | Reason::Compaction));
        reasons
            .map(|reason| self.totals[*reason as usize][protocol as usize].get())
            .fold(0, u64::wrapping_add)
    }

    /// Returns the current counts.
    pub fn snapshot(&self) -> DiscardsSnapshot {
        DiscardsSnapshot {
            totals: self.totals.each_ref().map(|totals| totals.each_ref().map(Counter::get)),
            entries: self.entries.borrow().clone(),
        }
    }
}

/// Returns the entry of a reason and a resource. At the limit, a new entry replaces the one with the lowest rank.
fn find_or_insert<'a>(entries: &'a mut Vec<Entry>, reason: Reason, resource: Resource<'_>) -> &'a mut Entry {
    let mut index = match entries.binary_search_by(|it| (it.reason, it.resource()).cmp(&(reason, resource))) {
        Ok(index) => return &mut entries[index],
        Err(index) => index,
    };
    if entries.len() == ENTRIES_MAX
        && let Some(lowest) = (0..ENTRIES_MAX).min_by_key(|at| entries[*at].rank())
    {
        entries.remove(lowest);
        index -= usize::from(lowest < index);
    }
    let (kind, names) = (resource.kind, resource.names.map(Arc::from));
    entries.insert(index, Entry { reason, messages: 0, latest_ms: 0, kind, names, warned_at: None });
    &mut entries[index]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_discards_of_many_resources_displace_neither_totals_nor_losses() {
        let (discards, lossy) = (Discards::default(), Resource::queue("/", "jobs"));
        discards.count(Reason::Overtaken, lossy, 3);
        for number in 0..2 * ENTRIES_MAX {
            discards.count(Reason::Deleted, Resource::queue("/", &number.to_string()), 2);
        }
        discards.count(Reason::Overtaken, lossy, 4);
        let entries = discards.snapshot().entries;
        assert_eq!((entries.len(), discards.total(Reason::Deleted)), (ENTRIES_MAX, 4 * ENTRIES_MAX as u64));
        assert!(entries.iter().map(|entry| (entry.reason, entry.resource())).is_sorted());
        assert_eq!(entries.last().map(|entry| (entry.resource(), entry.messages)), Some((lossy, 7)));
    }

    #[test]
    fn protocol_totals_follow_the_resource_and_omit_retention() {
        let discards = Discards::default();
        discards.count(Reason::Retention, Resource::topic("t"), 100);
        discards.count(Reason::Expired, Resource::group("g", "t"), 1);
        discards.count(Reason::Expired, Resource::queue("/", "jobs"), 2);
        discards.count(Reason::Expired, Resource::mqtt("/"), 4);
        discards.count(Reason::Expired, Resource::queue("/", "stomp-subscription-1"), 8);
        discards.count_for(ClientProtocol::Stomp, Reason::Unroutable, Resource::exchange("/", "x"), 16);
        assert_eq!(
            ClientProtocol::ALL.map(|protocol| discards.total_of_protocol(protocol)),
            [1, 2, 4, 24, 0]
        );
        assert_eq!(discards.total(Reason::Expired), 15);
    }

    #[test]
    fn long_group_id_is_shortened_between_characters() {
        let id = "é".repeat(1_000);
        assert!(Resource::group(&id, "t").labels().eq([("group", &id[..254]), ("topic", "t")]));
    }

    #[test]
    fn reference_page_lists_every_reason() {
        let page = include_str!("../../../docs/reference/discards.md");
        for reason in Reason::ALL {
            assert!(page.contains(&format!("`{}`", reason.name())), "{reason:?}");
        }
    }
}
