//! One partition of any kind, as a set of names that are written and looked for.

use std::cell::RefCell;

use broker::coordinator::limits::SNAPSHOT_APPENDED_MIN;
use broker::metadata::partition::Partition;
use broker::metadata::topic_name::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use reactor::sleep;
use storage::limits::QUIET_WRITTEN_MAX;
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

use super::super::clients::{TOPIC, commit_request, position_request, produce_request};
use super::super::troubles::address;
use super::{SECOND, Stage, inside};
use crate::client::Client;
use crate::workload::consumer::joined;

/// The name that is damaged.
pub(super) const VICTIM: &str = "victim";

/// What a name is: a key, a group, a transactional id.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Records,
    Positions,
    Transactions,
}

pub(super) struct Subject {
    pub(super) kind: Kind,
    topic: &'static str,
    seed: u64,
    /// What was acknowledged, and for records at which offset.
    pub(super) names: RefCell<Vec<(String, i64)>>,
}

impl Subject {
    /// With one name.
    pub(super) async fn new(stage: &Stage, kind: Kind, replicas: &[i32]) -> Self {
        // Else a snapshot may leave the damage behind before anybody meets it.
        stage.act(|sim, _| sim.set_knob(&SNAPSHOT_APPENDED_MIN, 5_000)).await;
        // A stop leaves no record in the commit log alone.
        stage.act(|sim, _| sim.set_knob(&QUIET_WRITTEN_MAX, 2_048)).await;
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
            let made =
                ask(1, 7, &CreateTopicsRequest { topics, timeout_ms: 5_000, ..Default::default() }).await;
            assert_eq!(made.unwrap().topics[0].error_code, 0);
        }
        let subject = Self { kind, topic, seed: stage.seed, names: RefCell::default() };
        subject.write_surely("first").await;
        subject
    }

    /// With three on all replicas, of which [`VICTIM`] is the second.
    pub(super) async fn filled(stage: &Stage, kind: Kind, replicas: &[i32]) -> Self {
        let subject = Self::new(stage, kind, replicas).await;
        subject.write_surely(VICTIM).await;
        subject.write_surely("last").await;
        sleep(2 * SECOND).await;
        subject
    }

    pub(super) fn described(&self) -> Option<Partition> {
        Some(inside::newest()?.topic(self.topic)?.partitions[0].clone())
    }

    pub(super) async fn ask_leader<R: Request>(&self, version: i16, request: &R) -> Option<R::Response> {
        ask(self.described()?.leading()?.node.0, version, request).await
    }

    pub(super) async fn move_to(&self, replicas: &[i32]) {
        tracing::info!(?replicas, "TROUBLE");
        let partitions =
            vec![ReassignablePartition { partition_index: 0, replicas: Some(replicas.to_vec()) }];
        let topics = vec![ReassignableTopic { name: self.topic.into(), partitions }];
        ask(replicas[0], 0, &AlterPartitionReassignmentsRequest { topics, ..Default::default() }).await;
    }

    pub(super) async fn set(&self, name: &'static str, value: &'static str) {
        let configs =
            vec![AlterableConfig { name: name.into(), value: Some(value.into()), ..Default::default() }];
        let resources =
            vec![AlterConfigsResource { resource_type: 2, resource_name: self.topic.into(), configs }];
        let told = ask(1, 0, &IncrementalAlterConfigsRequest { resources, ..Default::default() }).await;
        assert_eq!(told.unwrap().responses[0].error_code, 0);
    }

    pub(super) async fn write_surely(&self, name: &str) {
        while self.write(name).await.is_none() {
            sleep(SECOND / 10).await;
        }
    }

    /// `None` unless it is acknowledged.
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
                let told = self.ask_leader(12, &produce_request((TOPIC, 0), batch, acks)).await?;
                let told = &told.responses[0].partition_responses[0];
                (told.error_code, told.base_offset)
            }
            Kind::Positions => {
                let commit = OffsetCommitRequest { group_id: name.into(), ..commit_request(1) };
                (self.ask_leader(8, &commit).await?.topics[0].partitions[0].error_code, 0)
            }
            Kind::Transactions => {
                let init = InitProducerIdRequest {
                    transactional_id: Some(name.into()),
                    transaction_timeout_ms: 60_000,
                    ..Default::default()
                };
                (self.ask_leader(4, &init).await?.error_code, 0)
            }
        };
        (code == 0).then(|| self.names.borrow_mut().push((name.to_owned(), offset)))
    }

    /// `None` unless it is told.
    async fn has(&self, name: &str, fetch_offset: i64) -> Option<bool> {
        match self.kind {
            Kind::Records => {
                let partitions =
                    vec![FetchPartition { fetch_offset, partition_max_bytes: 1, ..Default::default() }];
                let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
                let told = self
                    .ask_leader(
                        12,
                        &FetchRequest { topics, max_wait_ms: 500, min_bytes: 1, ..Default::default() },
                    )
                    .await?;
                let batch = Batches::new(joined(&told.responses[0].partitions[0].records)).next()?.unwrap();
                Some(batch.bytes.windows(name.len()).any(|some| some == name.as_bytes()))
            }
            Kind::Positions => {
                let told = self
                    .ask_leader(7, &OffsetFetchRequest { group_id: name.into(), ..position_request() })
                    .await?;
                (told.error_code == 0).then(|| told.topics[0].partitions[0].committed_offset == 1)
            }
            Kind::Transactions => {
                let told = self
                    .ask_leader(0, &DescribeTransactionsRequest { transactional_ids: vec![name.into()] })
                    .await?;
                let code = told.transaction_states[0].error_code;
                [0, ErrorCode::TransactionalIdNotFound.code()].contains(&code).then_some(code == 0)
            }
        }
    }

    /// Whether it tells of all names.
    ///
    /// # Panics
    /// If it says that one is not there.
    pub(super) async fn serves(&self) -> bool {
        let names = self.names.borrow().clone();
        for (name, offset) in names {
            let Some(is_there) = self.has(&name, offset).await else { return false };
            assert!(
                is_there,
                "seed {}: {name} of {:?} is lost\n{}",
                self.seed,
                self.kind,
                inside::describe()
            );
        }
        true
    }

    pub(super) async fn serves_within(&self, seconds: u32) -> bool {
        within(seconds, async || self.serves().await).await
    }
}

/// Whether it gets so.
pub(super) async fn within(seconds: u32, is_so: impl AsyncFn() -> bool) -> bool {
    let end = reactor::now() + seconds * SECOND;
    while reactor::now() < end {
        if is_so().await {
            return true;
        }
        sleep(SECOND / 4).await;
    }
    false
}

pub(super) async fn ask<R: Request>(node: i32, version: i16, request: &R) -> Option<R::Response> {
    let mut client = Client::new(address(node as usize - 1), "damage");
    reactor::timeout(3 * SECOND, client.ask(version, request)).await.ok()?.ok()
}
