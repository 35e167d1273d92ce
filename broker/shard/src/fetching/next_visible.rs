//! Finds where the hidden records after a committed offset end, so that they do not count as consumer lag.
//!
//! Some clients commit only the offset after the last record that they have delivered. On a view, they would
//! otherwise always seem to lag behind.

use reactor::Instant;
use reactor::resource::ClientKey;
use storage::ReadPart;
use wire::kafka::record_batch::BatchHeader;

use super::filtered::FilteredReads;
use crate::PartitionId;
use crate::partition::{Isolation, RackReplica, ReadSpec};
use crate::shard::Shard;

impl Shard {
    /// Returns the offset of the first batch from `offset` on that has a visible record, or the high watermark if
    /// there is none. The result is never below `offset`. `id` may belong to a view.
    ///
    /// At the deadline, the result is the offset that the scan has reached, and a later call continues from there.
    /// Returns `None`, without reading, if the partition hides nothing from `offset` on or is not on this shard.
    pub async fn next_visible_offset(
        &self,
        id: PartitionId,
        offset: i64,
        reader: ClientKey,
        deadline: Instant,
    ) -> Option<i64> {
        let (partition, filter) = self.partition_or_source(id)?;
        let mut spec = ReadSpec {
            includes_hidden: false,
            id,
            fetch_offset: offset.max(partition.log_start_offset()),
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
            bytes_max: 1,
            reader,
            rack_replica: RackReplica::None,
            isolation: Isolation::Uncommitted,
        };
        // Monitoring the lag of an idle group must not keep downloading the records of an ordinary topic.
        let is_plain_download =
            filter.is_none() && partition.is_remote(spec.fetch_offset) && !partition.config().hides_records();
        if is_plain_download || !partition.must_filter(&spec, filter.as_ref()) {
            return None;
        }
        while reactor::now() < deadline && partition.must_filter(&spec, filter.as_ref()) {
            let mut earlier = FilteredReads::default();
            // Boxed because few partitions get here.
            let read = Box::pin(self.read_partition(&partition, filter.as_ref(), &spec, 1, &mut earlier));
            let Ok(outcome) = reactor::timeout(deadline.since(reactor::now()), read).await else { break };
            let [ReadPart::Memory(batches)] = outcome.parts.as_slice() else { break };
            let Ok(first) = BatchHeader::parse(batches) else { break };
            if !outcome.is_filler {
                return Some(first.base_offset.max(spec.fetch_offset));
            }
            spec.fetch_offset = first.next_offset();
        }
        Some(spec.fetch_offset)
    }
}
