//! Checks that a publish that begins after a SUBACK reaches that subscription, through any node.
//!
//! No other subscription matches the topics of these *probes*, so a node with an outdated route table would
//! acknowledge one without sending it anywhere.

use std::rc::Rc;

use futures_util::future::join_all;
use reactor::sim::Random;
use testkit::mqtt_packet::{PUBACK, Packet, QOS_1};

use super::super::test_cluster::SECOND;
use super::Workload;
use super::clients::Device;
use crate::workload::pause;

pub(super) struct Prober {
    workload: Rc<Workload>,
    pub(super) listener: Device,
    senders: Vec<Device>,
    round: u64,
}

impl Prober {
    pub(super) fn new(workload: &Rc<Workload>, listener: Device, senders: Vec<Device>) -> Self {
        Self { workload: Rc::clone(workload), listener, senders, round: 0 }
    }

    pub(super) fn on_all_nodes(workload: &Rc<Workload>) -> Self {
        let sender = |node| Device::new(workload, format!("prober-{node}")).on(node);
        let senders = (0..workload.plan.nodes).map(sender).collect();
        Self::new(workload, Device::new(workload, "listener".to_owned()), senders)
    }

    /// Subscribes, probes and unsubscribes until the run drains. Filters recur, so a late removal of a route shows too.
    pub(super) async fn run(mut self) {
        let random = Random::new(self.workload.plan.seed, "probes");
        while !self.workload.is_draining() {
            let filter = *random.pick(&["probe/a/b", "probe/+/b", "+/a/#"]);
            self.connect().await;
            self.listener.subscribe(filter).await;
            self.publish("probe/a/b").await;
            self.receive().await;
            self.listener.unsubscribe(filter).await;
            pause(&random, 800_000).await;
        }
    }

    /// Connects the senders in advance, so that they can publish at the moment of a SUBACK.
    pub(super) async fn connect(&mut self) {
        join_all(self.senders.iter_mut().map(Device::try_connect)).await;
    }

    /// Makes one attempt to publish with each sender, and returns how many were acknowledged.
    pub(super) async fn publish(&mut self, topic: &str) -> usize {
        self.round += 1;
        let (round, history) = (self.round, &self.workload.history);
        let attempts = self.senders.iter_mut().enumerate().map(|(index, sender)| async move {
            let payload = format!("{round} of sender {index}");
            let packet = Packet::publish(QOS_1, 1, topic, &payload);
            if let Ok(Ok(_)) = reactor::timeout(8 * SECOND, sender.try_call(&packet, PUBACK)).await {
                history.borrow_mut().missing_probes.insert(payload);
            } else {
                sender.disconnect();
            }
        });
        join_all(attempts).await;
        history.borrow().missing_probes.len()
    }

    /// Waits until every acknowledged probe has arrived.
    pub(super) async fn receive(&mut self) {
        while !self.workload.history.borrow().missing_probes.is_empty() {
            let packet = self.listener.next_message().await;
            let was_missing = self.workload.history.borrow_mut().missing_probes.remove(packet.payload());
            self.workload.count("probes delivered", usize::from(was_missing));
        }
    }
}
