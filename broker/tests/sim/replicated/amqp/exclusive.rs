//! A client that binds an exclusive queue, and at once publishes to it through another node.
//!
//! The message must be routed, unless one of the two nodes has lost contact with the cluster. That node then closes
//! its connections, so a missing message is a violation only if both connections outlive the faults.

use std::rc::Rc;
use std::time::Duration;

use reactor::sim::Random;
use wire::amqp::Table;
use wire::amqp::method::{BasicConsume, BasicPublish, ConfirmSelect, Method, QueueBind, QueueDeclare};

use super::super::test_cluster::{POLL_INTERVAL, SECOND};
use super::connection::Connection;
use super::topology::REPLY_EXCHANGE;
use super::{NACK_DELAY, Workload};
use crate::client::Disconnected;
use crate::workload::pause;

/// The time within which a node closes its connections, after the faults are healed, if it was out of contact.
const CLOSE_DELAY_MAX: Duration = Duration::from_secs(20);
/// Healing does not shorten a disk operation that has begun, such as the read of a message that has overflowed.
const DELIVERY_DELAY_MAX: Duration = CLOSE_DELAY_MAX.saturating_add(NACK_DELAY);

/// Repeats the exchange with new queues, until one has succeeded after the faults are healed.
pub(super) async fn run(workload: Rc<Workload>) {
    let random = Random::new(workload.plan.seed, "exclusive queues");
    for round in 0.. {
        let is_last = workload.is_draining();
        if send_to_new_queue(&workload, &random, &format!("reply-{round}")).await == Ok(true) && is_last {
            return;
        }
        pause(&random, 400_000).await;
    }
}

/// Returns whether the message has arrived. It may have been nacked instead.
async fn send_to_new_queue(workload: &Workload, random: &Random, name: &str) -> Result<bool, Disconnected> {
    let mut owner = Connection::to_any_node(workload, random).await;
    let other_node = (owner.node + 1 + random.below(2) as usize) % workload.plan.nodes;
    let mut sender = Connection::open(workload.plan.seed, other_node).await?;
    sender.call(ConfirmSelect::default()).await?;
    owner.call(QueueDeclare { queue: name.into(), exclusive: true, ..Default::default() }).await?;
    // In runs with little memory for temporary queues, a late consumer receives the message from disk.
    let is_late = random.below(2) == 0;
    let consume = || BasicConsume { queue: name.into(), no_ack: true, ..Default::default() };
    if !is_late {
        owner.call(consume()).await?;
    }
    let (exchange, routing_key) = (REPLY_EXCHANGE.into(), name.into());
    owner.call(QueueBind { queue: name.into(), exchange, routing_key, ..Default::default() }).await?;
    let (exchange, routing_key) = (REPLY_EXCHANGE.into(), name.into());
    let publish = BasicPublish { exchange, routing_key, mandatory: true, ..Default::default() };
    sender.publish(publish, &Table::default(), None, name.as_bytes()).await?;
    if is_late {
        pause(random, 100_000).await;
        owner.call(consume()).await?;
    }

    let (mut results, mut deliveries, mut faults_seen) = (Vec::<Method>::new(), 0, reactor::now());
    loop {
        results.extend(sender.receive(reactor::now() + POLL_INTERVAL).await?.map(|incoming| incoming.method));
        while let Some(incoming) = owner.receive(reactor::now() + SECOND / 1_000).await? {
            deliveries += 1;
            if deliveries > 1 || incoming.body != name.as_bytes() {
                workload.fail(&format!("the consumer of {name} has received {incoming:?}"));
            }
        }
        match results[..] {
            [Method::BasicNack(_)] => return Ok(false),
            [Method::BasicAck(_)] if deliveries == 1 => break,
            _ if !workload.is_draining() || results.is_empty() => faults_seen = reactor::now(),
            _ if faults_seen.elapsed() > DELIVERY_DELAY_MAX => workload.fail(&format!(
                "the message from node {} has not reached {name} on node {}: {results:?}",
                sender.node + 1,
                owner.node + 1
            )),
            _ => {}
        }
    }
    workload.count("messages to exclusive queues", 1);
    Ok(true)
}
