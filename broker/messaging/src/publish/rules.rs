//! Runs the rules between MQTT topics and Kafka topics.
//!
//! A rule to Kafka is a destination of the router, so the publisher's acknowledgement covers its record. A rule to MQTT
//! consumes its internal queue on the leader of each partition. Both are *paused* while their owner lacks a permission:
//! the first then rejects publishes, and the second keeps its position.

mod lanes;
pub(crate) mod to_mqtt;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use broker_controller::commands::messaging::{ChangeDefinitions, Effect, VhostChange};
use broker_metadata::messaging::rule::Rule;
use reactor::Instant;
use reactor::metrics::Counter;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Uuid;

pub(super) use self::lanes::Lanes;
use crate::auth::User;
use crate::limits::RULE_STALL_TIMEOUT;
use crate::topology::QueuePart;
use crate::{Messaging, changes, host};

/// The state of the rules on one shard.
#[derive(Default)]
pub struct Rules {
    /// The messages that this shard has sent to the Kafka topics of rules.
    pub sent_to_kafka: Counter,
    /// The records that this shard has passed to the MQTT sessions.
    pub sent_to_mqtt: Counter,
    /// For each part of a rule to MQTT, since when its position has been waiting for a record.
    waits: RefCell<BTreeMap<QueuePart, Weak<Wait>>>,
}

type Wait = Cell<Option<Instant>>;

/// The progress of a rule to MQTT on some of its partitions.
#[derive(Debug, Clone, Copy, Default)]
pub struct Progress {
    /// The number of partitions that are loaded.
    pub partitions: u64,
    /// The number of those whose next record has not been stored for several seconds.
    pub stalled: u64,
    /// The number of committed records from the first one that a coordinator lacks.
    pub lag: u64,
}

impl Rules {
    /// Returns the sum of [`Progress::stalled`] for this shard.
    pub fn stalled_count(&self) -> usize {
        self.waits.borrow().values().filter(|wait| is_stalled(wait)).count()
    }
}

/// Commits a change to the rules of a virtual host in the name of `user`, and waits until all live nodes have it. The
/// caller must have authorized the user. Returns whether a rule was created.
pub async fn commit(
    messaging: &Rc<Messaging>,
    user: &User,
    vhost: &str,
    change: VhostChange,
) -> Result<bool, Exception> {
    let change = ChangeDefinitions::InVhost(vhost.into(), change);
    Ok(changes::commit(messaging, Some(user), change).await? == Effect::Created)
}

/// Returns why the rule with this ID is paused, or `None` if it runs or does not exist.
pub fn pause_reason(messaging: &Messaging, id: Uuid) -> Option<String> {
    let topology = messaging.topology();
    topology.check_rule(topology.queue_by_id(&id)?).err().map(|held| held.pause.denial.to_string())
}

/// Returns the progress of the rules to MQTT on the partitions that this shard leads, by rule ID.
pub async fn local_progress(messaging: &Messaging) -> BTreeMap<[u8; 16], Progress> {
    let mut totals = BTreeMap::<_, Progress>::new();
    let parts: Vec<_> = messaging.rules.waits.borrow().keys().copied().collect();
    for part in parts {
        reactor::yield_if_needed().await;
        if let Some(wait) = messaging.rules.waits.borrow().get(&part)
            && let Some(host::Sample { status, .. }) = host::local_sample(messaging, part, None)
        {
            let total = totals.entry(part.queue).or_default();
            total.partitions += 1;
            total.stalled += u64::from(is_stalled(wait));
            total.lag += status.depth.ready + status.depth.unacknowledged;
        }
    }
    totals
}

/// Returns the age of the oldest record that a rule has yet to publish from a partition that this shard leads.
pub async fn local_age_ms(messaging: &Rc<Messaging>, id: Uuid) -> Option<u64> {
    let parts: Vec<_> =
        messaging.rules.waits.borrow().keys().filter(|part| part.queue == id.0).copied().collect();
    let mut oldest = None;
    for part in parts {
        oldest = oldest.max(host::local_oldest_age_ms(messaging, part).await);
    }
    oldest
}

/// Rejects a publish that a paused rule would miss. The publisher is not told about the owner's permissions.
pub(super) fn check_running(messaging: &Messaging, rule: &Rule) -> Result<(), Exception> {
    if pause_reason(messaging, Uuid(rule.id)).is_none() {
        return Ok(());
    }
    Err(ReplyCode::PreconditionFailed
        .because(format!("MQTT rule '{}' in vhost '{}' is paused", rule.name, rule.vhost)))
}

fn is_stalled(wait: &Weak<Wait>) -> bool {
    wait.upgrade().and_then(|wait| wait.get()).is_some_and(|since| since.elapsed() >= RULE_STALL_TIMEOUT)
}
