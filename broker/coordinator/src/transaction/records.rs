//! Encodes and decodes the records of `__transaction_state` in Kafka's format.

use broker_shard::transactions::{TxnProducer, TxnProtocol};
use bytes::Bytes;
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::consumer_offsets::{decode_value, encode_value};
use wire::kafka::record_batch::BatchError;
use wire::kafka::transaction_state::{
    KEY_VERSION, PartitionsSchema, TransactionLogKey, TransactionLogValue, VALUE_VERSION,
};

use super::state::{Status, Transaction};

/// A transactional ID and its state. `None` is a tombstone.
pub(super) type Record = (Str, Option<Transaction>);

/// Encodes `records` as one batch. There must be at least one.
pub(super) fn encode_batch<'a>(
    records: impl IntoIterator<Item = (&'a Str, Option<&'a Transaction>)>,
    timestamp: i64,
) -> Result<Bytes, BatchError> {
    let mut builder = BatchBuilder::new(Codec::None);
    for (id, state) in records {
        let key = encode_value(&TransactionLogKey { transactional_id: id.clone() }, KEY_VERSION);
        let value = state.map(|state| encode_value(&to_log_value(state), VALUE_VERSION));
        builder.push(&NewRecord { timestamp, key: Some(&key), value: value.as_deref(), headers: &[] });
    }
    builder.build()
}

fn to_log_value(state: &Transaction) -> TransactionLogValue {
    let topics = state.partitions.iter().map(|(topic, indexes)| PartitionsSchema {
        topic: topic.clone(),
        partition_ids: indexes.iter().copied().collect(),
    });
    TransactionLogValue {
        producer_id: state.writer.id,
        producer_epoch: state.writer.epoch,
        transaction_timeout_ms: state.timeout_ms,
        transaction_status: state.status.code() as i8,
        transaction_partitions: (state.status != Status::Empty).then(|| topics.collect()),
        transaction_last_update_timestamp_ms: state.last_update_ms,
        transaction_start_timestamp_ms: state.start_ms,
        previous_producer_id: state.previous.unwrap_or(state.writer).id,
        previous_producer_epoch: state.previous.map_or(-1, |former| former.epoch),
        next_producer_id: state.next_producer_id.unwrap_or(-1),
        client_transaction_version: if state.protocol == TxnProtocol::V2 { 2 } else { 0 },
    }
}

/// Decodes a record, or returns `None` if it is malformed.
pub(super) fn decode(key: Bytes, value: Option<Bytes>) -> Option<Record> {
    let id = decode_value::<TransactionLogKey>(key).ok()?.transactional_id.detached();
    let Some(value) = value else { return Some((id, None)) };
    let value: TransactionLogValue = decode_value(value).ok()?;
    let writer = |id, epoch| (id >= 0 && epoch >= 0).then_some(TxnProducer { id, epoch });
    let topics = value.transaction_partitions.into_iter().flatten();
    let state = Transaction {
        writer: writer(value.producer_id, value.producer_epoch)?,
        previous: writer(value.previous_producer_id, value.previous_producer_epoch),
        next_producer_id: (value.next_producer_id >= 0).then_some(value.next_producer_id),
        status: Status::ALL.get(usize::try_from(value.transaction_status).ok()?)?.0,
        partitions: topics
            .map(|entry| (entry.topic.detached(), entry.partition_ids.into_iter().collect()))
            .collect(),
        protocol: TxnProtocol::for_api_version(value.client_transaction_version, 2),
        timeout_ms: value.transaction_timeout_ms.max(0),
        start_ms: value.transaction_start_timestamp_ms,
        last_update_ms: value.transaction_last_update_timestamp_ms,
    };
    Some((id, Some(state)))
}
