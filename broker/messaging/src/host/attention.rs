//! Reports the backlog of a queue, its stuck consumers, and the dead letters that accumulate in it.

use std::collections::BTreeMap;

use broker_features::queue::stall::{Activity, Stall};
use broker_metadata::messaging::jms;
use broker_metadata::messaging::queue::{QueueDefinition, QueueType, STOMP_SUBSCRIPTION_PREFIX};
use broker_metrics::attention::{Backlog, Finding, Growth, Report, Subject, SubjectKind, Symptom};
use broker_metrics::protocols::ClientProtocol;
use reactor::Instant;
use wire::amqp::table::ValueView;
use wire::kafka::Uuid;

use super::changed::Visitor;
use super::queue::{Host, State, Subscriber};
use crate::consume::protocol::{ClientKind, Identity};
use crate::limits::NEAR_LIMIT_PERCENT;
use crate::store::Store;
use crate::{Message, Messaging, dead_letter};

/// The maximum number of connections whose `basic.get` one host follows.
const GETTERS_MAX: usize = 16;

/// The state that a host keeps between two passes.
#[derive(Default)]
pub(super) struct Watch {
    /// The client of the latest consumer. It remains when that has left.
    pub(super) last_consumer: Option<Identity>,
    /// Whether the latest consumer to leave had received messages, and acknowledged none.
    pub(super) has_consumer_failed: bool,
    /// The latest measurement of the age of the oldest unfinished message.
    pub(super) oldest_age_ms: u64,
    measured_at: Instant,
    /// Set while the queue has ready messages and has never had a consumer.
    head: Option<Head>,
    /// The number of deliveries at the previous pass.
    delivered: u64,
    growth: Option<Growth>,
    nearly_full_since_ms: Option<i64>,
    /// The clients of `basic.get`, by description. Their subscriptions end whenever they have settled their messages.
    getters: BTreeMap<String, (Activity, Stall)>,
}

/// The facts about the oldest message of a queue that show its purpose.
struct Head {
    /// The queue in which the message has died, if it is a dead letter.
    source: Option<String>,
    has_expiration: bool,
}

/// The purpose of a queue, as far as the broker can tell.
#[derive(Debug, PartialEq, Eq)]
enum Purpose<'a> {
    /// Consumers should process its messages.
    Work,
    /// Its messages wait until they expire, and then continue through its dead-letter exchange.
    Delay,
    /// It keeps the dead letters of the queue with this name, and perhaps of others.
    DeadLetters(&'a str),
}

/// One pass over the hosts of a shard.
pub(super) struct Pass<'a> {
    messaging: &'a Messaging,
    pub(super) report: Report,
    now_ms: i64,
    after_ms: i64,
}

/// Measures the age of a host's oldest message, and examines that message if the purpose of the queue depends on it.
/// Either may take a read.
pub(super) async fn measure(host: &Host) {
    let Some(store) = host.store().filter(|_| !is_internal(&host.queue())) else { return };
    let oldest_age_ms = oldest_age_ms(&*store).await;
    let is_head_wanted = {
        let watch = &mut host.state.borrow_mut().watch;
        (watch.oldest_age_ms, watch.measured_at) = (oldest_age_ms, reactor::now());
        watch.last_consumer.is_none() && watch.head.is_none()
    };
    if is_head_wanted
        && store.depth().ready > 0
        && let Some(message) = store.oldest_ready().await
    {
        let head = Head::of(&message, &host.queue());
        host.state.borrow_mut().watch.head = Some(head);
    }
}

/// Like [`Store::oldest_age_ms`], but 0 if the store has only records that are not messages of its queue.
pub(super) async fn oldest_age_ms(store: &dyn Store) -> u64 {
    let depth = store.depth();
    if depth.ready + depth.unacknowledged == 0 { 0 } else { store.oldest_age_ms().await }
}

impl Head {
    fn of(message: &Message, queue: &QueueDefinition) -> Self {
        let properties = message.properties();
        // A message that returns from a retry loop is work again.
        let is_dead = message.forwarded > Some(0) && !dead_letter::has_died_in(message, queue);
        let source = match properties.header("x-last-death-queue") {
            Some(ValueView::String(name)) if is_dead => Some(String::from_utf8_lossy(name).into_owned()),
            _ => None,
        };
        Self { source, has_expiration: properties.expiration.is_some() }
    }
}

impl Watch {
    /// Adds to the activity of a client without a consumer. Returns `false` if the client is not followed.
    pub(super) fn note_getter(&mut self, client: &Identity, activity: Activity) -> bool {
        if let Some((known, _)) = self.getters.get_mut(&client.description) {
            known.add(activity);
            return true;
        }
        let is_followed = activity.has_returned && self.getters.len() < GETTERS_MAX;
        if is_followed {
            self.getters.insert(client.description.clone(), (activity, Stall::default()));
        }
        is_followed
    }

    /// Adds the time since the measurement to the age, for a queue whose oldest message has stayed.
    pub(super) fn advance_age(&mut self) {
        let elapsed = std::mem::replace(&mut self.measured_at, reactor::now()).elapsed();
        if self.oldest_age_ms > 0 {
            self.oldest_age_ms += elapsed.as_millis() as u64;
        }
    }

    fn purpose<'a>(&'a self, queue: &'a QueueDefinition) -> Purpose<'a> {
        if let Some(source) = jms::source_of(&queue.name).filter(|_| queue.is_dead_letter_queue()) {
            return Purpose::DeadLetters(source);
        }
        if self.last_consumer.is_some() || queue.kind == QueueType::Stream {
            return Purpose::Work;
        }
        let (settings, head) = (&queue.settings, self.head.as_ref());
        let expires = settings.message_ttl_ms.is_some() || head.is_some_and(|head| head.has_expiration);
        if expires && settings.dead_letter_exchange.is_some() && !settings.uses_dead_letter_queue {
            return Purpose::Delay;
        }
        head.and_then(|head| head.source.as_deref()).map_or(Purpose::Work, Purpose::DeadLetters)
    }

    /// Returns the protocol of the queue's consumers.
    fn protocol(&self, queue: &QueueDefinition) -> &'static str {
        let is_stomp_queue = queue.name.starts_with(STOMP_SUBSCRIPTION_PREFIX);
        protocol_name(
            self.last_consumer.as_ref().map_or(is_stomp_queue, |client| client.kind == ClientKind::Stomp),
        )
    }
}

impl<'a> Pass<'a> {
    pub(super) fn new(messaging: &'a Messaging) -> Self {
        let (now_ms, after_ms) = (reactor::wall_clock_ms(), messaging.context.attention_after_ms());
        Self { messaging, report: Report::default(), now_ms, after_ms }
    }

    /// Adds the commits that a host has not been able to carry out. Intents exist only once all nodes know the symptom.
    fn add_commits(&mut self, host: &Host, queue: &QueueDefinition) {
        let topology = self.messaging.topology();
        for (time, obstacle) in host.intents.waiting() {
            let waiting_ms = time.as_millis() as i64;
            if waiting_ms < self.after_ms {
                continue;
            }
            let blamed =
                obstacle.and_then(|it| Some((topology.queue_by_id(&Uuid(it.part.queue))?, it.cause)));
            let (subject, detail) = match blamed {
                Some((queue, cause)) => (subject_of(queue), cause.to_string()),
                None => {
                    (subject_of(queue), "they wait for MQTT sessions, which are unavailable or lack space, or for the share coordinator".to_owned())
                }
            };
            let finding = Finding::new(Symptom::CommitWaiting, subject, "", self.now_ms - waiting_ms, 1);
            self.report.add_finding(Finding { detail, ..finding });
        }
    }

    /// Adds the findings of a host, and returns its backlog. This reads nothing from the disk.
    pub(super) fn examine(&mut self, host: &Host) -> Option<Backlog> {
        let queue = host.queue();
        self.add_commits(host, &queue);
        let store = host.store().filter(|_| !is_internal(&queue))?;
        let (state, depth) = (&mut *host.state.borrow_mut(), store.depth());
        let is_stream = queue.kind == QueueType::Stream;
        // The expired messages in a dead-letter queue are not failures, and leave by themselves.
        let ready = depth.ready.saturating_sub(depth.in_backoff + store.expired_messages());
        let largest = self.add_consumers(state, &*store, ready);
        let messages =
            if is_stream { largest.as_ref().map_or(0, |it| it.0) } else { ready + depth.unacknowledged };
        let (watch, consumers) = (&mut state.watch, state.schedule.consumer_count() as u32);
        watch.head.take_if(|_| depth.ready == 0);
        // A dead-letter queue may have been created for its first message.
        let published = store.counters().published + host.published_while_loading.get();
        let growth = watch.growth.get_or_insert_with(|| Growth::starting_at(ready.saturating_sub(published)));
        let growth = growth.observe(ready, self.now_ms, self.after_ms);
        let is_nearly_full = self.messaging.stats.nearly_full.borrow().contains(&host.part);
        watch.nearly_full_since_ms =
            is_nearly_full.then(|| watch.nearly_full_since_ms.unwrap_or(self.now_ms));
        if is_nearly_full
            || !watch.getters.is_empty()
            || state.subscribers.values().any(|it| it.stall.is_running())
        {
            self.messaging.hosts.revisit(Visitor::Reports, host.part);
        }
        if messages == 0 && consumers == 0 {
            return None;
        }

        let (subject, protocol, purpose) =
            (subject_of(&queue), watch.protocol(&queue), watch.purpose(&queue));
        let client = largest.map(|it| it.1).or_else(|| watch.last_consumer.clone());
        let client = client.map(|client| client.description).unwrap_or_default();
        if let (Purpose::DeadLetters(source), Some((since_ms, count))) = (&purpose, growth) {
            self.messaging.hosts.revisit(Visitor::Reports, host.part);
            let mut command = subject.describe_command();
            "peek".clone_into(&mut command[1]);
            let finding = Finding::new(Symptom::DeadLetters, subject.clone(), protocol, since_ms, count);
            self.report.add_finding(Finding { detail: format!("from queue {source}"), command, ..finding });
        }
        if let Some(since_ms) = watch.nearly_full_since_ms {
            let detail =
                format!("its backlog has reached {NEAR_LIMIT_PERCENT}% of the space that it may use");
            let finding = Finding::new(Symptom::NearlyFull, subject.clone(), protocol, since_ms, messages);
            self.report.add_finding(Finding { client: client.clone(), detail, ..finding });
        }
        // A durable subscription exists so that its subscriber can be offline. A virtual topic feeds work queues.
        let is_offline = consumers == 0
            && !watch.has_consumer_failed
            && queue.is_subscription()
            && jms::virtual_topic_of(&queue.name).is_none();
        let is_set_aside = ready == 0
            && depth.unacknowledged > 0
            && state.subscribers.values().all(|it| it.held == 0 || may_set_aside(it, &queue));
        Some(Backlog {
            subject,
            protocol: protocol.to_owned(),
            messages,
            age_ms: (messages > 0).then_some(watch.oldest_age_ms),
            consumers,
            client,
            may_wait: purpose != Purpose::Work || is_offline || is_set_aside,
        })
    }

    /// Replaces this shard's previous report.
    pub(super) fn publish(self) {
        self.messaging.context.monitor.attention.publish("queues", self.report);
    }

    /// Samples the subscriptions of a host with `ready` deliverable messages, and adds the stuck ones. Returns the client
    /// with the most messages of its own, and their number: the ones that it holds, or has yet to read from a stream.
    fn add_consumers(&mut self, state: &mut State, store: &dyn Store, ready: u64) -> Option<(u64, Identity)> {
        let State { queue, subscribers, schedule, watch, .. } = state;
        let delivered = store.counters().delivered;
        let unwanted =
            if std::mem::replace(&mut watch.delivered, delivered) == delivered { ready } else { 0 };
        // A consumer timeout states how long messages are meant to be held.
        let after_ms = self.after_ms.max(queue.settings.consumer_timeout_ms.unwrap_or(0) / 2);
        let mut largest = None::<(u64, &Identity)>;
        for (&holder, subscriber) in subscribers {
            let unread = store.unread(holder);
            // Without credit, a selector has not examined the messages, and may match none of them.
            let is_waited_for =
                schedule.lacks_credit(holder) && !store.is_selecting(holder) && store.has_messages(holder);
            let waiting = if is_waited_for { unread.unwrap_or(unwanted) } else { 0 };
            // Celery raises its prefetch limit for each task that is not due, so those never make other messages wait.
            let set_aside =
                if waiting == 0 && may_set_aside(subscriber, queue) { subscriber.held } else { 0 };
            let held = subscriber.held - set_aside;
            let activity = Activity { held, set_aside, waiting, ..std::mem::take(&mut subscriber.settled) };
            let client = &subscriber.identity;
            if subscriber.consumer.is_none() && watch.note_getter(client, activity) {
                subscriber.stall = Stall::default();
            } else if let Some(found) = subscriber.stall.observe(activity, self.now_ms, after_ms) {
                let (subject, protocol) =
                    (subject_of(queue), protocol_name(client.kind == ClientKind::Stomp));
                self.report.add_finding(activity.finding(subject, protocol, &client.description, found));
            }
            let messages = subscriber.held + unread.unwrap_or(0);
            if largest.is_none_or(|(most, _)| messages > most) {
                largest = Some((messages, client));
            }
        }
        watch.getters.retain(|client, (activity, stall)| {
            let activity = std::mem::take(activity);
            if let Some(found) = stall.observe(activity, self.now_ms, after_ms) {
                self.report.add_finding(activity.finding(
                    subject_of(queue),
                    protocol_name(false),
                    client,
                    found,
                ));
            }
            stall.is_running()
        });
        largest.map(|(messages, client)| (messages, client.clone()))
    }
}

/// Returns whether a subscriber may be a Celery worker, on a queue that does not say how long that holds its tasks.
fn may_set_aside(subscriber: &Subscriber, queue: &QueueDefinition) -> bool {
    subscriber.identity.kind == ClientKind::PyAmqp
        && subscriber.consumer.is_some()
        && queue.settings.consumer_timeout_ms.is_none()
}

/// Returns whether a queue belongs to a delayed exchange or a rule. Users know it by no queue name.
fn is_internal(queue: &QueueDefinition) -> bool {
    queue.is_delay_queue || queue.rule.is_some()
}

fn subject_of(queue: &QueueDefinition) -> Subject {
    Subject::new(SubjectKind::Queue, Some(queue.vhost.as_str()), &queue.name)
}

fn protocol_name(is_stomp: bool) -> &'static str {
    let protocol = if is_stomp { ClientProtocol::Stomp } else { ClientProtocol::Amqp };
    protocol.name()
}

#[cfg(test)]
mod tests {
    use broker_metadata::messaging::queue::{QueueSettings, QueueStorage};
    use wire::amqp::Table;
    use wire::kafka::Uuid;

    use super::*;
    use crate::dead_letter::DeathReason;

    /// Returns a queue with a dead-letter exchange.
    fn queue(name: &'static str, message_ttl_ms: Option<i64>) -> QueueDefinition {
        let dead_letter_exchange = Some("dead".into());
        QueueDefinition {
            id: Uuid([1; 16]),
            vhost: "/".into(),
            name: name.into(),
            kind: QueueType::Classic,
            is_durable: true,
            is_auto_delete: false,
            is_delay_queue: false,
            rule: None,
            declarer: None,
            arguments: Table::default(),
            storage: QueueStorage::Topic(Uuid([2; 16])),
            settings: QueueSettings { message_ttl_ms, dead_letter_exchange, ..QueueSettings::default() },
        }
    }

    fn watch(head: &Message, queue: &QueueDefinition) -> Watch {
        Watch { head: Some(Head::of(head, queue)), ..Watch::default() }
    }

    #[test]
    fn only_the_end_of_a_dead_letters_route_is_a_dead_letter_queue() {
        let (work, retry, parked) = (queue("work", None), queue("retry", Some(5_000)), queue("parked", None));
        let rejected = dead_letter::convert(Message::default(), &work, DeathReason::Rejected);
        assert_eq!(watch(&rejected, &parked).purpose(&parked), Purpose::DeadLetters("work"));
        assert_eq!(watch(&rejected, &retry).purpose(&retry), Purpose::Delay);
        let retried = dead_letter::convert(rejected, &retry, DeathReason::Expired);
        assert_eq!(watch(&retried, &work).purpose(&work), Purpose::Work);
    }

    #[test]
    fn queue_that_has_had_a_consumer_is_a_work_queue_despite_its_time_to_live() {
        let identity = Identity { description: "worker".to_owned(), kind: ClientKind::Amqp };
        let watch = Watch { last_consumer: Some(identity), ..Watch::default() };
        assert_eq!(watch.purpose(&queue("work", Some(5_000))), Purpose::Work);
    }
}
