//! Reads one partition record by record, through leader changes.

use std::collections::VecDeque;
use std::time::Duration;

use wire::kafka::ErrorCode;
use wire::kafka::describe_record::{DescribeRecordRequest, DescribeRecordResponse};
use wire::kafka::record::Record;

use crate::error::CliError;
use crate::fetch::{self, Fetch, FetchedBatch, PARTITION_BYTES};
use crate::offsets::{LATEST, offsets};
use crate::record_id::RecordId;
use crate::router::Router;

const FETCH_WAIT: Duration = Duration::from_millis(100);

/// A position in a partition, with the rest of the last fetch response. Only one batch is decoded at a time.
pub struct PartitionReader {
    /// The topic name.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    read_committed: bool,
    /// The decoded records that have not been passed yet.
    records: VecDeque<Record>,
    /// The offset that follows `records`.
    decoded_end: i64,
    batches: VecDeque<FetchedBatch>,
}

impl PartitionReader {
    /// Creates a reader at offset 0.
    pub fn new(topic: &str, partition: i32, read_committed: bool) -> Self {
        let (records, batches) = (VecDeque::new(), VecDeque::new());
        Self { topic: topic.to_owned(), partition, read_committed, records, decoded_end: 0, batches }
    }

    /// Returns the first record in `from..end`, or `None` if there is none. Reading in ascending order needs
    /// the fewest fetches.
    ///
    /// # Errors
    /// Fails with `OFFSET_OUT_OF_RANGE` if `from` is outside the log.
    pub fn first_in(&mut self, router: &mut Router, from: i64, end: i64) -> Result<Option<Record>, CliError> {
        if from < self.records.front().map_or(self.decoded_end, |record| record.offset) {
            self.records.clear();
            self.batches.clear();
            self.decoded_end = from;
        }
        self.records.drain(..self.records.partition_point(|record| record.offset < from));
        self.decoded_end = self.decoded_end.max(from);
        while self.records.is_empty() && self.decoded_end < end {
            match self.batches.pop_front() {
                None => self.batches = router.retry(|router| self.fetch(router))?,
                Some(batch) if batch.next_offset() <= self.decoded_end => {}
                Some(batch) => {
                    if !batch.is_aborted {
                        self.records = batch.records()?.collect::<Result<_, _>>()?;
                        self.records.retain(|record| record.offset >= self.decoded_end);
                    }
                    self.decoded_end = batch.next_offset();
                }
            }
        }
        Ok(self.records.front().filter(|record| record.offset < end).cloned())
    }

    fn fetch(&self, router: &mut Router) -> Result<VecDeque<FetchedBatch>, CliError> {
        let (partition, offset) = (self.partition, self.decoded_end);
        let context = || format!("cannot read offset {offset} of partition {partition} of {}", self.topic);
        let topic = router.topic(&self.topic)?;
        let request = Fetch {
            topic: &self.topic,
            positions: vec![(partition, offset)],
            wait: FETCH_WAIT,
            partition_bytes: PARTITION_BYTES,
            read_committed: self.read_committed,
        };
        let leader = fetch::leader_of(&topic, partition);
        let data = CliError::single_result(request.inspect(&mut router.cluster, leader)?)?;
        CliError::check(context, data.error_code, None)?;
        let batches = fetch::batches(data).collect::<Result<VecDeque<_>, _>>()?;
        if batches.is_empty() {
            // A new leader can briefly have a lower high watermark, but it does not list it as the end offset.
            let ends = offsets(&mut router.cluster, &topic, LATEST)?;
            let is_past_end = ends.iter().any(|(index, end)| *index == partition && offset >= *end);
            let code = if is_past_end { ErrorCode::OffsetOutOfRange } else { ErrorCode::OffsetNotAvailable };
            CliError::check(context, code.code(), None)?;
        }
        Ok(batches)
    }
}

/// Returns a record with its state in every share group, as its leader knows them.
pub fn describe(router: &mut Router, id: &RecordId) -> Result<DescribeRecordResponse, CliError> {
    let request = DescribeRecordRequest {
        topic: id.topic.as_str().into(),
        partition_index: id.partition,
        offset: id.offset,
    };
    router.retry(|router| {
        let leader = fetch::leader_of(&*router.topic(&id.topic)?, id.partition);
        let response = router.cluster.connection_to(leader)?.call_extension(&request)?;
        CliError::check(
            || format!("cannot describe {id}"),
            response.error_code,
            response.error_message.as_deref(),
        )?;
        Ok(response)
    })
}

/// Returns whether an error means that the requested offset is outside the log.
pub fn is_out_of_range(error: &CliError) -> bool {
    matches!(error, CliError::Rejected { code, .. } if *code == ErrorCode::OffsetOutOfRange.code())
}
