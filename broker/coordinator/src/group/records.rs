//! The records of `__consumer_offsets`, in memory and in Kafka's formats.
//!
//! [`Record::encode`] writes what Kafka 4.3.1 writes, except for an offset with its own retention time. For
//! those, Kafka falls back to a version without a topic ID and then applies the offset to a recreated topic
//! of the same name.
//!
//! [`Record::decode`] reads every version that Kafka has written. Kafka's own records for the members of
//! share groups and streams groups decode to `None` and are left in the log.
//!
//! [`next_batch`] encodes records into a record batch, and [`decode_batch`] decodes one.

use std::sync::Arc;

use bytes::Bytes;
#[cfg(test)]
use futures_util::FutureExt as _;
use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::consumer_group_records::GroupRecordKey;
use wire::kafka::consumer_offsets::{
    GroupMetadataKey, GroupMetadataValue, Key, MemberMetadata, OffsetCommitKey, OffsetCommitValue,
    decode_value, encode_value, encode_value_paced,
};
use wire::kafka::message::Pacer;
use wire::kafka::record::Records;
use wire::kafka::record_batch::{Batch, BatchError};
use wire::kafka::{DecodeError, Str};

use super::consumer::Entry;
use crate::limits;

/// The encoded size of a member's fixed fields, excluding strings, subscription and assignment.
const MEMBER_FIELDS_BYTES: usize = 32;

/// The value versions that Kafka 4.3.1 writes.
const GROUP_METADATA_VERSION: i16 = 3;
const OFFSET_COMMIT_VERSION: i16 = 4;
/// Kafka's only value version with an expire timestamp, for clients that send a retention time
/// (`OffsetCommit` v2 to v4).
const OFFSET_COMMIT_VERSION_WITH_EXPIRY: i16 = 1;

/// The key of a committed offset.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OffsetKey {
    /// The group ID.
    pub group: Str,
    /// The topic name.
    pub topic: Str,
    /// The partition index.
    pub partition: i32,
}

impl OffsetKey {
    fn string_bytes(&self) -> usize {
        self.group.len() + self.topic.len()
    }
}

/// A record of `__consumer_offsets`. A value of `None` is a tombstone.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    /// The metadata of a classic group. It is shared because it may have thousands of members.
    Group(Str, Option<Arc<GroupMetadataValue>>),
    /// A committed offset.
    Offset(OffsetKey, Option<OffsetCommitValue>),
    /// An entry of a consumer group.
    Consumer(Str, Entry),
}

/// Unreadable records that were skipped while loading a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SkippedRecords {
    /// The offset of the first skipped record.
    pub offset: i64,
    /// The number of skipped records.
    pub records: i64,
    /// Why the first record could not be read.
    pub cause: String,
}

impl Record {
    /// Returns the ID of the group that the record belongs to.
    pub fn group(&self) -> &Str {
        match self {
            Self::Group(group, _) | Self::Consumer(group, _) => group,
            Self::Offset(key, _) => &key.group,
        }
    }

    /// Returns the entry if this is a consumer group record.
    pub fn entry(&self) -> Option<&Entry> {
        if let Self::Consumer(_, entry) = self { Some(entry) } else { None }
    }

    /// Returns the record's size in units of one small record: one, plus one for every 128 bytes of
    /// client-supplied data, including member and client IDs.
    pub fn weight(&self) -> u64 {
        match self {
            Self::Group(_, value) => group_weight(value.as_deref()),
            Self::Offset(key, Some(value)) => offset_weight(key, value),
            Self::Offset(_, None) => weight_of(0),
            Self::Consumer(group, entry) => entry_weight(group, entry),
        }
    }

    /// Returns the record's approximate size in KiB, rounded up.
    pub fn kib(&self) -> u64 {
        kib_of(self.weight())
    }

    /// Returns the memory that the record takes while in flight, excluding member data, which is charged to
    /// the group.
    pub fn pending_bytes(&self) -> usize {
        let string_bytes = match self {
            Self::Group(id, _) | Self::Consumer(id, _) => id.len(),
            Self::Offset(key, value) => {
                key.string_bytes() + value.as_ref().map_or(0, |value| value.metadata.len())
            }
        };
        limits::PENDING_RECORD_BYTES + string_bytes
    }

    /// Returns the value and its approximate size if this is a group record too large to encode in one step.
    pub(super) fn as_large_group(&self) -> Option<(&GroupMetadataValue, usize)> {
        let Self::Group(_, Some(value)) = self else { return None };
        let bytes = value.members.iter().map(member_bytes).sum();
        (bytes > limits::ENCODE_BYTES_PER_STEP).then_some((value, bytes))
    }

    /// Encodes the record's key and value.
    pub fn encode(&self) -> (Bytes, Option<Bytes>) {
        match self {
            Self::Consumer(group, entry) => (entry.subject().encode(group), entry.encode()),
            Self::Group(group, value) => (
                Key::GroupMetadata(GroupMetadataKey { group: group.clone() }).encode(),
                value.as_ref().map(|value| encode_value(&**value, GROUP_METADATA_VERSION)),
            ),
            Self::Offset(key, value) => {
                let OffsetKey { group, topic, partition } = key.clone();
                (
                    Key::OffsetCommit(OffsetCommitKey { group, topic, partition }).encode(),
                    value.as_ref().map(encode_offset),
                )
            }
        }
    }

    /// Decodes a record, or returns `None` for an unsupported record type. The result does not borrow from
    /// the input buffers.
    pub fn decode(key: Bytes, value: Option<Bytes>) -> Result<Option<Self>, DecodeError> {
        Ok(match Key::decode(key.clone())? {
            Key::GroupMetadata(key) => {
                let value = value.map(decode_value::<GroupMetadataValue>).transpose()?;
                Some(Self::Group(key.group.detached(), value.map(detached_group).map(Arc::new)))
            }
            Key::OffsetCommit(key) => {
                let value = value.map(decode_offset).transpose()?;
                let key = OffsetKey {
                    group: key.group.detached(),
                    topic: key.topic.detached(),
                    partition: key.partition,
                };
                Some(Self::Offset(key, value))
            }
            Key::Other(_) => match GroupRecordKey::decode(key)? {
                Some((group, subject)) => Some(Self::Consumer(group, Entry::decode(subject, value)?)),
                None => None,
            },
        })
    }
}

fn encode_offset(value: &OffsetCommitValue) -> Bytes {
    if value.expire_timestamp != -1 && is_injected(InjectedBug::OffsetsKeyedByName) {
        return encode_value(value, OFFSET_COMMIT_VERSION_WITH_EXPIRY);
    }
    let tagged = OffsetCommitValue {
        expire_timestamp: -1,
        expire_timestamp_tagged: value.expire_timestamp,
        ..value.clone()
    };
    encode_value(&tagged, OFFSET_COMMIT_VERSION)
}

fn decode_offset(bytes: Bytes) -> Result<OffsetCommitValue, DecodeError> {
    let mut value: OffsetCommitValue = decode_value(bytes)?;
    value.metadata = value.metadata.detached();
    let tagged = std::mem::replace(&mut value.expire_timestamp_tagged, -1);
    if tagged != -1 {
        value.expire_timestamp = tagged;
    }
    Ok(value)
}

fn detached_group(mut value: GroupMetadataValue) -> GroupMetadataValue {
    value.protocol_type = value.protocol_type.detached();
    value.protocol = value.protocol.map(|text| text.detached());
    value.leader = value.leader.map(|text| text.detached());
    for member in &mut value.members {
        member.member_id = member.member_id.detached();
        member.group_instance_id = member.group_instance_id.as_ref().map(Str::detached);
        member.client_id = member.client_id.detached();
        member.client_host = member.client_host.detached();
        member.subscription = Bytes::copy_from_slice(&member.subscription);
        member.assignment = Bytes::copy_from_slice(&member.assignment);
    }
    value
}

/// Encodes a prefix of `records` as an uncompressed batch with base offset 0, and advances the slice past it.
///
/// `records` must not be empty. The batch takes as many records as fit in [`limits::BATCH_BYTES_MAX`], and at
/// least one. A large group record gets its own batch and is encoded incrementally.
pub async fn next_batch(
    records: &mut &[Record],
    wall_ms: i64,
    budget: &mut impl Pacer,
) -> Result<Bytes, BatchError> {
    let mut builder = BatchBuilder::new(Codec::None);
    let mut taken = 0;
    for record in *records {
        if let Some((value, bytes)) = record.as_large_group() {
            if taken == 0 {
                let key = Key::GroupMetadata(GroupMetadataKey { group: record.group().clone() }).encode();
                let value = encode_value_paced(value, GROUP_METADATA_VERSION, bytes, budget).await;
                let record = NewRecord { timestamp: wall_ms, key: Some(&key), ..NewRecord::default() };
                builder.push_paced(&record, value, budget).await;
                taken = 1;
            }
            break;
        }
        let (key, value) = record.encode();
        let size = key.len() + value.as_ref().map_or(0, Bytes::len);
        if taken > 0 && builder.size() + size > limits::BATCH_BYTES_MAX {
            break;
        }
        builder.push(&NewRecord {
            timestamp: wall_ms,
            key: Some(&key),
            value: value.as_deref(),
            headers: &[],
        });
        taken += 1;
    }
    *records = &records[taken..];
    builder.build()
}

/// Returns the [`Record::weight`] of a classic group record.
pub(super) fn group_weight(value: Option<&GroupMetadataValue>) -> u64 {
    weight_of(value.map_or(0, |value| value.members.iter().map(member_bytes).sum()))
}

/// Returns the [`Record::weight`] of a consumer group entry.
pub(super) fn entry_weight(group: &str, entry: &Entry) -> u64 {
    weight_of(group.len() + entry.log_bytes())
}

/// Returns the [`Record::weight`] of an offset record.
pub(super) fn offset_weight(key: &OffsetKey, value: &OffsetCommitValue) -> u64 {
    weight_of(key.string_bytes() + value.metadata.len())
}

/// The bytes of client-supplied data that add one unit of weight to a record.
const BYTES_PER_WEIGHT: u64 = 128;

fn weight_of(data_bytes: usize) -> u64 {
    1 + data_bytes as u64 / BYTES_PER_WEIGHT
}

fn kib_of(weight: u64) -> u64 {
    (weight * BYTES_PER_WEIGHT).div_ceil(1024)
}

/// Returns the approximate size of a member in its group's record.
fn member_bytes(member: &MemberMetadata) -> usize {
    let string_bytes = member.member_id.len() + member.client_id.len() + member.client_host.len();
    let instance_len = member.group_instance_id.as_ref().map_or(0, |id| id.len());
    MEMBER_FIELDS_BYTES + string_bytes + instance_len + member.subscription.len() + member.assignment.len()
}

/// A test double that counts yield points without yielding.
#[cfg(test)]
#[derive(Default)]
pub(super) struct YieldCounter {
    /// The number of yield points.
    pub(super) count: usize,
    /// The largest amount of work between two yield points, in bytes.
    pub(super) work_max: usize,
}

#[cfg(test)]
impl Pacer for YieldCounter {
    fn is_due(&mut self, work: usize) -> bool {
        self.work_max = self.work_max.max(work);
        true
    }

    async fn pause(&mut self) {
        self.count += 1;
    }
}

/// Encodes the next batch synchronously.
#[cfg(test)]
pub(crate) fn batch_now(records: &mut &[Record], wall_ms: i64) -> Result<Bytes, BatchError> {
    next_batch(records, wall_ms, &mut YieldCounter::default())
        .now_or_never()
        .expect("encoding only waits at yield points")
}

/// Encodes all records into batches, in order.
#[cfg(test)]
pub(crate) fn batches(mut records: &[Record], wall_ms: i64) -> Result<Vec<Bytes>, BatchError> {
    let mut done = Vec::new();
    while !records.is_empty() {
        done.push(batch_now(&mut records, wall_ms)?);
    }
    Ok(done)
}

/// Decodes the supported records of a batch in order, and reports any that are unreadable. Control batches
/// yield no records.
pub fn decode_batch(batch: &Batch) -> (Vec<Record>, Option<SkippedRecords>) {
    let (mut records, mut skipped) = (Vec::new(), None);
    if batch.header.attributes.is_control() {
        return (records, skipped);
    }
    let mut skip = |offset: i64, count: i64, cause: String| {
        let count = count.max(1);
        skipped.get_or_insert(SkippedRecords { offset, records: 0, cause }).records += count;
    };
    let (mut next, end) = (batch.header.base_offset, batch.header.next_offset());
    match Records::new(batch, limits::BATCH_OUTPUT_BYTES_MAX) {
        Err(error) => skip(next, end - next, error.to_string()),
        Ok(iter) => {
            for record in iter {
                // After a truncated record, the rest of the batch cannot be parsed.
                let record = match record {
                    Ok(record) => record,
                    Err(error) => {
                        skip(next, end - next, error.to_string());
                        break;
                    }
                };
                match record.key.map(|key| Record::decode(key, record.value)) {
                    Some(Ok(decoded)) => records.extend(decoded),
                    Some(Err(error)) => skip(record.offset, 1, error.to_string()),
                    None => skip(record.offset, 1, "record has no key".to_owned()),
                }
                next = record.offset.saturating_add(1);
            }
        }
    }
    (records, skipped)
}

#[cfg(test)]
mod tests {
    use wire::kafka::Uuid;
    use wire::kafka::record_batch::single_batch;

    use super::*;

    fn key() -> OffsetKey {
        OffsetKey { group: "g".into(), topic: "t".into(), partition: 0 }
    }

    fn samples() -> Vec<Record> {
        let key = |partition| OffsetKey { group: "g".into(), topic: "t".into(), partition };
        let value = OffsetCommitValue {
            offset: 7,
            leader_epoch: 2,
            metadata: "note".into(),
            commit_timestamp: 99,
            topic_id: Uuid([3; 16]),
            ..OffsetCommitValue::default()
        };
        let member = MemberMetadata {
            member_id: "m".into(),
            group_instance_id: Some("i".into()),
            client_id: "c".into(),
            client_host: "/127.0.0.1".into(),
            rebalance_timeout: 60_000,
            session_timeout: 10_000,
            subscription: Bytes::from_static(b"sub"),
            assignment: Bytes::from_static(b"assign"),
        };
        let group = GroupMetadataValue {
            protocol_type: "consumer".into(),
            generation: 5,
            protocol: Some("range".into()),
            leader: Some("m".into()),
            current_state_timestamp: 1234,
            members: vec![member],
        };
        vec![
            Record::Offset(key(0), Some(value)),
            Record::Offset(key(1), None),
            Record::Group("g".into(), Some(Arc::new(group))),
            Record::Group("h".into(), None),
        ]
    }

    #[test]
    fn records_round_trip_through_batches() {
        let encoded = batches(&samples(), 50).unwrap();
        assert_eq!(encoded.len(), 1);
        assert_eq!(decode_batch(&single_batch(&encoded[0]).unwrap()), (samples(), None));
        assert!(batches(&[], 50).unwrap().is_empty());
    }

    #[test]
    fn largest_group_is_encoded_incrementally() {
        let Record::Group(id, Some(group)) = samples().remove(2) else { panic!() };
        let mut group = Arc::unwrap_or_clone(group);
        let mut member = group.members[0].clone();
        member.assignment = Bytes::from(vec![7; 700]);
        group.members = vec![member; limits::MEMBERS_PER_GROUP_MAX];
        // Include one field that is large enough to be spliced in instead of copied.
        group.members[1].subscription = Bytes::from(vec![8; 1 << 20]);
        let records = [Record::Offset(key(), None), Record::Group(id, Some(Arc::new(group)))];
        let (mut remaining, mut counter) = (&records[..], YieldCounter::default());
        let mut decoded = Vec::new();
        while !remaining.is_empty() {
            let batch = next_batch(&mut remaining, 50, &mut counter).now_or_never().unwrap().unwrap();
            decoded.extend(decode_batch(&single_batch(&batch).unwrap()).0);
        }
        assert!(decoded == records);
        assert!(counter.count > limits::MEMBERS_PER_GROUP_MAX, "{} yield points", counter.count);
        assert!(counter.work_max <= 64 << 10, "{} bytes without yielding", counter.work_max);
    }

    #[test]
    fn member_identifiers_count_toward_weight() {
        let Record::Group(id, Some(group)) = samples().remove(2) else { panic!() };
        let long = |text: &str| Str::from(text.repeat(30_000));
        let member = MemberMetadata {
            member_id: long("m"),
            group_instance_id: Some(long("i")),
            client_id: long("c"),
            client_host: long("h"),
            ..group.members[0].clone()
        };
        let group = GroupMetadataValue { members: vec![member; 10], ..Arc::unwrap_or_clone(group) };
        let record = Record::Group(id, Some(Arc::new(group)));
        let kib = record.encode().1.unwrap().len() as u64 / 1024;
        assert!(kib > 1_000 && record.kib().abs_diff(kib) < 10, "{} for {kib} KiB", record.kib());
    }

    #[test]
    fn many_records_span_multiple_batches() {
        let records: Vec<_> = (0..30_000)
            .map(|partition| {
                let key = OffsetKey { group: "group".into(), topic: "a-topic".into(), partition };
                Record::Offset(key, Some(OffsetCommitValue { offset: 1, ..OffsetCommitValue::default() }))
            })
            .collect();
        let encoded = batches(&records, 50).unwrap();
        assert!(encoded.len() > 1);
        assert!(encoded.iter().all(|batch| batch.len() <= limits::BATCH_BYTES_MAX + 200));
        let decoded: Vec<_> =
            encoded.iter().flat_map(|batch| decode_batch(&single_batch(batch).unwrap()).0).collect();
        assert_eq!(decoded, records);
    }

    #[test]
    fn decode_batch_skips_only_malformed_records() {
        let mut builder = BatchBuilder::new(Codec::None);
        let (key, value) = samples()[0].encode();
        let pairs = [
            (None, Some(&b"garbage"[..])),
            (Some(&key[..]), value.as_deref()),
            (Some(&b"\0\x02\0\x09g"[..]), None),
            (Some(&b""[..]), None),
            (Some(&key[..]), None),
        ];
        for (key, value) in pairs {
            builder.push(&NewRecord { timestamp: 5, key, value, headers: &[] });
        }
        let (records, skipped) = decode_batch(&single_batch(&builder.build().unwrap()).unwrap());
        let Record::Offset(offset_key, _) = &samples()[0] else { panic!() };
        assert_eq!(records, [samples()[0].clone(), Record::Offset(offset_key.clone(), None)]);
        let skipped = skipped.unwrap();
        assert_eq!((skipped.offset, skipped.records), (0, 3));
        assert_eq!(skipped.cause, "record has no key");
    }

    #[test]
    fn offset_with_expire_timestamp_keeps_topic_id() {
        let key = OffsetKey { group: "g".into(), topic: "t".into(), partition: 0 };
        let value = OffsetCommitValue {
            offset: 7,
            leader_epoch: 3,
            expire_timestamp: 500,
            topic_id: Uuid([3; 16]),
            ..OffsetCommitValue::default()
        };
        let record = Record::Offset(key, Some(value));
        let (key, value) = record.encode();
        assert_eq!(Record::decode(key, value).unwrap(), Some(record));
    }

    #[test]
    fn unknown_record_type_is_ignored_and_malformed_record_fails() {
        assert_eq!(Record::decode(Bytes::from_static(&[0, 11, 0, 1, b'g']), None).unwrap(), None);
        assert!(Record::decode(Bytes::from_static(&[0, 2, 0, 9, b'g']), None).is_err());
        assert!(
            Record::decode(Bytes::from_static(&[0, 2, 0, 1, b'g']), Some(Bytes::from_static(&[0, 9])))
                .is_err()
        );
    }

    /// The expected bytes were captured from the `__consumer_offsets` topic of Kafka 4.3.1.
    #[test]
    fn encoding_matches_kafka() {
        let topic_id = *b"\xf1\xde\xe1\x1bC{C\xe8\xb8\xedo\x10\x91\x88\xdf^";
        let committed = OffsetCommitValue {
            offset: 5,
            leader_epoch: -1,
            commit_timestamp: 0x01a1_fe7e_1b1a,
            topic_id: Uuid(topic_id),
            ..OffsetCommitValue::default()
        };
        let empty = GroupMetadataValue {
            protocol_type: "consumer".into(),
            generation: 2,
            current_state_timestamp: 0x01a1_fe7e_1b36,
            ..GroupMetadataValue::default()
        };
        let group = Str::from("h1795271039");
        let key = OffsetKey { group: group.clone(), topic: "probe-t".into(), partition: 0 };
        let offset_key = &b"\x00\x01\x00\x0bh1795271039\x00\x07probe-t\x00\x00\x00\x00"[..];
        let captured: [(Record, &[u8], &[u8]); 2] = [
            (
                Record::Offset(key, Some(committed)),
                offset_key,
                b"\x00\x04\x00\x00\x00\x00\x00\x00\x00\x05\xff\xff\xff\xff\x01\x00\x00\x01\xa1\xfe~\x1b\x1a\x01\x00\x10\
                  \xf1\xde\xe1\x1bC{C\xe8\xb8\xedo\x10\x91\x88\xdf^",
            ),
            (
                Record::Group(group, Some(Arc::new(empty))),
                b"\x00\x02\x00\x0bh1795271039",
                b"\x00\x03\x00\x08consumer\x00\x00\x00\x02\xff\xff\xff\xff\x00\x00\x01\xa1\xfe~\x1b6\
                  \x00\x00\x00\x00",
            ),
        ];
        for (record, key, value) in captured {
            let (ours, our_value) = record.encode();
            assert_eq!((&ours[..], our_value.as_deref()), (key, Some(value)), "{record:?}");
        }
        let expiring = b"\x00\x01\x00\x00\x00\x00\x00\x00\x00\x06\x00\x00\x00\x00\x01\xa1\xfe~\x1b*\
                         \x00\x00\x01\xa1\xfe\x8d]j";
        let (kafka_value, key) = (Bytes::from_static(expiring), Bytes::from_static(offset_key));
        let Some(Record::Offset(_, Some(read))) = Record::decode(key, Some(kafka_value)).unwrap() else {
            panic!()
        };
        assert_eq!((read.offset, read.expire_timestamp), (6, 0x01a1_fe8d_5d6a));
    }
}
