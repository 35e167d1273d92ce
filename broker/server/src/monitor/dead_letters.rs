//! Detects new and unconsumed records in the dead-letter topics of Kafka frameworks and RocketMQ groups, by their
//! conventional names.
//!
//! Share groups and AMQP queues report their own dead letters.

use std::collections::BTreeMap;

use broker_command_line::CommandLine;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metrics::activity::PartitionScan;
use broker_metrics::attention::{Finding, Growth, Report, Subject, SubjectKind, Symptom};
use broker_metrics::protocols::ClientProtocol;
use broker_shard::PartitionId;
use broker_shard::partition::Role;
use broker_shard::rpc::LagQuery;
use wire::kafka::Uuid;

use crate::context::Context;
use crate::join::join_all;
use crate::limits::{LAG_BATCH_PARTITIONS, LAG_SCAN_TIME};
use crate::yielding;

const ROCKETMQ_SUFFIX: &str = ".DLQ";
const SUFFIXES: [&str; 5] = [".DLT", "-dlt", ROCKETMQ_SUFFIX, ".dlq", "-dlq"];

/// The dead-letter topics that have partitions on one shard.
#[derive(Default)]
pub(super) struct DeadLetterTopics {
    growth: BTreeMap<Uuid, Growth>,
    /// The partitions that the shard leads.
    partitions: BTreeMap<PartitionId, Unconsumed>,
    /// The version of the image from which `topics` is.
    image_version: Option<u64>,
    /// Each dead-letter topic of the cluster, and its number of partitions.
    topics: Vec<(Uuid, i32)>,
}

/// The records of a partition that no group has consumed.
#[derive(Clone, Copy, Default)]
struct Unconsumed {
    /// The furthest committed offset.
    committed: i64,
    /// The offset of the first record after that.
    next: i64,
    count: u64,
    since_ms: i64,
}

impl DeadLetterTopics {
    /// Publishes the dead letters that a scan of the shard's partitions has counted, and those that remain unconsumed.
    pub(super) async fn publish(&mut self, context: &Context, scan: &PartitionScan) {
        self.measure(context).await;
        let (image, previous) = (context.shard.image(), std::mem::take(&mut self.growth));
        let (now_ms, after_ms) = (reactor::wall_clock_ms(), context.attention_after_ms());
        let mut found = BTreeMap::<Uuid, (i64, u64)>::new();
        yielding::for_each(self.partitions.iter().filter(|(_, it)| it.count > 0), |(id, it)| {
            let sum = found.entry(id.topic).or_insert((now_ms, 0));
            *sum = (sum.0.min(it.since_ms), sum.1 + it.count);
        })
        .await;
        yielding::for_each(&self.topics, |(id, _)| {
            let Ok(index) = scan.traffic.binary_search_by_key(id, |(topic, _)| *topic) else { return };
            let growth = self.growth.entry(*id).or_insert(previous.get(id).copied().unwrap_or_default());
            if let Some((since_ms, count)) =
                growth.observe(scan.traffic[index].1.records_in, now_ms, after_ms)
            {
                let both = found.entry(*id).or_insert((now_ms, 0));
                *both = (both.0.min(since_ms), both.1.max(count));
            }
        })
        .await;
        let (rocketmq, mut report) = (ClientProtocol::RocketMq.name(), Report::default());
        let has_rocketmq = context.config.listeners.iter().any(|it| it.protocol.service().name() == rocketmq);
        yielding::for_each(found, |(id, dead_letters)| {
            let Some(topic) = image.topic_by_id(&id) else { return };
            let is_rocketmq = has_rocketmq && topic.name.ends_with(ROCKETMQ_SUFFIX);
            let protocol = if is_rocketmq { rocketmq } else { ClientProtocol::Kafka.name() };
            report.add_finding(finding(&topic.name, protocol, dead_letters));
        })
        .await;
        context.monitor.attention.publish("dead-letter-topics", report);
    }

    /// Updates [`Self::partitions`]. One whose coordinators do not respond keeps its last measurement.
    async fn measure(&mut self, context: &Context) {
        let (image, mut led) = (context.shard.image(), Vec::new());
        if self.image_version.replace(image.version()) != Some(image.version()) {
            self.topics.clear();
            yielding::for_each(image.topics(), |topic| {
                self.topics
                    .extend(is_watched(&image, topic).then(|| (topic.id, topic.partitions.len() as i32)));
            })
            .await;
        }
        drop(image);
        let previous = std::mem::take(&mut self.partitions);
        for &(topic, count) in &self.topics {
            yielding::for_each((0..count).map(|index| PartitionId { topic, index }), |id| {
                if context.shard.partition(id).is_some_and(|it| it.leadership().role == Role::Leader) {
                    led.push((id, previous.get(&id).copied().unwrap_or_default()));
                }
            })
            .await;
        }
        for batch in led.chunks(LAG_BATCH_PARTITIONS) {
            let updates = batch
                .iter()
                .map(|&(id, last)| async move { (id, last.update(context, id).await.unwrap_or(last)) });
            self.partitions.extend(join_all(updates).await);
        }
    }
}

impl Unconsumed {
    /// Measures a partition again. That takes calls to the coordinators only while it may have unconsumed records.
    async fn update(self, context: &Context, id: PartitionId) -> Option<Self> {
        let (start, end) =
            context.shard.partition(id).map(|it| (it.log_start_offset(), it.high_watermark()))?;
        if self.next.max(start) >= end {
            return Some(Self { count: 0, ..self });
        }
        let committed = context.hooks.get()?.consumed_offset(id).await?.min(end);
        let is_unmoved = self.count > 0 && committed == self.committed;
        let offset = if is_unmoved { self.next } else { committed };
        let query = LagQuery { topic: id.topic.0, index: id.index, offset, has_timestamp: is_unmoved };
        let found = context.shard.unconsumed(query, reactor::now() + LAG_SCAN_TIME).await?;
        let since_ms = if is_unmoved { self.since_ms } else { reactor::wall_clock_ms() };
        Some(Self { committed, next: found.next, count: (found.end - found.next).max(0) as u64, since_ms })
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
