//! Reports the backlogs, the stuck consumers and the dead letters of share groups, and the stuck consumers of
//! POP groups.
//!
//! A consumer works on several partitions in turn, so one queue cannot tell whether it is stuck. The shard that collects
//! the [metrics](super::metrics) therefore adds up the samples of all queues and share sessions on the node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardId;
use broker_metrics::attention::{Backlog, Finding, Growth, Report, Subject, SubjectKind, Symptom};
use broker_metrics::protocols::ClientProtocol;
use broker_server::yielding;
use broker_shard::PartitionId;
use wire::kafka::Str;

use super::handle::Queue;
use super::metrics::for_each_queue;
use super::sessions::SessionSample;
use super::stall::{Activity, Stall};
use crate::Features;

/// The maximum number of consumers, and of POP receipts, that one queue follows.
const FOLLOWED_MAX: usize = 2_048;

/// The member ID of a share consumer, or the description of a POP client.
type ConsumerName = Arc<str>;
/// Identifies a consumer on the node, by the kind and the name of its group and its own name.
type ConsumerKey = (SubjectKind, Str, ConsumerName);

/// The state that one queue keeps between two samples.
pub(super) struct Watch {
    /// The consumers that have settled records since the previous sample.
    settled: RefCell<BTreeMap<ConsumerName, Activity>>,
    /// The POP client that has received each receipt, and whether that has replaced another. A proxy acknowledges on any
    /// of its connections.
    receipts: RefCell<BTreeMap<String, (ConsumerName, bool)>>,
    /// The number of deliveries at the previous sample.
    delivered: Cell<u64>,
    dead: Cell<Growth>,
}

/// The state that a node keeps between two passes.
#[derive(Default)]
pub(super) struct Watcher {
    stalls: BTreeMap<ConsumerKey, Stall>,
    /// A client of each share group. It remains when the last one has left.
    clients: BTreeMap<Str, Arc<str>>,
}

struct QueueSample {
    kind: SubjectKind,
    group: Str,
    partition: PartitionId,
    messages: u64,
    age_ms: u64,
    /// The ready records, if no consumer has asked for any since the previous sample.
    unwanted: u64,
    consumers: BTreeMap<ConsumerName, Activity>,
    /// The result of [`Growth::observe`].
    dead_letters: Option<(i64, u64)>,
}

/// The samples of one pass, added up.
#[derive(Default)]
struct Round {
    activities: BTreeMap<ConsumerKey, Activity>,
    /// See [`QueueSample::unwanted`].
    unwanted: BTreeMap<(Str, PartitionId), u64>,
    /// The client of each member that has a share session, by group.
    members: BTreeMap<Str, BTreeMap<ConsumerName, Arc<str>>>,
}

impl Watch {
    /// Starts to watch a queue that has `dead` dead records.
    pub(super) fn new(dead: u64) -> Self {
        let (settled, receipts, delivered) = Default::default();
        Self { settled, receipts, delivered, dead: Cell::new(Growth::starting_at(dead)) }
    }

    /// Exchanges the observations of two watches.
    pub(super) fn swap(&self, other: &Self) {
        self.settled.swap(&other.settled);
        self.receipts.swap(&other.receipts);
        self.delivered.swap(&other.delivered);
        self.dead.swap(&other.dead);
    }

    /// Records the settlements of a consumer.
    pub(super) fn note_settled(&self, consumer: &str, activity: Activity) {
        let settled = &mut *self.settled.borrow_mut();
        if let Some(known) = settled.get_mut(consumer) {
            known.add(activity);
        } else if settled.len() < FOLLOWED_MAX {
            settled.insert(consumer.into(), activity);
        }
    }

    /// Records that a POP client has received the locks of `holder`.
    pub(super) fn note_receipt(&self, holder: String, client: &str) {
        let receipts = &mut *self.receipts.borrow_mut();
        if receipts.len() < FOLLOWED_MAX {
            receipts.insert(holder, (client.into(), false));
        }
    }
}

impl Queue {
    /// Records a settlement for the POP client that has received the locks of `holder`.
    pub(super) fn note_receipt_settled(&self, holder: &str, activity: Activity) {
        let receipts = &mut *self.watch.receipts.borrow_mut();
        if let Some((client, _)) = receipts.get(holder) {
            self.watch.note_settled(client, activity);
        }
        if self.machine.borrow().held_count(holder) == 0 {
            receipts.remove(holder);
        }
    }

    /// Records that a lock has passed from `old` to `new`. That delays a retry or renews the lock, but only a renewed
    /// lock passes on again.
    pub(super) fn note_receipt_changed(&self, old: &str, new: String) {
        let Some((client, was_changed)) = self.watch.receipts.borrow().get(old).cloned() else { return };
        self.note_receipt_settled(old, Activity { has_returned: !was_changed, ..Activity::default() });
        let receipts = &mut *self.watch.receipts.borrow_mut();
        // Messages that wait for their retries must leave room for new deliveries.
        if receipts.len() < FOLLOWED_MAX / 2 {
            receipts.insert(new, (client, true));
        }
    }

    fn sample(&self, now_ms: i64, after_ms: i64) -> QueueSample {
        let machine = self.machine.borrow();
        let rules = self.driver.rules();
        let (depth, delivered) = (self.depth(), machine.counters().delivered);
        let mut consumers = self.watch.settled.take();
        if rules.locks_by_receipt {
            self.watch.receipts.borrow_mut().retain(|holder, (client, is_changed)| {
                let held = machine.held_count(holder);
                let activity = consumers.entry(Arc::clone(client)).or_default();
                if *is_changed {
                    activity.set_aside += held;
                } else {
                    activity.held += held;
                }
                held > 0
            });
        } else {
            for (member, held) in machine.holders().take(FOLLOWED_MAX) {
                consumers.entry(member.into()).or_default().held += held;
            }
        }
        let is_unwanted = self.watch.delivered.replace(delivered) == delivered
            && self.waiting_consumers.get() == 0
            && self.is_ready("");
        let mut growth = self.watch.dead.get();
        let dead_letters = growth.observe(depth.dead, now_ms, after_ms);
        self.watch.dead.set(growth);
        QueueSample {
            kind: rules.subject_kind,
            group: self.group.clone(),
            partition: self.partition.id,
            messages: depth.ready + depth.in_flight + depth.blocked,
            age_ms: self.meter.oldest_age_ms.get(),
            unwanted: if is_unwanted { depth.ready } else { 0 },
            consumers,
            dead_letters,
        }
    }
}

impl Watcher {
    /// Samples all shards of the node, and publishes the report.
    pub(super) async fn run_pass(&mut self, features: &Rc<Features>) {
        let (mut queues, mut sessions) = (Vec::new(), Vec::new());
        for shard in 0..features.context.mesh.shards() {
            let Ok(samples) = features.on_shard_uncounted(ShardId(shard), sample_shard).await else { return };
            queues.extend(samples.0);
            sessions.extend(samples.1);
        }
        let (mut round, mut report) = (Round::default(), Report::default());
        yielding::for_each(&queues, |queue| round.add_queue(queue)).await;
        yielding::for_each(sessions, |session| round.add_session(session)).await;
        let earlier_clients = std::mem::take(&mut self.clients);
        let share_queues = queues.into_iter().filter(|queue| queue.kind == SubjectKind::ShareGroup);
        yielding::for_each(share_queues, |queue| {
            let members = round.members.get(&queue.group);
            let connected = members.and_then(|members| members.values().next());
            let client = connected.or_else(|| earlier_clients.get(&queue.group));
            self.clients.extend(client.map(|client| (queue.group.clone(), Arc::clone(client))));
            queue.add_to(&mut report, members.map_or(0, BTreeMap::len), client.map_or("", |it| &**it));
        })
        .await;
        self.find_stuck(round, &mut report, features.context.attention_after_ms()).await;
        features.context.monitor.attention.publish("share-groups", report);
    }

    async fn find_stuck(&mut self, round: Round, report: &mut Report, after_ms: i64) {
        let (Round { mut activities, members, .. }, now_ms) = (round, reactor::wall_clock_ms());
        let mut earlier = std::mem::take(&mut self.stalls);
        yielding::for_each(earlier.keys(), |key| _ = activities.entry(key.clone()).or_default()).await;
        yielding::for_each(activities, |(key, activity)| {
            let mut stall = earlier.remove(&key).unwrap_or_default();
            if let Some(found) = stall.observe(activity, now_ms, after_ms) {
                let (kind, group, name) = &key;
                let client = members.get(group).and_then(|members| members.get(name)).unwrap_or(name);
                let protocol = if *kind == SubjectKind::Group {
                    ClientProtocol::RocketMq
                } else {
                    ClientProtocol::Kafka
                };
                let subject = Subject::new(*kind, None, group);
                report.add_finding(activity.finding(subject, protocol.name(), client, found));
            }
            self.stalls.extend(stall.is_running().then_some((key, stall)));
        })
        .await;
    }
}

impl QueueSample {
    /// Adds the backlog and the dead letters of a share group's queue.
    fn add_to(&self, report: &mut Report, consumers: usize, client: &str) {
        let (subject, protocol) =
            (|| Subject::new(self.kind, None, &self.group), ClientProtocol::Kafka.name());
        if let Some((since_ms, count)) = self.dead_letters {
            let command = vec!["queue".to_owned(), "dead-letters".to_owned(), self.group.to_string()];
            let finding = Finding::new(Symptom::DeadLetters, subject(), protocol, since_ms, count);
            report.add_finding(Finding { command, ..finding });
        }
        if self.messages > 0 || consumers > 0 {
            report.add_backlog(Backlog {
                subject: subject(),
                protocol: protocol.to_owned(),
                messages: self.messages,
                age_ms: (self.messages > 0).then_some(self.age_ms),
                consumers: consumers as u32,
                client: client.to_owned(),
                may_wait: false,
            });
        }
    }
}

impl Round {
    fn add_queue(&mut self, queue: &QueueSample) {
        for (name, activity) in &queue.consumers {
            let key = (queue.kind, queue.group.clone(), Arc::clone(name));
            self.activities.entry(key).or_default().add(*activity);
        }
        if queue.unwanted > 0 && queue.kind == SubjectKind::ShareGroup {
            self.unwanted.insert((queue.group.clone(), queue.partition), queue.unwanted);
        }
    }

    /// Adds a session. All queues must have been added.
    fn add_session(&mut self, SessionSample { consumer, client, unfetched }: SessionSample) {
        let (group, name) = (&consumer.group, ConsumerName::from(consumer.name.as_str()));
        let waiting: u64 =
            unfetched.into_iter().filter_map(|id| self.unwanted.get(&(group.clone(), id))).sum();
        if waiting > 0 {
            let key = (SubjectKind::ShareGroup, group.clone(), Arc::clone(&name));
            self.activities.entry(key).or_default().waiting += waiting;
        }
        self.members.entry(group.clone()).or_default().insert(name, client);
    }
}

async fn sample_shard(features: Rc<Features>) -> (Vec<QueueSample>, Vec<SessionSample>) {
    let (mut queues, now_ms, after_ms) =
        (Vec::new(), reactor::wall_clock_ms(), features.context.attention_after_ms());
    for_each_queue(&features, async |queue| queues.push(queue.sample(now_ms, after_ms))).await;
    (queues, features.queues.sessions.sample())
}
