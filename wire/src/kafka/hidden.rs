//! The stored form of hidden records, which have an offset but which no fetch returns.
//!
//! Two spare bits of a batch's attributes make it a *flagged* batch. The broker clears them in the batches of
//! clients, and again before it sends a batch to a consumer.
//!
//! * A batch [with hidden records](super::record_batch::Attributes::has_hidden_records) is a batch in
//!   which the broker has set the attributes byte of each record: to 0 if it is visible, and otherwise to the kind
//!   of its [`Mark`]. A hidden record ends with the header `__hidden`, which holds the mark's number as a big-endian
//!   `i64`. A [relocated](write_relocated) delayed record has a kind of its own, and its first offset before that
//!   number.
//! * A batch [of copies](super::record_batch::Attributes::has_delivered_copies) is written by the broker. Each of
//!   its records is the visible copy of a hidden one, whose [`first_offset`] is in the header `x-origin-offset`.

use super::record_batch::BatchHeader;
use super::record_view::{RecordHead, RecordView, write_record};
use super::reserved_headers::ORIGIN_OFFSET;

/// The last header of a hidden record.
pub const MARK_HEADER: &str = "__hidden";
/// The attributes of a delayed record that the broker has appended again.
const RELOCATED: u8 = 9;

/// The effect of a command on an earlier hidden record of its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// The delayed record is not delivered.
    Cancel,
    /// The half message is delivered.
    Commit,
    /// The half message is not delivered.
    Rollback,
    /// The half message gets no more check-backs. Unless it is committed, it is rolled back instead of being parked.
    Abandon,
}

/// The reason why a record is hidden. Times are in milliseconds since the Unix epoch, by the leader's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// The record is delivered later.
    Delayed {
        /// The time after which the record is delivered.
        due_ms: i64,
    },
    /// The record is a half message, and is delivered if it is committed.
    Half {
        /// The time at which the record was appended.
        appended_ms: i64,
    },
    /// The record is a command.
    Command {
        /// The effect of the command.
        decision: Decision,
        /// The offset of the record that it decides about.
        target: i64,
    },
    /// The record repeats the message ID of an earlier one. Its value was not stored.
    Duplicate {
        /// The offset of the earlier record. When the mark is written, a negative number gives it relative to the
        /// duplicate, for a record of the same batch, whose offset is not known yet.
        original: i64,
    },
    /// The broker has begun to move an undecided half message to another topic. The record's value is the
    /// producer ID and epoch of the batch with the copy, as a big-endian `i64` and `i16`.
    Parking {
        /// The offset of the half message.
        target: i64,
    },
    /// The other topic has committed the copy that a [`Self::Parking`] record announced.
    Parked {
        /// The offset of the half message.
        target: i64,
    },
}

/// Returns whether a record of the batch with `header` is hidden.
#[inline]
#[must_use]
pub fn is_hidden(header: &BatchHeader, record: &RecordView<'_>) -> bool {
    header.attributes.has_hidden_records() && record.head.attributes != 0
}

/// Returns the offset of the hidden original, if a record of the batch with `header` is a copy by the broker.
#[must_use]
pub fn origin_offset(header: &BatchHeader, record: &RecordView<'_>) -> Option<i64> {
    let value = header.attributes.has_delivered_copies().then(|| record.header(ORIGIN_OFFSET))??;
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Returns the offset that the producer of a record received. It differs from the record's own offset only if the
/// record is [relocated](write_relocated).
#[must_use]
pub fn first_offset(header: &BatchHeader, record: &RecordView<'_>) -> i64 {
    let is_relocated = is_hidden(header, record) && record.head.attributes == RELOCATED;
    let mark = record.encoded.last_chunk::<16>().filter(|_| is_relocated);
    mark.and_then(|mark| mark.first_chunk()).map_or(record.offset, |offset| i64::from_be_bytes(*offset))
}

impl Mark {
    /// Returns the mark of a record of the batch with `header`, or `None` if the record is visible.
    #[must_use]
    pub fn of(header: &BatchHeader, record: &RecordView<'_>) -> Option<Self> {
        let number = is_hidden(header, record).then(|| record.encoded.last_chunk())??;
        let number = i64::from_be_bytes(*number);
        let command = |decision| Self::Command { decision, target: number };
        Some(match record.head.attributes {
            1 | RELOCATED => Self::Delayed { due_ms: number },
            2 => Self::Half { appended_ms: number },
            3 => command(Decision::Cancel),
            4 => command(Decision::Commit),
            5 => command(Decision::Rollback),
            6 => Self::Duplicate { original: if number < 0 { record.offset + number } else { number } },
            7 => Self::Parking { target: number },
            8 => Self::Parked { target: number },
            10 => command(Decision::Abandon),
            _ => return None,
        })
    }

    /// Appends `record` to `out` with this mark.
    pub fn write(self, out: &mut Vec<u8>, record: &RecordView<'_>) {
        let (attributes, number) = match self {
            Self::Delayed { due_ms } => (1, due_ms),
            Self::Half { appended_ms } => (2, appended_ms),
            Self::Command { decision: Decision::Cancel, target } => (3, target),
            Self::Command { decision: Decision::Commit, target } => (4, target),
            Self::Command { decision: Decision::Rollback, target } => (5, target),
            Self::Command { decision: Decision::Abandon, target } => (10, target),
            Self::Duplicate { original } => (6, original),
            Self::Parking { target } => (7, target),
            Self::Parked { target } => (8, target),
        };
        let number = number.to_be_bytes();
        let mark = (MARK_HEADER.as_bytes(), Some(&number[..]));
        // The closure shortens the lifetime of the items to that of `mark`.
        #[allow(clippy::map_identity)]
        let headers = record.headers().map(|(key, value)| (key, value)).chain([mark]);
        let value = record.value.filter(|_| !matches!(self, Self::Duplicate { .. }));
        write_record(out, RecordHead { attributes, ..record.head }, record.key, value, headers);
    }
}

/// Appends the hidden delayed `record` to `out` again, so that retention can delete its previous location. It keeps its
/// timestamp if the new batch has `CreateTime` and a base timestamp of 0.
pub fn write_relocated(
    out: &mut Vec<u8>,
    offset_delta: i32,
    record: &RecordView<'_>,
    first_offset: i64,
    due_ms: i64,
) {
    let mark = [first_offset.to_be_bytes(), due_ms.to_be_bytes()];
    let unmarked = record.headers().take(record.headers().count().saturating_sub(1));
    // The closure shortens the lifetime of the items to that of `mark`.
    #[allow(clippy::map_identity)]
    let headers = unmarked
        .map(|(key, value)| (key, value))
        .chain([(MARK_HEADER.as_bytes(), Some(mark.as_flattened()))]);
    let head = RecordHead { attributes: RELOCATED, timestamp_delta: record.timestamp, offset_delta };
    write_record(out, head, record.key, record.value, headers);
}

/// Appends `record` to `out` as a visible record of a batch with hidden ones, whatever attributes its producer set.
pub fn write_visible(out: &mut Vec<u8>, record: &RecordView<'_>) {
    if record.head.attributes == 0 {
        out.extend_from_slice(record.encoded);
    } else {
        let head = RecordHead { attributes: 0, ..record.head };
        write_record(out, head, record.key, record.value, record.headers());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::batch_builder::{BatchBuilder, NewRecord};
    use crate::kafka::compression::Codec;
    use crate::kafka::record_batch::HEADER_LEN;

    #[test]
    fn relocated_record_keeps_its_first_offset_due_time_and_timestamp() {
        let mut builder = BatchBuilder::new(Codec::None);
        builder.push(&NewRecord { timestamp: 77, value: Some(b"v"), ..NewRecord::default() });
        let bytes = builder.build().unwrap();
        let plain = BatchHeader::parse(&bytes).unwrap();
        let mut header =
            BatchHeader { attributes: plain.attributes.with_hidden_records(), base_offset: 3, ..plain };
        let (mark, mut stored) = (Mark::Delayed { due_ms: 500 }, Vec::new());
        mark.write(&mut stored, &RecordView::parse(&plain, &bytes[HEADER_LEN..]).unwrap());
        for base_offset in [10, 20, 30] {
            let (record, mut relocated) = (RecordView::parse(&header, &stored).unwrap(), Vec::new());
            assert_eq!((Mark::of(&header, &record), first_offset(&header, &record)), (Some(mark), 3));
            assert_eq!((record.timestamp, record.value, record.headers().count()), (77, Some(&b"v"[..]), 1));
            write_relocated(&mut relocated, 0, &record, 3, 500);
            (header, stored) = (BatchHeader { base_offset, base_timestamp: 0, ..header }, relocated);
        }
    }

    #[test]
    fn marks_keep_their_format_and_are_read_only_from_a_flagged_batch() {
        let mut builder = BatchBuilder::new(Codec::None);
        builder.push(&NewRecord { value: Some(b"v"), ..NewRecord::default() });
        let bytes = builder.build().unwrap();
        let plain = BatchHeader::parse(&bytes).unwrap();
        let flagged = BatchHeader { attributes: plain.attributes.with_hidden_records(), ..plain };
        let record = RecordView::parse(&plain, &bytes[HEADER_LEN..]).unwrap();
        let commands = [Decision::Cancel, Decision::Commit, Decision::Rollback, Decision::Abandon]
            .map(|decision| Mark::Command { decision, target: 9 });
        let others = [
            Mark::Delayed { due_ms: i64::MAX },
            Mark::Half { appended_ms: 1 },
            Mark::Duplicate { original: 0 },
            Mark::Parking { target: 9 },
            Mark::Parked { target: 9 },
        ];
        let mut stored = vec![Vec::new()];
        write_relocated(&mut stored[0], 0, &record, 3, 500);
        for mark in commands.into_iter().chain(others) {
            let (mut marked, mut visible) = (Vec::new(), Vec::new());
            mark.write(&mut marked, &record);
            stored.push(marked.clone());
            let marked = RecordView::parse(&flagged, &marked).unwrap();
            assert_eq!((Mark::of(&flagged, &marked), Mark::of(&plain, &marked)), (Some(mark), None));
            write_visible(&mut visible, &marked);
            assert_eq!(Mark::of(&flagged, &RecordView::parse(&flagged, &visible).unwrap()), None);
        }
        golden::assert_bytes!("hidden_records", stored);
    }
}
