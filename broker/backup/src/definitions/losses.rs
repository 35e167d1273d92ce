//! Finds the messages that a change can delete.
//!
//! This compares the effective settings before and after the change, so it does not matter whether a limit comes from a
//! topic, a default or a policy. It does not count messages, because more can arrive at any time.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_config::topic_config::{self, ConfigSource, Overrides};
use broker_controller::command::CommandContext;
use broker_controller::protection;
use broker_messaging::temporary::Snapshot;
use broker_metadata::access::AccessRecord;
use broker_metadata::apply::ImageDelta;
use broker_metadata::image::{MetadataImage, Topic, TopicChange};
use broker_metadata::messaging::arguments::Subject;
use broker_metadata::messaging::queue::{QueueDefinition, QueueSettings, QueueType};
use broker_metadata::records::Record;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::topic_name::{MQTT_RETAINED_TOPIC, MQTT_SESSIONS_TOPIC, SHARE_TOPIC};
use broker_operations::backup::Losses;

use crate::limits::EXAMPLES_MAX;

const DELETED: &str = "it is deleted";
const BACKLOG_LIMIT: &str = "share.backlog.limit.enable";

struct Search<'a> {
    before: &'a MetadataImage,
    after: &'a MetadataImage,
    temporary: &'a Snapshot,
    losses: Losses,
    work: u64,
}

/// Returns what can lose messages if `records` turn the context's image into that of `delta`.
pub(super) fn find(
    context: &mut CommandContext<'_>,
    delta: &ImageDelta,
    records: &[Record],
    temporary: &Snapshot,
) -> Losses {
    let mut search =
        Search { before: context.image, after: &delta.image, temporary, losses: Losses::default(), work: 0 };
    for change in &delta.changes {
        match change {
            TopicChange::Removed(topic) if !topic.is_view() => search.add_topic(topic, DELETED),
            TopicChange::Changed { before, after }
                if before.overrides != after.overrides && !after.is_view() =>
            {
                if let Some(cause) = search.compare_settings(&before.overrides, &after.overrides) {
                    search.add_topic(before, cause);
                }
            }
            _ => {}
        }
    }
    for record in records {
        search.visit(record);
    }
    context.work += search.work;
    search.losses
}

impl Search<'_> {
    fn visit(&mut self, record: &Record) {
        let (before, has_sessions) = (self.before, self.before.has_topic(MQTT_SESSIONS_TOPIC));
        match record {
            Record::BrokerConfig { .. } => self.compare_defaults(),
            Record::GroupConfig { group, name, value } if name == BACKLOG_LIMIT => {
                let old = before.group_overrides(group).and_then(|it| it.get(name));
                if old.is_some_and(|it| it == "false") && value.as_deref() != Some("false") {
                    self.add(format_args!("group '{group}'"), "its backlog gets a limit");
                }
            }
            Record::Access(record) => {
                if let AccessRecord::Deleted { user, .. } = &**record
                    && has_sessions
                {
                    self.add(format_args!("the MQTT sessions of user '{user}'"), "they are deleted");
                }
            }
            Record::Messaging(record) => match &**record {
                MessagingRecord::RemoveQueue { vhost, name } => {
                    self.add(Subject::queue(vhost, name), DELETED)
                }
                MessagingRecord::RemoveNamespace { name }
                    if has_sessions
                        || before.has_topic(MQTT_RETAINED_TOPIC)
                        || self.temporary.queues(name).next().is_some() =>
                {
                    self.add(
                        format_args!("the MQTT clients and temporary queues of vhost '{name}'"),
                        DELETED,
                    );
                }
                MessagingRecord::Policy { vhost, .. } | MessagingRecord::RemovePolicy { vhost, .. } => {
                    self.compare_queues(vhost);
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Compares what topics and MQTT sessions take from the settings of the brokers.
    fn compare_defaults(&mut self) {
        let (before, after, none) = (self.before, self.after, Overrides::new());
        let [old, new] = [before, after].map(|image| {
            let mqtt = &image.running().mqtt;
            let sizes = [Some(mqtt.session_queued_messages_max), mqtt.session_queued_bytes_max];
            let [count, bytes] = sizes.map(|limit| limit.filter(|limit| *limit > 0));
            [mqtt.session_expiry_max_s.map(i64::from), count, bytes].map(|limit| limit.unwrap_or(i64::MAX))
        });
        if before.has_topic(MQTT_SESSIONS_TOPIC) && new.iter().zip(old).any(|(new, old)| *new < old) {
            self.add("MQTT sessions", "they get a lower limit");
        }
        let defaults = |image: &MetadataImage| {
            (image.with_layers(&none, |layers| layers.resolve().ok()), has_default_retention(image, &none))
        };
        if defaults(before) == defaults(after) {
            return;
        }
        // Topics with equal overrides share them.
        let mut causes = BTreeMap::new();
        for topic in before.topics().filter(|topic| !topic.internal && !topic.is_view()) {
            let overrides = &topic.overrides;
            let cause = causes
                .entry(Arc::as_ptr(overrides))
                .or_insert_with(|| self.compare_settings(overrides, overrides));
            if let Some(cause) = *cause {
                self.add_topic(topic, cause);
            }
        }
        self.work += before.topic_count() as u64;
    }

    /// Returns why a topic can lose records if its overrides change from `old` to `new`, along with the image.
    fn compare_settings(&self, old: &Overrides, new: &Overrides) -> Option<&'static str> {
        let before = self.before.with_layers(old, |layers| layers.resolve().ok())?;
        let after = self.after.with_layers(new, |layers| layers.resolve().ok())?;
        let compacts_sooner = after.min_compaction_lag_ms < before.min_compaction_lag_ms
            || after.delete_retention_ms < before.delete_retention_ms;
        if after.keeps_less_than(&before) || (after.is_compacted() && compacts_sooner) {
            return Some("it retains less");
        }
        let stops_waiting =
            has_default_retention(self.before, old) && !has_default_retention(self.after, new);
        (stops_waiting && after.total_retention().0.is_some() && self.before.has_topic(SHARE_TOPIC))
            .then_some("an explicit retention does not wait for queues")
    }

    /// Compares the limits that the queues of a virtual host take from its policies.
    fn compare_queues(&mut self, name: &str) {
        let (before, after, temporary) = (self.before, self.after, self.temporary);
        let Some((old, new)) = before.messaging().vhost(name).zip(after.messaging().vhost(name)) else {
            return;
        };
        let mut compare = |queue: &QueueDefinition, before: &QueueSettings, after: &QueueSettings| {
            self.work += 1;
            let expires_sooner = after.expires_ms.unwrap_or(i64::MAX) < before.expires_ms.unwrap_or(i64::MAX)
                || (after.uses_dead_letter_queue && after.expired_ttl_ms < before.expired_ttl_ms);
            // The limits of a stream are settings of its topic.
            if queue.kind != QueueType::Stream && (expires_sooner || protection::keeps_less(before, after)) {
                self.add(Subject::queue(name, &queue.name), "it gets a lower limit");
            }
        };
        for (before, after) in old.queues.values().zip(new.queues.values()) {
            compare(before, &before.settings, &after.settings);
        }
        for queue in temporary.queues(name) {
            let [before, after] = [old, new].map(|vhost| {
                QueueSettings::of_valid(vhost, &queue.name, queue.kind, &queue.arguments, false)
            });
            compare(queue, &before, &after);
        }
    }

    fn add_topic(&mut self, topic: &Topic, cause: &str) {
        let before = self.before;
        match before.messaging().owner_of_topic(&topic.id) {
            Some(queue) if queue.is_delay_queue => {
                self.add(Subject::exchange(&queue.vhost, &queue.name), cause)
            }
            // The removal of a queue has a record of its own.
            Some(_) if cause == DELETED => {}
            Some(queue) => self.add(Subject::queue(&queue.vhost, &queue.name), cause),
            None => self.add(format_args!("topic '{}'", topic.name), cause),
        }
    }

    fn add(&mut self, holder: impl std::fmt::Display, cause: &str) {
        self.losses.count += 1;
        if self.losses.examples.len() < EXAMPLES_MAX {
            self.losses.examples.push(format!("{holder}: {cause}"));
        }
    }
}

fn has_default_retention(image: &MetadataImage, overrides: &Overrides) -> bool {
    topic_config::find("retention.ms").is_some_and(|setting| {
        let candidates = image.with_layers(overrides, |layers| layers.candidates(setting));
        candidates.first().is_some_and(|effective| effective.source == ConfigSource::Default)
    })
}
