//! A share group on one topic, and consumers that send raw `ShareFetch` and `ShareAcknowledge` requests.
//!
//! The consumers do not join the group, which neither Corelane nor Kafka requires for fetching.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
    DescribeShareGroupOffsetsRequestTopic, DescribeShareGroupOffsetsResponsePartition, DescribedQueue,
};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::{Batch, Batches};
use wire::kafka::share_acknowledge::{ShareAcknowledgeRequest, ShareAcknowledgeResponse};
use wire::kafka::share_fetch::{
    AcknowledgementBatch, PartitionData, ShareFetchRequest, ShareFetchResponse, SharePartition, ShareTopic,
};
use wire::kafka::share_group_heartbeat::ShareGroupHeartbeatRequest;
use wire::kafka::{ErrorCode, Request, Str, Uuid};

use crate::client::Client;
use crate::records::{TIMEOUT, now_ms};
use crate::{Broker, eventually};

/// The acknowledgement types.
pub const GAP: i8 = 0;
pub const ACCEPT: i8 = 1;
pub const RELEASE: i8 = 2;
pub const REJECT: i8 = 3;
pub const RENEW: i8 = 4;

/// The resource types of configs.
pub const TOPIC_RESOURCE: i8 = 2;
pub const GROUP_RESOURCE: i8 = 32;

/// A topic and a share group that reads it from the beginning. Every call uses a new connection.
#[derive(Clone)]
pub struct ShareGroup {
    pub bootstrap: String,
    pub name: String,
    pub topic: String,
    pub topic_id: Uuid,
    pub partitions: i32,
}

/// A consumer with one connection, which tracks the epoch of its share session.
pub struct ShareConsumer {
    pub client: Client,
    /// The next request. A fetch opens the session if its epoch is 0.
    pub request: ShareFetchRequest,
    topic_id: Uuid,
}

/// An acquired record.
#[derive(Debug, Clone)]
pub struct Delivered {
    pub partition: i32,
    pub delivery_count: i16,
    pub record: Record,
}

impl ShareGroup {
    /// Creates a topic and a group with unique names, and initializes the group's queues.
    pub fn create(broker: &Broker, partitions: i32, topic: &[(&str, &str)], group: &[(&str, &str)]) -> Self {
        let name = unique_name("queue");
        let topic_id = create_topic(broker.bootstrap(), &name, partitions, topic);
        let bootstrap = broker.bootstrap().to_owned();
        Self { bootstrap, name: String::new(), topic: name, topic_id, partitions }.another(group)
    }

    /// Creates another group on the same topic.
    pub fn another(&self, configs: &[(&str, &str)]) -> Self {
        let group = Self { name: unique_name("workers"), ..self.clone() };
        group.configure(&[&[("share.auto.offset.reset", "earliest")], configs].concat());
        group.initialize();
        group
    }

    pub fn configure(&self, configs: &[(&str, &str)]) {
        set_configs(&self.bootstrap, GROUP_RESOURCE, &self.name, configs);
    }

    /// Joins the group until all partitions are assigned, which creates their queues, and leaves again.
    pub fn initialize(&self) {
        let mut request = ShareGroupHeartbeatRequest {
            group_id: self.name.as_str().into(),
            member_id: "initializer".into(),
            subscribed_topic_names: Some(vec![self.topic.as_str().into()]),
            ..Default::default()
        };
        eventually("all partitions are assigned", || {
            let response = self.call_coordinator(1, &request);
            request.member_epoch = response.member_epoch;
            let topics = response.assignment.into_iter().flat_map(|assignment| assignment.topic_partitions);
            topics
                .filter(|topic| topic.topic_id == self.topic_id)
                .map(|topic| topic.partitions.len())
                .sum::<usize>()
                == self.partitions as usize
        });
        request.member_epoch = -1;
        assert_eq!(self.call_coordinator(1, &request).error_code, 0);
    }

    pub fn call_coordinator<R: Request>(&self, version: i16, request: &R) -> R::Response {
        let (mut client, mut address) = (Client::connect(&self.bootstrap), String::new());
        eventually("the group has a coordinator", || {
            let found = client
                .call(3, &FindCoordinatorRequest { key: self.name.as_str().into(), ..Default::default() });
            address = format!("{}:{}", found.host, found.port);
            found.error_code == 0
        });
        Client::connect(&address).call(version, request)
    }

    /// Returns the address of a partition's leader.
    pub fn leader(&self, partition: i32) -> String {
        let topics =
            Some(vec![MetadataRequestTopic { name: Some(self.topic.as_str().into()), ..Default::default() }]);
        let (request, mut address) = (MetadataRequest { topics, ..Default::default() }, None);
        eventually("the partition has a leader", || {
            let metadata = Client::connect(&self.bootstrap).call(12, &request);
            let found = metadata.topics[0].partitions.iter().find(|found| found.partition_index == partition);
            let leader = found
                .and_then(|found| metadata.brokers.iter().find(|broker| broker.node_id == found.leader_id));
            address = leader.map(|leader| format!("{}:{}", leader.host, leader.port));
            address.is_some()
        });
        address.unwrap()
    }

    /// Appends one batch of `count` small records.
    pub fn produce(&self, partition: i32, count: usize) {
        self.produce_records(partition, &vec![new_record(b"job"); count]);
    }

    pub fn produce_records(&self, partition: i32, records: &[NewRecord<'_>]) {
        self.produce_batch(partition, &build_batch(Codec::None, records));
    }

    pub fn produce_batch(&self, index: i32, batch: &Bytes) {
        let partition_data = vec![PartitionProduceData { index, records: Some(batch.clone()) }];
        let topic =
            TopicProduceData { name: self.topic.as_str().into(), partition_data, ..Default::default() };
        let request =
            ProduceRequest { acks: -1, timeout_ms: 20_000, topic_data: vec![topic], ..Default::default() };
        eventually("the leader accepts the batch", || {
            let response = Client::connect(&self.leader(index)).call(9, &request);
            let code = code(response.responses[0].partition_responses[0].error_code);
            assert!(matches!(code, ErrorCode::None | ErrorCode::NotLeaderOrFollower), "{code:?}");
            code == ErrorCode::None
        });
    }

    /// Connects a consumer of all partitions to the leader of partition 0.
    pub fn consumer(&self, member: &str) -> ShareConsumer {
        self.consumer_at(&self.leader(0), member)
    }

    pub fn consumer_at(&self, address: &str, member: &str) -> ShareConsumer {
        let partition = |partition_index| SharePartition { partition_index, ..Default::default() };
        let topic =
            ShareTopic { topic_id: self.topic_id, partitions: (0..self.partitions).map(partition).collect() };
        let request = ShareFetchRequest {
            group_id: Some(self.name.as_str().into()),
            member_id: Some(member.into()),
            min_bytes: 1,
            max_records: 500,
            batch_size: 500,
            topics: vec![topic],
            ..Default::default()
        };
        ShareConsumer { client: Client::connect(address), request, topic_id: self.topic_id }
    }

    /// Returns the start offset, lag and state of one queue.
    pub fn describe(&self, partition: i32) -> DescribeShareGroupOffsetsResponsePartition {
        let topic = DescribeShareGroupOffsetsRequestTopic {
            topic_name: self.topic.as_str().into(),
            partitions: vec![partition],
        };
        let group = DescribeShareGroupOffsetsRequestGroup {
            group_id: self.name.as_str().into(),
            topics: Some(vec![topic]),
        };
        let (request, mut described) = (DescribeShareGroupOffsetsRequest { groups: vec![group] }, None);
        eventually("the queue can be described", || {
            let topic = self.call_coordinator(1, &request).groups.remove(0).topics.pop();
            described =
                topic.and_then(|mut topic| topic.partitions.pop()).filter(|found| found.error_code == 0);
            described.is_some()
        });
        described.unwrap()
    }

    /// Returns Corelane's figures for the queue of partition 0.
    pub fn stats(&self) -> DescribedQueue {
        self.describe(0).queue.expect("the group should have a queue")
    }
}

impl ShareConsumer {
    /// Makes each fetch return at most `records` records.
    pub fn limited_to(mut self, records: i32) -> Self {
        (self.request.max_records, self.request.share_acquire_mode) = (records, 1);
        self
    }

    /// Sends the next request and advances the epoch. Later requests list no partitions.
    pub fn fetch(&mut self, max_wait: Duration) -> ShareFetchResponse {
        self.request.max_wait_ms = max_wait.as_millis() as i32;
        let response = self.client.call(2, &self.request);
        if response.error_code == 0 {
            self.request.share_session_epoch += 1;
            (self.request.topics, self.request.forgotten_topics_data) = Default::default();
        }
        response
    }

    /// Fetches until there are records.
    #[track_caller]
    pub fn poll(&mut self) -> Vec<Delivered> {
        let deadline = Instant::now() + TIMEOUT;
        // A wait that lasts until the deadline makes a missed wakeup fail the test. Kafka misses some.
        let wait = if std::env::var_os("BOOTSTRAP").is_some() { Duration::from_millis(200) } else { TIMEOUT };
        loop {
            let response = self.fetch(wait);
            assert!(
                response.error_code == 0 && Instant::now() < deadline,
                "no records arrived: {response:?}"
            );
            let records = delivered(&response);
            if !records.is_empty() {
                return records;
            }
        }
    }

    /// Fetches until there are records, and returns their offsets and delivery counts.
    #[track_caller]
    pub fn poll_offsets(&mut self) -> Vec<(i64, i16)> {
        self.poll().iter().map(|delivered| (delivered.record.offset, delivered.delivery_count)).collect()
    }

    /// Asserts that a short fetch gets neither records nor errors.
    #[track_caller]
    pub fn assert_idle(&mut self) {
        let response = self.fetch(Duration::from_millis(50));
        let is_empty =
            |partition: &PartitionData| partition.error_code == 0 && partition.acquired_records.is_empty();
        assert!(response.error_code == 0 && partitions(&response).all(is_empty), "{response:?}");
    }

    /// Acknowledges offsets of partition 0 with one type.
    #[track_caller]
    pub fn acknowledge(&mut self, offsets: RangeInclusive<i64>, kind: i8) -> ErrorCode {
        self.acknowledge_batches(0, vec![batch(offsets, &[kind])], kind == RENEW)
    }

    #[track_caller]
    pub fn acknowledge_batches(
        &mut self,
        partition: i32,
        batches: Vec<AcknowledgementBatch>,
        is_renewal: bool,
    ) -> ErrorCode {
        let response = self.send_acknowledge(self.topics(partition, batches), is_renewal);
        assert_eq!(response.error_code, 0, "{response:?}");
        code(response.responses[0].partitions[0].error_code)
    }

    pub fn send_acknowledge(
        &mut self,
        topics: Vec<ShareTopic>,
        is_renew_ack: bool,
    ) -> ShareAcknowledgeResponse {
        let ShareFetchRequest { group_id, member_id, share_session_epoch, .. } = self.request.clone();
        let request =
            ShareAcknowledgeRequest { group_id, member_id, share_session_epoch, is_renew_ack, topics };
        let response = self.client.call(2, &request);
        self.request.share_session_epoch += i32::from(response.error_code == 0);
        response
    }

    /// Returns the `topics` of a request with acknowledgements for one partition.
    pub fn topics(
        &self,
        partition_index: i32,
        acknowledgement_batches: Vec<AcknowledgementBatch>,
    ) -> Vec<ShareTopic> {
        let partitions = vec![SharePartition { partition_index, acknowledgement_batches }];
        vec![ShareTopic { topic_id: self.topic_id, partitions }]
    }

    /// Closes the session, which releases the consumer's records.
    #[track_caller]
    pub fn close(mut self) {
        self.request.share_session_epoch = -1;
        assert_eq!(self.send_acknowledge(Vec::new(), false).error_code, 0);
    }
}

impl Delivered {
    /// Returns the value of a header as text.
    pub fn header(&self, name: &str) -> Option<String> {
        let value = self.record.headers.iter().find(|header| header.key == name.as_bytes())?.value?;
        Some(String::from_utf8(value.to_vec()).unwrap())
    }
}

/// Returns a name that no other test uses.
pub fn unique_name(prefix: &str) -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("{prefix}-{}-{}", now_ms(), COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Creates a topic with the default replication factor, and returns its ID.
pub fn create_topic(address: &str, name: &str, num_partitions: i32, configs: &[(&str, &str)]) -> Uuid {
    let config = |(name, value): &(&str, &str)| CreatableTopicConfig {
        name: Str::from(*name),
        value: Some(Str::from(*value)),
    };
    let configs = configs.iter().map(config).collect();
    let topic = CreatableTopic {
        name: name.into(),
        num_partitions,
        replication_factor: -1,
        configs,
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 20_000, ..Default::default() };
    let created = Client::connect(address).call(7, &request).topics.remove(0);
    assert_eq!(created.error_code, 0, "{created:?}");
    created.topic_id
}

pub fn set_configs(address: &str, resource_type: i8, name: &str, configs: &[(&str, &str)]) {
    assert_eq!(try_set_configs(address, resource_type, name, configs), ErrorCode::None, "{configs:?}");
}

pub fn try_set_configs(address: &str, resource_type: i8, name: &str, configs: &[(&str, &str)]) -> ErrorCode {
    let config = |(name, value): &(&str, &str)| AlterableConfig {
        name: Str::from(*name),
        config_operation: 0,
        value: Some(Str::from(*value)),
    };
    let resource = AlterConfigsResource {
        resource_type,
        resource_name: name.into(),
        configs: configs.iter().map(config).collect(),
    };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    let response = Client::connect(address).call(1, &request);
    code(response.responses[0].error_code)
}

/// Returns a record with the current time, and without a key or headers.
pub fn new_record(value: &[u8]) -> NewRecord<'_> {
    NewRecord { timestamp: now_ms(), value: Some(value), ..Default::default() }
}

pub fn build_batch(codec: Codec, records: &[NewRecord<'_>]) -> Bytes {
    let mut builder = BatchBuilder::new(codec);
    for record in records {
        builder.push(record);
    }
    builder.build().unwrap()
}

pub fn batch(offsets: RangeInclusive<i64>, types: &[i8]) -> AcknowledgementBatch {
    AcknowledgementBatch {
        first_offset: *offsets.start(),
        last_offset: *offsets.end(),
        acknowledge_types: types.to_vec(),
    }
}

pub fn code(code: i16) -> ErrorCode {
    ErrorCode::from_code(code).unwrap()
}

pub fn partitions(response: &ShareFetchResponse) -> impl Iterator<Item = &PartitionData> {
    response.responses.iter().flat_map(|topic| &topic.partitions)
}

/// Returns the record batches of a partition in a response.
pub fn batches(partition: &PartitionData) -> Vec<Batch> {
    let wire::kafka::Records::Bytes(parts) = &partition.records else {
        panic!("the records must not be null")
    };
    Batches::new(Bytes::from(parts.concat())).map(Result::unwrap).collect()
}

/// Returns the acquired records of a response, in order.
pub fn delivered(response: &ShareFetchResponse) -> Vec<Delivered> {
    let mut delivered = Vec::new();
    for partition in partitions(response) {
        for record in batches(partition).iter().flat_map(|batch| Records::new(batch, usize::MAX).unwrap()) {
            let (record, ranges) = (record.unwrap(), &partition.acquired_records);
            let range = ranges.get(ranges.partition_point(|range| range.last_offset < record.offset));
            if let Some(range) = range.filter(|range| range.first_offset <= record.offset) {
                delivered.push(Delivered {
                    partition: partition.partition_index,
                    delivery_count: range.delivery_count,
                    record,
                });
            }
        }
    }
    delivered
}
