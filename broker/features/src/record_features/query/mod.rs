//! Finds records by key, message ID, time or state, and reports what became of them.
//!
//! The functions run on the shard that leads the partition, and read only committed records. The caller must have
//! authorized the client. A search keeps no state between calls: each call does a bounded amount of work, and returns
//! the offsets that remain.

mod record_state;

use std::ops::{Range, RangeInclusive};
use std::rc::Rc;

use broker_filter::Filter;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::batch_codec::RECORDS_PER_YIELD;
use broker_shard::partition::Partition;
use bytes::Bytes;
use reactor::YieldBudget;
use wire::kafka::describe_record::{DescribeRecordResponse, DescribedView};
use wire::kafka::hidden::is_hidden;
use wire::kafka::query_records::{QueriedPartition, QueriedRecord, QueryScope, RecordState};
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::record_view::RecordView;
use wire::kafka::{ErrorCode, Str};

use crate::Features;
use crate::limits::{QUERY_READ_BYTES, QUERY_RESULT_BYTES_MAX, QUERY_WORK_BYTES_MAX};
use crate::queue;
use crate::record_features::key_index::{self, Key, Lookup};
use crate::record_features::timers::records::{StoredRecord, read_record, read_records};
use record_state::StateReader;

/// The conditions of a search, all of which a record must meet.
#[derive(Debug, Clone)]
pub struct Query {
    /// The records among which to search.
    pub scope: QueryScope,
    /// The record's key, or a word of its `x-keys` header.
    pub key: Option<Bytes>,
    /// The record's message ID.
    pub message_id: Option<Bytes>,
    /// The offset of the hidden record that the record is a copy of, or a command about.
    pub origin_offset: Option<i64>,
    /// The accepted timestamps, in milliseconds since the Unix epoch.
    pub timestamps: RangeInclusive<i64>,
    /// The maximum number of records in one result. It must be at least 1.
    pub records_max: usize,
}

/// The records that one step of a search has found, and the offsets that it has not searched.
struct Page {
    records: Vec<StoredRecord>,
    remaining: Range<i64>,
}

/// A search in one partition.
struct Search<'a> {
    partition: &'a Partition,
    query: &'a Query,
    /// The filter of the view that the client has named.
    view_filter: Option<Filter>,
}

/// Returns a partition that this shard leads, once every acknowledged record can be read or commits have stalled. For
/// a view, returns the partition of its source, with the filter that the caller must apply.
///
/// # Errors
/// Fails like a fetch.
pub async fn open(context: &Context, id: PartitionId) -> Result<(Rc<Partition>, Option<Filter>), ErrorCode> {
    let (partition, view_filter) =
        context.shard.partition_or_source(id).ok_or(ErrorCode::NotLeaderOrFollower)?;
    partition.settle_early_acks().await?;
    check_leader(&partition)?;
    Ok((partition, view_filter))
}

/// Returns the state of a record of `partition`.
///
/// This may wait for the partition's timers to be loaded, so the caller should limit the wait.
///
/// # Errors
/// Fails like a fetch.
pub async fn state_of(
    features: &Features,
    partition: &Partition,
    record: &StoredRecord,
) -> Result<RecordState, ErrorCode> {
    StateReader::new(features, partition).state(record).await
}

/// Returns the offset at which the record with `first_offset` can be read. It is higher if the record was relocated and
/// then deleted at its first offset.
///
/// This may wait for the partition's timers to be loaded, so the caller should limit the wait.
///
/// # Errors
/// Fails like a fetch.
pub async fn locate(features: &Features, partition: &Partition, first_offset: i64) -> Result<i64, ErrorCode> {
    StateReader::new(features, partition).locate(first_offset).await
}

/// Returns the lowest offset for which [`locate`] finds a record. It may wait and fail like that function.
///
/// # Errors
/// Fails like a fetch.
pub async fn lowest_first_offset(features: &Features, partition: &Partition) -> Result<i64, ErrorCode> {
    StateReader::new(features, partition).lowest_first_offset().await
}

/// Searches `offsets` of a partition, which may belong to a view. A query with a key, a message ID or an origin offset
/// finds the newest records first, and any other the oldest.
///
/// This may wait for the partition's timers to be loaded, so the caller should limit the wait.
///
/// # Errors
/// Fails like a fetch.
pub async fn search(
    features: &Features,
    id: PartitionId,
    query: &Query,
    offsets: Range<i64>,
) -> Result<QueriedPartition, ErrorCode> {
    let (partition, view_filter) = open(&features.context, id).await?;
    let (log_start_offset, high_watermark) = (partition.log_start_offset(), partition.high_watermark());
    let offsets = offsets.start.max(log_start_offset)..offsets.end.min(high_watermark);
    let mut states = StateReader::new(features, &partition);
    let search = Search { partition: &partition, query, view_filter };
    let is_listing = matches!(query.scope, QueryScope::Timers | QueryScope::Undecided);
    let page = match query.keys().next() {
        _ if offsets.is_empty() => Page { records: Vec::new(), remaining: offsets },
        Some(key) => search.look_up(features, key, offsets).await?,
        None if is_listing => search.list_unresolved(&states, offsets).await?,
        None => search.scan(offsets).await?,
    };
    let mut records = Vec::with_capacity(page.records.len());
    for stored in &page.records {
        // The log may have a relocated record at several offsets, of which a search reports one.
        let is_reported = stored.first_offset == stored.offset
            || (is_listing && query.keys().next().is_none())
            || states.locate(stored.first_offset).await? == stored.offset;
        if is_reported {
            records.push(states.describe(stored).await?);
        }
        reactor::yield_if_needed().await;
    }
    // The state of a record that was deleted meanwhile is not reliable.
    records.retain(|record| record.offset >= partition.log_start_offset() && query.accepts_state(record));
    Ok(QueriedPartition {
        partition_index: id.index,
        error_code: 0,
        log_start_offset,
        high_watermark,
        start_offset: page.remaining.start,
        end_offset: page.remaining.end,
        is_indexed: partition.config().index_keys,
        records,
        timers: if is_listing { Some(states.summary().await?) } else { None },
    })
}

/// Describes the record at `offset`, whether it passes the filters of `views`, and its state in all share groups. The
/// caller must remove the groups that its client may not describe.
///
/// This may wait for the partition's timers and queues to be loaded, so the caller should limit the wait.
///
/// # Errors
/// Fails like a fetch, except that the response reports an offset that is out of range.
pub async fn describe(
    features: &Rc<Features>,
    id: PartitionId,
    offset: i64,
    views: Vec<(Str, Filter)>,
) -> Result<DescribeRecordResponse, ErrorCode> {
    let partition = features.context.shard.partition(id).ok_or(ErrorCode::NotLeaderOrFollower)?;
    check_leader(&partition)?;
    let offset = locate(features, &partition, offset).await?;
    let (start, end) = (partition.log_start_offset(), partition.high_watermark());
    let mut response = DescribeRecordResponse::default();
    if !(start..end).contains(&offset) {
        let reason = if offset < start { "The record was deleted" } else { "There is no such record yet" };
        response.error_code = ErrorCode::OffsetOutOfRange.code();
        response.error_message =
            Some(format!("{reason} (log start offset {start}, end offset {end}).").into());
        return Ok(response);
    }
    let Some(stored) = read_record(&partition, offset).await? else { return Ok(response) };
    response.record = Some(StateReader::new(features, &partition).describe(&stored).await?);
    let record = stored.view();
    if is_visible(&stored.header, &record) {
        for (name, filter) in views {
            response.views.push(DescribedView { name, matches: filter.matches(&record) });
            reactor::yield_if_needed().await;
        }
        response.share_groups = queue::record_state::describe(features, id, &record).await?;
    }
    Ok(response)
}

impl Query {
    fn keys(&self) -> impl Iterator<Item = Key<'_>> {
        let keys = [
            self.origin_offset.map(Key::OutcomeOf),
            self.message_id.as_deref().map(Key::MessageId),
            self.key.as_deref().map(Key::Record),
        ];
        keys.into_iter().flatten()
    }

    fn accepts_state(&self, record: &QueriedRecord) -> bool {
        let state = RecordState::from_code(record.state);
        match self.scope {
            QueryScope::Visible | QueryScope::All => true,
            QueryScope::Timers => {
                record.due_ms >= 0
                    && matches!(state, Some(RecordState::Delayed | RecordState::InOpenTransaction))
            }
            QueryScope::Undecided => state == Some(RecordState::Undecided),
        }
    }
}

impl Search<'_> {
    /// Returns whether a record meets the conditions that do not depend on its state.
    fn accepts(&self, header: &BatchHeader, record: &RecordView<'_>) -> bool {
        self.query.timestamps.contains(&record.timestamp)
            && (self.query.scope != QueryScope::Visible || is_visible(header, record))
            && self.query.keys().all(|key| key.matches(header, record))
            && self.view_filter.as_ref().is_none_or(|filter| filter.matches(record))
    }

    /// Finds the last records with `key`, through the key index if the topic has one.
    async fn look_up(
        &self,
        features: &Features,
        key: Key<'_>,
        offsets: Range<i64>,
    ) -> Result<Page, ErrorCode> {
        let lookup = Lookup {
            key,
            offsets: offsets.clone(),
            accept: &|header, record| self.accepts(header, record),
            limit: self.query.records_max,
            bytes_max: QUERY_RESULT_BYTES_MAX,
            work_bytes_max: QUERY_WORK_BYTES_MAX as u64,
        };
        let found = key_index::find(features, self.partition, &lookup).await?;
        let remaining = offsets.start..found.continue_before.unwrap_or(offsets.start);
        Ok(Page { records: found.records, remaining })
    }

    /// Reads the first pending delayed records or undecided half messages.
    async fn list_unresolved(
        &self,
        states: &StateReader<'_>,
        offsets: Range<i64>,
    ) -> Result<Page, ErrorCode> {
        let wanted = states.unresolved(self.query.scope, offsets.clone(), self.query.records_max).await?;
        let mut read = read_records(self.partition, &wanted, QUERY_RESULT_BYTES_MAX).await;
        if let Some((_, code)) = read.failed.iter().find(|(_, code)| *code != ErrorCode::OffsetOutOfRange) {
            return Err(*code);
        }
        let last_read = match read.records.last() {
            Some(last) if read.bytes > QUERY_RESULT_BYTES_MAX => Some(last.offset),
            _ => wanted.last().copied().filter(|_| wanted.len() == self.query.records_max),
        };
        read.records.retain(|stored| self.accepts(&stored.header, &stored.view()));
        Ok(Page {
            records: read.records,
            remaining: last_read.map_or(offsets.end, |last| last + 1)..offsets.end,
        })
    }

    /// Reads the log forward.
    async fn scan(&self, offsets: Range<i64>) -> Result<Page, ErrorCode> {
        let mut page = Page { records: Vec::new(), remaining: offsets };
        let (mut work_bytes, mut result_bytes, mut budget) = (0, 0, YieldBudget::every(RECORDS_PER_YIELD));
        loop {
            page.remaining.start = page.remaining.start.max(self.partition.log_start_offset());
            if page.remaining.is_empty() {
                return Ok(page);
            }
            let batches = match self.partition.read_raw(page.remaining.start, QUERY_READ_BYTES).await {
                Err(ErrorCode::OffsetOutOfRange)
                    if self.partition.log_start_offset() > page.remaining.start =>
                {
                    continue;
                }
                Ok(batches) if batches.is_empty() => return Err(ErrorCode::OffsetNotAvailable),
                read => read?,
            };
            for batch in batches {
                work_bytes += batch.bytes.len();
                if batch.header.max_timestamp >= *self.query.timestamps.start() {
                    let decoded =
                        self.partition.decode(&batch).await.map_err(|_| ErrorCode::CorruptMessage)?;
                    work_bytes += decoded.records_bytes().saturating_sub(batch.bytes.len());
                    for record in decoded.records() {
                        let record = record.map_err(|_| ErrorCode::CorruptMessage)?;
                        if page.remaining.contains(&record.offset) && self.accepts(&batch.header, &record) {
                            page.records.push(StoredRecord::new(&batch.header, &record));
                            result_bytes += record.encoded.len();
                            if page.records.len() == self.query.records_max
                                || result_bytes > QUERY_RESULT_BYTES_MAX
                            {
                                page.remaining.start = record.offset + 1;
                                return Ok(page);
                            }
                        }
                        budget.step().await;
                    }
                }
                page.remaining.start = batch.header.next_offset();
                if page.remaining.is_empty() || work_bytes >= QUERY_WORK_BYTES_MAX {
                    return Ok(page);
                }
                budget.step().await;
            }
        }
    }
}

/// Checks that this replica is the leader, and that it knows every record that was committed.
fn check_leader(partition: &Partition) -> Result<(), ErrorCode> {
    partition.check_epoch(-1).and_then(|()| partition.check_end_known())
}

/// Returns whether a consumer with `read_uncommitted` receives the record.
fn is_visible(header: &BatchHeader, record: &RecordView<'_>) -> bool {
    !header.attributes.is_control() && !is_hidden(header, record)
}
