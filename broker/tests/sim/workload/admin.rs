//! The admin client, which creates, deletes, recreates and alters topics, adds partitions and deletes
//! records. There is only one, so that it always knows which topics exist.
//!
//! When a change fails with a disk error, the client either retries or abandons it. An abandoned change must
//! not take effect, either now or after a restart, and a topic whose deletion was abandoned stays in use.

use reactor::sim::Random;
use wire::kafka::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::{pause, settings};
use crate::checkers::log_start;
use crate::client::{Client, Disconnected};
use crate::history::{Partition, Settings, Shared, Topic, TopicState};

const TOPICS: [&str; 4] = ["orders", "events", "audit", "metrics"];
const PARTITIONS_MAX: usize = 6;
/// The group for which this client commits offsets, always on partition 0.
const GROUP: &str = "admin";
/// The last `OffsetCommit` version with a `retention_time_ms` field.
const COMMIT_WITH_RETENTION: i16 = 4;

/// The parameters of a topic to create.
struct TopicSpec {
    name: &'static str,
    partitions: i32,
    has_retention: bool,
    /// The `max.message.bytes` override. If set, the topic also overrides `compression.type`.
    batch_bytes_max: Option<usize>,
}

struct Admin {
    shared: Shared,
    random: Random,
    client: Client,
}

pub(crate) async fn run(shared: Shared, idle_partitions: i32, topic_churn: bool) {
    let client = Client::new(shared.address, "admin");
    let mut admin = Admin { random: shared.random("admin"), shared, client };
    if idle_partitions > 0 {
        admin
            .create(TopicSpec {
                name: "idle",
                partitions: idle_partitions,
                has_retention: false,
                batch_bytes_max: None,
            })
            .await;
    }
    while admin.shared.is_busy() {
        let missing: Vec<&'static str> = {
            let history = admin.shared.history();
            let exists = |name: &str| history.live().any(|(_, topic)| topic.name == name);
            TOPICS.into_iter().filter(|name| !exists(name)).collect()
        };
        let action = if topic_churn { *admin.random.pick(&[0, 4, 4, 9]) } else { admin.random.below(13) };
        match action {
            0..4 if !missing.is_empty() => {
                let spec = TopicSpec {
                    name: admin.random.pick::<&str>(&missing),
                    partitions: admin.random.range(1..4) as i32,
                    has_retention: admin.random.one_in(3),
                    batch_bytes_max: admin
                        .random
                        .one_in(3)
                        .then(|| admin.random.range(2_000..20_000) as usize),
                };
                admin.create(spec).await;
            }
            4 => admin.delete().await,
            5 => admin.add_partition().await,
            6..9 => admin.delete_records().await,
            9..12 => admin.alter().await,
            _ => {}
        }
        let max_us = if missing.len() == TOPICS.len() { 1_000 } else { 60_000 };
        pause(&admin.random, max_us).await;
    }
}

impl Admin {
    /// Creates a topic, retrying until it exists.
    async fn create(&mut self, spec: TopicSpec) {
        let mut settings = Settings::from([("segment.bytes", (1 << 20).to_string())]);
        if spec.has_retention {
            settings.insert("retention.bytes", self.random.range(100_000..2_000_000).to_string());
        }
        if let Some(bytes) = spec.batch_bytes_max {
            let codec = self.random.pick(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]);
            settings.insert("max.message.bytes", bytes.to_string());
            settings.insert("compression.type", (*codec).to_owned());
        }
        let configs = settings.iter().map(|(name, value)| CreatableTopicConfig {
            name: Str::from_static(name),
            value: Some(Str::from(value.clone())),
        });
        let topic = CreatableTopic {
            name: Str::from(spec.name),
            num_partitions: spec.partitions,
            replication_factor: 1,
            configs: configs.collect(),
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
        let mut may_have_applied = false;
        loop {
            let response = self.client.call(7, &request).await;
            let code = response.as_ref().map(|response| response.topics[0].error_code).map_err(|lost| *lost);
            match (&response, code.map(super::code)) {
                (Ok(response), Ok(ErrorCode::None)) => {
                    return self.record_created(&spec, settings, response.topics[0].topic_id);
                }
                (_, Ok(ErrorCode::TopicAlreadyExists)) => {
                    self.check_earlier_attempt(may_have_applied, spec.name, "was created");
                    if let Some(id) = self.find(spec.name).await {
                        return self.record_created(&spec, settings, id);
                    }
                }
                _ => may_have_applied |= !is_rejected(code),
            }
            pause(&self.random, 20_000).await;
        }
    }

    /// Called when a change turns out to have been applied already. Reports a violation if all earlier
    /// attempts were definitely rejected.
    fn check_earlier_attempt(&self, may_have_applied: bool, name: &str, what: &str) {
        if !may_have_applied {
            self.shared
                .history_mut()
                .record_verdict(Err(format!("{name} {what} by a request that was rejected")));
        }
    }

    fn record_created(&self, spec: &TopicSpec, settings: Settings, id: Uuid) {
        let mut history = self.shared.history_mut();
        history.counts.add("topics created", 1);
        if history.topics.iter().any(|topic| topic.id == id) {
            history.record_verdict(Err(format!("{} reuses the ID {id:?} of an earlier topic", spec.name)));
        }
        if history.topics.iter().any(|topic| topic.name == spec.name) {
            history.counts.add("topics recreated", 1);
        }
        let had_offset = |topic: usize| {
            let committed = history.offsets.get(&(GROUP.to_owned(), topic, 0));
            committed.is_some_and(|committed| committed.acked > 0)
        };
        if history.topics.iter().enumerate().any(|(at, topic)| topic.name == spec.name && had_offset(at)) {
            // The final verification fetches this offset, and must find none.
            let index = history.topics.len();
            history.offsets.entry((GROUP.to_owned(), index, 0)).or_default();
        }
        history.topics.push(Topic {
            name: spec.name.to_owned(),
            id,
            state: TopicState::Live,
            has_retention: spec.has_retention,
            idle: spec.name == "idle",
            batch_bytes_max: spec.batch_bytes_max,
            settings,
            partitions: (0..spec.partitions).map(|_| Partition::default()).collect(),
        });
    }

    async fn find(&mut self, name: &str) -> Option<Uuid> {
        let topic = MetadataRequestTopic { name: Some(Str::from(name.to_owned())), ..Default::default() };
        let request = MetadataRequest {
            topics: Some(vec![topic]),
            allow_auto_topic_creation: false,
            ..Default::default()
        };
        let response = self.client.call(12, &request).await.ok()?;
        let found = response.topics.first().filter(|topic| topic.error_code == 0)?;
        Some(found.topic_id)
    }

    fn pick(&self) -> Option<usize> {
        let history = self.shared.history();
        let topics: Vec<usize> =
            history.live().filter(|(_, topic)| !topic.idle).map(|(index, _)| index).collect();
        (!topics.is_empty()).then(|| *self.random.pick(&topics))
    }

    /// Commits an offset by topic name with an explicit retention time, as old clients do. Retries until
    /// there is a response, so that the name cannot come to refer to another topic.
    async fn commit(&mut self, index: usize) {
        let (name, committed_offset) = {
            let mut history = self.shared.history_mut();
            let committed = history.offsets.entry((GROUP.to_owned(), index, 0)).or_default();
            committed.sent += 1;
            let sent = committed.sent;
            (Str::from(history.topics[index].name.clone()), sent)
        };
        let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let topic = OffsetCommitRequestTopic { name, partitions, ..Default::default() };
        let request = OffsetCommitRequest {
            group_id: Str::from_static(GROUP),
            topics: vec![topic],
            retention_time_ms: 1 << 40,
            ..Default::default()
        };
        loop {
            if let Ok(response) = self.client.call(COMMIT_WITH_RETENTION, &request).await {
                if response.topics[0].partitions[0].error_code == 0 {
                    let mut history = self.shared.history_mut();
                    history.counts.add("offset commits by topic name", 1);
                    history.offsets.entry((GROUP.to_owned(), index, 0)).or_default().acked = committed_offset;
                }
                return;
            }
            pause(&self.random, 20_000).await;
        }
    }

    /// Deletes a random topic by ID, so that a late retry cannot affect another topic. Retries until the
    /// topic is gone, but may abandon the deletion after a rejection.
    async fn delete(&mut self) {
        let Some(index) = self.pick() else { return };
        self.commit(index).await;
        let topic_id = self.shared.history().topics[index].id;
        self.shared.history_mut().topics[index].state = TopicState::Deleting;
        let topic = DeleteTopicState { name: None, topic_id };
        let request = DeleteTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
        let mut may_have_applied = false;
        loop {
            let response = self.client.call(6, &request).await;
            let code = response.map(|response| response.responses[0].error_code);
            match code.map(super::code) {
                Ok(ErrorCode::None) => break,
                Ok(ErrorCode::UnknownTopicId) => {
                    let name = self.shared.history().topics[index].name.clone();
                    self.check_earlier_attempt(may_have_applied, &name, "was deleted");
                    break;
                }
                _ => may_have_applied |= !is_rejected(code),
            }
            if !may_have_applied && self.random.one_in(2) {
                let mut history = self.shared.history_mut();
                history.topics[index].state = TopicState::Live;
                // If the group does not exist yet, its offset cannot be fetched.
                let key = (GROUP.to_owned(), index, 0);
                if history.offsets.get(&key).is_some_and(|committed| committed.acked == 0) {
                    history.offsets.remove(&key);
                }
                return history.counts.add("deletions abandoned", 1);
            }
            pause(&self.random, 20_000).await;
        }
        let mut history = self.shared.history_mut();
        history.topics[index].state = TopicState::Deleted;
        history.counts.add("topics deleted", 1);
    }

    /// Verifies a random topic's configs and then changes one. The change may be abandoned after a rejection.
    async fn alter(&mut self) {
        let Some(index) = self.pick() else { return };
        if settings::check(&self.shared, &mut self.client, index).await.is_err() {
            return;
        }
        let (name, mut desired) = {
            let history = self.shared.history();
            (history.topics[index].name.clone(), history.topics[index].settings.clone())
        };
        desired.insert(settings::ALTERED_CONFIG, self.random.below(1 << 30).to_string());
        let use_legacy_api = self.random.one_in(2);
        let mut may_have_applied = false;
        loop {
            let code = settings::alter(&mut self.client, &name, &desired, use_legacy_api).await;
            if code == Ok(ErrorCode::None.code()) {
                let mut history = self.shared.history_mut();
                history.topics[index].settings = desired;
                return history.counts.add("settings altered", 1);
            }
            may_have_applied |= !is_rejected(code);
            if !may_have_applied && self.random.one_in(2) {
                return self.shared.history_mut().counts.add("config changes abandoned", 1);
            }
            pause(&self.random, 20_000).await;
        }
    }

    async fn add_partition(&mut self) {
        let Some(index) = self.pick() else { return };
        let (name, count) = {
            let history = self.shared.history();
            let topic = &history.topics[index];
            (Str::from(topic.name.clone()), topic.partitions.len() + 1)
        };
        if count > PARTITIONS_MAX {
            return;
        }
        let topic = CreatePartitionsTopic { name, count: count as i32, assignments: None };
        let request =
            CreatePartitionsRequest { topics: vec![topic], timeout_ms: 10_000, validate_only: false };
        loop {
            if let Ok(response) = self.client.call(3, &request).await {
                let code = super::code(response.results[0].error_code);
                // `InvalidPartitions` means that an earlier attempt already added the partition.
                if matches!(code, ErrorCode::None | ErrorCode::InvalidPartitions) {
                    break;
                }
            }
            pause(&self.random, 20_000).await;
        }
        let mut history = self.shared.history_mut();
        history.topics[index].partitions.push(Partition::default());
        history.counts.add("partitions added", 1);
    }

    /// Deletes records up to an offset that a consumer has seen. The request names the topic, so it is
    /// retried until there is a response, before the name can come to refer to another topic.
    async fn delete_records(&mut self) {
        let Some(index) = self.pick() else { return };
        let (name, at, offset) = {
            let mut history = self.shared.history_mut();
            let name = Str::from(history.topics[index].name.clone());
            let at = self.random.below(history.topics[index].partitions.len() as u64) as i32;
            let partition = history.partition(index, at);
            let Some((last, _)) = partition.consumed.last_key_value() else { return };
            let offset = self.random.below(*last as u64 + 2) as i64;
            partition.requested_start = partition.requested_start.max(offset);
            (name, at, offset)
        };
        let partition = DeleteRecordsPartition { partition_index: at, offset };
        let topic = DeleteRecordsTopic { name, partitions: vec![partition] };
        let request = DeleteRecordsRequest { topics: vec![topic], timeout_ms: 10_000 };
        loop {
            if let Ok(response) = self.client.call(2, &request).await {
                let response = &response.topics[0].partitions[0];
                if response.error_code == 0 {
                    let mut history = self.shared.history_mut();
                    history.counts.add("records deleted", 1);
                    let verdict = log_start::record_deletion(
                        history.partition(index, at),
                        response.low_watermark,
                        offset,
                    );
                    let label = history.partition_label(index, at);
                    history.record_verdict(verdict.map_err(|reason| format!("{label}: {reason}")));
                    return;
                }
                if response.error_code == ErrorCode::OffsetOutOfRange.code() {
                    let mut history = self.shared.history_mut();
                    let label = history.partition_label(index, at);
                    history.record_verdict(Err(format!(
                        "{label}: offset {offset} was consumed, but is now out of range"
                    )));
                    return;
                }
            }
            pause(&self.random, 20_000).await;
        }
    }
}

/// Returns whether the response is a disk error, which guarantees that the change was not applied.
fn is_rejected(code: Result<i16, Disconnected>) -> bool {
    code == Ok(ErrorCode::KafkaStorageError.code())
}
