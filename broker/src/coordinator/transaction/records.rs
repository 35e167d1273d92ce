//! The records of `__transaction_state`, in Kafka's format.

use bytes::Bytes;
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::consumer_offsets::{decode_value, encode_value};
use wire::kafka::record::Records;
use wire::kafka::record_batch::{Batch, BatchError};
use wire::kafka::transaction_state::{
    KEY_VERSION, PartitionsSchema, TransactionLogKey, TransactionLogValue, VALUE_VERSION,
};

use super::state::{Status, Transaction};
use crate::coordinator::group::records::PassedOver;
use crate::coordinator::limits::BATCH_OUTPUT_BYTES_MAX;
use crate::shard::transactions::{Protocol, Writer};

/// An id and its state; without one it is forgotten.
pub(super) type Record = (Str, Option<Transaction>);

/// One batch of them, at least one.
pub(super) fn batch<'a>(
    records: impl IntoIterator<Item = (&'a Str, Option<&'a Transaction>)>,
    timestamp: i64,
) -> Result<Bytes, BatchError> {
    let mut builder = BatchBuilder::new(Codec::None);
    for (id, state) in records {
        let key = encode_value(&TransactionLogKey { transactional_id: id.clone() }, KEY_VERSION);
        let value = state.map(|state| encode_value(&value_of(state), VALUE_VERSION));
        builder.push(&NewRecord { timestamp, key: Some(&key), value: value.as_deref(), headers: &[] });
    }
    builder.build()
}

/// Those of a batch: all or none.
pub(super) fn decode_batch(batch: &Batch) -> (Vec<Record>, Option<PassedOver>) {
    let all = Records::new(batch, BATCH_OUTPUT_BYTES_MAX).ok().and_then(|all| {
        let each = all.map(|record| record.ok().and_then(|record| decode(record.key?, record.value)));
        each.collect::<Option<Vec<_>>>()
    });
    let (offset, records) = (batch.header.base_offset, batch.header.record_count.into());
    let passed_over = all.is_none().then(|| PassedOver {
        offset,
        records,
        cause: "no coordinator of transactions has written it".to_owned(),
    });
    (all.unwrap_or_default(), passed_over)
}

fn value_of(state: &Transaction) -> TransactionLogValue {
    let topics = state.partitions.iter().map(|(topic, all)| PartitionsSchema {
        topic: topic.clone(),
        partition_ids: all.iter().copied().collect(),
    });
    TransactionLogValue {
        producer_id: state.writer.id,
        producer_epoch: state.writer.epoch,
        transaction_timeout_ms: state.timeout_ms,
        transaction_status: state.status.number() as i8,
        transaction_partitions: (state.status != Status::Empty).then(|| topics.collect()),
        transaction_last_update_timestamp_ms: state.changed_ms,
        transaction_start_timestamp_ms: state.began_ms,
        previous_producer_id: state.former.unwrap_or(state.writer).id,
        previous_producer_epoch: state.former.map_or(-1, |former| former.epoch),
        next_producer_id: state.next_id.unwrap_or(-1),
        client_transaction_version: if state.protocol == Protocol::Second { 2 } else { 0 },
    }
}

fn decode(key: Bytes, value: Option<Bytes>) -> Option<Record> {
    let id = decode_value::<TransactionLogKey>(key).ok()?.transactional_id.detached();
    let Some(value) = value else { return Some((id, None)) };
    let value: TransactionLogValue = decode_value(value).ok()?;
    let writer = |id, epoch| (id >= 0 && epoch >= 0).then_some(Writer { id, epoch });
    let topics = value.transaction_partitions.into_iter().flatten();
    let state = Transaction {
        writer: writer(value.producer_id, value.producer_epoch)?,
        former: writer(value.previous_producer_id, value.previous_producer_epoch),
        next_id: (value.next_producer_id >= 0).then_some(value.next_producer_id),
        status: Status::ALL.get(usize::try_from(value.transaction_status).ok()?)?.0,
        partitions: topics
            .map(|each| (each.topic.detached(), each.partition_ids.into_iter().collect()))
            .collect(),
        protocol: Protocol::of(value.client_transaction_version, 2),
        timeout_ms: value.transaction_timeout_ms.max(0),
        began_ms: value.transaction_start_timestamp_ms,
        changed_ms: value.transaction_last_update_timestamp_ms,
    };
    Some((id, Some(state)))
}
