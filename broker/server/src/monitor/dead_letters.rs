//! Detects new records in the dead-letter topics of Kafka frameworks and RocketMQ groups, by their conventional names.
//!
//! Share groups and AMQP queues report their own dead letters.

use std::collections::BTreeMap;

use broker_command_line::CommandLine;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metrics::activity::PartitionScan;
use broker_metrics::attention::{Finding, Growth, Report, Subject, SubjectKind, Symptom};
use broker_metrics::protocols::ClientProtocol;
use wire::kafka::Uuid;

use crate::context::Context;
use crate::yielding;

const ROCKETMQ_SUFFIX: &str = ".DLQ";
const SUFFIXES: [&str; 5] = [".DLT", "-dlt", ROCKETMQ_SUFFIX, ".dlq", "-dlq"];

/// The growth of the dead-letter topics that one shard has appended to.
#[derive(Default)]
pub(super) struct DeadLetterTopics(BTreeMap<Uuid, Growth>);

impl DeadLetterTopics {
    /// Publishes the dead letters that a scan of the shard's partitions has counted.
    pub(super) async fn publish(&mut self, context: &Context, scan: &PartitionScan) {
        let (image, previous) = (context.shard.image(), std::mem::take(&mut self.0));
        let (now_ms, after_ms) = (reactor::wall_clock_ms(), context.attention_after_ms());
        let (rocketmq, mut report) = (ClientProtocol::RocketMq.name(), Report::default());
        let has_rocketmq = context.config.listeners.iter().any(|it| it.protocol.service().name() == rocketmq);
        yielding::for_each(&scan.traffic, |(id, traffic)| {
            let Some(topic) = image.topic_by_id(id).filter(|topic| is_watched(&image, topic)) else { return };
            let growth = self.0.entry(*id).or_insert_with(|| previous.get(id).copied().unwrap_or_default());
            if let Some(growth) = growth.observe(traffic.records_in, now_ms, after_ms) {
                let is_rocketmq = has_rocketmq && topic.name.ends_with(ROCKETMQ_SUFFIX);
                let protocol = if is_rocketmq { rocketmq } else { ClientProtocol::Kafka.name() };
                report.add_finding(finding(&topic.name, protocol, growth));
            }
        })
        .await;
        context.monitor.attention.publish("dead-letter-topics", report);
    }
}

/// Returns whether [`DeadLetterTopics`] reports the growth of a topic.
pub(super) fn is_watched(image: &MetadataImage, topic: &Topic) -> bool {
    SUFFIXES.iter().any(|suffix| topic.name.ends_with(suffix))
        && !topic.config.accepts_dead_letters
        && image.messaging().owner_of_topic(&topic.id).is_none()
}

/// Describes the result of [`Growth::observe`] for a topic.
pub(super) fn finding(topic: &str, protocol: &str, (since_ms, count): (i64, u64)) -> Finding {
    let subject = Subject::new(SubjectKind::Topic, None, topic);
    Finding {
        command: CommandLine::new("corelane consume").name(topic).flags("--from -10 --exit").arguments(),
        ..Finding::new(Symptom::DeadLetters, subject, protocol, since_ms, count)
    }
}
