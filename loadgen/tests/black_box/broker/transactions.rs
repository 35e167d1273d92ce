//! Transaction support for the mock broker. Markers are written synchronously, before the `EndTxn` response.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use wire::kafka::add_partitions_to_txn::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    AddPartitionsToTxnTopicResult,
};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::end_txn::{EndTxnRequest, EndTxnResponse};
use wire::kafka::fetch::AbortedTransaction;
use wire::kafka::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use wire::kafka::record_batch::BatchHeader;

use super::{Fault, Log, State};

/// The producer ID given to non-transactional producers.
const IDEMPOTENT_PRODUCER_ID: i64 = 77;
/// The producer ID of the first transactional producer.
const FIRST_TRANSACTIONAL_PRODUCER_ID: i64 = 1000;

/// The state of the transaction coordinator.
#[derive(Default)]
pub(crate) struct Transactions {
    /// Producer IDs by transactional ID.
    producers: HashMap<String, i64>,
    /// The partitions of each producer's open transaction.
    added: HashMap<i64, BTreeSet<i32>>,
    /// The number of `EndTxn` requests. The first one fails with `CONCURRENT_TRANSACTIONS`.
    end_requests: u64,
}

/// The transaction state of one partition.
#[derive(Default)]
pub(crate) struct PartitionTransactions {
    /// The first offset of each open transaction, by producer ID.
    open: HashMap<i64, i64>,
    /// The producer ID, first offset and marker offset of each aborted transaction.
    aborted: Vec<(i64, i64, i64)>,
}

impl State {
    pub(crate) fn init_producer(&mut self, request: &InitProducerIdRequest) -> InitProducerIdResponse {
        let count = self.transactions.producers.len() as i64;
        let producer_id = match &request.transactional_id {
            None => IDEMPOTENT_PRODUCER_ID,
            Some(id) => *self
                .transactions
                .producers
                .entry(id.to_string())
                .or_insert(FIRST_TRANSACTIONAL_PRODUCER_ID + count),
        };
        InitProducerIdResponse { producer_id, ..InitProducerIdResponse::default() }
    }

    pub(crate) fn add_partitions(
        &mut self,
        request: &AddPartitionsToTxnRequest,
    ) -> AddPartitionsToTxnResponse {
        let topic = &request.v3_and_below_topics[0];
        let added = self.transactions.added.entry(request.v3_and_below_producer_id).or_default();
        added.extend(&topic.partitions);
        let result = |partition_index: &i32| AddPartitionsToTxnPartitionResult {
            partition_index: *partition_index,
            partition_error_code: 0,
        };
        AddPartitionsToTxnResponse {
            results_by_topic_v3_and_below: vec![AddPartitionsToTxnTopicResult {
                name: topic.name.clone(),
                results_by_partition: topic.partitions.iter().map(result).collect(),
            }],
            ..AddPartitionsToTxnResponse::default()
        }
    }

    pub(crate) fn end_transaction(&mut self, request: &EndTxnRequest) -> EndTxnResponse {
        self.transactions.end_requests += 1;
        if self.transactions.end_requests == 1 {
            // CONCURRENT_TRANSACTIONS
            return EndTxnResponse { error_code: 51, ..EndTxnResponse::default() };
        }
        let producer = request.producer_id;
        for partition in self.transactions.added.remove(&producer).unwrap_or_default() {
            self.partitions[partition as usize].append_marker(producer, request.committed);
        }
        EndTxnResponse::default()
    }

    /// Returns whether the batch is non-transactional or its partition was added to its transaction.
    pub(crate) fn is_valid_for_transaction(&self, partition: i32, bytes: &Bytes) -> bool {
        let header = BatchHeader::parse(bytes).unwrap();
        let added = self.transactions.added.get(&header.producer_id);
        !header.attributes.is_transactional() || added.is_some_and(|added| added.contains(&partition))
    }
}

impl Log {
    /// Tracks the start of a transaction for a batch appended at `offset`.
    pub(crate) fn track_transaction(&mut self, header: &BatchHeader, offset: i64) {
        if header.attributes.is_transactional() && !header.attributes.is_control() {
            self.transactions.open.entry(header.producer_id).or_insert(offset);
        }
    }

    fn append_marker(&mut self, producer: i64, committed: bool) {
        let Some(first) = self.transactions.open.remove(&producer) else { return };
        if !committed {
            self.transactions.aborted.push((producer, first, self.next_offset));
        }
        let producer = Producer { id: producer, epoch: 0, base_sequence: -1 };
        let mut marker = BatchBuilder::new(Codec::None).producer(producer).transactional().control();
        let key = [0, 0, 0, u8::from(committed)];
        marker.push(&NewRecord { key: Some(&key), value: Some(&[0; 6]), ..NewRecord::default() });
        self.append(&marker.build().unwrap());
    }

    /// Returns the last stable offset.
    pub(crate) fn last_stable(&self) -> i64 {
        self.transactions.open.values().copied().min().unwrap_or(self.next_offset)
    }

    /// Returns the aborted transactions that a fetch from `offset` may encounter.
    pub(crate) fn aborted_from(&self, offset: i64, fault: Fault) -> Vec<AbortedTransaction> {
        let overlapping = self.transactions.aborted.iter().filter(|(_, _, marker_offset)| {
            *marker_offset >= offset && fault != Fault::OmitAbortedTransactions
        });
        overlapping
            .map(|(producer_id, first_offset, _)| AbortedTransaction {
                producer_id: *producer_id,
                first_offset: *first_offset,
            })
            .collect()
    }
}
