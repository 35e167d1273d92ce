//! The body of a consume response.

use broker_client::{fetch, json_record};
use hyper::StatusCode;
use wire::kafka::fetch::PartitionData;
use wire::kafka::record::Record;

use crate::error::HttpError;
use crate::limits::{PAGE_BYTES, RECORD_BYTES_MAX};
use crate::memory::Reservation;
use crate::query::Format;
use crate::remainder::OpenBatch;
use crate::response::{self, Response};

/// The size of the JSON form of an empty header.
const HEADER_OVERHEAD_BYTES: usize = 24;

/// The records that a response returns.
pub(crate) struct Page {
    format: Format,
    pub(crate) records_max: usize,
    pub(crate) record_count: usize,
    /// The batch in the middle of which the page became full.
    pub(crate) unread: Option<OpenBatch>,
    body: Vec<u8>,
    reservation: Reservation,
}

impl Page {
    pub(crate) fn new(format: Format, records_max: usize) -> Self {
        let records_max = if format == Format::Raw { 1 } else { records_max };
        let reservation = Reservation::default();
        Self { format, records_max, record_count: 0, unread: None, body: Vec::new(), reservation }
    }

    /// Adds the fetched records from `position` on until the page is full. Even after an error, `position` has moved
    /// past exactly the records that were added or are invisible.
    pub(crate) fn fill(
        &mut self,
        topic: &str,
        data: PartitionData,
        position: &mut i64,
    ) -> Result<(), HttpError> {
        let mut batches = fetch::batches(data);
        while !self.is_full()
            && let Some(batch) = batches.next().transpose()?
        {
            let next_offset = batch.next_offset();
            if batch.is_aborted {
                *position = next_offset.max(*position);
            } else {
                let records = batch.records()?;
                self.add_batch(topic, OpenBatch { records, next_offset, expires_at: None }, position)?;
            }
        }
        Ok(())
    }

    /// Like [`Self::fill`], for one batch.
    pub(crate) fn add_batch(
        &mut self,
        topic: &str,
        mut batch: OpenBatch,
        position: &mut i64,
    ) -> Result<(), HttpError> {
        while !self.is_full() || batch.records.unread.unread_bytes() == 0 {
            let Some(record) = batch.records.next().transpose()? else {
                *position = batch.next_offset.max(*position);
                return Ok(());
            };
            if record.offset >= *position {
                self.push(topic, batch.records.partition, &record)?;
                *position = record.offset.saturating_add(1);
            }
        }
        self.unread = Some(batch);
        Ok(())
    }

    pub(crate) fn into_response(self) -> Response {
        let content_type = match self.format {
            Format::Raw => "application/octet-stream",
            Format::Lines => response::TEXT,
            Format::Json => "application/x-ndjson",
        };
        let status = if self.record_count == 0 { StatusCode::NO_CONTENT } else { StatusCode::OK };
        response::new(status, content_type, self.body)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.record_count >= self.records_max || self.body.len() >= PAGE_BYTES
    }

    fn push(&mut self, topic: &str, partition: i32, record: &Record) -> Result<(), HttpError> {
        if size_bytes(record) > RECORD_BYTES_MAX {
            return Err(HttpError::bad_gateway(format!(
                "offset {} of partition {partition} exceeds {RECORD_BYTES_MAX} bytes; read it with a Kafka client, \
                 and move the cursor past it",
                record.offset
            )));
        }
        let start = self.body.len();
        if self.format == Format::Json {
            json_record::write_line(&mut self.body, topic, partition, record, &[]);
        } else {
            self.body.extend_from_slice(record.value.as_deref().unwrap_or_default());
        }
        if self.format == Format::Lines {
            self.body.push(b'\n');
        }
        if let Err(error) = self.reservation.resize(self.body.len()) {
            self.body.truncate(start);
            self.body.shrink_to_fit();
            return Err(error);
        }
        self.record_count += 1;
        Ok(())
    }
}

fn size_bytes(record: &Record) -> usize {
    let length = |bytes: &Option<bytes::Bytes>| bytes.as_ref().map_or(0, bytes::Bytes::len);
    let headers =
        record.headers.iter().map(|header| HEADER_OVERHEAD_BYTES + header.key.len() + length(&header.value));
    length(&record.key) + length(&record.value) + headers.sum::<usize>()
}
