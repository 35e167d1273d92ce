//! A queue with a single active consumer, one message that is never acknowledged, and a candidate on every node.
//!
//! No candidate may receive the message while another one is working on it, and no candidate on an undisturbed node
//! may be canceled. A paused node cannot cancel its consumer, so only scripted scenarios use this queue.

use std::rc::Rc;

use futures_util::future::join_all;
use reactor::sim::Random;
use wire::amqp::Table;
use wire::amqp::method::{BasicConsume, BasicPublish, Method, QueueDeclare, QueueDelete};

use super::super::test_cluster::SECOND;
use super::connection::Connection;
use super::history::Process;
use super::{Workload, topology};
use crate::client::Disconnected;

pub(super) const QUEUE: &str = "single-active";

/// Runs the candidates until the faults are healed.
pub(super) async fn run(workload: Rc<Workload>) {
    let arguments = Table::default().with("x-single-active-consumer", true);
    let declare = QueueDeclare { queue: QUEUE.into(), durable: true, arguments, ..Default::default() };
    topology::call_all(&workload, QUEUE, [declare.into()].into_iter()).await;
    let mut publisher = Connection::to_any_node(&workload, &Random::new(workload.plan.seed, QUEUE)).await;
    let publish = BasicPublish { routing_key: QUEUE.into(), ..Default::default() };
    assert!(
        publisher.publish(publish, &Table::default(), None, b"job").await.is_ok(),
        "no fault has started yet"
    );
    join_all((0..workload.plan.nodes).map(|node| run_candidate(&workload, node))).await;
    let delete = QueueDelete { queue: QUEUE.into(), ..Default::default() };
    topology::call_all(&workload, QUEUE, [delete.into()].into_iter()).await;
}

async fn run_candidate(workload: &Workload, node: usize) {
    while !workload.is_draining() {
        if let Ok(mut connection) = Connection::open(workload.plan.seed, node).await {
            let process = workload.history.borrow().process_of(node);
            let has_failed = consume(workload, &mut connection, process).await.is_err();
            let history = &mut *workload.history.borrow_mut();
            history.active_consumer.take_if(|active| *active == process);
            if has_failed && history.is_running(process) && history.isolated_node != Some(node) {
                workload.fail(&format!("the consumer of {QUEUE} on {process:?} has ended without a cause"));
            }
        }
        reactor::sleep(SECOND / 2).await;
    }
}

async fn consume(
    workload: &Workload,
    connection: &mut Connection,
    process: Process,
) -> Result<(), Disconnected> {
    connection.call(BasicConsume { queue: QUEUE.into(), ..Default::default() }).await?;
    while !workload.is_draining() {
        let Some(incoming) = connection.receive(reactor::now() + SECOND).await? else { continue };
        let Method::BasicDeliver(_) = incoming.method else { return Err(Disconnected) };
        let history = &mut *workload.history.borrow_mut();
        if let Some(other) = history.active_consumer.replace(process).filter(|it| history.is_running(*it)) {
            workload.fail(&format!("{process:?} has received the message that {other:?} is working on"));
        }
        workload.count("consumers activated", 1);
    }
    Ok(())
}
