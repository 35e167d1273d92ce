//! Converts the records of `__mqtt_sessions` and `__mqtt_retained`.
//!
//! The records of sessions refer to each other by offset, and replicas are converted independently. Each record
//! therefore keeps its offset, and its new bytes depend only on its *group*: the records that hold one archive
//! together. A group is the fragments of a write, or the parts of a large item. Most have one record.

mod records;

use broker_metadata::topic_name::{MQTT_RETAINED_TOPIC, MQTT_SESSIONS_TOPIC};
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN, set_crc};
use wire::kafka::record_view::{RecordHead, RecordViews, write_record};

/// The key version of a fragment from before cluster version 16, which has no offsets from which to load.
const EARLY_FRAGMENT: u16 = 2;
const OLD_FRAGMENT: u16 = 3;
const OLD_ITEM: u16 = 4;
const NEW_ITEM: u16 = 6;
const NEW_FRAGMENT: u16 = 7;
/// The position in a fragment's key of its position in the write. The size of the write follows.
const FRAGMENT_POSITION_AT: usize = 18;

/// The size of all parts of an item but the last.
const ITEM_PART_BYTES: usize = 32 << 10;
/// The most parts that are kept in memory. A page with the most entries and subscription identifiers has six, plus the
/// names of its shared subscriptions, so a longer item is a message, which needs no conversion.
const ITEM_PARTS_MAX: usize = 4096;

const RETAINED_WITHOUT_USERS: u8 = 0;
const RETAINED_WITH_USERS: u8 = 2;

/// The kind of an MQTT log.
#[derive(Clone, Copy)]
pub(crate) enum LogFormat {
    Sessions,
    Retained,
}

/// An uncompressed batch whose records have no headers.
pub(crate) struct Batch {
    pub(crate) header: BatchHeader,
    records: Vec<Record>,
}

struct Record {
    head: RecordHead,
    key: Vec<u8>,
    value: Vec<u8>,
}

/// Converts the batches of one log in order.
pub(crate) struct Converter {
    format: LogFormat,
    session_partitions: i32,
    /// The batches from the start of the oldest unfinished group.
    pending: Vec<Batch>,
    /// The indexes in `pending` of the fragments of an unfinished write.
    fragments: Vec<usize>,
    /// The number of batches at the end of `pending` that may be parts of an unfinished item.
    parts: usize,
}

impl LogFormat {
    /// Returns the kind of the log with a name such as `orders-0`, if it is an MQTT log.
    pub(crate) fn of(log: &str) -> Option<Self> {
        match log.rsplit_once('-')?.0 {
            MQTT_SESSIONS_TOPIC => Some(Self::Sessions),
            MQTT_RETAINED_TOPIC => Some(Self::Retained),
            _ => None,
        }
    }
}

impl Batch {
    pub(crate) fn decode(header: BatchHeader, bytes: &[u8]) -> Option<Self> {
        let mut records = Vec::new();
        for record in RecordViews::new(&header, bytes) {
            let record = record.ok()?;
            records.push(Record {
                head: record.head,
                key: record.key?.to_vec(),
                value: record.value?.to_vec(),
            });
        }
        Some(Self { header, records })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; HEADER_LEN];
        for Record { head, key, value } in &self.records {
            write_record(&mut bytes, *head, Some(key), Some(value), std::iter::empty());
        }
        let header = BatchHeader { size: bytes.len(), ..self.header };
        bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        set_crc(&mut bytes);
        bytes
    }
}

impl Converter {
    pub(crate) fn new(format: LogFormat, session_partitions: i32) -> Self {
        Self { format, session_partitions, pending: Vec::new(), fragments: Vec::new(), parts: 0 }
    }

    /// Takes the next batch, and returns the converted batches that it completes, if any.
    pub(crate) fn push(&mut self, mut batch: Batch) -> Result<Vec<Batch>, &'static str> {
        if matches!(self.format, LogFormat::Retained) {
            for record in batch.records.iter_mut().filter(|record| record.key == [RETAINED_WITHOUT_USERS]) {
                record.key = vec![RETAINED_WITH_USERS];
                record.value =
                    records::convert_retained(&record.value).ok_or("a retained message is malformed")?;
            }
            return Ok(vec![batch]);
        }
        if let Some(BatchHeader { partition_leader_epoch, .. }) = self.pending.last().map(|last| last.header)
            && partition_leader_epoch != batch.header.partition_leader_epoch
        {
            // A failover has cut off the groups. The broker skips them.
            self.fragments.clear();
            self.parts = 0;
        }
        let mut has_fragment = false;
        for record in &mut batch.records {
            has_fragment |=
                convert_key(&mut record.key).ok_or("a key has an unknown version")? == NEW_FRAGMENT;
        }
        match (has_fragment, batch.records.len()) {
            (true, 1) => self.push_fragment(batch)?,
            (true, _) => return Err("a fragment shares its batch"),
            (false, _) => self.push_items(batch),
        }
        let unfinished =
            self.fragments.first().copied().unwrap_or(usize::MAX).min(self.pending.len() - self.parts);
        self.fragments.iter_mut().for_each(|index| *index -= unfinished);
        Ok(self.pending.drain(..unfinished).collect())
    }

    /// Returns the batches of the groups that the log does not finish.
    pub(crate) fn into_unfinished(self) -> Vec<Batch> {
        self.pending
    }

    fn push_fragment(&mut self, batch: Batch) -> Result<(), &'static str> {
        let key = &batch.records[0].key;
        let number =
            |at: usize| u32::from_be_bytes([key[at], key[at + 1], key[at + 2], key[at + 3]]) as usize;
        let (position, write_bytes) = (number(FRAGMENT_POSITION_AT), number(FRAGMENT_POSITION_AT + 4));
        let end = position + batch.records[0].value.len();
        self.parts = 0;
        self.pending.push(batch);
        if position == 0 {
            self.fragments.clear();
        }
        let values = self.fragments.iter().map(|index| &self.pending[*index].records[0].value);
        if position != values.map(Vec::len).sum::<usize>() {
            // The earlier fragments were trimmed, so the broker skips this one.
            self.fragments.clear();
            return Ok(());
        }
        self.fragments.push(self.pending.len() - 1);
        if end != write_bytes {
            return Ok(());
        }
        let fragments = std::mem::take(&mut self.fragments);
        let old: Vec<&[u8]> =
            fragments.iter().map(|index| &self.pending[*index].records[0].value[..]).collect();
        let new = records::convert_write(&old.concat(), self.session_partitions)?;
        for (number, index) in fragments.iter().enumerate() {
            let [start, end] = [number, number + 1].map(|number| number * new.len() / fragments.len());
            let record = &mut self.pending[*index].records[0];
            record.key.truncate(FRAGMENT_POSITION_AT);
            record.key.extend([start as u32, new.len() as u32].map(u32::to_be_bytes).as_flattened());
            record.value = new[start..end].to_vec();
        }
        Ok(())
    }

    /// Converts the pages among the items of a batch.
    ///
    /// No record says what kind of item it holds, or where that begins. An archive ends with its root, however, and may
    /// have any bytes before it. So a page is recognized by its last record, and its new archive, which is never longer,
    /// overwrites the end of the old one.
    fn push_items(&mut self, mut batch: Batch) {
        let follows =
            self.pending.last().is_some_and(|last| last.header.next_offset() == batch.header.base_offset);
        let parts = if follows && batch.records.len() == 1 { self.parts } else { 0 };
        let first_part = self.pending.len() - parts;
        let mut is_part = matches!(&batch.records[..], [only] if only.value.len() == ITEM_PART_BYTES);
        for record in &mut batch.records {
            let earlier = self.pending[first_part..].iter_mut().map(|part| &mut part.records[0].value);
            let mut values: Vec<&mut Vec<u8>> = earlier.chain([&mut record.value]).collect();
            let bytes = values.iter().rev().flat_map(|value| value.iter().rev());
            let mut root: Vec<u8> = bytes.take(records::PAGE_ROOT_BYTES).copied().collect();
            root.reverse();
            if !records::is_page_root(&root) {
                continue;
            }
            let old: Vec<&[u8]> = values.iter().map(|value| &value[..]).collect();
            let Some(new) = records::convert_page(&old.concat()) else { continue };
            let mut rest = &new[..];
            for value in values.iter_mut().rev() {
                let (before, own) = rest.split_at(rest.len().saturating_sub(value.len()));
                let start = value.len() - own.len();
                value[start..].copy_from_slice(own);
                rest = before;
            }
            assert!(rest.is_empty(), "a converted page is not longer than its original");
            is_part = false;
        }
        self.pending.push(batch);
        self.parts = if is_part { ITEM_PARTS_MAX.min(parts + 1) } else { 0 };
    }
}

/// Converts the key of a record of sessions, and returns its new version.
fn convert_key(key: &mut Vec<u8>) -> Option<u16> {
    let version = match (u16::from_be_bytes(*key.first_chunk()?), key.len()) {
        (EARLY_FRAGMENT, 18) => {
            // Both numbers had 8 bytes.
            *key = [&[0; FRAGMENT_POSITION_AT][..], &key[6..10], &key[14..]].concat();
            NEW_FRAGMENT
        }
        (OLD_FRAGMENT, 26) => NEW_FRAGMENT,
        (OLD_ITEM, _) => NEW_ITEM,
        _ => return None,
    };
    key[..2].copy_from_slice(&version.to_be_bytes());
    Some(version)
}
