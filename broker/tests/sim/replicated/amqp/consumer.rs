//! Consumers that acknowledge, requeue and reject messages, with and without transactions, and that close their
//! channels or vanish. Once the faults are healed, they stay connected and acknowledge everything.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::messaging::arguments::SELECTOR;
use broker_node::start::simulated;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use reactor::sim::Random;
use wire::amqp::method::{BasicAck, BasicConsume, BasicNack, BasicQos, BasicReject, Method, TxSelect};
use wire::amqp::{Table, Value};

use super::super::faults::address;
use super::super::inspect;
use super::super::test_cluster::until;
use super::connection::{CommitOutcome, Connection, Incoming};
use super::history::{CopyId, Observation, Process, color_of, number_of};
use super::plan::Plan;
use super::topology::Queue;
use super::{Workload, checks};
use crate::client::Disconnected;

/// The consumers of a run.
const ROLES: [Role; 8] = [
    Role { queue: Queue::Orders, is_transactional: true, is_restless: false },
    Role { queue: Queue::Orders, is_transactional: true, is_restless: true },
    Role { queue: Queue::Orders, is_transactional: false, is_restless: true },
    Role { queue: Queue::Backlog, is_transactional: true, is_restless: false },
    Role { queue: Queue::Expiring, is_transactional: false, is_restless: true },
    Role { queue: Queue::Pinned, is_transactional: true, is_restless: false },
    Role { queue: Queue::Reminders, is_transactional: false, is_restless: false },
    Role { queue: Queue::DeadLetters, is_transactional: false, is_restless: false },
];

/// The consumers that join them in a run with selectors, by the index of the role that each one copies. They have no
/// selector and start once the faults are healed, so the skipped messages of their queues must survive all faults.
const SWEEPERS: [usize; 2] = [3, 5];

#[derive(Clone, Copy)]
struct Role {
    queue: Queue,
    is_transactional: bool,
    /// Whether it leaves of its own accord, if the plan has churn.
    is_restless: bool,
}

/// The way in which a consumer leaves.
enum Departure {
    ClosesChannel,
    Disconnects,
    FallsSilent,
}

/// A channel with one consumer.
struct Consumer<'a> {
    workload: &'a Workload,
    connection: &'a mut Connection,
    random: &'a Random,
    name: &'a str,
    role: Role,
    /// The color that its selector excludes, if it has one.
    excluded: Option<i64>,
    prefetch: usize,
    subscription: Observation,
    gateway: Process,
    /// The deliveries that it has not settled, by their tags.
    unsettled: BTreeMap<u64, Delivery>,
}

#[derive(Clone, Copy)]
struct Delivery {
    copy: CopyId,
    is_held: bool,
}

/// Returns all consumers. They leave when the run is finished.
pub(super) fn all(workload: &Rc<Workload>) -> Vec<LocalBoxFuture<'static, ()>> {
    let consumers = names(&workload.plan).zip(roles(&workload.plan)).enumerate();
    consumers.map(|(index, (name, role))| run(Rc::clone(workload), index, name, role).boxed_local()).collect()
}

pub(super) fn names(plan: &Plan) -> impl Iterator<Item = String> {
    roles(plan).enumerate().map(|(index, role)| format!("{}-{index}", role.queue.name()))
}

fn roles(plan: &Plan) -> impl Iterator<Item = Role> {
    ROLES.into_iter().chain(SWEEPERS.into_iter().filter(|_| plan.has_selectors).map(|index| ROLES[index]))
}

/// Chooses the color that the next channel of a consumer excludes, in a run with selectors.
fn excluded_color(index: usize, random: &Random) -> Option<i64> {
    match index {
        // These two drain `orders` only if their searches miss nothing. The third may share a search with either.
        0 | 1 => Some(index as i64),
        2 => *random.pick(&[None, Some(0), Some(1), Some(2)]),
        // The messages that the consumer of `expiring` leaves must expire.
        3..=5 => Some(0),
        _ => None,
    }
}

async fn run(workload: Rc<Workload>, index: usize, name: String, role: Role) {
    let random = Random::new(workload.plan.seed, &name);
    // A short time to live would starve a consumer with a selector, because that does not count as waiting.
    let may_select =
        workload.plan.has_selectors && (role.queue != Queue::Expiring || workload.plan.ttl_ms > 100);
    if index >= ROLES.len() || (role.queue == Queue::Backlog && !may_select) {
        until(|| workload.is_draining()).await;
    }
    while !workload.history.borrow().is_finished {
        let mut connection = Connection::to_any_node(&workload, &random).await;
        let departure = loop {
            let excluded = if may_select { excluded_color(index, &random) } else { None };
            let consume = async {
                Consumer::open(&workload, &mut connection, &random, &name, role, excluded).await?.run().await
            };
            match consume.await {
                Ok(Departure::ClosesChannel) if connection.replace_channel().await.is_ok() => {
                    workload.count("channels closed by consumers", 1);
                }
                departure => break departure,
            }
        };
        if departure.is_err() {
            workload.shared.notice(format_args!("{name} was disconnected"));
        }
        if matches!(departure, Ok(Departure::FallsSilent)) {
            workload.history.borrow_mut().abandoned.push(connection);
            workload.count("consumers fallen silent", 1);
        }
    }
}

impl<'a> Consumer<'a> {
    async fn open(
        workload: &'a Workload,
        connection: &'a mut Connection,
        random: &'a Random,
        name: &'a str,
        role: Role,
        excluded: Option<i64>,
    ) -> Result<Self, Disconnected> {
        let gateway = workload.history.borrow().process_of(connection.node);
        let prefetch_count = match role.queue {
            Queue::Orders => *random.pick(&[1, 2, 5, 30]),
            Queue::Expiring => 1,
            Queue::Backlog => 100,
            _ => *random.pick(&[8, 30]),
        };
        connection.call(BasicQos { prefetch_count, global: false, ..Default::default() }).await?;
        if role.is_transactional {
            connection.call(TxSelect {}).await?;
        }
        let channel = workload.history.borrow_mut().new_channel();
        let subscription =
            Observation { channel, at: reactor::now(), image_version: oldest_image_version(connection.node) };
        let mut arguments = Table::default();
        if let Some(color) = excluded {
            arguments.set(SELECTOR, format!("color <> {color}").as_str());
        }
        connection
            .call(BasicConsume { queue: role.queue.name().into(), arguments, ..Default::default() })
            .await?;
        let (prefetch, unsettled) = (prefetch_count.into(), BTreeMap::new());
        Ok(Self {
            workload,
            connection,
            random,
            name,
            role,
            excluded,
            prefetch,
            subscription,
            gateway,
            unsettled,
        })
    }

    async fn run(mut self) -> Result<Departure, Disconnected> {
        let queue = self.role.queue;
        let first_epoch = inspect::leader_epoch(queue.name());
        while !self.workload.history.borrow().is_finished {
            let is_calm = self.workload.is_draining();
            let longest_ms = match queue {
                _ if is_calm => 60,
                Queue::Expiring => 1_500,
                _ if self.random.one_in(25) => 3_000,
                _ => 200,
            };
            let deadline = reactor::now() + Duration::from_millis(self.random.range(1..longest_ms));
            while let Some(incoming) = self.connection.receive(deadline).await? {
                self.record(&incoming);
            }
            if self.role.is_restless && self.workload.plan.has_churn && !is_calm {
                match self.random.below(200) {
                    0..6 => return Ok(Departure::ClosesChannel),
                    6..10 => return Ok(Departure::Disconnects),
                    10 => return Ok(Departure::FallsSilent),
                    _ => {}
                }
            }
            self.settle(is_calm).await?;
        }
        let has_outlived_host = inspect::leader_epoch(queue.name()) != first_epoch;
        self.workload.count("consumers that outlived a host", has_outlived_host.into());
        Ok(Departure::Disconnects)
    }

    fn record(&mut self, incoming: &Incoming) {
        let (workload, name) = (self.workload, self.name);
        let (Method::BasicDeliver(deliver), Some(number)) = (&incoming.method, number_of(&incoming.body))
        else {
            workload.fail(&format!("{name} has received {incoming:?}"));
        };
        if self.excluded == Some(color_of(number)) {
            workload.fail(&format!("{name} has received message {number}, which its selector excludes"));
        }
        workload.count("messages selected", self.excluded.is_some().into());
        let origin = incoming.headers.get("x-first-death-queue").and_then(Value::as_str);
        let origin = Queue::ALL.into_iter().find(|queue| Some(queue.name()) == origin);
        let copy =
            CopyId { number, queue: origin.unwrap_or(self.role.queue), is_dead_letter: origin.is_some() };
        tracing::debug!(consumer = name, ?copy, tag = deliver.delivery_tag, at = ?reactor::now(), "delivered");

        let history = &mut *workload.history.borrow_mut();
        workload.verify(checks::check_delivery(
            &workload.plan,
            history,
            self.subscription,
            copy,
            &incoming.headers,
        ));
        // With selectors, only the skipped messages have a single consumer.
        let has_one_consumer = !workload.plan.has_selectors || color_of(number) == 0;
        if copy.queue == Queue::Backlog && has_one_consumer && !history.copies.contains_key(&copy) {
            history.first_deliveries.entry(self.subscription.channel).or_default().push(number);
        }
        workload.verify(checks::check_repetition(
            &workload.plan,
            history,
            self.gateway,
            copy,
            deliver.redelivered,
        ));
        history.starved.remove(name);
        let is_held = history.messages[number].is_held && !workload.is_draining();
        self.unsettled.insert(deliver.delivery_tag, Delivery { copy, is_held });
        if self.unsettled.len() > self.prefetch {
            workload.fail(&format!("{name} has more than {} unsettled deliveries", self.prefetch));
        }
        workload.count("redeliveries", deliver.redelivered.into());
        workload.count("delayed messages delivered", (self.role.queue == Queue::Reminders).into());
        match incoming.headers.get("x-first-death-reason").and_then(Value::as_str) {
            Some("rejected") => workload.count("dead letters after a rejection", 1),
            Some("expired") => workload.count("dead letters after expiry", 1),
            Some(_) => workload.count("dead letters at the limit", 1),
            None => {}
        }
    }

    /// Settles most deliveries, or all of them if the faults are healed.
    async fn settle(&mut self, is_calm: bool) -> Result<(), Disconnected> {
        let (mut acknowledged, mut rejected, count) = (Vec::new(), Vec::new(), self.unsettled.len());
        for (delivery_tag, Delivery { copy, is_held }) in self.unsettled.clone() {
            // After a lost subscription, a held message is delivered again, and its earlier delivery is obsolete.
            let is_obsolete = self.unsettled.range(delivery_tag + 1..).any(|(_, later)| later.copy == copy);
            let method: Method = match if is_calm { u64::MAX } else { self.random.below(12) } {
                _ if is_held && !is_calm && !is_obsolete => continue,
                choice if is_held || choice == 0 => {
                    self.workload.history.borrow_mut().copies.entry(copy).or_default().owner = None;
                    BasicNack { delivery_tag, multiple: false, requeue: true }.into()
                }
                1 => continue,
                2 if self.role.queue.has_dead_letters() => {
                    self.workload.history.borrow_mut().copies.entry(copy).or_default().rejections += 1;
                    rejected.push(copy);
                    BasicReject { delivery_tag, requeue: false }.into()
                }
                _ => {
                    self.workload.history.borrow_mut().copies.entry(copy).or_default().acknowledgements += 1;
                    acknowledged.push(copy);
                    BasicAck { delivery_tag, multiple: false }.into()
                }
            };
            tracing::debug!(consumer = self.name, ?copy, ?method, at = ?reactor::now(), "settling");
            self.unsettled.remove(&delivery_tag);
            self.connection.send(method).await?;
        }
        if self.role.is_transactional && self.unsettled.len() < count {
            self.commit(&acknowledged, &rejected).await?;
        }
        Ok(())
    }

    async fn commit(&mut self, acknowledged: &[CopyId], rejected: &[CopyId]) -> Result<(), Disconnected> {
        let outcome = self.connection.commit().await;
        if outcome == CommitOutcome::RolledBack {
            let copies = &mut self.workload.history.borrow_mut().copies;
            for copy in acknowledged {
                copies.entry(*copy).or_default().acknowledgements -= 1;
            }
            for copy in rejected {
                copies.entry(*copy).or_default().rejections -= 1;
            }
        }
        if outcome != CommitOutcome::Committed {
            self.workload.count("commits failed", 1);
            return Err(Disconnected);
        }
        while let Some(incoming) = self.connection.overtaken.pop_front() {
            self.record(&incoming);
        }
        let commit = Observation {
            channel: self.subscription.channel,
            at: reactor::now(),
            image_version: inspect::version(),
        };
        for copy in acknowledged {
            self.workload.verify(checks::check_commit(
                &mut self.workload.history.borrow_mut(),
                *copy,
                commit,
            ));
        }
        self.workload.count("acknowledgements committed", acknowledged.len());
        Ok(())
    }
}

/// Returns the metadata version that all shards of a node have.
fn oldest_image_version(node: usize) -> u64 {
    let contexts = simulated::contexts();
    let shards = contexts.iter().filter(|context| context.config.listeners[0].address == address(node));
    shards.map(|context| context.shard.image_version()).min().unwrap_or(0)
}
