//! The keys by which a record can be found. This module does no I/O.

use siphasher::sip::SipHasher13;
use wire::amqp::properties::Properties;
use wire::kafka::hidden::{Mark, origin_offset};
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::record_view::RecordView;
use wire::kafka::reserved_headers::{KEYS, MESSAGE_ID};

use crate::limits::HEADER_KEYS_PER_RECORD_MAX;

/// The header in which a record keeps the encoded properties of an AMQP, MQTT or STOMP message.
pub const AMQP_PROPERTIES_HEADER: &str = wire::kafka::reserved_headers::AMQP_PROPERTIES;

/// Something by which records can be found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key<'a> {
    /// The key of a record, or one of the space-separated words of its `x-keys` header.
    Record(&'a [u8]),
    /// The value of a record's `x-msg-id` header, or its AMQP property `message_id`.
    MessageId(&'a [u8]),
    /// The message ID of a delayed record or half message, which its copy, its duplicates and commands may share.
    Original(&'a [u8]),
    /// The offset of a hidden record. It finds the commands about that record and its delivered copy.
    OutcomeOf(i64),
}

impl<'a> Key<'a> {
    /// Calls `visit` with each key of a record of the batch with `header`.
    #[inline]
    pub(super) fn for_each(header: &BatchHeader, record: &RecordView<'a>, mut visit: impl FnMut(Self)) {
        let (mut words, mut message_id, mut amqp_id) = (None, None, None);
        for (name, value) in record.headers() {
            if name == KEYS.as_bytes() {
                words = value;
            } else if name == MESSAGE_ID.as_bytes() {
                message_id = value;
            } else if name == AMQP_PROPERTIES_HEADER.as_bytes() && amqp_id.is_none() {
                amqp_id = value.and_then(|encoded| Properties::parse(encoded).ok()?.message_id);
            }
        }
        if let Some(key) = record.key {
            visit(Self::Record(key));
        }
        if let Some(words) = words {
            let words = words.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
            words.take(HEADER_KEYS_PER_RECORD_MAX).for_each(|word| visit(Self::Record(word)));
        }
        if let Some(id) = amqp_id.filter(|id| !id.is_empty() && amqp_id != message_id) {
            visit(Self::MessageId(id));
        }
        let mark = Mark::of(header, record);
        if let Some(id) = message_id.filter(|id| !id.is_empty()) {
            visit(Self::MessageId(id));
            if matches!(mark, Some(Mark::Delayed { .. } | Mark::Half { .. })) {
                visit(Self::Original(id));
            }
        }
        if let Some(Mark::Command { target, .. } | Mark::Parking { target }) = mark {
            visit(Self::OutcomeOf(target));
        } else if let Some(origin) = origin_offset(header, record) {
            visit(Self::OutcomeOf(origin));
        }
    }

    /// Returns whether a record of the batch with `header` has this key.
    pub fn matches(self, header: &BatchHeader, record: &RecordView<'_>) -> bool {
        let mut is_match = false;
        Key::for_each(header, record, |key| is_match |= key == self);
        is_match
    }

    /// Returns the hash that the index stores. It is part of the format of the files.
    #[inline]
    pub(super) fn hash(self) -> u32 {
        let hash = |kind, bytes: &[u8]| SipHasher13::new_with_keys(kind, 0).hash(bytes) as u32;
        match self {
            Self::Record(key) => hash(0, key),
            Self::MessageId(id) => hash(1, id),
            Self::Original(id) => hash(2, id),
            Self::OutcomeOf(offset) => hash(3, &offset.to_le_bytes()),
        }
    }
}

#[cfg(test)]
mod tests {
    use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
    use wire::kafka::compression::Codec;
    use wire::kafka::hidden::Decision;
    use wire::kafka::record_batch::HEADER_LEN;

    use super::*;

    fn keys<'a>(header: &BatchHeader, bytes: &'a [u8]) -> Vec<Key<'a>> {
        let mut keys = Vec::new();
        Key::for_each(header, &RecordView::parse(header, bytes).unwrap(), |key| keys.push(key));
        keys
    }

    /// The integration tests rely on these collisions.
    #[test]
    fn hashes_are_stable() {
        assert_eq!([b"c7278", &b"c28897"[..]].map(|key| Key::Record(key).hash()), [0xc483_ee6e; 2]);
        assert_eq!([b"c43597", b"c81627"].map(|id| Key::Original(id).hash()), [0x1958_c95c; 2]);
    }

    #[test]
    fn record_has_its_key_its_words_its_id_and_the_offset_that_it_refers_to() {
        let mut builder = BatchBuilder::new(Codec::None);
        let headers: [(&str, Option<&[u8]>); 3] =
            [("x-keys", Some(b" a  b")), ("x-msg-id", Some(b"m")), ("x-origin-offset", Some(b"7"))];
        builder.push(&NewRecord { key: Some(b"k 1"), headers: &headers, ..NewRecord::default() });
        let bytes = builder.build().unwrap();
        let (plain, record) = (BatchHeader::parse(&bytes).unwrap(), &bytes[HEADER_LEN..]);
        let own = [Key::Record(b"k 1"), Key::Record(b"a"), Key::Record(b"b"), Key::MessageId(b"m")];
        assert_eq!(keys(&plain, record), own, "a client's x-origin-offset does not count");

        let copies = BatchHeader { attributes: plain.attributes.with_delivered_copies(), ..plain };
        assert_eq!(keys(&copies, record)[own.len()..], [Key::OutcomeOf(7)]);

        let hidden = BatchHeader { attributes: plain.attributes.with_hidden_records(), ..plain };
        let cases = [
            (Mark::Command { decision: Decision::Cancel, target: 3 }, &[Key::OutcomeOf(3)][..]),
            (Mark::Delayed { due_ms: 1 }, &[Key::Original(b"m")]),
            (Mark::Half { appended_ms: 1 }, &[Key::Original(b"m")]),
            (Mark::Duplicate { original: 0 }, &[]),
        ];
        for (mark, added) in cases {
            let mut marked = Vec::new();
            mark.write(&mut marked, &RecordView::parse(&plain, record).unwrap());
            assert_eq!(keys(&hidden, &marked), [&own[..], added].concat());
        }
    }
}
