//! Reports the sessions and rules of a shard for the list "Needs attention".

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_features::queue::metrics::pause;
use broker_messaging::publish::rules;
use broker_metrics::attention::{Backlog, Finding, Report, Subject, SubjectKind, Symptom};
use broker_metrics::protocols::ClientProtocol;
use wire::kafka::Uuid;

use super::SessionCoordinator;
use crate::Mqtt;

/// Publishes reports for the lifetime of the shard, once the cluster has had an MQTT client.
pub(crate) async fn publish_reports(mqtt: Rc<Mqtt>) {
    let (context, mut stalled) = (&mqtt.messaging.context, BTreeMap::new());
    while mqtt.partition_count() == 0 {
        context.shard.wait_for_image(context.shard.image_version() + 1).await;
    }
    while !context.stopping.has_begun() {
        let (mut report, started_at) = (Report::default(), reactor::now());
        for coordinator in mqtt.coordinators.all() {
            coordinator.report(&mut report, context.attention_after_ms()).await;
        }
        mqtt.gateway.readers.report(&mut report, context.attention_after_ms()).await;
        report_rules(&mqtt, &mut report, &mut stalled).await;
        context.monitor.attention.publish("mqtt", report);
        pause(started_at).await;
    }
}

impl SessionCoordinator {
    async fn report(&self, report: &mut Report, after_ms: i64) -> Option<()> {
        self.log.check_serving().ok()?;
        let (now_ms, mut last) = (reactor::wall_clock_ms(), None);
        self.state.borrow_mut().begin_report(now_ms, self.log.end_offset().0);
        loop {
            last = Some(self.state.borrow_mut().report(report, last, now_ms, after_ms)?);
            reactor::yield_if_needed().await;
            self.log.check_serving().ok()?;
        }
    }
}

/// Adds the rules from Kafka. `stalled` has the time since which each has been unable to publish.
async fn report_rules(mqtt: &Mqtt, report: &mut Report, stalled: &mut BTreeMap<[u8; 16], i64>) {
    let (messaging, before) = (&mqtt.messaging, std::mem::take(stalled));
    let image = messaging.context.shard.image();
    if image.messaging().vhosts().all(|vhost| vhost.rules.is_empty()) {
        return;
    }
    let (topology, now_ms, protocol) =
        (messaging.topology(), reactor::wall_clock_ms(), ClientProtocol::Mqtt.name());
    for (id, progress) in rules::local_progress(messaging).await {
        let Some(rule) = topology.queue_by_id(&Uuid(id)).and_then(|queue| queue.rule.as_ref()) else {
            continue;
        };
        let subject = Subject::new(SubjectKind::MqttRule, Some(&rule.vhost), &rule.name);
        // A paused rule is listed as a forward.
        let is_paused = rules::pause_reason(messaging, Uuid(id)).is_some();
        if progress.stalled > 0 && !is_paused {
            let since_ms = *stalled.entry(id).or_insert(before.get(&id).copied().unwrap_or(now_ms));
            if now_ms - since_ms >= messaging.context.attention_after_ms() {
                report.add_finding(Finding {
                    detail: "a session coordinator is unavailable, or a session, a disk or a quota is full"
                        .to_owned(),
                    ..Finding::new(Symptom::Stuck, subject.clone(), protocol, since_ms, progress.lag)
                });
            }
        }
        let age_ms = if progress.lag > 0 { rules::local_age_ms(messaging, Uuid(id)).await } else { None };
        report.add_backlog(Backlog {
            subject,
            protocol: protocol.to_owned(),
            messages: progress.lag,
            age_ms,
            consumers: 1,
            client: String::new(),
            may_wait: is_paused,
        });
    }
}
