//! Publishers with confirms. They never repeat a message, so a duplicate in a queue is the broker's fault.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use reactor::Instant;
use reactor::sim::Random;
use wire::amqp::method::{ConfirmSelect, Method};

use super::super::test_cluster::POLL_INTERVAL;
use super::Workload;
use super::connection::Connection;
use super::history::{Message, body_of, color_of};
use super::topology::{Queue, Route};
use crate::client::Disconnected;

const PUBLISHERS: usize = 3;
/// The number of unconfirmed messages at which a publisher waits.
const UNCONFIRMED_MAX: usize = 40;
/// The positions of the held messages among the messages to [`Queue::Pinned`]. They form two ranges of offsets.
const HELD_POSITIONS: [usize; 2] = [0, 2];
/// Routes that reach every queue.
const PROBES: [Route; 5] = [
    Route::Event,
    Route::Direct(Queue::Expiring),
    Route::Direct(Queue::Pinned),
    Route::Direct(Queue::DeadLetters),
    Route::Delayed { delay_ms: 1 },
];

/// A channel in confirm mode.
struct Publisher<'a> {
    workload: &'a Workload,
    connection: &'a mut Connection,
    channel: usize,
    last_tag: u64,
    /// The numbers of the messages without a result, by their delivery tags.
    unconfirmed: BTreeMap<u64, usize>,
}

/// Returns all publishers. Once the faults are healed, each stops when every queue has confirmed another message.
pub(super) fn all(workload: &Rc<Workload>) -> Vec<LocalBoxFuture<'static, ()>> {
    (0..PUBLISHERS).map(|index| run(Rc::clone(workload), index).boxed_local()).collect()
}

/// Publishes to all queues until every consumer has received a message.
pub(super) async fn feed_starved_consumers(workload: &Workload) {
    let random = Random::new(workload.plan.seed, "probes");
    let feed = async |connection: &mut Connection| {
        let mut publisher = Publisher::open(workload, connection).await?;
        while !workload.history.borrow().starved.is_empty() {
            publisher.probe().await?;
            publisher.receive_until(reactor::now() + POLL_INTERVAL).await?;
        }
        Ok::<_, Disconnected>(())
    };
    while feed(&mut Connection::to_any_node(workload, &random).await).await.is_err() {}
}

async fn run(workload: Rc<Workload>, index: usize) {
    let random = Random::new(workload.plan.seed, &format!("publisher-{index}"));
    while publish(&workload, &mut Connection::to_any_node(&workload, &random).await, &random).await.is_err() {
        workload.shared.notice(format_args!("publisher {index} was disconnected"));
        workload.count("publishers disconnected", 1);
    }
}

async fn publish(
    workload: &Workload,
    connection: &mut Connection,
    random: &Random,
) -> Result<(), Disconnected> {
    let mut publisher = Publisher::open(workload, connection).await?;
    while !workload.is_draining() {
        for _ in 0..random.range(1..5) {
            if publisher.unconfirmed.len() < UNCONFIRMED_MAX {
                publisher.publish(Route::random(random)).await?;
            }
        }
        if workload.plan.has_churn && random.one_in(40) {
            publisher.connection.replace_channel().await?;
            publisher = Publisher::open(workload, publisher.connection).await?;
        }
        publisher.receive_until(reactor::now() + Duration::from_millis(random.range(1..500))).await?;
    }
    while !publisher.probe().await? {}
    Ok(())
}

impl<'a> Publisher<'a> {
    async fn open(workload: &'a Workload, connection: &'a mut Connection) -> Result<Self, Disconnected> {
        connection.call(ConfirmSelect::default()).await?;
        let channel = workload.history.borrow_mut().new_channel();
        Ok(Self { workload, connection, channel, last_tag: 0, unconfirmed: BTreeMap::new() })
    }

    /// Sends a message, and returns its number.
    async fn publish(&mut self, route: Route) -> Result<usize, Disconnected> {
        let number = {
            let messages = &mut self.workload.history.borrow_mut().messages;
            let is_held = self.workload.plan.holds_messages
                && route == Route::Direct(Queue::Pinned)
                && HELD_POSITIONS.contains(&messages.iter().filter(|earlier| earlier.route == route).count());
            let (channel, published_ms) = (self.channel, reactor::wall_clock_ms());
            messages.push(Message { route, channel, published_ms, is_confirmed: false, is_held });
            messages.len() - 1
        };
        tracing::debug!(number, ?route, node = self.connection.node + 1, at = ?reactor::now(), "publishing");
        self.last_tag += 1;
        self.unconfirmed.insert(self.last_tag, number);
        let ((method, mut headers), mut priority) = (route.to_publish(), None);
        if self.workload.plan.has_selectors {
            headers.set("color", color_of(number));
            priority = Some([0, 4, 4, 9][number % 4]);
        }
        self.connection.publish(method, &headers, priority, &body_of(number)).await.map(|()| number)
    }

    /// Publishes the [`PROBES`], and waits for all results. Returns whether the probes were confirmed.
    async fn probe(&mut self) -> Result<bool, Disconnected> {
        let mut numbers = Vec::new();
        for route in PROBES {
            numbers.push(self.publish(route).await?);
        }
        while !self.unconfirmed.is_empty() {
            self.receive_until(reactor::now() + POLL_INTERVAL).await?;
        }
        Ok(numbers.into_iter().all(|number| self.workload.history.borrow().messages[number].is_confirmed))
    }

    async fn receive_until(&mut self, deadline: Instant) -> Result<(), Disconnected> {
        while let Some(incoming) = self.connection.receive(deadline).await? {
            match incoming.method {
                Method::BasicAck(ack) => self.resolve(ack.delivery_tag, ack.multiple, true),
                Method::BasicNack(nack) => self.resolve(nack.delivery_tag, nack.multiple, false),
                other => self.workload.fail(&format!("a publisher has received {other:?}")),
            }
        }
        Ok(())
    }

    fn resolve(&mut self, tag: u64, is_multiple: bool, is_confirmed: bool) {
        if !self.unconfirmed.contains_key(&tag) {
            self.workload.fail(&format!("channel {} has a second result for tag {tag}", self.channel));
        }
        let first = if is_multiple { 0 } else { tag };
        while let Some((&resolved, &number)) = self.unconfirmed.range(first..=tag).next() {
            self.unconfirmed.remove(&resolved);
            tracing::debug!(number, is_confirmed, at = ?reactor::now(), "a message has a result");
            self.workload.history.borrow_mut().messages[number].is_confirmed = is_confirmed;
            if !is_confirmed {
                self.workload.shared.notice(format_args!("message {number} was nacked"));
            }
            self.workload.count(if is_confirmed { "messages confirmed" } else { "messages nacked" }, 1);
        }
    }
}
