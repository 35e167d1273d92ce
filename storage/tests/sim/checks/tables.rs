//! Compaction leaves the last record of each key as it was sent, brings no old value back, and lets a reader come to the end.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::{Batch, BatchHeader, Batches};

use crate::model::{self, ModelLog};
use crate::tables::LONG_MS;

/// The records of a batch that is at this offset.
pub(crate) fn records(bytes: &Bytes, base_offset: i64) -> Vec<Record> {
    let header = BatchHeader { base_offset, ..BatchHeader::parse(bytes).expect("a batch") };
    let records = Records::new(&Batch { header, bytes: bytes.clone() }, usize::MAX).expect("it is unpacked");
    records.map(|record| record.expect("a record")).collect()
}

/// As [`super::bytes::check`]; also answers the records that were read. A `consumer` may be spared holes.
pub(crate) fn check(log: &ModelLog, from: i64, bytes: Bytes, consumer: Option<i64>) -> (i64, Vec<Record>) {
    let id = log.spec.id;
    let (mut next, mut read) = (None, Vec::new());
    for Batch { header, bytes } in Batches::new(bytes).map_while(Result::ok) {
        let base = header.base_offset;
        assert_eq!(header.verify_crc(&bytes), Ok(()), "log {id}: the batch at {base} is damaged");
        if let Some(next) = next {
            assert_eq!(base, next, "log {id}: a gap or a step back");
        } else {
            assert!(
                header.last_offset() >= from && (base <= from || consumer.is_some()),
                "log {id}: {base} for {from}"
            );
            let stands = header.is_hole() && consumer.is_some_and(|end| header.next_offset() < end);
            assert!(!stands, "log {id}: a consumer gets the hole at {base} first, and may get nothing else");
        }
        next = Some(header.next_offset());
        let own = records(&bytes, base);
        if let Some(newest) = own.iter().map(|record| record.timestamp).max() {
            let sent = log.batch_at(base).unwrap_or_else(|| panic!("log {id}: nothing was staged at {base}"));
            let producer = header.has_producer_id().then_some((header.producer_id, header.base_sequence));
            assert_eq!(
                (header.next_offset(), producer, header.max_timestamp),
                (sent.next, sent.producer, newest),
                "log {id}: at {base}"
            );
            let other = own.iter().find(|record| !sent.records.contains(record));
            assert!(other.is_none(), "log {id}: this was not sent: {other:?}");
        }
        read.extend(own);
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
        let last = last.get_or_insert_with(|| table(committed(log).flat_map(|batch| batch.records.iter())));
        let last = record.key.as_ref().and_then(|key| last.get(key));
        let may_go = last.is_some_and(|last| last.offset > record.offset || may_be_forgotten(log, record));
        let is_deleted = record.offset < log.start_max || log.retaining > 0;
        assert!(may_go || is_deleted, "log {id}: the last record of its key is gone: {record:?}");
    }
    (next, read)
}

/// Of all that was read from the log's start to its end while nothing changed it.
pub(crate) fn check_whole(log: &ModelLog, start: i64, read: &[Record]) {
    let kept = |record: &&Record| record.offset >= start;
    let found = table(read.iter().filter(kept));
    for (key, last) in table(log.batches.iter().flat_map(|batch| batch.records.iter()).filter(kept)) {
        let found = found.get(key);
        let is_right = found.map_or(last.value.is_none(), |found| *found == last);
        assert!(is_right, "log {}: {found:?} is the last of its key, and not {last:?}", log.spec.id);
    }
}

fn committed(log: &ModelLog) -> impl Iterator<Item = &model::Batch> {
    let end = if log.is_replicated() && log.retaining == 0 {
        log.replica.committed.max(log.start_max)
    } else {
        i64::MAX
    };
    log.batches.iter().take_while(move |batch| batch.base < end)
}

fn table<'a>(records: impl Iterator<Item = &'a Record>) -> BTreeMap<&'a Bytes, &'a Record> {
    records.filter_map(|record| Some((record.key.as_ref()?, record))).collect()
}

fn may_be_forgotten(log: &ModelLog, record: &Record) -> bool {
    let is_soon = log.spec.config.compaction.is_some_and(|config| config.delete_retention_ms < LONG_MS);
    record.value.is_none() && is_soon && (!log.is_replicated() || record.offset < log.replica.cleaned)
}
