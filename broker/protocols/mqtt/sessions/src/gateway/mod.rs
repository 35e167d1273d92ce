//! The side of sessions that runs on the shard of their connections.
//!
//! | module | purpose |
//! |---|---|
//! | `session` | the interface for a connection |
//! | `publishing`, `pipeline` | takes the publications of a connection to their destinations, in order |
//! | `inbox` | the packets that wait to be written to a connection, and its deliveries in flight |
//! | `channel` | exchanges the commands and notices of all connections with one coordinator |
//! | `barriers` | waits for the relays and the routes of a coordinator |
//! | `handover` | keeps the messages of other protocols in order when their assigner changes |
//! | `sharing` | keeps one copy of a large message for all connections |
//! | `blocking` | makes publishers wait while a coordinator has no room |
//! | `earlier_wills` | keeps a client from overtaking its own wills |
//! | `readers` | finds the subscribers at QoS 0 that have stopped reading |
//! | `admin` | lists and deletes sessions |

mod admin;
mod barriers;
mod blocking;
mod channel;
mod earlier_wills;
mod handover;
pub(crate) mod inbox;
mod pipeline;
mod publishing;
mod readers;
pub(crate) mod routing;
mod session;
mod sharing;

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::Arc;

use broker_controller::command::Mode;
use broker_controller::commands::ensure_topic::EnsureTopic;
use broker_messaging::Message;
use broker_messaging::mqtt::{ASSIGNER, Block, Coordinators, ForwardId, PendingCopy, Subscribers};
use broker_messaging::publish::fences::Stamp;
use broker_metadata::topic_name::{MQTT_RETAINED_TOPIC, MQTT_SESSIONS_TOPIC};
use broker_server::join::join_all;
use futures_util::future::LocalBoxFuture;
use reactor::sync::Semaphore;
use tracing::warn;
use wire::kafka::{ErrorCode, Str};

pub use self::blocking::{Obstacle, ParkedCharge};
use self::channel::{Channel, Completion, Waiter};
use self::handover::{Flows, Unassigned};
pub use self::inbox::{Delivery, Event};
pub use self::publishing::FailedTarget;
pub use self::session::Session;
use crate::limits::{FLUSH_TIMEOUT, REQUEST_TIMEOUT, RETAINED_READS_MAX, RETRY_DELAY, STALL_TIMEOUT};
use crate::protocol::{Assigns, Command, PartitionSet, Request, Response};
use crate::{Mqtt, Publication, Qos, SessionError, SessionKey, mapping};

/// The state that the connections of a shard share.
pub(crate) struct ShardState {
    /// The channel to each coordinator, by partition index. It starts at its first use.
    channels: OnceCell<Vec<OnceCell<Rc<Channel>>>>,
    /// Whether all live nodes are known to have the internal topics.
    has_topics: Cell<bool>,
    /// Lets one connection at a time create those topics.
    topic_creation: Semaphore,
    blocks: blocking::Blocks,
    flows: Flows<Unassigned>,
    /// The total of all [`ParkedCharge`]s.
    parked_bytes: Cell<usize>,
    pub(crate) readers: readers::Readers,
    pub(crate) retained_reads: Semaphore,
    pub(crate) large_messages: sharing::LargeMessages,
}

impl Default for ShardState {
    fn default() -> Self {
        Self {
            channels: OnceCell::new(),
            has_topics: Cell::new(false),
            topic_creation: Semaphore::new(1),
            blocks: blocking::Blocks::default(),
            flows: Flows::new(),
            parked_bytes: Cell::new(0),
            readers: readers::Readers::default(),
            retained_reads: Semaphore::new(RETAINED_READS_MAX),
            large_messages: sharing::LargeMessages::default(),
        }
    }
}

impl Mqtt {
    /// Waits briefly until the coordinators have committed the last commands of the connections, which a shutdown has
    /// closed.
    pub async fn flush(&self) {
        let started = reactor::now();
        while !self.started_channels().all(|channel| channel.is_idle()) && started.elapsed() < FLUSH_TIMEOUT {
            reactor::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the partitions from which this shard has awaited a response for too long.
    pub(crate) fn stalled(&self) -> PartitionSet {
        self.started_channels().fold(PartitionSet::EMPTY, |stalled, channel| stalled | channel.stalled(self))
    }

    /// Sends a publication to the coordinators in `targets` for their subscribers, and to the `assigner` for shared
    /// subscriptions. There must be at least one of them.
    fn dispatch(
        self: &Rc<Self>,
        publication: &Arc<Publication>,
        stamp: Option<&Arc<Stamp>>,
        targets: PartitionSet,
        assigner: Option<i32>,
        completion: &Rc<Completion>,
    ) {
        assert!(!targets.is_empty() || assigner.is_some(), "a completion needs a waiter");
        for target in targets.iter().chain(assigner.filter(|assigner| !targets.contains(*assigner))) {
            let assigns = match (assigner == Some(target), targets.contains(target)) {
                (false, _) => Assigns::None,
                (true, true) => Assigns::All,
                (true, false) => Assigns::Only,
            };
            let command = Command::Publish(Arc::clone(publication), stamp.cloned(), assigns);
            self.channel(target).submit(command, Waiter::Shared(Rc::clone(completion)));
        }
    }

    /// Returns the `targets` and the `assigner` of [`Self::dispatch`] for a message of another protocol.
    fn receivers_of(&self, vhost: &str, topic: &str, copy: &PendingCopy) -> (PartitionSet, Option<i32>) {
        if let Some(partition) = copy.coordinator().filter(|coordinator| *coordinator != ASSIGNER) {
            return (PartitionSet::only(partition), None);
        }
        let targets = self.targets(vhost, topic);
        (copy.coordinator().map_or(targets.subscribers, |_| PartitionSet::EMPTY), targets.assigner(None))
    }

    fn channel(self: &Rc<Self>, partition: i32) -> &Rc<Channel> {
        let channels = self.gateway.channels.get_or_init(|| {
            assert!(self.partition_count() > 0, "channels are used only once the sessions topic exists");
            vec![OnceCell::new(); self.partition_count() as usize]
        });
        channels[partition as usize].get_or_init(|| Channel::start(self, partition))
    }

    fn started_channels(&self) -> impl Iterator<Item = &Rc<Channel>> {
        self.gateway.channels.get().into_iter().flatten().filter_map(OnceCell::get)
    }

    /// Creates the internal topics, with the broker's own permissions, if they are missing.
    async fn ensure_topics(&self) -> Result<(), SessionError> {
        let _permit = self.gateway.topic_creation.acquire(1).await;
        if !self.gateway.has_topics.get() {
            for topic in [MQTT_RETAINED_TOPIC, MQTT_SESSIONS_TOPIC] {
                self.ensure_topic(topic).await.map_err(|error| {
                    if self.messaging.context.shard.log_limiter.allows() {
                        warn!(topic, %error, "failed to auto-create topic");
                    }
                    SessionError::Unavailable
                })?;
            }
            broker_messaging::mqtt::wait_for_routing(&self.messaging).await;
            self.gateway.has_topics.set(true);
        }
        Ok(())
    }

    async fn ensure_topic(&self, topic: &'static str) -> Result<(), String> {
        let (context, started) = (&self.messaging.context, reactor::now());
        while context.shard.image().topic(topic).is_none() {
            let version = context.shard.image_version();
            let outcomes =
                context.control.propose(vec![EnsureTopic(Str::from_static(topic))], Mode::Apply).await;
            if let Err(error) = outcomes.and_then(|mut outcomes| outcomes.remove(0))
                && (error.code != ErrorCode::TopicAlreadyExists || started.elapsed() > REQUEST_TIMEOUT)
            {
                return Err(error.to_string());
            }
            let _ = reactor::timeout(RETRY_DELAY, context.shard.wait_for_image(version + 1)).await;
        }
        Ok(())
    }
}

impl Subscribers for Mqtt {
    fn coordinators_of(&self, vhost: &str, message: &Message) -> Coordinators {
        let topic = wire_mqtt::topic::from_routing_key(&message.routing_key);
        let Some(targets) = topic.map(|topic| self.targets(vhost, &topic)) else {
            return Coordinators::new();
        };
        targets.subscribers.iter().chain(targets.assigner(Some(ASSIGNER))).collect()
    }

    fn block_for(self: Rc<Self>, vhost: &str, message: &Message, copy: &PendingCopy) -> Option<Rc<Block>> {
        if !self.may_block(vhost) || mapping::qos_of(&message.properties()) == Qos::AtMostOnce {
            return None;
        }
        let topic = wire_mqtt::topic::from_routing_key(&message.routing_key)?;
        let (targets, assigner) = self.receivers_of(vhost, &topic, copy);
        self.block_of(vhost, &topic, targets.iter().chain(assigner).collect())
    }

    fn are_behind(
        self: Rc<Self>,
        forward: ForwardId,
        coordinator: Option<i32>,
    ) -> LocalBoxFuture<'static, bool> {
        let one = coordinator.filter(|coordinator| *coordinator != ASSIGNER);
        let partitions = one.map_or(PartitionSet::all(self.partition_count()), PartitionSet::only);
        Box::pin(async move {
            let ask = |partition| {
                let call = self.call_coordinator(partition, || Request::IsAwaited(forward.0));
                reactor::timeout(STALL_TIMEOUT, call)
            };
            let responses = join_all((partitions - self.stalled()).iter().map(ask)).await;
            responses.iter().any(|response| matches!(response, Ok(Some(Response::IsAwaited(true)))))
        })
    }

    fn publish(self: Rc<Self>, vhost: &str, message: &Message, copy: PendingCopy) {
        let origin = Arc::new(SessionKey::without_session(vhost, copy.forward()));
        let Some(publication) = mapping::from_message(origin, message) else { return copy.finish(true) };
        let (targets, assigner) = self.receivers_of(vhost, &publication.topic, &copy);
        if targets.is_empty() && assigner.is_none() {
            return copy.finish(true);
        }
        let stamp = copy.stamp();
        let completion = Completion::new(copy.fence(), Box::new(|is_stored| copy.finish(is_stored)));
        let publication = Arc::new(publication);
        if let Some(assigner) = assigner {
            self.dispatch_in_order(Unassigned { publication, stamp, completion }, targets, assigner);
        } else {
            self.dispatch(&publication, stamp.as_ref(), targets, None, &completion);
        }
    }
}
