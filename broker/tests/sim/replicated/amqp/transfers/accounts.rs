//! The queues that hold the money, and the routes to them.

use wire::amqp::Table;
use wire::amqp::method::{BasicPublish, ExchangeDeclare, Method, QueueBind, QueueDeclare};
use wire::kafka::management::ManagementRequest;

use super::super::super::clients::TOPIC;
use super::super::super::test_cluster::POLL_INTERVAL;
use super::super::{Workload, topology};

/// A stream that receives entries without a value.
pub(super) const JOURNAL: &str = "journal";
/// A queue that receives the delayed messages and the dead letters, which may repeat.
pub(super) const NOTICES: &str = "notices";
/// The `x-max-length` of [`Account::Till`].
pub(super) const TILL_LENGTH_MAX: usize = 4;
const FANOUT_EXCHANGE: &str = "both";
const DELAYED_EXCHANGE: &str = "later";

/// A durable queue whose messages are coins. Its topic has the same name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Account {
    Checking,
    /// A quorum queue.
    Savings,
    Escrow,
    /// A short queue with `reject-publish`.
    Till,
}

/// The way in which a transaction sends a message.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Destination {
    Account(Account),
    /// Through a fanout exchange, to two accounts. Each copy is a coin.
    Fanout,
    Journal,
    /// Through a delayed exchange, to [`NOTICES`].
    Delayed,
}

impl Account {
    pub(super) const ALL: [Self; 4] = [Self::Checking, Self::Savings, Self::Escrow, Self::Till];
    pub(super) const UNLIMITED: [Self; 3] = [Self::Checking, Self::Savings, Self::Escrow];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Checking => TOPIC,
            Self::Savings => "savings",
            Self::Escrow => "escrow",
            Self::Till => "till",
        }
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|account| account.name() == name)
    }

    fn arguments(self) -> Table {
        let arguments =
            Table::default().with("x-dead-letter-exchange", "").with("x-dead-letter-routing-key", NOTICES);
        match self {
            Self::Savings => arguments.with("x-queue-type", "quorum").with("x-delivery-limit", -1_i64),
            Self::Till => {
                arguments.with("x-max-length", TILL_LENGTH_MAX as i64).with("x-overflow", "reject-publish")
            }
            Self::Checking | Self::Escrow => arguments,
        }
    }
}

impl Destination {
    /// Returns the accounts that receive a coin.
    pub(super) fn accounts(self) -> Vec<Account> {
        match self {
            Self::Account(account) => vec![account],
            Self::Fanout => vec![Account::Savings, Account::Escrow],
            Self::Journal | Self::Delayed => Vec::new(),
        }
    }

    /// Returns the method and the headers of a message.
    pub(super) fn to_publish(self) -> (BasicPublish, Table) {
        let (exchange, key, headers) = match self {
            Self::Account(account) => ("", account.name(), Table::default()),
            Self::Fanout => (FANOUT_EXCHANGE, "", Table::default()),
            Self::Journal => ("", JOURNAL, Table::default()),
            Self::Delayed => (DELAYED_EXCHANGE, "", Table::default().with("x-delay", 200_i64)),
        };
        (BasicPublish { exchange: exchange.into(), routing_key: key.into(), ..Default::default() }, headers)
    }
}

/// Declares the queues, exchanges and bindings.
pub(super) async fn declare(workload: &Workload) {
    let queue = |name: &str, arguments| {
        Method::from(QueueDeclare { queue: name.into(), durable: true, arguments, ..Default::default() })
    };
    let exchange = |name: &str, kind: &str, arguments| {
        let (exchange, kind) = (name.into(), kind.into());
        Method::from(ExchangeDeclare { exchange, kind, durable: true, arguments, ..Default::default() })
    };
    let bind = |queue: &str, exchange: &str| {
        Method::from(QueueBind { queue: queue.into(), exchange: exchange.into(), ..Default::default() })
    };
    let accounts = Account::ALL.map(|account| queue(account.name(), account.arguments()));
    let others = [
        queue(JOURNAL, Table::default().with("x-queue-type", "stream")),
        queue(NOTICES, Table::default()),
        exchange(FANOUT_EXCHANGE, "fanout", Table::default()),
        exchange(DELAYED_EXCHANGE, "x-delayed-message", Table::default().with("x-delayed-type", "fanout")),
        bind(NOTICES, DELAYED_EXCHANGE),
    ];
    let fanout = Destination::Fanout.accounts().into_iter().map(|it| bind(it.name(), FANOUT_EXCHANGE));
    topology::call_all(workload, "declarations", accounts.into_iter().chain(others).chain(fanout)).await;
    topology::set_policy(workload).await;
}

/// Deletes the vhost, which alone removes the queue in which large transactions are staged.
pub(super) async fn delete(workload: &Workload) {
    let request =
        ManagementRequest { method: "DELETE".into(), path: "/api/vhosts/%2F".into(), ..Default::default() };
    let client = workload.client(0, "deletions");
    while !client.call_any(0, &request).await.is_some_and(|response| matches!(response.status, 204 | 404)) {
        reactor::sleep(POLL_INTERVAL).await;
    }
}
