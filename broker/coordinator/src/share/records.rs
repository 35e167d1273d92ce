//! Encodes and decodes the records of `__share_group_state`. Integers are big-endian.
//!
//! ```text
//! key:   version 2 | topic ID 16 | partition 4
//! value: version 2 | leader epoch 4 | token 8 | flags 1 | optional part
//! part:  chain token 8 | chain number 8 | position 8 | bytes
//! ```
//!
//! A null value deletes the key. Kafka stores one key per group and partition, in a format that cannot hold
//! backoff times or transfers, so the key version is one that Kafka does not use.

use broker_shard::PartitionId;
use broker_shard::share_state::{ChainId, ChainPart};
use bytes::{Buf, BufMut, Bytes};
use wire::kafka::Uuid;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::BatchError;

use super::limits::RECORD_BYTES;
use super::state::{Change, Owner, Record};

const KEY_VERSION: i16 = 10_000;
const VALUE_VERSION: i16 = 0;

const HAS_QUEUES: u8 = 1;
const HAS_PART: u8 = 2;
const HAS_SNAPSHOT: u8 = 4;

/// Encodes `records` as one batch. There must be at least one.
pub(super) fn encode_batch(records: &[Record], timestamp: i64) -> Result<Bytes, BatchError> {
    let buffer = Vec::with_capacity(records.iter().map(|record| record.bytes() + RECORD_BYTES / 4).sum());
    let mut builder = BatchBuilder::new_in(buffer, Codec::None);
    let mut fields = Vec::with_capacity(records.iter().map(Record::bytes).max().unwrap_or(0));
    for Record { key, change } in records {
        fields.clear();
        fields.put_i16(KEY_VERSION);
        fields.put_slice(&key.topic.0);
        fields.put_i32(key.index);
        let key_bytes = fields.len();
        if let Some(change) = change {
            encode_change(change, &mut fields);
        }
        let (key, value) = fields.split_at(key_bytes);
        let value = change.is_some().then_some(value);
        builder.push(&NewRecord { timestamp, key: Some(key), value, headers: &[] });
    }
    builder.build()
}

/// Decodes a record, or returns `None` if it is malformed or has an unknown version.
pub(super) fn decode(mut key: Bytes, value: Option<Bytes>) -> Option<Record> {
    if key.try_get_i16().ok()? != KEY_VERSION {
        return None;
    }
    let key =
        PartitionId { topic: Uuid(key.try_get_u128().ok()?.to_be_bytes()), index: key.try_get_i32().ok()? };
    let Some(value) = value else { return Some(Record { key, change: None }) };
    Some(Record { key, change: Some(decode_change(value)?) })
}

fn encode_change(Change { owner, has_queues, part }: &Change, out: &mut Vec<u8>) {
    let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
    out.put_i16(VALUE_VERSION);
    out.put_i32(owner.leader_epoch);
    out.put_u64(owner.token);
    out.put_u8(
        flag(HAS_QUEUES, *has_queues)
            | flag(HAS_PART, part.is_some())
            | flag(HAS_SNAPSHOT, part.as_ref().is_some_and(|part| part.has_snapshot)),
    );
    if let Some(part) = part {
        out.put_u64(part.chain.token);
        out.put_u64(part.chain.number);
        out.put_u64(part.position);
        out.put_slice(&part.bytes);
    }
}

fn decode_change(mut value: Bytes) -> Option<Change> {
    if value.try_get_i16().ok()? != VALUE_VERSION {
        return None;
    }
    let owner = Owner { leader_epoch: value.try_get_i32().ok()?, token: value.try_get_u64().ok()? };
    let flags = value.try_get_u8().ok()?;
    let part = if flags & HAS_PART == 0 {
        None
    } else {
        let chain = ChainId { token: value.try_get_u64().ok()?, number: value.try_get_u64().ok()? };
        let position = value.try_get_u64().ok()?;
        Some(ChainPart { chain, position, has_snapshot: flags & HAS_SNAPSHOT != 0, bytes: value })
    };
    Some(Change { owner, has_queues: flags & HAS_QUEUES != 0, part })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_keep_their_format() {
        let key = PartitionId { topic: Uuid([1; 16]), index: 2 };
        let chain = ChainId { token: 3, number: 4 };
        let part = |has_snapshot| Some(ChainPart { chain, position: 5, has_snapshot, bytes: "state".into() });
        let change =
            |has_queues, part| Some(Change { owner: Owner { leader_epoch: 6, token: 7 }, has_queues, part });
        let changes = [None, change(true, None), change(false, part(false)), change(true, part(true))];
        let batches = changes.map(|change| encode_batch(&[Record { key, change }], 8).unwrap());
        golden::assert_bytes!("share_state", batches);
    }
}
