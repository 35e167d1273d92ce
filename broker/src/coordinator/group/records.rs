//! The records of `__consumer_offsets` as the coordinator keeps them, in Kafka's own formats.
//!
//! [`Record::encode`] writes what Kafka 4.3.1 writes, but for a position with a retention of its own: there Kafka falls back to a
//! version that does not say of which topic it is, and believes it of the next topic with that name. [`Record::decode`] reads every
//! version Kafka ever wrote. A record of another kind (share and streams groups) is not ours: it decodes to `None` and is left where
//! it is.
//! [`next_batch`] packs records into record batches for the log, [`decode_batch`] unpacks one.

use std::sync::Arc;

use bytes::Bytes;
#[cfg(test)]
use futures_util::FutureExt as _;
use reactor::planted::{Planted, planted};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::consumer_group_records::Subject;
use wire::kafka::consumer_offsets::{
    GroupMetadataKey, GroupMetadataValue, Key, MemberMetadata, OffsetCommitKey, OffsetCommitValue,
    decode_value, encode_value, encode_value_paced,
};
use wire::kafka::message::Pace;
use wire::kafka::record::Records;
use wire::kafka::record_batch::{Batch, BatchError};
use wire::kafka::{DecodeError, Str};

use super::consumer::Entry;
use crate::coordinator::limits;

/// What a member takes in a record without its texts and what it says.
const MEMBER_FIELDS_BYTES: usize = 32;

/// Versions of the values that Kafka 4.3.1 writes.
const GROUP_METADATA_VERSION: i16 = 3;
const OFFSET_COMMIT_VERSION: i16 = 4;
/// The only version of Kafka's that has an expiry of its own, for clients that still send a retention (`OffsetCommit` v2 to v4).
const OFFSET_COMMIT_VERSION_WITH_EXPIRY: i16 = 1;

/// Names one partition's position of one group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OffsetKey {
    /// The group.
    pub group: Str,
    /// The topic's name.
    pub topic: Str,
    /// The partition's index.
    pub partition: i32,
}

impl OffsetKey {
    fn text_bytes(&self) -> usize {
        self.group.len() + self.topic.len()
    }
}

/// A record of a group or of a position. No value deletes what the key names.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    /// A generation of a group. It may have thousands of members, so it is shared.
    Group(Str, Option<Arc<GroupMetadataValue>>),
    /// A position.
    Offset(OffsetKey, Option<OffsetCommitValue>),
    /// A part of a consumer group.
    Consumer(Str, Entry),
}

/// Records of a log that cannot be read: the first of them, how many, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PassedOver {
    /// The first one's offset.
    pub offset: i64,
    /// How many.
    pub records: i64,
    /// What is wrong with the first.
    pub cause: String,
}

impl Record {
    /// The group it is about.
    pub fn group(&self) -> &Str {
        match self {
            Self::Group(group, _) | Self::Consumer(group, _) => group,
            Self::Offset(key, _) => &key.group,
        }
    }

    /// What it says of a consumer group.
    pub fn entry(&self) -> Option<&Entry> {
        if let Self::Consumer(_, entry) = self { Some(entry) } else { None }
    }

    /// How many short records it stands for in the log: one more for each 128 bytes that somebody has said in it, what members
    /// are called included.
    pub fn weight(&self) -> u64 {
        match self {
            Self::Group(_, value) => group_weight(value.as_deref()),
            Self::Offset(key, Some(value)) => position_weight(key, value),
            Self::Offset(_, None) => weight_of(0),
            Self::Consumer(group, entry) => entry_weight(group, entry),
        }
    }

    /// KiB that somebody has said in it, rounded up.
    pub fn kib(&self) -> u64 {
        kib_of(self.weight())
    }

    /// Bytes that it takes on its way to the log, without what members of a group have said.
    pub fn pending_bytes(&self) -> usize {
        let texts = match self {
            Self::Group(id, _) | Self::Consumer(id, _) => id.len(),
            Self::Offset(key, value) => {
                key.text_bytes() + value.as_ref().map_or(0, |value| value.metadata.len())
            }
        };
        limits::PENDING_RECORD_BYTES + texts
    }

    /// A group that takes long to write, and about how many bytes that are.
    pub(super) fn long_group(&self) -> Option<(&GroupMetadataValue, usize)> {
        let Self::Group(_, Some(value)) = self else { return None };
        let bytes = value.members.iter().map(member_bytes).sum();
        (bytes > limits::RECORD_SHORT_BYTES).then_some((value, bytes))
    }

    /// The record's key and value.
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
                    value.as_ref().map(encode_position),
                )
            }
        }
    }

    /// Reads a record; `None` when it is of a kind that is not ours. What is returned holds no part of the
    /// buffer it came from.
    pub fn decode(key: Bytes, value: Option<Bytes>) -> Result<Option<Self>, DecodeError> {
        Ok(match Key::decode(key.clone())? {
            Key::GroupMetadata(key) => {
                let value = value.map(decode_value::<GroupMetadataValue>).transpose()?;
                Some(Self::Group(key.group.detached(), value.map(detached_group).map(Arc::new)))
            }
            Key::OffsetCommit(key) => {
                let value = value.map(decode_position).transpose()?;
                let key = OffsetKey {
                    group: key.group.detached(),
                    topic: key.topic.detached(),
                    partition: key.partition,
                };
                Some(Self::Offset(key, value))
            }
            Key::Other(_) => match Subject::decode(key)? {
                Some((group, subject)) => Some(Self::Consumer(group, Entry::decode(subject, value)?)),
                None => None,
            },
        })
    }
}

fn encode_position(value: &OffsetCommitValue) -> Bytes {
    if value.expire_timestamp != -1 && planted(Planted::PositionsByName) {
        return encode_value(value, OFFSET_COMMIT_VERSION_WITH_EXPIRY);
    }
    let tagged = OffsetCommitValue {
        expire_timestamp: -1,
        expire_timestamp_tagged: value.expire_timestamp,
        ..value.clone()
    };
    encode_value(&tagged, OFFSET_COMMIT_VERSION)
}

fn decode_position(bytes: Bytes) -> Result<OffsetCommitValue, DecodeError> {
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

/// Takes as many records as [`limits::BATCH_BYTES_MAX`] allows from the beginning, at least one, and gives them as a batch, without
/// compression and with base offset 0. There must be some. That of a large group is
/// written with pauses, and is alone in its batch.
pub async fn next_batch(
    records: &mut &[Record],
    wall_ms: i64,
    pace: &mut impl Pace,
) -> Result<Bytes, BatchError> {
    let mut builder = BatchBuilder::new(Codec::None);
    let mut taken = 0;
    for record in *records {
        if let Some((value, bytes)) = record.long_group() {
            if taken == 0 {
                let key = Key::GroupMetadata(GroupMetadataKey { group: record.group().clone() }).encode();
                let value = encode_value_paced(value, GROUP_METADATA_VERSION, bytes, pace).await;
                let record = NewRecord { timestamp: wall_ms, key: Some(&key), ..NewRecord::default() };
                builder.push_paced(&record, value, pace).await;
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

/// [`Record::weight`] of a group's record.
pub(super) fn group_weight(value: Option<&GroupMetadataValue>) -> u64 {
    weight_of(value.map_or(0, |value| value.members.iter().map(member_bytes).sum()))
}

/// [`Record::weight`] of a part of a consumer group.
pub(super) fn entry_weight(group: &str, entry: &Entry) -> u64 {
    weight_of(group.len() + entry.log_bytes())
}

/// [`Record::weight`] of a position's record.
pub(super) fn position_weight(key: &OffsetKey, value: &OffsetCommitValue) -> u64 {
    weight_of(key.text_bytes() + value.metadata.len())
}

/// What is said in a record that weighs twice as much as a short one.
const WEIGHT_BYTES: u64 = 128;

fn weight_of(said_bytes: usize) -> u64 {
    1 + said_bytes as u64 / WEIGHT_BYTES
}

fn kib_of(weight: u64) -> u64 {
    (weight * WEIGHT_BYTES).div_ceil(1024)
}

/// About what a member takes in the record of its group.
fn member_bytes(member: &MemberMetadata) -> usize {
    let texts = member.member_id.len() + member.client_id.len() + member.client_host.len();
    let instance_len = member.group_instance_id.as_ref().map_or(0, |id| id.len());
    MEMBER_FIELDS_BYTES + texts + instance_len + member.subscription.len() + member.assignment.len()
}

/// Counts the pauses that somebody may make, and makes none.
#[cfg(test)]
#[derive(Default)]
pub(super) struct Pauses {
    /// How many.
    pub(super) count: usize,
    /// The most work between two of them, in bytes.
    pub(super) work_max: usize,
}

#[cfg(test)]
impl Pace for Pauses {
    fn is_due(&mut self, work: usize) -> bool {
        self.work_max = self.work_max.max(work);
        true
    }

    async fn pause(&mut self) {
        self.count += 1;
    }
}

/// The next batch, made in one go.
#[cfg(test)]
pub(crate) fn batch_now(records: &mut &[Record], wall_ms: i64) -> Result<Bytes, BatchError> {
    next_batch(records, wall_ms, &mut Pauses::default()).now_or_never().expect("it only pauses")
}

/// All records in batches, in order.
#[cfg(test)]
pub(crate) fn batches(mut records: &[Record], wall_ms: i64) -> Result<Vec<Bytes>, BatchError> {
    let mut done = Vec::new();
    while !records.is_empty() {
        done.push(batch_now(&mut records, wall_ms)?);
    }
    Ok(done)
}

/// The records of a batch that are ours, in order, and those that cannot be read, if there are any. Control
/// batches have none.
pub fn decode_batch(batch: &Batch) -> (Vec<Record>, Option<PassedOver>) {
    let (mut records, mut passed_over) = (Vec::new(), None);
    if batch.header.attributes.is_control() {
        return (records, passed_over);
    }
    let mut note = |offset: i64, count: i64, cause: String| {
        let count = count.max(1);
        passed_over.get_or_insert(PassedOver { offset, records: 0, cause }).records += count;
    };
    let (mut next, end) = (batch.header.base_offset, batch.header.next_offset());
    match Records::new(batch, limits::BATCH_OUTPUT_BYTES_MAX) {
        Err(error) => note(next, end - next, error.to_string()),
        Ok(all) => {
            for record in all {
                // Behind a record that is cut nothing can be found.
                let record = match record {
                    Ok(record) => record,
                    Err(error) => {
                        note(next, end - next, error.to_string());
                        break;
                    }
                };
                match record.key.map(|key| Record::decode(key, record.value)) {
                    Some(Ok(read)) => records.extend(read),
                    Some(Err(error)) => note(record.offset, 1, error.to_string()),
                    None => note(record.offset, 1, "it has no key".to_owned()),
                }
                next = record.offset.saturating_add(1);
            }
        }
    }
    (records, passed_over)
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
    fn what_is_packed_into_batches_is_unpacked_again() {
        let packed = batches(&samples(), 50).unwrap();
        assert_eq!(packed.len(), 1);
        assert_eq!(decode_batch(&single_batch(&packed[0]).unwrap()), (samples(), None));
        assert!(batches(&[], 50).unwrap().is_empty());
    }

    #[test]
    fn a_group_of_the_most_members_is_written_in_small_steps() {
        let Record::Group(id, Some(group)) = samples().remove(2) else { panic!() };
        let mut group = Arc::unwrap_or_clone(group);
        let mut member = group.members[0].clone();
        member.assignment = Bytes::from(vec![7; 700]);
        group.members = vec![member; limits::MEMBERS_PER_GROUP_MAX];
        // One that is woven into what is written.
        group.members[1].subscription = Bytes::from(vec![8; 1 << 20]);
        let records = [Record::Offset(key(), None), Record::Group(id, Some(Arc::new(group)))];
        let (mut left, mut pauses) = (&records[..], Pauses::default());
        let mut unpacked = Vec::new();
        while !left.is_empty() {
            let batch = next_batch(&mut left, 50, &mut pauses).now_or_never().unwrap().unwrap();
            unpacked.extend(decode_batch(&single_batch(&batch).unwrap()).0);
        }
        assert!(unpacked == records);
        assert!(pauses.count > limits::MEMBERS_PER_GROUP_MAX, "{} pauses", pauses.count);
        assert!(pauses.work_max <= 64 << 10, "{} bytes in one go", pauses.work_max);
    }

    #[test]
    fn what_members_are_called_weighs_as_much_as_what_they_say() {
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
    fn many_records_are_spread_over_several_batches() {
        let records: Vec<_> = (0..30_000)
            .map(|partition| {
                let key = OffsetKey { group: "group".into(), topic: "a-topic".into(), partition };
                Record::Offset(key, Some(OffsetCommitValue { offset: 1, ..OffsetCommitValue::default() }))
            })
            .collect();
        let packed = batches(&records, 50).unwrap();
        assert!(packed.len() > 1);
        assert!(packed.iter().all(|batch| batch.len() <= limits::BATCH_BYTES_MAX + 200));
        let unpacked: Vec<_> =
            packed.iter().flat_map(|batch| decode_batch(&single_batch(batch).unwrap()).0).collect();
        assert_eq!(unpacked, records);
    }

    #[test]
    fn records_that_no_coordinator_wrote_are_passed_over_and_those_around_them_read() {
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
        let (records, passed_over) = decode_batch(&single_batch(&builder.build().unwrap()).unwrap());
        let Record::Offset(about, _) = &samples()[0] else { panic!() };
        assert_eq!(records, [samples()[0].clone(), Record::Offset(about.clone(), None)]);
        let passed_over = passed_over.unwrap();
        assert_eq!((passed_over.offset, passed_over.records), (0, 3));
        assert_eq!(passed_over.cause, "it has no key");
    }

    #[test]
    fn an_offset_with_an_expiry_of_its_own_keeps_it_and_says_of_which_topic_it_is() {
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
    fn a_record_of_another_kind_is_passed_over_and_a_broken_one_is_an_error() {
        assert_eq!(Record::decode(Bytes::from_static(&[0, 11, 0, 1, b'g']), None).unwrap(), None);
        assert!(Record::decode(Bytes::from_static(&[0, 2, 0, 9, b'g']), None).is_err());
        assert!(
            Record::decode(Bytes::from_static(&[0, 2, 0, 1, b'g']), Some(Bytes::from_static(&[0, 9])))
                .is_err()
        );
    }

    /// Captured from a `__consumer_offsets` of Kafka 4.3.1.
    #[test]
    fn records_are_written_as_kafka_writes_them() {
        let topic_id = *b"\xf1\xde\xe1\x1bC{C\xe8\xb8\xedo\x10\x91\x88\xdf^";
        let position = OffsetCommitValue {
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
                Record::Offset(key, Some(position)),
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
        let (of_kafka, key) = (Bytes::from_static(expiring), Bytes::from_static(offset_key));
        let Some(Record::Offset(_, Some(read))) = Record::decode(key, Some(of_kafka)).unwrap() else {
            panic!()
        };
        assert_eq!((read.offset, read.expire_timestamp), (6, 0x01a1_fe8d_5d6a));
    }
}
