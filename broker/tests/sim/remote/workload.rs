//! The producers, consumers and operator of a simulated cluster.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use serde_json::Value;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::delete_topics::DeleteTopicsRequest;
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::management::{ManagementRequest, OPERATION_METHOD};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record::ControlRecord;
use wire::kafka::record_batch::Batches;
use wire::kafka::{ErrorCode, Records, Request, Str, record};

use super::ledger::{Dump, Outcome, PARTITIONS, TOPIC};
use super::world::{Cluster, SECOND, World};
use crate::client::Client;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);
const RETRY_DELAY: Duration = Duration::from_millis(60);
/// The last version of Fetch that only a leader serves.
const LEADER_FETCH: i16 = 10;
/// A version of Fetch that followers serve too.
const REPLICA_FETCH: i16 = 12;
/// The errors after which a request is not repeated.
const FINAL_ERRORS: [ErrorCode; 6] = [
    ErrorCode::ProducerFenced,
    ErrorCode::InvalidProducerEpoch,
    ErrorCode::InvalidProducerIdMapping,
    ErrorCode::InvalidTxnState,
    ErrorCode::TransactionAbortable,
    ErrorCode::TopicAlreadyExists,
];

impl World {
    /// Starts a producer and a consumer for each partition, and transactional producers whose transactions overlap.
    pub(crate) fn start_clients(&self, cluster: &Rc<Cluster>) {
        cluster.ledger.borrow_mut().is_draining = false;
        for index in 0..PARTITIONS {
            for client in [
                cluster.connect().produce(index).boxed_local(),
                cluster.connect().reread(index).boxed_local(),
                cluster.connect().transact(format!("transfers-{index}").into()).boxed_local(),
            ] {
                let cluster = Rc::clone(cluster);
                cluster.ledger.borrow_mut().running_clients += 1;
                self.spawn(client.map(move |()| cluster.ledger.borrow_mut().running_clients -= 1));
            }
        }
    }

    #[track_caller]
    pub(crate) fn stop_clients(&self, cluster: &Cluster) {
        cluster.ledger.borrow_mut().is_draining = true;
        self.run_until("the clients have stopped", || cluster.ledger.borrow().running_clients == 0);
    }
}

impl Cluster {
    pub(crate) fn connect(self: &Rc<Self>) -> Connection {
        Connection { cluster: Rc::clone(self), node: 0, client: Client::new(self.addresses[0], "test") }
    }
}

/// A client that finds a leader or a coordinator by trying the next node after each error.
pub(crate) struct Connection {
    cluster: Rc<Cluster>,
    node: usize,
    client: Client,
}

impl Connection {
    pub(crate) async fn create_topic(mut self, configs: &'static [(&'static str, &'static str)]) {
        let config = |(name, value): &(&'static str, &'static str)| CreatableTopicConfig {
            name: (*name).into(),
            value: Some((*value).into()),
        };
        let topic = CreatableTopic {
            name: TOPIC.into(),
            num_partitions: PARTITIONS as i32,
            replication_factor: self.cluster.machines.len() as i16,
            configs: configs.iter().map(config).collect(),
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
        self.call(7, &request, |response| response.topics[0].error_code).await;
    }

    pub(crate) async fn delete_topic(mut self) {
        let request =
            DeleteTopicsRequest { topic_names: vec![TOPIC.into()], timeout_ms: 10_000, topics: Vec::new() };
        self.call(5, &request, |response| response.responses[0].error_code).await;
    }

    pub(crate) async fn delete_records(mut self, partition: usize, offset: i64) {
        let before = self.deleted_below(partition);
        self.cluster.ledger.borrow_mut().partitions[partition].deleted_below = before.max(offset);
        let partitions = vec![DeleteRecordsPartition { partition_index: partition as i32, offset }];
        let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
        let request = DeleteRecordsRequest { topics, timeout_ms: 1_000 };
        self.call(2, &request, |response| response.topics[0].partitions[0].error_code).await;
    }

    /// Repeats an operation of the command line until it succeeds, and returns its result.
    pub(crate) async fn operate(mut self, operation: &'static str, body: Value) -> Value {
        let request = ManagementRequest {
            method: OPERATION_METHOD.into(),
            path: operation.into(),
            body: body.to_string().into(),
        };
        loop {
            match self.client.call(0, &request).await {
                Ok(response) if response.error_code == 0 => {
                    return serde_json::from_slice(&response.body).unwrap();
                }
                failed => self.try_next_node(format!("{operation}: {failed:?}")).await,
            }
        }
    }

    /// Reads the committed records of all partitions up to their high watermarks.
    pub(crate) async fn dump(mut self) -> Dump {
        let mut dump = Dump::default();
        for (partition, records) in dump.iter_mut().enumerate() {
            let (mut offset, mut end) = (self.deleted_below(partition), i64::MAX);
            while offset < end {
                if let Some(data) = self.fetch(LEADER_FETCH, partition, offset).await {
                    records.extend(self.consume(&data, &mut offset));
                    end = data.high_watermark;
                }
            }
        }
        dump
    }

    async fn produce(mut self, partition: usize) {
        while self.pause(SECOND / 3).await {
            let number = self.cluster.ledger.borrow_mut().next_number();
            self.write(partition, number, None).await;
        }
    }

    /// Reads a few batches at a time from random offsets, and from any replica.
    async fn reread(mut self, partition: usize) {
        while self.pause(SECOND / 2).await {
            let end = self.cluster.ledger.borrow().ends()[partition];
            let mut offset =
                ((reactor::random_u64() % (end as u64 + 1)) as i64).max(self.deleted_below(partition));
            if let Some(data) = self.fetch(REPLICA_FETCH, partition, offset).await {
                self.consume(&data, &mut offset);
            }
        }
    }

    async fn transact(mut self, name: Str) {
        let find = FindCoordinatorRequest { key: name.clone(), key_type: 1, ..Default::default() };
        self.call(3, &find, |response| response.error_code).await;
        while self.transact_until_fenced(&name).await.is_none() {}
    }

    async fn transact_until_fenced(&mut self, name: &Str) -> Option<()> {
        let transactional_id = Some(name.clone());
        let init =
            InitProducerIdRequest { transactional_id, transaction_timeout_ms: 4_000, ..Default::default() };
        let assigned = self.call(4, &init, |response| response.error_code).await?;
        let (mut id, mut epoch) = (assigned.producer_id, assigned.producer_epoch);
        let (cluster, mut writers) =
            (Rc::clone(&self.cluster), [(); PARTITIONS].map(|()| self.cluster.connect()));
        while self.pause(SECOND / 5).await {
            let number = cluster.ledger.borrow_mut().next_number();
            let set_outcome = |outcome| cluster.ledger.borrow_mut().transactions.insert(number, outcome);
            set_outcome(Outcome::Uncommitted);
            for (partition, writer) in writers.iter_mut().enumerate() {
                writer
                    .write(partition, number, Some((name, Producer { id, epoch, base_sequence: 0 })))
                    .await?;
                self.pause(SECOND / 5).await;
            }
            let committed = !reactor::random_u64().is_multiple_of(3);
            if committed {
                set_outcome(Outcome::Unknown);
            }
            let end = EndTxnRequest {
                transactional_id: name.clone(),
                producer_id: id,
                producer_epoch: epoch,
                committed,
            };
            let ended = self.call(5, &end, |response| response.error_code).await?;
            if committed {
                set_outcome(Outcome::Committed);
            }
            (id, epoch) = (ended.producer_id, ended.producer_epoch);
        }
        Some(())
    }

    /// Writes a batch with one to three records that have the given number.
    async fn write(
        &mut self,
        partition: usize,
        number: u64,
        transaction: Option<(&Str, Producer)>,
    ) -> Option<()> {
        let (mut batch, value, count) =
            (BatchBuilder::new(Codec::None), value(number), 1 + number as i64 % 3);
        if let Some((_, producer)) = transaction {
            batch = batch.producer(producer).transactional();
        }
        for _ in 0..count {
            batch.push(&NewRecord {
                timestamp: reactor::wall_clock_ms(),
                value: Some(&value),
                ..NewRecord::default()
            });
        }
        let partition_data =
            vec![PartitionProduceData { index: partition as i32, records: batch.build().ok() }];
        let topic_data = vec![TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() }];
        let transactional_id = transaction.map(|(name, _)| name.clone());
        let request = ProduceRequest { transactional_id, acks: -1, timeout_ms: 1_000, topic_data };
        let response = self
            .call(12, &request, |response| response.responses[0].partition_responses[0].error_code)
            .await?;
        let base = response.responses[0].partition_responses[0].base_offset;
        (base..base + count)
            .for_each(|offset| self.cluster.ledger.borrow_mut().record(partition, offset, number));
        Some(())
    }

    /// Fetches once, and asserts that an offset which the replica has committed is not reported as out of range.
    async fn fetch(&mut self, version: i16, partition: usize, offset: i64) -> Option<PartitionData> {
        let (index, address) = (partition as i32, self.client.address);
        let is_committed = self.cluster.replicas().iter().any(|(node, replica)| {
            (*node, replica.id.index) == (address, index) && offset < replica.high_watermark()
        });
        let partition_max_bytes = (reactor::random_u64() % 4_000) as i32 + 1;
        let wanted = FetchPartition {
            partition: index,
            fetch_offset: offset,
            partition_max_bytes,
            ..Default::default()
        };
        let topics = vec![FetchTopic { topic: TOPIC.into(), partitions: vec![wanted], ..Default::default() }];
        let request =
            FetchRequest { max_wait_ms: 300, min_bytes: 1, isolation_level: 1, topics, ..Default::default() };
        match self.attempt(version, &request, |response| response.responses[0].partitions[0].error_code).await
        {
            Ok(mut response) => response.responses[0].partitions.pop(),
            Err(ErrorCode::OffsetOutOfRange) if is_committed && offset >= self.deleted_below(partition) => {
                panic!(
                    "a consumer would skip offset {offset} of partition {partition}, which {address} calls out of range"
                )
            }
            Err(_) => None,
        }
    }

    /// Returns the committed records of a response, advances `offset`, and asserts that no known record was skipped.
    fn consume(&self, data: &PartitionData, offset: &mut i64) -> Vec<(i64, u64)> {
        let (partition, mut ledger) = (data.partition_index as usize, self.cluster.ledger.borrow_mut());
        let (start, deleted_below) = (data.log_start_offset, ledger.partitions[partition].deleted_below);
        assert!(start <= deleted_below, "a consumer would skip to the log start offset {start}");
        let Records::Bytes(parts) = &data.records else { return Vec::new() };
        let (mut aborted, mut aborting) =
            (data.aborted_transactions.clone().unwrap_or_default(), BTreeSet::new());
        let mut committed = Vec::new();
        for batch in Batches::new(Bytes::from(parts.concat())).map_while(Result::ok) {
            let header = batch.header;
            header.verify_crc(&batch.bytes).unwrap();
            let skipped =
                ledger.partitions[partition].records.range(*offset..header.base_offset.max(*offset)).next();
            assert!(skipped.is_none(), "a consumer would skip {skipped:?} of partition {partition}");
            let begun =
                aborted.extract_if(.., |transaction| transaction.first_offset <= header.last_offset());
            aborting.extend(begun.map(|transaction| transaction.producer_id));
            for record in record::Records::new(&batch, 1 << 20).unwrap().map(Result::unwrap) {
                if header.attributes.is_control() {
                    if ControlRecord::parse(&record.key.unwrap()) == Some(ControlRecord::Abort) {
                        aborting.remove(&header.producer_id);
                    }
                    continue;
                }
                let number = u64::from_be_bytes(*record.value.as_ref().unwrap().first_chunk().unwrap());
                assert_eq!(record.value.unwrap(), value(number));
                ledger.record(partition, record.offset, number);
                if record.offset >= *offset && !aborting.contains(&header.producer_id) {
                    ledger.assert_not_aborted(number);
                    committed.push((record.offset, number));
                }
            }
            *offset = header.next_offset();
        }
        committed
    }

    /// Repeats a request until it succeeds. Returns `None` after a final error.
    async fn call<R: Request>(
        &mut self,
        version: i16,
        request: &R,
        code: fn(&R::Response) -> i16,
    ) -> Option<R::Response> {
        loop {
            match self.attempt(version, request, code).await {
                Err(error) if !FINAL_ERRORS.contains(&error) => {}
                outcome => return outcome.ok(),
            }
        }
    }

    async fn attempt<R: Request>(
        &mut self,
        version: i16,
        request: &R,
        code: fn(&R::Response) -> i16,
    ) -> Result<R::Response, ErrorCode> {
        let error = match reactor::timeout(REQUEST_TIMEOUT, self.client.call(version, request)).await {
            Ok(Ok(response)) if code(&response) == 0 => return Ok(response),
            Ok(Ok(response)) => ErrorCode::from_code(code(&response)).unwrap(),
            _ => ErrorCode::NetworkException,
        };
        self.try_next_node(format!("{:?}: {error:?}", R::API_KEY)).await;
        Err(error)
    }

    async fn try_next_node(&mut self, error: String) {
        tracing::debug!(node = %self.client.address, error, "a request failed");
        self.cluster.ledger.borrow_mut().last_error = error;
        self.node = (self.node + 1) % self.cluster.addresses.len();
        self.client = Client::new(self.cluster.addresses[self.node], "test");
        reactor::sleep(RETRY_DELAY).await;
    }

    /// Sleeps for a random time up to `limit`, and returns whether the client is to continue.
    async fn pause(&self, limit: Duration) -> bool {
        reactor::sleep(Duration::from_micros(reactor::random_u64() % limit.as_micros() as u64)).await;
        !self.cluster.ledger.borrow().is_draining
    }

    fn deleted_below(&self, partition: usize) -> i64 {
        self.cluster.ledger.borrow().partitions[partition].deleted_below
    }
}

fn value(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(1 + number as usize * 13 % 20)
}
