//! The queues and exchanges of a run, and the routes through them.

use reactor::sim::Random;
use wire::amqp::Table;
use wire::amqp::method::{
    BasicPublish, ExchangeDeclare, ExchangeDelete, Method, QueueBind, QueueDeclare, QueueDelete,
};
use wire::kafka::management::ManagementRequest;

use super::super::clients::TOPIC;
use super::super::operator::{TOPIC_RESOURCE, alter_configs};
use super::Workload;
use super::connection::Connection;
use super::plan::Plan;

/// The exchange to which exclusive queues are bound.
pub(super) const REPLY_EXCHANGE: &str = "amq.direct";
const EVENT_EXCHANGE: &str = "events";
const DEAD_LETTER_EXCHANGE: &str = "dead";
const DELAYED_EXCHANGE: &str = "delays";

/// A durable queue. Its topic has the same name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Queue {
    /// Has competing consumers, which reject some messages into the dead-letter exchange.
    Orders,
    /// Has no consumer until the faults are healed.
    Backlog,
    /// Has a time to live, a dead-letter exchange and a slow consumer.
    Expiring,
    /// Has small segments, and messages that stay unacknowledged while later ones are consumed.
    Pinned,
    /// Receives the messages of the delayed exchange.
    Reminders,
    DeadLetters,
}

/// The way in which a message is published.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Route {
    /// Through the default exchange.
    Direct(Queue),
    /// Through a fanout or topic exchange, to two queues.
    Event,
    Delayed {
        delay_ms: i64,
    },
}

impl Queue {
    pub(super) const ALL: [Self; 6] =
        [Self::Orders, Self::Backlog, Self::Expiring, Self::Pinned, Self::Reminders, Self::DeadLetters];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Orders => TOPIC,
            Self::Backlog => "backlog",
            Self::Expiring => "expiring",
            Self::Pinned => "pinned",
            Self::Reminders => "reminders",
            Self::DeadLetters => "dead-letters",
        }
    }

    /// Returns whether the broker forwards messages to the queue, which it does at least once and in any order.
    pub(super) fn is_forwarded_to(self) -> bool {
        matches!(self, Self::Reminders | Self::DeadLetters)
    }

    pub(super) fn has_dead_letters(self) -> bool {
        matches!(self, Self::Orders | Self::Expiring)
    }

    fn arguments(self, plan: &Plan) -> Table {
        let mut arguments = Table::default();
        if self.has_dead_letters() {
            arguments.set("x-dead-letter-exchange", DEAD_LETTER_EXCHANGE);
        }
        match (self, plan.delivery_limit) {
            (Self::Orders, Some(limit)) => {
                arguments.with("x-queue-type", "quorum").with("x-delivery-limit", limit)
            }
            (Self::Expiring, _) => arguments.with("x-message-ttl", plan.ttl_ms),
            (Self::Pinned, _) if plan.has_selectors => arguments.with("x-max-priority", 9_i64),
            _ => arguments,
        }
    }
}

impl Route {
    pub(super) fn random(random: &Random) -> Self {
        match random.below(10) {
            0..2 => Self::Direct(Queue::Orders),
            2..4 => Self::Event,
            4 => Self::Direct(Queue::Backlog),
            5 => Self::Direct(Queue::Expiring),
            6..9 => Self::Direct(Queue::Pinned),
            _ => Self::Delayed { delay_ms: random.range(1..*random.pick(&[50, 1_000, 6_000])) as i64 },
        }
    }

    /// Returns the queues that must receive the message.
    pub(super) fn queues(self) -> Vec<Queue> {
        match self {
            Self::Direct(queue) => vec![queue],
            Self::Event => vec![Queue::Orders, Queue::Backlog],
            Self::Delayed { .. } => vec![Queue::Reminders],
        }
    }

    /// Returns the method and the headers of a message.
    pub(super) fn to_publish(self) -> (BasicPublish, Table) {
        let (exchange, key, headers) = match self {
            Self::Direct(queue) => ("", queue.name(), Table::default()),
            Self::Event => (EVENT_EXCHANGE, "order.created", Table::default()),
            Self::Delayed { delay_ms } => (DELAYED_EXCHANGE, "", Table::default().with("x-delay", delay_ms)),
        };
        let (exchange, routing_key) = (exchange.into(), key.into());
        (BasicPublish { exchange, routing_key, mandatory: true, ..Default::default() }, headers)
    }
}

/// Declares the queues, exchanges and bindings.
pub(super) async fn declare(workload: &Workload) {
    let plan = &workload.plan;
    let exchange = |name: &str, kind: &str, arguments| {
        let (exchange, kind) = (name.into(), kind.into());
        Method::from(ExchangeDeclare { exchange, kind, durable: true, arguments, ..Default::default() })
    };
    let queue = |queue: Queue| {
        let (arguments, queue) = (queue.arguments(plan), queue.name().into());
        Method::from(QueueDeclare { queue, durable: true, arguments, ..Default::default() })
    };
    let bind = |queue: Queue, exchange: &str, key: &str| {
        let (queue, exchange, routing_key) = (queue.name().into(), exchange.into(), key.into());
        Method::from(QueueBind { queue, exchange, routing_key, ..Default::default() })
    };
    let routing = [
        exchange(EVENT_EXCHANGE, plan.exchange_type, Table::default()),
        exchange(DEAD_LETTER_EXCHANGE, "fanout", Table::default()),
        exchange(DELAYED_EXCHANGE, "x-delayed-message", Table::default().with("x-delayed-type", "fanout")),
        bind(Queue::Orders, EVENT_EXCHANGE, "order.*"),
        bind(Queue::Backlog, EVENT_EXCHANGE, "#"),
        bind(Queue::DeadLetters, DEAD_LETTER_EXCHANGE, ""),
        bind(Queue::Reminders, DELAYED_EXCHANGE, ""),
    ];
    call_all(workload, "declarations", Queue::ALL.map(queue).into_iter().chain(routing)).await;
    let configs = vec![("segment.ms", "300".to_owned())];
    alter_configs(&workload.client(0, "setup"), TOPIC_RESOURCE, Queue::Pinned.name(), configs).await;
    set_policy(workload).await;
}

/// Makes all queues asynchronous, if the plan says so.
pub(super) async fn set_policy(workload: &Workload) {
    let plan = &workload.plan;
    if plan.is_async || plan.has_async_replication {
        let definition = serde_json::json!({
            "durability": if plan.is_async { "async" } else { "fsync" },
            "replication": if plan.has_async_replication { "async" } else { "sync" },
        });
        let policy = serde_json::json!({"pattern": ".*", "apply-to": "queues", "definition": definition});
        let body = policy.to_string().into();
        let request =
            ManagementRequest { method: "PUT".into(), path: "/api/policies/%2F/async".into(), body };
        let response = workload.client(0, "policy").call_any(0, &request).await.unwrap();
        assert_eq!(response.status, 201, "{response:?}");
    }
}

/// Deletes everything that has a topic.
pub(super) async fn delete(workload: &Workload) {
    let queues =
        Queue::ALL.map(|queue| QueueDelete { queue: queue.name().into(), ..Default::default() }.into());
    let exchange = ExchangeDelete { exchange: DELAYED_EXCHANGE.into(), ..Default::default() };
    call_all(workload, "deletions", queues.into_iter().chain([exchange.into()])).await;
}

pub(super) async fn call_all(workload: &Workload, name: &str, methods: impl Iterator<Item = Method>) {
    let random = Random::new(workload.plan.seed, name);
    for method in methods {
        while Connection::to_any_node(workload, &random).await.call(method.clone()).await.is_err() {}
    }
}
