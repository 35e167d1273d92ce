//! Asks RocketMQ producers about their undecided half messages (`CHECK_TRANSACTION_STATE`).
//!
//! The timers write check-backs to `__half_checks`. The leader of that partition passes each position to one gateway
//! with an eligible producer ([`reader`]). That gateway reads the half message, and pushes it to the producer.
//!
//! Nothing here is stored or acknowledged, because the timers repeat a check-back until its message is decided.

pub(crate) mod reader;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_metadata::view::{Operation, TopicRef};
use reactor::Priority;
use wire::kafka::Uuid;
use wire_rocketmq::{Fields, Locator, decode_stored, names, property, request_code};

use crate::calls::{By, Calls, Check, Claim, Find, FindProducers, Half, Queue};
use crate::client::Client;
use crate::groups::Groups;
use crate::limits::{CONNECTION_CHECKS_MAX, LOOKUP_OUTPUT_BYTES, SHARD_CHECKS_MAX};
use crate::metrics::Metrics;
use crate::transactions::CHECK_MARK;

/// The number of the latest check-back for each queue and offset.
type Backlog = BTreeMap<(Queue, i64), u32>;

/// The check-backs that wait on one gateway.
pub(crate) struct Checks {
    calls: Rc<Calls>,
    groups: Rc<Groups>,
    metrics: Rc<Metrics>,
    /// The backlogs by connection ID. A connection has an entry for as long as a task sends its check-backs.
    backlogs: RefCell<BTreeMap<u64, Backlog>>,
    /// The total length of the backlogs.
    waiting: Cell<usize>,
}

impl Checks {
    /// Creates the state of a gateway. `calls` is the one for partitions.
    pub(crate) fn new(calls: &Rc<Calls>, groups: &Rc<Groups>, metrics: &Rc<Metrics>) -> Rc<Self> {
        Rc::new(Self {
            calls: Rc::clone(calls),
            groups: Rc::clone(groups),
            metrics: Rc::clone(metrics),
            backlogs: RefCell::default(),
            waiting: Cell::new(0),
        })
    }

    /// Serves a [`FindProducers`].
    pub(crate) async fn find_producers(&self, request: FindProducers) -> Vec<Option<Claim>> {
        let mut found = Vec::with_capacity(request.0.len());
        for half in &request.0 {
            found.push(self.choose_producer(half).map(|(claim, _)| claim));
            reactor::yield_if_needed().await;
        }
        found
    }

    /// Serves a [`Check`], without waiting for any client.
    pub(crate) async fn check(self: &Rc<Self>, request: Check) {
        for half in &request.0 {
            if !self.choose_producer(half).is_some_and(|(_, client)| self.enqueue(client, half)) {
                self.metrics.undelivered_checks.add(1);
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Chooses among equal claims at random, so that a stuck producer does not get every repetition.
    fn choose_producer(&self, half: &Half) -> Option<(Claim, Rc<Client>)> {
        let mut producers = self.groups.producers(&half.group);
        producers.sort_by_cached_key(|(claim, _)| (*claim, reactor::random_u64()));
        producers.into_iter().rfind(|(_, client)| is_eligible(client, half.queue, half.sender.as_deref()))
    }

    fn enqueue(self: &Rc<Self>, client: Rc<Client>, half: &Half) -> bool {
        let mut backlogs = self.backlogs.borrow_mut();
        let backlog = backlogs.entry(client.id()).or_insert_with(|| {
            reactor::spawn(Priority::Latency, "rocketmq-checks", Rc::clone(self).send_backlog(client))
                .detach();
            Backlog::new()
        });
        let has_room = backlog.len() < CONNECTION_CHECKS_MAX && self.waiting.get() < SHARD_CHECKS_MAX;
        if has_room && backlog.insert((half.queue, half.offset), half.attempt).is_none() {
            self.waiting.update(|count| count + 1);
        }
        has_room
    }

    async fn send_backlog(self: Rc<Self>, client: Rc<Client>) {
        let mut position = (Queue { topic: [0; 16], index: 0 }, 0);
        while let Some(attempt) = self.take_next(client.id(), &mut position) {
            if self.send(&client, position.0, position.1, attempt).await.is_none() {
                self.metrics.undelivered_checks.add(1);
            }
            reactor::yield_if_needed().await;
        }
        self.backlogs.borrow_mut().remove(&client.id());
    }

    /// Advances `position` through a backlog in a cycle, so that repetitions cannot starve the later positions.
    fn take_next(&self, connection: u64, position: &mut (Queue, i64)) -> Option<u32> {
        let mut backlogs = self.backlogs.borrow_mut();
        let backlog = backlogs.get_mut(&connection)?;
        let later = backlog.range((position.0, position.1 + 1)..).next();
        *position = *later.or_else(|| backlog.first_key_value())?.0;
        self.waiting.update(|count| count - 1);
        backlog.remove(position)
    }

    /// Pushes a half message unless it was decided meanwhile. Returns `None` on failure.
    async fn send(&self, client: &Client, queue: Queue, offset: i64, attempt: u32) -> Option<()> {
        if client.peer().liveness.is_closed() {
            return None;
        }
        let _permit = client.reserve_output(LOOKUP_OUTPUT_BYTES).await.ok()?;
        let (context, topic_id) = (client.context(), Uuid(queue.topic));
        let topic = names::wire_topic(&context.shard.image().topic_by_id(&topic_id)?.name);
        let rendering = client.rendering(&topic);
        let find = Find { queue, by: By::Undecided { offset, attempt }, rendering };
        // A single attempt keeps a queue without a leader from delaying the others.
        let found = self.calls.leader(queue, client.key(), find, reactor::now()).await.ok()?.pop();
        let Some(found) = found else { return Some(()) };
        let message = decode_stored(found.encoded.clone()).ok()?;
        let message_id = message.properties.get(property::UNIQ_KEY)?;
        let locator = Locator::new(topic_id, queue.index, offset);
        let fields = Fields::new()
            .with("topic", &topic)
            .with("bname", &context.config.rocketmq.broker_name)
            .with("tranStateTableOffset", offset | CHECK_MARK)
            .with("commitLogOffset", locator.0)
            .with("msgId", message_id)
            .with("transactionId", message_id)
            .with("offsetMsgId", locator.message_id(client.store_host()));
        let is_sent = is_eligible(client, queue, found.sender.as_deref())
            && client.push(request_code::CHECK_TRANSACTION_STATE, fields, found.encoded);
        is_sent.then_some(())
    }
}

/// Returns whether a client may see and decide a half message. Its group proves nothing, since any client can join it.
fn is_eligible(client: &Client, queue: Queue, sender: Option<&str>) -> bool {
    let (image, session) = (client.context().shard.image(), client.session());
    let Ok(topic) = image.operator_view().find(TopicRef::Id(Uuid(queue.topic)), Operation::Write) else {
        return false;
    };
    let view = image.view_for(&session).unaudited();
    let allows = |operation| view.authorize_topic(&topic.name, operation).is_ok();
    let may_see = if client.is_proxy() {
        // A proxy takes the group for the topic that its producers may write, which holds only for its own sends.
        sender.is_some_and(|sender| client.context().config.rocketmq.is_proxy(sender))
    } else {
        (sender.is_some() && sender == session.principal.user()) || allows(Operation::Read)
    };
    !client.peer().liveness.is_closed() && allows(Operation::Write) && may_see
}
