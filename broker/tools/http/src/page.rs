//! The body of a consume response.

use std::io::{self, Write as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_client::error::CliError;
use broker_client::fetch;
use hyper::StatusCode;
use wire::kafka::fetch::PartitionData;
use wire::kafka::record::Record;

use crate::error::HttpError;
use crate::limits::{PAGE_BYTES, RECORD_BYTES_MAX};
use crate::memory::Reservation;
use crate::query::Format;
use crate::response::{self, Response};

/// The size of the JSON form of an empty header.
const HEADER_OVERHEAD_BYTES: usize = 24;

/// The records that a response returns.
pub(crate) struct Page {
    format: Format,
    records_max: usize,
    pub(crate) record_count: usize,
    body: Vec<u8>,
    reservation: Reservation,
}

impl Page {
    pub(crate) fn new(format: Format, records_max: usize) -> Self {
        let records_max = if format == Format::Raw { 1 } else { records_max };
        Self { format, records_max, record_count: 0, body: Vec::new(), reservation: Reservation::default() }
    }

    /// Adds the fetched records from `position` on until the page is full. Even after an error, `position` has moved
    /// past exactly the records that were added or are invisible.
    pub(crate) fn fill(
        &mut self,
        topic: &str,
        data: PartitionData,
        position: &mut i64,
    ) -> Result<(), HttpError> {
        let partition = data.partition_index;
        for batch in fetch::batches(data) {
            if self.is_full() {
                break;
            }
            let batch = batch?;
            for record in batch.records()?.take_while(|_| !batch.is_aborted) {
                let record = record?;
                if self.is_full() {
                    return Ok(());
                }
                if record.offset >= *position {
                    self.push(topic, partition, &record)?;
                    *position = record.offset.saturating_add(1);
                }
            }
            *position = batch.next_offset().max(*position);
        }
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

    fn is_full(&self) -> bool {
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
            write_json(&mut self.body, topic, partition, record).map_err(CliError::Io)?;
        } else {
            self.body.extend_from_slice(record.value.as_deref().unwrap_or_default());
        }
        if self.format != Format::Raw {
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

/// Writes the object of `json_record::to_json` except `amqp`, without building a tree many times the record's size.
fn write_json(out: &mut Vec<u8>, topic: &str, partition: i32, record: &Record) -> io::Result<()> {
    out.write_all(br#"{"topic":"#)?;
    serde_json::to_writer(&mut *out, topic)?;
    write!(out, r#","partition":{partition},"offset":{},"timestamp":{}"#, record.offset, record.timestamp)?;
    write_bytes(out, "key", record.key.as_deref())?;
    write_bytes(out, "value", record.value.as_deref())?;
    out.write_all(br#","headers":["#)?;
    for (index, header) in record.headers.iter().enumerate() {
        write!(out, r#"{}{{"key":"#, if index == 0 { "" } else { "," })?;
        serde_json::to_writer(&mut *out, &String::from_utf8_lossy(&header.key))?;
        write_bytes(out, "value", header.value.as_deref())?;
        out.push(b'}');
    }
    out.write_all(b"]}")
}

fn write_bytes(out: &mut Vec<u8>, name: &str, bytes: Option<&[u8]>) -> io::Result<()> {
    let Ok(text) = bytes.map(str::from_utf8).transpose() else {
        return write!(out, r#","{name}_base64":"{}""#, BASE64_STANDARD.encode(bytes.unwrap_or_default()));
    };
    write!(out, r#","{name}":"#)?;
    Ok(serde_json::to_writer(out, &text)?)
}
