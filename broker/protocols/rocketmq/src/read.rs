//! The leader's side of a pull: reads committed records, filters them and encodes them as messages.
//!
//! Hidden records, transaction markers and aborted transactions leave gaps between the offsets of messages.

use std::rc::Rc;

use broker_features::queue::reader::Reader;
use broker_filter::Filter;
use broker_metrics::activity::Traffic;
use broker_server::context::Context;
use broker_shard::partition::{Isolation, Partition};
use reactor::YieldBudget;
use reactor::resource::ClientKey;
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::record_view::RecordViews;
use wire_rocketmq::{encode_stored, response_code};

use crate::calls::{Pull, Pulled};
use crate::limits::{
    PULL_BYTES_MAX, PULL_READS_MAX, PULL_SCAN_BYTES_MAX, STEPS_PER_YIELD, TYPICAL_RECORD_BYTES,
};
use crate::remainders::{Remainder, Remainders};
use crate::request::{Failure, Outcome};
use crate::selector::Matcher;
use crate::wake::Watches;

/// Serves pulls for the queues that this shard leads.
pub(crate) struct Reads {
    context: Rc<Context>,
    pub(crate) watches: Rc<Watches>,
    pub(crate) remainders: Rc<Remainders>,
}

/// The messages that one pull has collected.
struct Page<'a> {
    pull: &'a Pull,
    matcher: Matcher,
    /// The first offset that has been neither collected nor skipped.
    next: i64,
    count: u32,
    body: Vec<u8>,
    /// See [`Pulled::required_bytes`].
    required_bytes: u32,
}

impl Reads {
    pub(crate) fn new(context: &Rc<Context>) -> Self {
        Self { context: Rc::clone(context), watches: Watches::new(context), remainders: Rc::default() }
    }

    /// Returns the messages that are available now. A `SYSTEM_ERROR` means that the gateway should retry.
    pub(crate) async fn pull(&self, pull: Pull) -> Outcome<Pulled> {
        let found = self.context.shard.partition_or_source(pull.queue.id());
        let (partition, view) = found.ok_or(ErrorCode::NotLeaderOrFollower)?;
        partition.check_epoch(-1)?;
        // A pull must not report the end before the acknowledged messages. One with a backlog does not wait.
        let acks = partition.invisible_acks();
        let reaches_end = |next: i64| next >= partition.log.last_stable_offset().0;
        if reaches_end(pull.offset.saturating_add(pull.count_max.into())) {
            partition.settle_early_acks().await?;
        }
        // As in a fetch, a consumer of a view or of a restarted memory topic continues at the log start.
        let resumes_at_start = view.is_some() || partition.was_recreated_after(pull.offset);
        let start =
            if resumes_at_start { pull.offset.max(partition.log_start_offset()) } else { pull.offset };
        let matcher = pull.selector.parse()?;
        let mut page =
            Page { pull: &pull, matcher, next: start, count: 0, body: Vec::new(), required_bytes: 0 };
        let result = self.fill(&mut page, &partition, view).await;
        let Page { mut next, count, body, required_bytes, .. } = page;
        // A filter may have skipped the backlog.
        if let Some(acks) = acks.filter(|_| next > start && reaches_end(next)) {
            Box::pin(partition.wait_visible(acks)).await;
        }
        // A partition that has left the shard during the read knows no later offsets, and would wake no gateway.
        if count == 0 {
            partition.check_epoch(-1)?;
        }
        let (min, max) = (partition.log_start_offset(), partition.log.last_stable_offset().0);
        // An error after some progress is left for the next pull.
        let code = match result {
            _ if count > 0 => response_code::SUCCESS,
            _ if next > pull.offset || required_bytes > 0 => response_code::PULL_RETRY_IMMEDIATELY,
            Ok(()) if next >= max => response_code::PULL_NOT_FOUND,
            Ok(()) => {
                return Err(Failure::system(format!("the message at offset {next} is still being loaded")));
            }
            Err(ErrorCode::OffsetOutOfRange) => {
                next = next.min(max).max(min);
                response_code::PULL_OFFSET_MOVED
            }
            Err(error) => return Err(error.into()),
        };
        partition.traffic.add(Traffic { bytes_out: body.len() as u64, ..Traffic::default() });
        if let Some(gateway) = pull.wake.filter(|_| count == 0 && next >= max) {
            self.watches.add(pull.queue, partition, gateway, ClientKey::from_bits(pull.key));
        }
        Ok(Pulled { code, next, min, max, count, required_bytes, body: body.into_boxed_slice().into() })
    }

    /// Adds records until the page is full, nothing more can be read now, or the scan reaches its limits.
    async fn fill(
        &self,
        page: &mut Page<'_>,
        partition: &Partition,
        view: Option<Filter>,
    ) -> Result<(), ErrorCode> {
        let (shard, key, queue) = (&self.context.shard, ClientKey::from_bits(page.pull.key), page.pull.queue);
        let origin = (partition.leadership(), view.clone());
        if let Some(mut remainder) = self.remainders.take(queue, page.next)
            && remainder.origin == origin
            && page.next >= partition.log_start_offset()
            && let Some(position) = page.add(&remainder.header, &remainder.records).await?
        {
            remainder.records = remainder.records.slice(position..);
            self.remainders.keep(queue, page.next, remainder);
            return Ok(());
        }
        if !partition.wait_briefly_for_download(page.next).await? {
            return Ok(());
        }
        let mut reader = Reader::new(partition, Isolation::Committed, key);
        reader.filter = view;
        // The permit bounds the scratch memory. At the end of the log, the read only validates the offset.
        let has_records = page.next < partition.log.last_stable_offset().0;
        let _permit = if has_records { Some(shard.filtered_reads.acquire(key).await) } else { None };
        let expected_bytes = PULL_BYTES_MAX.min(page.pull.count_max as usize * TYPICAL_RECORD_BYTES);
        let (mut scanned_bytes, mut budget) = (0, YieldBudget::every(STEPS_PER_YIELD));
        while page.count < page.pull.count_max && scanned_bytes < PULL_SCAN_BYTES_MAX {
            // A further tiered block would be downloaded while the permit is held.
            let reads_max = if partition.is_remote(page.next) { 1 } else { PULL_READS_MAX };
            let read = match reader.reads {
                0 => reader.batch_at(page.next, expected_bytes).await?,
                reads if reads < reads_max => reader.batch_at(page.next, PULL_BYTES_MAX).await?,
                _ => reader.cached(page.next),
            };
            let Some(read) = read else { break };
            budget.step().await;
            if !read.is_deliverable {
                page.next = read.offsets().end;
                continue;
            }
            let decoded = partition.decode(&read.batch).await.map_err(|_| ErrorCode::CorruptMessage)?;
            scanned_bytes += decoded.records_bytes();
            if let Some(position) = page.add(&decoded.header, decoded.buffer()).await? {
                let rest = &decoded.buffer()[position..];
                let bytes = rest.len() + size_of::<Remainder>();
                if let Some(memory) = shard.memory.responses().try_reserve(key, bytes) {
                    // The copy releases the rest of the read.
                    let (header, records) = (decoded.header, rest.to_vec().into());
                    self.remainders.keep(
                        queue,
                        page.next,
                        Remainder { header, records, origin, _memory: memory },
                    );
                }
                break;
            }
        }
        Ok(())
    }
}

impl Page<'_> {
    /// Adds the matching records from `next` on. If the page fills up before the batch ends, returns the position in
    /// `records` at which the next pull continues.
    async fn add(&mut self, header: &BatchHeader, records: &[u8]) -> Result<Option<usize>, ErrorCode> {
        let Pull { queue, count_max, bytes_max, reserved_bytes, rendering, .. } = self.pull;
        let (mut position, mut budget) = (0, YieldBudget::every(STEPS_PER_YIELD));
        for record in RecordViews::new(header, records) {
            let record = record.map_err(|_| ErrorCode::CorruptMessage)?;
            if self.count == *count_max {
                return Ok(Some(position));
            }
            if record.offset >= self.next && self.matcher.matches(&record) {
                let value_bytes = record.value.map_or(0, <[u8]>::len);
                if self.count == 0 && value_bytes > *reserved_bytes as usize {
                    (self.next, self.required_bytes) = (record.offset, value_bytes as u32);
                    return Ok(Some(position));
                }
                if self.count > 0 && self.body.len() + value_bytes > *bytes_max as usize {
                    return Ok(Some(position));
                }
                encode_stored(&record, &rendering.placement(*queue), &mut self.body);
                self.count += 1;
            }
            self.next = self.next.max(record.offset + 1);
            position += record.encoded.len();
            budget.step().await;
        }
        self.next = header.next_offset();
        Ok(None)
    }
}
