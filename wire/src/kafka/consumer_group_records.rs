//! What the records of `__consumer_offsets` hold of groups of the newer protocol (KIP-848).
//!
//! A key is its kind, the group's id, and for some kinds a member's id or an expression. All values have version 0, and are read and
//! written as those of [`consumer_offsets`](super::consumer_offsets).

use bytes::Bytes;

use super::message::{Field, Form};
use super::reader::{DecodeError, Reader};
use super::types::{Str, Uuid};
use super::writer::Writer;

messages! {
    flexible 0+;

    /// The epoch of a group.
    struct GroupValue {
        epoch: i32 [0+],
        /// Of the topics that members subscribe to.
        metadata_hash: i64 [0+ tag 0],
    }

    /// What a member has said of itself.
    struct MemberValue {
        instance_id: Option<Str> [0+],
        rack_id: Option<Str> [0+],
        client_id: Str [0+],
        client_host: Str [0+],
        subscribed_topic_names: Vec<Str> [0+],
        subscribed_topic_regex: Option<Str> [0+],
        rebalance_timeout_ms: i32 [0+] = -1,
        server_assignor: Option<Str> [0+],
        speaks: Speaks [0+ tag 0],
    }

    /// Of a member that speaks the classic protocol.
    struct ClassicMember {
        session_timeout_ms: i32 [0+],
        protocols: Vec<ClassicProtocol> [0+],
    }

    /// As in `JoinGroup`.
    struct ClassicProtocol {
        name: Str [0+],
        metadata: Bytes [0+],
    }

    /// The epoch for which the targets were made.
    struct TargetEpochValue {
        epoch: i32 [0+],
        timestamp: i64 [0+ tag 0],
    }

    /// What a member is to have.
    struct TargetValue {
        topics: Vec<TopicPartitions> [0+],
    }

    /// What a member has.
    struct CurrentValue {
        epoch: i32 [0+],
        previous_epoch: i32 [0+],
        /// 0 stable, 1 has to give up partitions, 2 waits for some.
        state: i8 [0+],
        assigned: Vec<TopicPartitions> [0+],
        revoking: Vec<TopicPartitions> [0+],
    }

    /// Partitions of one topic.
    struct TopicPartitions {
        topic_id: Uuid [0+],
        partitions: Vec<i32> [0+],
        /// At which the member got each (KIP-1251); not in a target.
        epochs: Option<Vec<i32>> [0+ tag 0],
    }

    /// The topics that an expression matches.
    struct ExpressionValue {
        topics: Vec<Str> [0+],
        /// Of the metadata.
        version: i64 [0+],
        timestamp: i64 [0+],
    }
}

/// The protocol of a member: a structure that may be null. In a tagged field Kafka marks null by 0, not by -1, and takes a field that is
/// left out for an empty structure.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Speaks {
    /// Left out, as by Kafka before there were classic members in such groups.
    #[default]
    Unsaid,
    /// Null.
    Consumer,
    /// Not null.
    Classic(ClassicMember),
}

impl Field for Speaks {
    fn least_len(_: Form) -> usize {
        1
    }

    fn read(r: &mut Reader, form: Form) -> Result<Self, DecodeError> {
        if r.i8()? > 0 { Field::read(r, form).map(Self::Classic) } else { Ok(Self::Consumer) }
    }

    fn write(&self, w: &mut Writer, form: Form) {
        let Self::Classic(member) = self else { return w.put_i8(0) };
        w.put_i8(1);
        member.write(w, form);
    }
}

#[cfg(feature = "sample")]
impl super::sample::Sample for Speaks {
    fn sample(dice: &mut super::sample::Dice, form: Form) -> Self {
        Option::sample(dice, form).map_or(Self::Consumer, Self::Classic)
    }
}

/// What of its group a record is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// A [`GroupValue`].
    Group,
    /// The [`MemberValue`] of this member.
    Member(Str),
    /// A [`TargetEpochValue`].
    TargetEpoch,
    /// The [`TargetValue`] of this member.
    Target(Str),
    /// The [`CurrentValue`] of this member.
    Current(Str),
    /// The [`ExpressionValue`] of this expression.
    Expression(Str),
}

const KEY_FORM: Form = Form { version: 0, flexible: false };

impl Subject {
    /// Group and subject of a key; `None` if it is of another kind.
    pub fn decode(key: Bytes) -> Result<Option<(Str, Self)>, DecodeError> {
        let mut r = Reader::new(key);
        let kind = r.i16()?;
        let mut text = || Str::read(&mut r, KEY_FORM).map(|text| text.detached());
        Ok(Some(match kind {
            3 => (text()?, Self::Group),
            5 => (text()?, Self::Member(text()?)),
            6 => (text()?, Self::TargetEpoch),
            7 => (text()?, Self::Target(text()?)),
            8 => (text()?, Self::Current(text()?)),
            16 => (text()?, Self::Expression(text()?)),
            _ => return Ok(None),
        }))
    }

    /// Its key in this group.
    pub fn encode(&self, group: &Str) -> Bytes {
        let (mut w, (kind, name)) = (Writer::new(), self.parts());
        w.put_i16(kind);
        for text in [group].into_iter().chain(name) {
            text.write(&mut w, KEY_FORM);
        }
        w.finish().into_contiguous()
    }

    /// The kind of its key, and what stands behind the group there.
    pub fn parts(&self) -> (i16, Option<&Str>) {
        match self {
            Self::Group => (3, None),
            Self::Member(id) => (5, Some(id)),
            Self::TargetEpoch => (6, None),
            Self::Target(id) => (7, Some(id)),
            Self::Current(id) => (8, Some(id)),
            Self::Expression(text) => (16, Some(text)),
        }
    }
}
