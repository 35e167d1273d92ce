//! Turns the fetch result of one partition into input batches.
//!
//! Records are decoded only as they are needed, so a highly compressed response is never expanded all at once.

use broker_client::error::CliError;
use broker_client::fetch::{self, FetchedBatch};
use bytes::Bytes;
use wire::kafka::fetch::PartitionData;
use wire::kafka::record::Record;

use crate::limits::INPUT_BYTES_MAX;

/// The committed records of a fetch result that have not been processed yet.
pub(crate) struct Backlog {
    batches: std::vec::IntoIter<FetchedBatch>,
    /// The remaining records of the current record batch.
    undecoded: Box<dyn Iterator<Item = Result<Record, CliError>>>,
    decoded: Vec<Record>,
    decoded_bytes: usize,
    fetch_offset: i64,
    /// The offset after the last record batch, which may be a transaction marker.
    pub(crate) end_offset: i64,
}

impl Backlog {
    pub(crate) fn new(data: PartitionData, fetch_offset: i64) -> Result<Self, CliError> {
        let batches = fetch::batches(data).collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            end_offset: batches.last().map_or(0, FetchedBatch::next_offset).max(fetch_offset),
            batches: batches.into_iter(),
            undecoded: Box::new(std::iter::empty()),
            decoded: Vec::new(),
            decoded_bytes: 0,
            fetch_offset,
        })
    }

    /// Returns up to `count` of the next records, and the position after them. The slice is empty only at the end.
    pub(crate) fn peek(&mut self, count: usize) -> Result<(&[Record], i64), CliError> {
        while self.decoded.len() < count && self.decoded_bytes < INPUT_BYTES_MAX {
            match self.undecoded.next().transpose()? {
                Some(record) if record.offset < self.fetch_offset => {}
                Some(record) => {
                    self.decoded_bytes += size_bytes(&record);
                    self.decoded.push(record);
                }
                None => match self.batches.find(|batch| !batch.is_aborted) {
                    Some(batch) => self.undecoded = Box::new(batch.records()?),
                    None => return Ok((&self.decoded, self.end_offset)),
                },
            }
        }
        let records = &self.decoded[..count.min(self.decoded.len())];
        Ok((records, records[records.len() - 1].offset + 1))
    }

    /// Removes the first `count` records that [`Self::peek`] has returned.
    pub(crate) fn advance(&mut self, count: usize) {
        self.decoded_bytes -= self.decoded.drain(..count).map(|record| size_bytes(&record)).sum::<usize>();
    }
}

fn size_bytes(record: &Record) -> usize {
    let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let header_bytes = record.headers.iter().map(|header| header.key.len() + len(&header.value));
    len(&record.key) + len(&record.value) + header_bytes.sum::<usize>()
}
