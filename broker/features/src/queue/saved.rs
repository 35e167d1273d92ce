//! Gives a restored partition the queues that its original had in a backup.

use std::rc::Rc;

use broker_queue::{DecodeError, StateEncoder, StoredState};
use broker_server::context::Context;
use broker_shard::PartitionId;
use bytes::Bytes;
use storage::types::LeaderEpoch;

use super::owner::{apply_yielding, clock};
use super::state_log::{StateWriter, WriteKind, split_writes};

/// The queues of one partition in a backup.
pub struct SavedQueues(StoredState);

impl SavedQueues {
    /// Decodes the chain that the share coordinator had for the partition.
    pub async fn decode(chain: Bytes) -> Result<Self, DecodeError> {
        let mut stored = StoredState::default();
        for write in split_writes(chain) {
            apply_yielding(&mut stored, &write).await?;
        }
        Ok(Self(stored))
    }

    /// Returns the name of each queue with its lowest unfinished offset.
    pub fn start_offsets(&self) -> impl Iterator<Item = (&str, i64)> {
        self.0.queues.iter().map(|(name, queue)| (name.as_str(), queue.start_offset()))
    }

    /// Stores the queues to which `rename` gives a name as the state of `partition`, which must not have had an owner yet.
    /// Returns `false` if the partition is gone, or has an owner after all.
    pub async fn store(
        mut self,
        context: &Rc<Context>,
        partition: PartitionId,
        epoch: LeaderEpoch,
        rename: impl Fn(&str) -> Option<String>,
    ) -> bool {
        let Some(log_epoch) = self.0.log_epoch else { return true };
        let (mut encoder, mut has_queues) = (StateEncoder::new(true, clock(), log_epoch), false);
        for (name, queue) in &mut self.0.queues {
            if let Some(name) = rename(name) {
                queue.detach();
                encoder.add_queue(&name, queue);
                has_queues = true;
            }
            reactor::yield_if_needed().await;
        }
        if !has_queues {
            return true;
        }
        let Ok((mut writer, _)) = StateWriter::open(context, partition, epoch).await else { return false };
        writer.write(WriteKind::Snapshot { has_queues }, encoder.finish().into()).await.is_ok()
    }
}
