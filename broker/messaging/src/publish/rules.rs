//! Runs the rules between MQTT topics and Kafka topics (decision 0105).
//!
//! A rule to Kafka is a destination of the router, so the publisher's acknowledgement covers its record. A rule to MQTT
//! consumes its internal queue on the leader of each partition. Both are *paused* while their owner lacks a permission:
//! the first then rejects publishes, and the second keeps its position.

mod lanes;
pub(crate) mod to_mqtt;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use broker_controller::commands::messaging::{ChangeDefinitions, Effect, VhostChange};
use broker_metadata::messaging::rule::Rule;
use broker_metadata::messaging::vhost::Permission;
use broker_metadata::view::Operation;
use broker_server::monitor::MONITOR_SHARD;
use reactor::metrics::Counter;
use reactor::{Instant, Priority};
use tracing::{info, warn};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Uuid;
use wire_mqtt::topic;

use crate::auth::{Client, Resource, User};
use crate::limits::{RULE_CHECK_PAUSE, RULE_STALL_TIMEOUT};
use crate::topology::QueuePart;
use crate::{Messaging, changes, host, mqtt};

/// The state of the rules on one shard.
#[derive(Default)]
pub struct Rules {
    /// The messages that this shard has sent to the Kafka topics of rules.
    pub sent_to_kafka: Counter,
    /// The records that this shard has passed to the MQTT sessions.
    pub sent_to_mqtt: Counter,
    /// The results of [`authorize`] by rule ID, for the image with the version `decided_at`.
    decisions: RefCell<BTreeMap<[u8; 16], Result<(), Exception>>>,
    decided_at: Cell<u64>,
    paused_count: Cell<usize>,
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
    /// Returns the number of paused rules in the cluster. It is 0 on all shards of a node but one.
    pub fn paused_count(&self) -> usize {
        self.paused_count.get()
    }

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

/// Checks that the owner of a rule could do its work as a client: read at one end, and write at the other.
///
/// # Errors
/// Fails with a reason that names the missing permission.
pub fn authorize(messaging: &Messaging, rule: &Rule) -> Result<(), Exception> {
    let client = Client::open(messaging, User::of_authority(messaging, &rule.owner), &rule.vhost, None)?;
    client.check_still_allowed(messaging)?;
    let (topology, key) = (messaging.topology(), topic::to_routing_key(rule.filter().as_bytes()));
    let key = String::from_utf8_lossy(&key);
    if rule.is_to_kafka() {
        client.authorize(messaging, Permission::Read, Resource::Exchange, mqtt::EXCHANGE)?;
        client.authorize_binding_key(&topology, mqtt::EXCHANGE, &key)?;
        client.authorize_kafka_topic(messaging, Uuid(rule.topic_id), Operation::Write)
    } else {
        client.authorize_kafka_topic(messaging, Uuid(rule.topic_id), Operation::Read)?;
        client.authorize(messaging, Permission::Write, Resource::Exchange, mqtt::EXCHANGE)?;
        client.authorize_routing_key(&topology, mqtt::EXCHANGE, &key)
    }
}

/// Returns why the rule with this ID is paused, or `None` if it runs or does not exist. The permissions are evaluated
/// once for each metadata image.
pub fn pause_reason(messaging: &Messaging, id: Uuid) -> Option<String> {
    let (rules, topology) = (&messaging.rules, messaging.topology());
    let rule = topology.queue_by_id(&id)?.rule.as_ref()?;
    let mut decisions = rules.decisions.borrow_mut();
    if rules.decided_at.replace(topology.image.version()) != topology.image.version() {
        decisions.clear();
    }
    let decision = decisions.entry(rule.id).or_insert_with(|| authorize(messaging, rule));
    decision.as_ref().err().map(|denial| denial.reason.clone())
}

/// Returns the progress of the rules to MQTT on the partitions that this shard leads, by rule ID.
pub async fn local_progress(messaging: &Messaging) -> BTreeMap<[u8; 16], Progress> {
    let mut totals = BTreeMap::<_, Progress>::new();
    for (part, status) in host::local_statuses(messaging).await {
        if let Some(wait) = messaging.rules.waits.borrow().get(&part) {
            let total = totals.entry(part.queue).or_default();
            total.partitions += 1;
            total.stalled += u64::from(is_stalled(wait));
            total.lag += status.depth.ready + status.depth.unacknowledged;
        }
    }
    totals
}

/// Rejects a publish that a paused rule would miss. The publisher is not told about the owner's permissions.
pub(super) fn check_running(messaging: &Messaging, rule: &Rule) -> Result<(), Exception> {
    if pause_reason(messaging, Uuid(rule.id)).is_none() {
        return Ok(());
    }
    Err(ReplyCode::PreconditionFailed
        .because(format!("MQTT rule '{}' in vhost '{}' is paused", rule.name, rule.vhost)))
}

/// Starts the task that reports paused rules, on one shard of each node.
pub(crate) fn start(messaging: &Rc<Messaging>) {
    if messaging.context.shard.index == MONITOR_SHARD {
        reactor::spawn(Priority::Background, "mqtt-rules", report_pauses(Rc::clone(messaging))).detach();
    }
}

async fn report_pauses(messaging: Rc<Messaging>) {
    let (shard, mut paused) = (&messaging.context.shard, BTreeSet::new());
    loop {
        let (image, before, mut has_rules) = (shard.image(), std::mem::take(&mut paused), false);
        for rule in image.messaging().vhosts().flat_map(|vhost| vhost.rules.values()) {
            let (vhost, owner, was_paused) = (&rule.vhost, &rule.owner.user, before.contains(&rule.id));
            if let Some(reason) = pause_reason(&messaging, Uuid(rule.id)) {
                paused.insert(rule.id);
                if !was_paused {
                    warn!(?vhost, rule = rule.name, ?owner, ?reason, "paused an MQTT rule");
                }
            } else if was_paused {
                info!(?vhost, rule = rule.name, ?owner, "resumed an MQTT rule");
            }
            has_rules = true;
            reactor::yield_if_needed().await;
        }
        messaging.rules.paused_count.set(paused.len());
        let next_version = image.version() + 1;
        drop(image);
        if has_rules {
            reactor::sleep(RULE_CHECK_PAUSE).await;
        }
        shard.wait_for_image(next_version).await;
    }
}

fn is_stalled(wait: &Weak<Wait>) -> bool {
    wait.upgrade().and_then(|wait| wait.get()).is_some_and(|since| since.elapsed() >= RULE_STALL_TIMEOUT)
}
