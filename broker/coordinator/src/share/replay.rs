//! Reads the state of queues from the batches of a `__share_group_state` partition, such as those in a backup.

use broker_shard::PartitionId;
use bytes::Bytes;
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batch;

use super::records;
use super::state::ShareState;
use crate::limits::BATCH_OUTPUT_BYTES_MAX;

/// The state that the batches so far have stored.
#[derive(Default)]
pub struct Replay(ShareState);

impl Replay {
    /// Applies the records about the wanted data partitions. As in a load, skipping a malformed one leaves an older state.
    pub fn apply(&mut self, batch: &Batch, is_wanted: impl Fn(PartitionId) -> bool) {
        let Ok(decoded) = Records::new(batch, BATCH_OUTPUT_BYTES_MAX) else { return };
        for record in
            decoded.map_while(Result::ok).filter_map(|record| records::decode(record.key?, record.value))
        {
            if is_wanted(record.key) {
                self.0.apply(&record);
            }
        }
    }

    /// Returns the chain of each data partition that has one.
    pub fn into_chains(self) -> Vec<(PartitionId, Bytes)> {
        self.0.into_chains()
    }
}
