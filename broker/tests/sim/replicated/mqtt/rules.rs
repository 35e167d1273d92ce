//! Sends every message through a Kafka topic and back to MQTT, with one rule in each direction.

use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use reactor::sleep;
use serde_json::json;

use super::super::faults::address;
use super::super::test_cluster::POLL_INTERVAL;
use super::clients::Device;
use super::history::{Message, PUBLISHERS};
use super::{Workload, subscribed};
use crate::mover::operate;

const TOPIC: &str = "telemetry";

/// Creates the rules. Returns a client that ends once the run drains and every message has returned.
pub(super) async fn create(workload: &Rc<Workload>) -> LocalBoxFuture<'static, ()> {
    let mut device = subscribed(workload, "echoes", "echo/+").await;
    let create = async {
        workload.client(0, "rules").create_with_retry(TOPIC, 2, workload.plan.nodes as i16, &[]).await;
        for (operation, name, mqtt_topic) in
            [("mqtt-rule/from-kafka", "out", "echo/{key}"), ("mqtt-rule/to-kafka", "in", "+")]
        {
            let rule = json!({
                "vhost": "/", "name": name, "mqtt_topic": mqtt_topic, "kafka_topic": TOPIC, "from_beginning": true,
            });
            while let Err(reason) = operate(address(0), operation, &rule).await {
                tracing::info!(reason, "failed to create a rule");
                sleep(POLL_INTERVAL).await;
            }
        }
    };
    workload.within("the rules to be created", create).await;
    device.reconnect().await;
    receive(Rc::clone(workload), device).boxed_local()
}

/// Checks that no message is skipped. Both rules may repeat messages, but only after a fault.
async fn receive(workload: Rc<Workload>, mut device: Device) {
    let mut expected = [0; PUBLISHERS.len()];
    while !workload.is_draining() || expected != workload.history.borrow().published {
        let Some(packet) = device.poll_message().await else { continue };
        let message @ Message { publisher, number, .. } = Message::decode(&packet);
        if number > expected[publisher] {
            workload
                .fail(&format!("the rules returned {message:?} instead of number {}", expected[publisher]));
        }
        if number < expected[publisher] {
            workload.shared.notice(format_args!("the rules repeated {message:?}"));
        }
        expected[publisher] += u64::from(number == expected[publisher]);
        workload.count("messages returned by rules", 1);
    }
}
