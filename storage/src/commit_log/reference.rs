//! Reference entries, which stand for appends whose bytes are already durable in their segment file.
//!
//! A reference has the fields of the append that it replaces, and this payload:
//!
//! ```text
//! 0 number of leading bytes that are in the segment u32
//! 4 the batch header, if the append starts a batch | the bytes that are not in the segment
//! ```
//!
//! It asserts that the log's segment files durably hold *everything* up to the end of those leading bytes.
//! Together with the batch header, that lets recovery replay it without reading a segment.

use bytes::{Buf as _, Bytes};
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};

use super::format::{CommitHeader, Entry, EntryKind, HEADER_BYTES, decode_entries};
use crate::limits::{BLOCK, SECTOR};
use crate::log_state::tail::LogPosition;
use crate::types::LogId;

/// A decoded reference entry.
pub(crate) struct Reference {
    /// The append that the reference replaces.
    pub(crate) append: Entry,
    /// The batch header. It is empty unless the append starts a batch.
    pub(crate) batch_header: Bytes,
    /// The log's segment files durably hold everything before this position.
    pub(crate) synced_to: LogPosition,
    /// The bytes of the append from `synced_to` onwards.
    pub(crate) rest: Bytes,
}

impl Reference {
    /// Decodes the payload of a reference entry. Returns `None` if it is invalid.
    pub(crate) fn decode(entry: &Entry, mut payload: Bytes) -> Option<Self> {
        let omitted = payload.try_get_u32_le().ok()?;
        let header_bytes = Some(batch_header_bytes(entry)).filter(|bytes| *bytes <= payload.len())?;
        let batch_header = payload.split_to(header_bytes);
        let length = omitted.checked_add(payload.len() as u32)?;
        (entry.fragment_start.checked_add(length)? <= entry.batch_bytes).then(|| Self {
            append: Entry { kind: EntryKind::Append, length, ..*entry },
            batch_header,
            synced_to: LogPosition {
                segment: entry.segment,
                position: entry.position.0 + u64::from(omitted),
            },
            rest: payload,
        })
    }
}

/// Re-encodes a sealed commit with references in place of the appends that are in their segment files, as
/// reported by `synced_to`. Returns `None` if there are none.
///
/// The result is padded to whole blocks and is no larger than `commit`. It has the same place in the chain and
/// the same LSNs, and advertises `durable`.
pub(super) fn abridge(
    commit: &Bytes,
    durable: u64,
    synced_to: impl Fn(LogId) -> Option<LogPosition>,
) -> Option<Vec<u8>> {
    let (header, crc) = CommitHeader::decode(commit)?;
    let entries = decode_entries(commit.slice(HEADER_BYTES..header.length as usize), header.entries)?;
    let omitted = |entry: &Entry, payload: &Bytes| omitted_bytes(entry, payload, synced_to(entry.log)?);
    entries.iter().find_map(|(entry, payload)| omitted(entry, payload))?;
    let mut out = Vec::with_capacity(BLOCK as usize);
    out.resize(HEADER_BYTES, 0);
    for (entry, payload) in &entries {
        if let Some(omitted) = omitted(entry, payload) {
            let count = (omitted as u32).to_le_bytes();
            let parts = [&count[..], &payload[..batch_header_bytes(entry)], &payload[omitted..]];
            let length = parts.iter().map(|part| part.len() as u32).sum();
            out.extend_from_slice(&Entry { kind: EntryKind::Reference, length, ..*entry }.encode(0));
            for part in parts {
                out.extend_from_slice(part);
            }
        } else {
            out.extend_from_slice(&entry.encode(0));
            out.extend_from_slice(payload);
        }
    }
    let (length, body_crc) = (out.len() as u32, wire::checksum::crc32c(&out[HEADER_BYTES..]));
    let header = CommitHeader { length, body_crc, durable, ..header };
    out[..HEADER_BYTES].copy_from_slice(&header.encode_abridged(crc));
    out.resize(out.len().next_multiple_of(BLOCK as usize), 0);
    assert!(out.len() <= commit.len());
    Some(out)
}

/// Returns how many leading bytes of an entry's payload a reference omits, or `None` if the entry stays as it
/// is.
fn omitted_bytes(entry: &Entry, payload: &Bytes, synced_to: LogPosition) -> Option<usize> {
    if entry.kind != EntryKind::Append || entry.segment != synced_to.segment {
        return None;
    }
    let omitted = synced_to.position.saturating_sub(entry.position.0).min(payload.len() as u64) as usize;
    // Replay needs the record of a transaction marker, and not only its header.
    let is_marker = || {
        entry.fragment_start == 0
            && BatchHeader::peek(payload).is_ok_and(|batch| batch.attributes.is_control())
    };
    (omitted >= SECTOR && !is_marker()).then_some(omitted)
}

fn batch_header_bytes(entry: &Entry) -> usize {
    if entry.fragment_start == 0 { HEADER_LEN } else { 0 }
}
