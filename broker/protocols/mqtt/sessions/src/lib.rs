//! MQTT sessions, routing and retained messages, without the wire format.
//!
//! The shard that holds a client's connection is its *gateway*. The client's session belongs to a *session
//! coordinator*: the leader of the partition of `__mqtt_sessions` that the client identifier hashes to. A gateway sends
//! each publication to the coordinators that may have subscribers. A coordinator matches it against its subscriptions,
//! stores it once if a subscriber needs that, and sends one copy to each gateway that has recipients.
//!
//! | module | runs on | purpose |
//! |---|---|---|
//! | `gateway` | gateway | the [`Session`] of a connection, and the channels to the coordinators |
//! | `protocol`, `service` | both | the messages between gateways and coordinators, and their dispatch |
//! | `state` | coordinator | all decisions about sessions, as a state machine without I/O |
//! | `coordinator` | coordinator | writes that state to the log, and serves requests |
//! | `cleaning` | replica | frees the disk space of delivered backlogs |
//! | [`retained`] | both | the last retained message of each topic |
//! | `filter` | coordinator | an index of topic filters |
//! | `routes` | both | which coordinators have subscribers of a topic |
//! | `capacity` | coordinator | divides the memory of a node among its coordinators |
//! | `admin` | any | the operations behind `corelane mqtt` |
//! | [`mapping`] | both | converts publications to AMQP messages and back |
//!
//! See `design/mqtt.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod admin;
mod capacity;
mod cleaning;
mod coordinator;
mod filter;
mod gateway;
pub mod limits;
pub mod mapping;
mod metrics;
mod partition_set;
mod protocol;
pub mod retained;
mod routes;
mod service;
mod state;
mod traffic;
mod types;

use std::cell::Cell;
use std::rc::Rc;

use broker_coordinator::leaders::Leaders;
use broker_ledger::{Budget, Plan, Report};
use broker_messaging::Messaging;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_shard::PartitionId;
use reactor::{Priority, SchedulingGroup};
use wire::kafka::Str;

use self::capacity::Capacity;
pub use self::coordinator::Paused;
use self::coordinator::SessionCoordinator;
pub use self::gateway::{Delivery, Event, FailedTarget, Obstacle, ParkedCharge, Session};
use self::limits::Budgets;
pub use self::metrics::{Counters, MqttSnapshot};
pub use self::traffic::{Traffic, TrafficByVhost, TrafficCounters};
pub use self::types::{
    ConnectOptions, Publication, Qos, SessionError, SessionKey, SessionSummary, Subscription, Usage, Will,
};

/// The MQTT state of one shard. It exists on every node, because any node can lead the internal topics.
pub struct Mqtt {
    /// The shard's messaging layer.
    pub messaging: Rc<Messaging>,
    /// The retained messages.
    pub retained: retained::Retained,
    /// The counts for the shard's metrics.
    pub counters: Rc<Counters>,
    /// The counts for `$SYS`.
    pub traffic: TrafficByVhost,
    capacity: Capacity,
    /// The limits of each coordinator, which depend on the metadata.
    budgets: Cell<Budgets>,
    routing: gateway::routing::Routing,
    gateway: gateway::ShardState,
    coordinators: Leaders<SessionCoordinator>,
    promises: cleaning::Promises,
}

impl Mqtt {
    /// Creates the state of a shard. It has no timers or topics until the cluster has had an MQTT client.
    pub fn start(messaging: &Rc<Messaging>) -> Rc<Self> {
        let context = &messaging.context;
        let capacity = Capacity::of(&Plan::of(&context.config, context.mesh.shards()));
        let mqtt = Rc::new(Self {
            messaging: Rc::clone(messaging),
            retained: retained::Retained::default(),
            counters: Rc::default(),
            traffic: TrafficByVhost::default(),
            budgets: Cell::new(capacity.per_coordinator(&context.shard.image())),
            capacity,
            routing: gateway::routing::Routing::new(&context.node_wide),
            gateway: gateway::ShardState::default(),
            coordinators: Leaders::default(),
            promises: cleaning::Promises::default(),
        });
        messaging.context.services.register::<service::MqttService, _>(&mqtt);
        broker_messaging::mqtt::register(messaging, &mqtt);
        admin::register(&mqtt);
        let this = Rc::downgrade(&mqtt);
        messaging.context.namespace_storage.count_backlogs(move || {
            let coordinators = this.upgrade().map(|mqtt| mqtt.coordinators.all()).unwrap_or_default();
            coordinators.iter().flat_map(|coordinator| coordinator.backlog_bytes()).collect()
        });
        spawn("mqtt-leadership", Rc::clone(&mqtt).follow_leadership());
        let reports = coordinator::attention::publish_reports(Rc::clone(&mqtt));
        reactor::spawn(Priority::Background, "mqtt-attention", reports).detach();
        mqtt
    }

    /// Returns the state that [`Self::start`] has created, unless the shard has stopped.
    pub fn of(messaging: &Messaging) -> Option<Rc<Self>> {
        messaging.context.services.get()
    }

    /// Starts to prepare a planned leader change. Returns `None` unless the partition has a session coordinator.
    pub fn prepare_handover(&self, id: PartitionId) -> Option<impl Future<Output = Paused> + use<>> {
        self.messaging
            .context
            .shard
            .image()
            .topic(MQTT_SESSIONS_TOPIC)
            .filter(|topic| topic.id == id.topic)?;
        Some(self.coordinators.current(id.index)?.prepare_handover())
    }

    /// Stops the coordinators of this shard, before its store is closed.
    pub fn stop(&self) {
        self.coordinators.stop_all();
        retained::stop(self);
    }

    /// Returns the metrics of this shard.
    pub fn metrics(&self) -> MqttSnapshot {
        let (usage, (retained_messages, retained_bytes)) = (self.usage(), self.retained.totals());
        MqttSnapshot::of(&metrics::Sources {
            counters: &self.counters,
            rules: &self.messaging.rules,
            fenced_by_queues: broker_messaging::mqtt::fenced_messages(&self.messaging),
            usage,
            retained_messages,
            retained_bytes,
        })
    }

    /// Returns the counts of a virtual host on this node. They can be a second old.
    pub async fn node_traffic(&self, vhost: &Str) -> Traffic {
        let total = traffic::node_total(&self.messaging.context, vhost.clone(), |context, vhost| {
            let messaging = context.services.get::<Messaging>()?;
            Some(Self::of(&messaging)?.traffic.of(vhost))
        });
        total.await
    }

    /// Returns the totals of the sessions that this shard coordinates.
    pub fn usage(&self) -> Usage {
        let mut total = Usage::default();
        for usage in self.coordinators.all().iter().map(|coordinator| coordinator.usage()) {
            total.sessions += usage.sessions;
            total.subscriptions += usage.subscriptions;
            total.queued_messages += usage.queued_messages;
            total.queued_bytes += usage.queued_bytes;
            total.paged_messages += usage.paged_messages;
            total.nearly_full_sessions += usage.nearly_full_sessions;
            total.waiting_wills += usage.waiting_wills;
            total.stalled_lanes += usage.stalled_lanes;
            total.bytes += usage.bytes;
        }
        total
    }

    /// Returns the memory of the replicated state that a shard leads, which is none once MQTT has stopped there.
    pub fn memory_reports(messaging: &Messaging) -> [Report; 5] {
        let (mqtt, context) = (Self::of(messaging), &messaging.context);
        let coordinators = mqtt.as_ref().map(|mqtt| mqtt.coordinators.all()).unwrap_or_default();
        let [sessions, backlog, relays] = std::array::from_fn(|index| {
            coordinators.iter().map(|led| led.memory_bytes()[index]).sum::<usize>()
        });
        let plan = Plan::of(&context.config, context.mesh.shards());
        let (each, count) =
            (Capacity::of(&plan).per_coordinator(&context.shard.image()), coordinators.len().max(1));
        let whole =
            |budget, used_bytes| Report { budget, used_bytes, limit_bytes: plan.bytes(budget) as usize };
        [
            Report { budget: Budget::MqttSessions, used_bytes: sessions, limit_bytes: count * each.sessions },
            Report { budget: Budget::MqttRelays, used_bytes: relays, limit_bytes: count * each.relays },
            whole(Budget::MqttBacklog, backlog),
            whole(Budget::MqttRoutes, mqtt.as_ref().map_or(0, |mqtt| mqtt.routing.bytes())),
            whole(Budget::MqttRetained, mqtt.map_or(0, |mqtt| mqtt.retained.totals().1)),
        ]
    }

    /// Returns the number of session coordinators. It is 0 until their topic is created, and then never changes.
    fn partition_count(&self) -> i32 {
        let image = self.messaging.context.shard.image();
        image.topic(MQTT_SESSIONS_TOPIC).map_or(0, |topic| topic.partitions.len() as i32)
    }

    async fn follow_leadership(self: Rc<Self>) {
        let context = &self.messaging.context;
        while !context.stopping.has_begun() {
            self.budgets.set(self.capacity.per_coordinator(&context.shard.image()));
            self.follow_term();
            self.coordinators
                .update(&context.shard, MQTT_SESSIONS_TOPIC, |log| SessionCoordinator::new(&self, log));
            retained::follow_leadership(&self);
            self.promises.follow_replicas(&context.shard);
            self.traffic.prune(&self.messaging);
            context.shard.wait_for_image(context.shard.image_version() + 1).await;
        }
    }
}

/// Starts a task that serves all clients, and so is not charged to the client that needs it first.
fn spawn(name: &'static str, task: impl Future<Output = ()> + 'static) {
    reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, name, task).detach();
}
