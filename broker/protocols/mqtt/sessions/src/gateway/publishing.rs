//! Takes the publications of a connection to queues, the retained store and the coordinators, as its [`Pipeline`]
//! decides.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::Budget;
use broker_messaging::Message;
use broker_messaging::publish::{ConfirmSink, Publisher, Routes, may_block};
use broker_metrics::discards::{Reason, Resource};
use futures_util::future::select;
use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::amqp::Exception;

use super::channel::{Completion, Waiter};
use super::pipeline::{Action, Pipeline};
use super::session::{Connection, Session};
use crate::limits::PUBLISHING_BYTES_MAX;
use crate::protocol::{Command, Operation, PartitionSet};
use crate::{Publication, Qos, SessionError, mapping, retained};

/// The kind of target that has not stored a publication.
#[derive(Debug, Clone, Copy, Default)]
pub enum FailedTarget {
    /// A session coordinator.
    #[default]
    Sessions,
    /// An AMQP queue or a Kafka topic.
    Queue,
    /// The leader of the retained messages.
    Retained,
}

impl FailedTarget {
    /// Returns the reason for the log.
    pub fn explain(self) -> &'static str {
        match self {
            Self::Sessions => {
                "the coordinator of a subscriber's session is unavailable or has no room for a message"
            }
            Self::Queue => "a bound queue or Kafka topic is full or unavailable, or has rejected a message",
            Self::Retained => "the retained messages are at their limit or unavailable",
        }
    }
}

/// Passes the publisher confirms of AMQP queues to a connection's pipeline. It keeps the state of a closed connection
/// alive until they have arrived.
struct QueueResults(Rc<Connection>);

impl ConfirmSink for QueueResults {
    fn confirm(&self, last: u64, is_stored: bool) {
        if !is_stored {
            self.0.failed_target.set(FailedTarget::Queue);
        }
        self.0.update_pipeline(|pipeline| pipeline.confirm(last, is_stored));
    }
}

impl Session {
    /// Publishes a message. At QoS 1 and 2, an [`Event::Published`](crate::Event::Published) follows. A QoS 2
    /// publication whose packet identifier has not been released is only acknowledged.
    ///
    /// # Errors
    /// Fails if the user may not write to `amq.topic`, or to a Kafka topic that the message is routed to, or if
    /// the message is too large for one of its targets or would overtake a will of its client. It then reaches none.
    /// At QoS 0 the client would neither notice nor repeat that, so only the targets that cannot take it miss it.
    pub fn publish(&self, mut publication: Publication, packet_id: u16) -> Result<(), Exception> {
        let connection = &self.connection;
        if !connection.is_open() {
            return Ok(());
        }
        if self.is_repetition(publication.qos, packet_id) {
            connection.update_pipeline(|pipeline| pipeline.repeat(packet_id));
            return Ok(());
        }
        publication.retain &= !mapping::is_temporary(&publication.topic);
        let mut message = mapping::to_message(&publication);
        let routes = if publication.qos == Qos::AtMostOnce {
            self.route_unacknowledged(&mut publication, &mut message)?
        } else {
            let routes = self.publisher().route(&mut message)?;
            mapping::fit_routing_key(&mut message);
            routes.check_size(&message)?;
            routes
        };
        connection.check_will_order(&publication)?;
        retained::check_size(&connection.mqtt, &publication)?;
        let publication = Arc::new(publication);
        let number =
            connection.update_pipeline(|pipeline| pipeline.publish(Arc::clone(&publication), packet_id));
        let stamp = connection.current_stamp();
        self.publisher().set_stamp(*stamp);
        self.publisher().send(&routes, &message);
        if publication.retain {
            let user = &self.publisher().client().user.name;
            retained::store(
                &connection.mqtt,
                publication,
                user,
                Some(stamp),
                connection.resolver(number, FailedTarget::Retained),
            );
        }
        Ok(())
    }

    /// Returns whether a PUBLISH repeats an accepted QoS 2 publication. The caller must not reject it, because the
    /// client would then reuse a packet identifier that is still reserved.
    pub fn is_repetition(&self, qos: Qos, packet_id: u16) -> bool {
        qos == Qos::ExactlyOnce && self.connection.pipeline.borrow().reserved.contains(&packet_id)
    }

    /// Handles a PUBREL. An [`Event::Completed`](crate::Event::Completed) follows.
    pub fn release(&self, packet_id: u16) {
        if self.connection.is_open() {
            self.connection.update_pipeline(|pipeline| pipeline.release(packet_id));
        }
    }

    /// Returns whether the caller may publish or release. If not, it must first wait for [`Self::ready`].
    pub fn is_ready(&self) -> bool {
        self.connection.has_room()
            && self.connection.shard_has_room()
            && (self.publisher().is_ready() || is_injected(InjectedBug::MqttRoutesWithoutLease))
    }

    /// Waits until [`Self::is_ready`], or until the session is closed. The caller must keep taking events meanwhile.
    /// This is cancel safe.
    pub async fn ready(&self) {
        let connection = &self.connection;
        let ready = async {
            while !self.is_ready() {
                if !connection.has_room() {
                    connection.has_progressed.notified().await;
                } else if !connection.shard_has_room() {
                    connection.mqtt.messaging.pool(Budget::MqttPublishing).wait_for_room().await;
                } else {
                    Box::pin(self.publisher().ready()).await;
                }
            }
        };
        select(pin!(ready), pin!(self.closed())).await;
    }

    /// Returns the target that has most recently failed to store a publication.
    pub fn failed_target(&self) -> FailedTarget {
        self.connection.failed_target.get()
    }

    /// Routes a publication at QoS 0 to the targets that can take it, and counts the others as discards.
    fn route_unacknowledged(
        &self,
        publication: &mut Publication,
        message: &mut Message,
    ) -> Result<Routes, Exception> {
        let (mqtt, routes) = (&self.connection.mqtt, self.publisher().route_to_accepting(message)?);
        mapping::fit_routing_key(message);
        if retained::check_size(mqtt, publication).is_err() {
            publication.retain = false;
            mqtt.counters.retained_rejected.add(1);
            self.connection.count_not_stored();
        }
        let is_full = !routes.is_empty() && may_block(&mqtt.messaging, &publication.origin.vhost);
        Ok(if is_full || routes.check_size(message).is_err() {
            routes.without_failing(&mqtt.messaging, message, is_full)
        } else {
            routes
        })
    }

    fn publisher(&self) -> &Publisher {
        self.publisher.get_or_init(|| {
            let results = Rc::new(QueueResults(Rc::clone(&self.connection)));
            Box::new(Publisher::new(&self.connection.mqtt.messaging, &self.client, results).without_mqtt())
        })
    }
}

impl Connection {
    /// Changes the pipeline, and takes the steps that this makes possible.
    fn update_pipeline<T>(self: &Rc<Self>, change: impl FnOnce(&mut Pipeline) -> T) -> T {
        let bytes_before = self.pipeline.borrow().bytes;
        let result = change(&mut self.pipeline.borrow_mut());
        let (home, assigner) = (Some(self.channel.partition), Cell::new(None));
        let targets = |publication: &Publication| {
            let targets = self.mqtt.targets(&publication.origin.vhost, &publication.topic);
            assigner.set(targets.assigner(home));
            targets.receivers(home)
        };
        let next_action = || self.pipeline.borrow_mut().next_action(targets);
        while let Some(action) = next_action() {
            match action {
                Action::Send(number, publication, targets) => {
                    self.send(number, &publication, targets, assigner.get());
                }
                Action::Relay(number, publication, packet_id, targets) => {
                    self.relay(number, publication, packet_id, targets);
                }
                Action::AwaitLanes(number, lanes) => self.await_lanes(number, lanes),
                Action::Release(number, packet_id) => {
                    let waiter = Waiter::Shared(
                        self.completion(number, self.resolver(number, FailedTarget::Sessions)),
                    );
                    self.channel.submit(Command::Session(self.id, Operation::Release(packet_id)), waiter);
                }
                Action::Respond(response) => self.receive(|inbox| inbox.respond(response)),
                Action::CountDiscard => self.count_not_stored(),
                Action::Close => self.close(SessionError::Unavailable),
            }
        }
        self.pipeline_memory.borrow_mut().resize(self.pipeline.borrow().bytes);
        if bytes_before >= PUBLISHING_BYTES_MAX {
            self.has_progressed.notify_all();
        }
        self.leave_if_finished();
        result
    }

    fn send(
        self: &Rc<Self>,
        number: u64,
        publication: &Arc<Publication>,
        targets: PartitionSet,
        assigner: Option<i32>,
    ) {
        self.spread_fence(publication, targets);
        if targets.is_empty() {
            self.pipeline.borrow_mut().resolve(number, true);
        } else {
            let completion = self.completion(number, self.resolver(number, FailedTarget::Sessions));
            self.mqtt.dispatch(publication, Some(&self.current_stamp()), targets, assigner, &completion);
        }
    }

    fn relay(
        self: &Rc<Self>,
        number: u64,
        publication: Arc<Publication>,
        packet_id: u16,
        targets: PartitionSet,
    ) {
        self.spread_fence(&publication, targets);
        let operation = Operation::Publish(publication, packet_id, targets);
        let connection = Rc::clone(self);
        let done = Box::new(move |is_stored| {
            let lanes = targets & connection.channel.busy_lanes();
            if is_stored && !lanes.is_empty() {
                connection.await_lanes(number, lanes);
            } else {
                connection.resolve(number, FailedTarget::Sessions, is_stored);
            }
        });
        self.channel
            .submit(Command::Session(self.id, operation), Waiter::Shared(self.completion(number, done)));
    }

    /// Resolves a slot once these partitions have committed what the session's coordinator has relayed so far.
    ///
    /// A timeout closes the connection instead of rejecting the slot, because a relayed publication is already stored.
    fn await_lanes(self: &Rc<Self>, number: u64, lanes: PartitionSet) {
        let connection = Rc::clone(self);
        let done = Box::new(move |has_passed: bool| {
            if !has_passed {
                connection.pipeline.borrow_mut().is_abandoned = true;
                connection.close(SessionError::Unavailable);
            }
            connection.update_pipeline(|pipeline| pipeline.resolve(number, true));
        });
        self.channel.await_lanes(&self.mqtt, lanes, &Completion::new(None, done));
    }

    /// With the first retained publication, reports a revoked predecessor to the coordinators without subscribers. A
    /// later subscriber could otherwise read the new retained message, and then receive an older one live.
    fn spread_fence(&self, publication: &Publication, targets: PartitionSet) {
        if publication.retain && self.has_fence_to_spread.replace(false) {
            let stamp = self.current_stamp();
            for other in
                (PartitionSet::all(self.mqtt.partition_count()) - targets - self.mqtt.stalled()).iter()
            {
                self.mqtt.channel(other).submit(Command::Fence(Arc::clone(&stamp)), Waiter::None);
            }
        }
    }

    fn completion(&self, number: u64, done: Box<dyn FnOnce(bool)>) -> Rc<Completion> {
        let fence = self.pipeline.borrow().fence_of(number).map(|fence| (Rc::clone(fence), number));
        Completion::new(fence, done)
    }

    fn resolver(self: &Rc<Self>, number: u64, target: FailedTarget) -> Box<dyn FnOnce(bool)> {
        let connection = Rc::clone(self);
        Box::new(move |is_stored| connection.resolve(number, target, is_stored))
    }

    fn resolve(self: &Rc<Self>, number: u64, target: FailedTarget, is_stored: bool) {
        // A publication that was withdrawn after an earlier failure is not the cause.
        if !is_stored && !self.pipeline.borrow().fence_of(number).is_some_and(|fence| fence.blocks(number)) {
            self.failed_target.set(target);
        }
        self.update_pipeline(|pipeline| pipeline.resolve(number, is_stored));
    }

    fn count_not_stored(&self) {
        self.mqtt.messaging.context.shard.discards.count(
            Reason::NotStored,
            Resource::mqtt(&self.key.vhost),
            1,
        );
    }

    fn has_room(&self) -> bool {
        self.pipeline.borrow().bytes < PUBLISHING_BYTES_MAX && self.inbox.borrow().has_room_for_responses()
    }

    fn shard_has_room(&self) -> bool {
        self.pipeline_memory.borrow().pool().has_room()
    }
}
