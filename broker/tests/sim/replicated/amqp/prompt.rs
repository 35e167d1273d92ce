//! Clients that publish a message as soon as the previous one is confirmed and delivered, so that they see every pause
//! and every repetition. One uses a classic queue, one a stream, and one receives its messages as dead letters.

use std::cell::Cell;
use std::time::Duration;

use broker_config::ids::ShardId;
use futures_util::future::join4;
use reactor::sim::Random;
use wire::amqp::Table;
use wire::amqp::method::{
    BasicAck, BasicConsume, BasicPublish, BasicQos, ConfirmSelect, Method, QueueDeclare, QueueDelete,
};

use super::super::faults::address;
use super::super::test_cluster::SECOND;
use super::connection::Connection;
use super::plan::Plan;
use super::{Workload, run_plan};
use crate::client::Disconnected;
use crate::mover::{self, Moves};
use crate::workload::pause;

/// The queue that receives the messages of [`EXPIRED`].
const DEAD_LETTERS: &str = "prompt-dead-letters";
/// A queue in which every message expires at once.
const EXPIRED: &str = "prompt-expired";

/// Runs the clients until `script` has ended.
pub(super) async fn run_during(workload: &Workload, script: impl Future<Output = ()>) {
    let is_over = Cell::new(false);
    let client = async |kind| {
        if exchange_messages(workload, kind, &is_over).await.is_err() {
            workload.fail(&format!("the prompt client of the {kind} queue was disconnected"));
        }
    };
    let script = async {
        script.await;
        is_over.set(true);
    };
    join4(client("classic"), client("stream"), client(DEAD_LETTERS), script).await;
}

async fn exchange_messages(
    workload: &Workload,
    kind: &str,
    is_over: &Cell<bool>,
) -> Result<(), Disconnected> {
    let (queue, random) = (|| kind.into(), Random::new(workload.plan.seed, kind));
    let mut connection = Connection::to_any_node(workload, &random).await;
    let destination = if kind == DEAD_LETTERS { EXPIRED } else { kind };
    if destination == EXPIRED {
        let arguments = Table::default().with("x-message-ttl", 0_i64).with("x-dead-letter-exchange", "");
        let arguments = arguments.with("x-dead-letter-routing-key", kind);
        connection
            .call(QueueDeclare { queue: EXPIRED.into(), durable: true, arguments, ..Default::default() })
            .await?;
    }
    let arguments = Table::default().with("x-queue-type", if kind == "stream" { kind } else { "classic" });
    connection.call(QueueDeclare { queue: queue(), durable: true, arguments, ..Default::default() }).await?;
    connection.call(ConfirmSelect::default()).await?;
    connection.call(BasicQos { prefetch_count: 10, ..Default::default() }).await?;
    connection.call(BasicConsume { queue: queue(), ..Default::default() }).await?;
    for number in (0_u32..).take_while(|_| !is_over.get()) {
        let (sent, publish) =
            (reactor::now(), BasicPublish { routing_key: destination.into(), ..Default::default() });
        connection.publish(publish, &Table::default(), None, &number.to_be_bytes()).await?;
        let (mut is_confirmed, mut delivery_tag) = (false, None);
        while !is_confirmed || delivery_tag.is_none() {
            let incoming = connection.receive(sent + 5 * SECOND).await?;
            match incoming.as_ref().map(|it| (&it.method, it.body == number.to_be_bytes())) {
                Some((Method::BasicAck(_), _)) => is_confirmed = true,
                Some((Method::BasicDeliver(deliver), true))
                    if delivery_tag.is_none() && !deliver.redelivered =>
                {
                    delivery_tag = Some(deliver.delivery_tag);
                }
                _ => workload.fail(&format!("message {number} of the {kind} queue got {incoming:?}")),
            }
        }
        // Expiry waits for a timer.
        if destination != EXPIRED {
            workload.shared.notice_delay(&format!("a message of the {kind} queue"), sent);
        }
        workload.count("prompt deliveries", 1);
        pause(&random, 5_000).await;
        connection.send(BasicAck { delivery_tag: delivery_tag.unwrap(), multiple: false }).await?;
    }
    if destination == EXPIRED {
        connection.call(QueueDelete { queue: EXPIRED.into(), ..Default::default() }).await?;
    }
    connection.call(QueueDelete { queue: queue(), ..Default::default() }).await.map(drop)
}

/// The new host must not wait for its next recall of a gateway that has resumed, which comes after 5 ms or more.
#[test]
fn moved_queue_delivers_as_soon_as_its_gateway_has_resumed() {
    let plan = Plan { moves: Moves::constant(1), ..Plan::plain(1, 1) };
    run_plan(plan, None, async |workload, _| {
        let mut delays = Box::pin(delays_after_moves(workload)).await.unwrap_or_default();
        delays.sort_unstable();
        assert!(delays.len() >= 10 && delays[delays.len() / 2] < Duration::from_millis(3), "{delays:?}");
    });
}

/// Moves a queue repeatedly, and returns how long the first message after each move has taken to reach its consumer.
async fn delays_after_moves(workload: &Workload) -> Result<Vec<Duration>, Disconnected> {
    const QUEUE: &str = "moving";
    let (mut connection, mut delays) = (Connection::open(workload.plan.seed, 0).await?, Vec::new());
    connection.call(QueueDeclare { queue: QUEUE.into(), durable: true, ..Default::default() }).await?;
    connection.call(BasicConsume { queue: QUEUE.into(), no_ack: true, ..Default::default() }).await?;
    for _ in 0..20 {
        reactor::sleep(SECOND / 20).await;
        let target = ShardId(u32::from(mover::shard_of(address(0), QUEUE, 0) == Some(ShardId(0))));
        if mover::try_move(address(0), QUEUE, 0, target).await.is_ok() {
            let (sent, publish) =
                (reactor::now(), BasicPublish { routing_key: QUEUE.into(), ..Default::default() });
            connection.publish(publish, &Table::default(), None, b"job").await?;
            connection.receive(sent + SECOND).await?;
            delays.push(sent.elapsed());
        }
    }
    connection.call(QueueDelete { queue: QUEUE.into(), ..Default::default() }).await?;
    Ok(delays)
}
