//! Checks that compaction keeps the latest record of each key unchanged, never resurrects an old value, and
//! lets consumers reach the log end.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::{Batch, BatchHeader, Batches};

use crate::compaction::LONG_RETENTION_MS;
use crate::model::{self, ModelLog};

/// Decodes the records of a batch, assuming that it starts at `base_offset`.
pub(crate) fn records(bytes: &Bytes, base_offset: i64) -> Vec<Record> {
    let header = BatchHeader { base_offset, ..BatchHeader::parse(bytes).expect("valid batch") };
    let records =
        Records::new(&Batch { header, bytes: bytes.clone() }, usize::MAX).expect("decompress batch");
    records.map(|record| record.expect("valid record")).collect()
}

/// Like [`super::bytes::check`], for a compacted log. Also returns the records that were read.
///
/// `consumer` is the high watermark if the reader is a consumer, for which leading empty batches may be
/// skipped.
pub(crate) fn check(log: &ModelLog, from: i64, bytes: Bytes, consumer: Option<i64>) -> (i64, Vec<Record>) {
    let id = log.spec.id;
    let (mut next, mut read) = (None, Vec::new());
    let mut follows_empty_batch = false;
    for Batch { header, bytes } in Batches::new(bytes).map_while(Result::ok) {
        let base = header.base_offset;
        assert_eq!(header.verify_crc(&bytes), Ok(()), "log {id}: batch at offset {base} is corrupt");
        if let Some(next) = next {
            // A consumer gets only the first of several consecutive empty batches.
            let may_skip = consumer.is_some() && follows_empty_batch && base > next;
            assert!(base == next || may_skip, "log {id}: offset {base} follows a batch that ends at {next}");
        } else {
            assert!(
                header.last_offset() >= from && (base <= from || consumer.is_some()),
                "log {id}: read from {from} starts with the batch at {base}"
            );
            let may_stall = header.is_empty_batch() && consumer.is_some_and(|end| header.next_offset() < end);
            assert!(
                !may_stall,
                "log {id}: a consumer read starts with the empty batch at {base} and could stall"
            );
        }
        follows_empty_batch = header.is_empty_batch();
        next = Some(header.next_offset());
        let batch_records = records(&bytes, base);
        if let Some(max_timestamp) = batch_records.iter().map(|record| record.timestamp).max() {
            let sent = log.batch_at(base).unwrap_or_else(|| panic!("log {id}: nothing was staged at {base}"));
            let producer = header.has_producer_id().then_some((header.producer_id, header.base_sequence));
            assert_eq!(
                (header.next_offset(), producer, header.max_timestamp),
                (sent.next, sent.producer, max_timestamp),
                "log {id}: header of the batch at {base} differs from the appended one"
            );
            let unknown = batch_records.iter().find(|record| !sent.records.contains(record));
            assert!(unknown.is_none(), "log {id}: record was never appended: {unknown:?}");
        }
        read.extend(batch_records);
    }
    let next = next.unwrap_or(from);
    let is_missing = |record: &&Record| {
        (from..next).contains(&record.offset)
            && read.binary_search_by_key(&record.offset, |read| read.offset).is_err()
    };
    let first = log.batches.partition_point(|batch| batch.next <= from);
    let sent = log.batches[first..]
        .iter()
        .take_while(|batch| batch.base < next)
        .flat_map(|batch| batch.records.iter());
    let mut last: Option<BTreeMap<&Bytes, &Record>> = None;
    for record in sent.filter(is_missing) {
        let is_deleted = record.offset < log.start_max || log.retention_passes > 0;
        if let Some(released) = &log.released {
            assert!(
                is_deleted || released.contains(&record.offset),
                "log {id}: a live record was removed: {record:?}"
            );
            continue;
        }
        let last =
            last.get_or_insert_with(|| latest_by_key(committed(log).flat_map(|batch| batch.records.iter())));
        let last = record.key.as_ref().and_then(|key| last.get(key));
        let is_removable =
            last.is_some_and(|last| last.offset > record.offset || is_expired_tombstone(log, record));
        assert!(is_removable || is_deleted, "log {id}: the latest record of a key was removed: {record:?}");
    }
    (next, read)
}

/// Checks that a full scan of an unchanging log yields the expected latest record for each key.
pub(crate) fn check_full_scan(log: &ModelLog, start: i64, read: &[Record]) {
    let is_retained = |record: &&Record| record.offset >= start;
    let found = latest_by_key(read.iter().filter(is_retained));
    for (key, last) in
        latest_by_key(log.batches.iter().flat_map(|batch| batch.records.iter()).filter(is_retained))
    {
        let found = found.get(key);
        let matches = found.map_or(last.value.is_none(), |found| *found == last);
        assert!(matches, "log {}: latest record of a key is {found:?}, expected {last:?}", log.spec.id);
    }
}

fn committed(log: &ModelLog) -> impl Iterator<Item = &model::Batch> {
    let end = if log.is_replicated() && log.retention_passes == 0 {
        log.replica.committed.max(log.start_max)
    } else {
        i64::MAX
    };
    log.batches.iter().take_while(move |batch| batch.base < end)
}

fn latest_by_key<'a>(records: impl Iterator<Item = &'a Record>) -> BTreeMap<&'a Bytes, &'a Record> {
    records.filter_map(|record| Some((record.key.as_ref()?, record))).collect()
}

/// Returns whether `record` is a tombstone that compaction is allowed to remove.
fn is_expired_tombstone(log: &ModelLog, record: &Record) -> bool {
    let has_short_retention =
        log.spec.config.compaction.is_some_and(|config| config.delete_retention_ms < LONG_RETENTION_MS);
    record.value.is_none()
        && has_short_retention
        && (!log.is_replicated() || record.offset < log.replica.cleaned)
}
