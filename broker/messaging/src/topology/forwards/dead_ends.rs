//! Finds the dead-letter routes that lead nowhere, from the definitions alone and before a message takes one.

use std::collections::BTreeMap;

use broker_config::share_config::DEAD_LETTER_TOPIC;
use broker_metadata::access::ForwardId;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::messaging::vhost::Vhost;
use broker_metadata::version::DEAD_END_FINDINGS;
use broker_metrics::attention::{Finding, Report, Subject, SubjectKind, Symptom};

use crate::Topology;
use crate::publish::route_test::may_reach;

/// The time since which the route of each queue or share group has led nowhere.
#[derive(Default)]
pub(super) struct DeadEnds(BTreeMap<Subject, i64>);

impl DeadEnds {
    /// Adds a finding for each such route. It yields between definitions.
    pub(super) async fn find(&mut self, topology: &Topology, report: &mut Report) {
        if !DEAD_END_FINDINGS.is_open(&topology.image) {
            return;
        }
        let mut before = std::mem::take(&mut self.0);
        let mut add = |subject: Subject, detail: String| {
            let since_ms = before.remove(&subject).unwrap_or_else(reactor::wall_clock_ms);
            self.0.insert(subject.clone(), since_ms);
            report
                .add_finding(Finding { detail, ..Finding::new(Symptom::DeadEnd, subject, "", since_ms, 0) });
        };
        for vhost in topology.image.messaging().vhosts() {
            for queue in topology.queues(vhost) {
                if let Some(cause) = of_queue(topology, vhost, queue) {
                    add(Subject::new(SubjectKind::Queue, Some(vhost.name.as_str()), &queue.name), cause);
                }
                reactor::yield_if_needed().await;
            }
        }
        for (group, overrides) in topology.image.configured_groups() {
            if let Some(cause) = overrides.get(DEAD_LETTER_TOPIC).and_then(|name| of_topic(topology, name)) {
                add(Subject::new(SubjectKind::ShareGroup, None, group), cause);
            }
            reactor::yield_if_needed().await;
        }
    }
}

/// Returns why a forward can deliver no message, if its definitions show that.
pub fn dead_end(topology: &Topology, forward: &ForwardId) -> Option<String> {
    let vhost = forward.vhost().and_then(|name| topology.image.messaging().vhost(name));
    match forward {
        ForwardId::Group(_) => of_topic(topology, &topology.image.forward_ends(forward).1.name),
        ForwardId::Queue { vhost: vhost_name, name } => {
            let queue = topology.queue(vhost_name, name)?;
            of_queue(topology, vhost?, queue)
        }
        ForwardId::Exchange { .. } | ForwardId::Policy { .. } => {
            let (_, target) = topology.image.forward_ends(forward);
            let name = if target.name == "amq.default" { "" } else { target.name.as_str() };
            let is_missing = target.kind == "exchange" && vhost?.exchanges.get(name).is_none();
            is_missing.then(|| format!("exchange '{name}' does not exist"))
        }
        _ => None,
    }
}

/// Returns why no dead letter of a queue can reach a destination.
fn of_queue(topology: &Topology, vhost: &Vhost, queue: &QueueDefinition) -> Option<String> {
    let settings = &queue.settings;
    // The default dead-letter queue is created for its first message.
    let name = settings.dead_letter_exchange.as_ref().filter(|_| !settings.uses_dead_letter_queue)?;
    let key = settings.dead_letter_routing_key.as_ref();
    Some(match (vhost.exchanges.get(name), key) {
        (None, _) => format!("exchange '{name}' does not exist"),
        (Some(exchange), _) if may_reach(topology, vhost, exchange, key) => return None,
        (_, Some(key)) if name.is_empty() => format!("queue '{key}' does not exist"),
        (_, Some(key)) => format!("exchange '{name}' routes the key '{key}' to no queue"),
        (_, None) => format!("exchange '{name}' has no bindings"),
    })
}

/// Returns why a share group cannot write to the dead-letter topic with this name.
fn of_topic(topology: &Topology, name: &str) -> Option<String> {
    match topology.image.topic(name) {
        Some(topic) if topic.config.accepts_dead_letters => None,
        Some(_) => Some(format!("topic {name} does not accept dead letters")),
        None if name.is_empty() || topology.forwards.config.queue.creates_dead_letter_topics => None,
        None => Some(format!("topic {name} does not exist")),
    }
}
