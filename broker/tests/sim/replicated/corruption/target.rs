//! Models a data, offsets or transaction partition as a set of names that are written and later looked up.

use std::cell::RefCell;

use broker_coordinator::limits::SNAPSHOT_APPENDED_MIN;
use broker_metadata::partition::Partition;
use broker_metadata::topic_name::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use reactor::sleep;
use storage::limits::IDLE_LOG_WRITES_MAX;
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest};
use wire::kafka::describe_transactions::DescribeTransactionsRequest;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::offset_commit::OffsetCommitRequest;
use wire::kafka::offset_fetch::OffsetFetchRequest;
use wire::kafka::record_batch::Batches;
use wire::kafka::{ErrorCode, Request};

use super::super::clients::{TOPIC, commit_request, offset_fetch_request, produce_request};
use super::super::faults::address;
use super::{SECOND, TestCluster, inspect};
use crate::client::Client;
use crate::workload::consumer::concat_records;

/// The name whose record is corrupted.
pub(super) const VICTIM: &str = "victim";

/// The kind of partition. A name is a record key, a group ID or a transactional ID, respectively.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Records,
    Offsets,
    Transactions,
}

pub(super) struct TargetPartition {
    pub(super) kind: Kind,
    topic: &'static str,
    seed: u64,
    /// The acknowledged names, with their offsets for `Kind::Records`.
    pub(super) names: RefCell<Vec<(String, i64)>>,
}

impl TargetPartition {
    /// Creates the partition on `replicas` and writes one name.
    pub(super) async fn new(cluster: &TestCluster, kind: Kind, replicas: &[i32]) -> Self {
        // Otherwise a snapshot might supersede the corrupt record before anything reads it.
        cluster.apply(|sim, _| sim.set_knob(&SNAPSHOT_APPENDED_MIN, 5_000)).await;
        // Make a clean stop write every record to a segment, rather than leave some only in the commit log.
        cluster.apply(|sim, _| sim.set_knob(&IDLE_LOG_WRITES_MAX, 2_048)).await;
        let topic = [TOPIC, OFFSETS_TOPIC, TRANSACTIONS_TOPIC][kind as usize];
        for name in std::collections::BTreeSet::from([TOPIC, topic]) {
            let assignments =
                vec![CreatableReplicaAssignment { partition_index: 0, broker_ids: replicas.to_vec() }];
            let topics = vec![CreatableTopic {
                name: name.into(),
                num_partitions: -1,
                replication_factor: -1,
                assignments,
                ..Default::default()
            }];
            let created =
                call_node(1, 7, &CreateTopicsRequest { topics, timeout_ms: 5_000, ..Default::default() })
                    .await;
            assert_eq!(created.unwrap().topics[0].error_code, 0);
        }
        let target = Self { kind, topic, seed: cluster.seed, names: RefCell::default() };
        target.write_with_retry("first").await;
        target
    }

    /// Creates the partition with three names on all replicas, of which [`VICTIM`] is the second.
    pub(super) async fn populated(cluster: &TestCluster, kind: Kind, replicas: &[i32]) -> Self {
        let target = Self::new(cluster, kind, replicas).await;
        target.write_with_retry(VICTIM).await;
        target.write_with_retry("last").await;
        sleep(2 * SECOND).await;
        target
    }

    pub(super) fn metadata(&self) -> Option<Partition> {
        Some(inspect::newest_image()?.topic(self.topic)?.partitions[0].clone())
    }

    pub(super) async fn call_leader<R: Request>(&self, version: i16, request: &R) -> Option<R::Response> {
        call_node(self.metadata()?.leader_replica()?.node.0, version, request).await
    }

    pub(super) async fn reassign(&self, replicas: &[i32]) {
        tracing::info!(?replicas, "reassigning partition");
        let partitions =
            vec![ReassignablePartition { partition_index: 0, replicas: Some(replicas.to_vec()) }];
        let topics = vec![ReassignableTopic { name: self.topic.into(), partitions }];
        call_node(replicas[0], 0, &AlterPartitionReassignmentsRequest { topics, ..Default::default() }).await;
    }

    pub(super) async fn set_config(&self, name: &'static str, value: &'static str) {
        alter_config(2, self.topic, name, value).await;
    }

    pub(super) async fn write_with_retry(&self, name: &str) {
        while self.write(name).await.is_none() {
            sleep(SECOND / 10).await;
        }
    }

    /// Writes `name` with `acks=all`. Returns `None` if the write is not acknowledged.
    pub(super) async fn write(&self, name: &str) -> Option<()> {
        self.write_with(name, -1).await
    }

    pub(super) async fn write_with(&self, name: &str, acks: i16) -> Option<()> {
        let (code, offset) = match self.kind {
            Kind::Records => {
                let mut batch = BatchBuilder::new(Codec::None);
                batch.push(&NewRecord {
                    timestamp: reactor::wall_clock_ms(),
                    key: Some(name.as_bytes()),
                    value: Some(b"x"),
                    ..NewRecord::default()
                });
                let response = self.call_leader(12, &produce_request(TOPIC, 0, batch, acks)).await?;
                let response = &response.responses[0].partition_responses[0];
                (response.error_code, response.base_offset)
            }
            Kind::Offsets => {
                let commit = OffsetCommitRequest { group_id: name.into(), ..commit_request(1) };
                (self.call_leader(8, &commit).await?.topics[0].partitions[0].error_code, 0)
            }
            Kind::Transactions => {
                let init = InitProducerIdRequest {
                    transactional_id: Some(name.into()),
                    transaction_timeout_ms: 60_000,
                    ..Default::default()
                };
                (self.call_leader(4, &init).await?.error_code, 0)
            }
        };
        (code == 0).then(|| self.names.borrow_mut().push((name.to_owned(), offset)))
    }

    /// Returns whether `name` exists, or `None` if the leader gives no definite result.
    async fn lookup(&self, name: &str, fetch_offset: i64) -> Option<bool> {
        match self.kind {
            Kind::Records => {
                let partitions =
                    vec![FetchPartition { fetch_offset, partition_max_bytes: 1, ..Default::default() }];
                let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
                let response = self
                    .call_leader(
                        12,
                        &FetchRequest { topics, max_wait_ms: 500, min_bytes: 1, ..Default::default() },
                    )
                    .await?;
                let batch = Batches::new(concat_records(&response.responses[0].partitions[0].records))
                    .next()?
                    .unwrap();
                Some(batch.bytes.windows(name.len()).any(|window| window == name.as_bytes()))
            }
            Kind::Offsets => {
                let response = self
                    .call_leader(7, &OffsetFetchRequest { group_id: name.into(), ..offset_fetch_request() })
                    .await?;
                (response.error_code == 0).then(|| response.topics[0].partitions[0].committed_offset == 1)
            }
            Kind::Transactions => {
                let response = self
                    .call_leader(0, &DescribeTransactionsRequest { transactional_ids: vec![name.into()] })
                    .await?;
                let code = response.transaction_states[0].error_code;
                [0, ErrorCode::TransactionalIdNotFound.code()].contains(&code).then_some(code == 0)
            }
        }
    }

    /// Returns whether the leader can serve all acknowledged names.
    ///
    /// # Panics
    /// Panics if the leader reports that one of them does not exist.
    pub(super) async fn serves(&self) -> bool {
        let names = self.names.borrow().clone();
        for (name, offset) in names {
            let Some(exists) = self.lookup(&name, offset).await else { return false };
            assert!(exists, "seed {}: {name} of {:?} is lost\n{}", self.seed, self.kind, inspect::describe());
        }
        true
    }

    pub(super) async fn serves_within(&self, seconds: u32) -> bool {
        becomes_true(seconds, async || self.serves().await).await
    }
}

/// Starts the scrubber of every node. It makes one pass per second.
pub(super) async fn enable_scrubbing() {
    alter_config(4, "", "log.scrubber.io.max.bytes.per.second", "8388608").await;
}

async fn alter_config(resource_type: i8, resource: &'static str, name: &'static str, value: &'static str) {
    let configs =
        vec![AlterableConfig { name: name.into(), value: Some(value.into()), ..Default::default() }];
    let resources = vec![AlterConfigsResource { resource_type, resource_name: resource.into(), configs }];
    let response = call_node(1, 0, &IncrementalAlterConfigsRequest { resources, ..Default::default() }).await;
    assert_eq!(response.unwrap().responses[0].error_code, 0);
}

/// Polls `condition` for up to `seconds` seconds, and returns whether it became true.
pub(super) async fn becomes_true(seconds: u32, condition: impl AsyncFn() -> bool) -> bool {
    let end = reactor::now() + seconds * SECOND;
    while reactor::now() < end {
        if condition().await {
            return true;
        }
        sleep(SECOND / 4).await;
    }
    false
}

pub(super) async fn call_node<R: Request>(node: i32, version: i16, request: &R) -> Option<R::Response> {
    let mut client = Client::new(address(node as usize - 1), "damage");
    reactor::timeout(3 * SECOND, client.call(version, request)).await.ok()?.ok()
}
