//! Deletes the records at the start of a partition, for `DeleteRecords`.

use storage::types::Offset;
use wire::kafka::ErrorCode;

use super::Partition;
use crate::error_codes::storage_error_code;

impl Partition {
    /// Advances the log start offset to `offset`, or to the high watermark if `offset` is -1. Returns the new
    /// log start offset once it is durable.
    pub async fn delete_records(&self, offset: i64) -> Result<i64, ErrorCode> {
        self.check_epoch(-1)?;
        // As in Kafka, reject this on a compact-only topic, where it would delete the latest value of some
        // keys. A coordinator's topic is only nominally compacted, so it is not affected.
        let is_compact_only = self.log.config().compaction.is_some() && !self.config().has_delete_policy();
        if is_compact_only || self.is_mirror() {
            return Err(ErrorCode::PolicyViolation);
        }
        self.advance_log_start(offset).await
    }

    /// Like [`Self::delete_records`], regardless of the topic's settings.
    pub(super) async fn advance_log_start(&self, offset: i64) -> Result<i64, ErrorCode> {
        let before = self.resolve_deletion(offset).await?;
        let leadership = self.leadership();
        match self.log.delete_records(Offset(before)).await {
            Ok(start) => {
                // Wait for the followers, or the next leader might expose the deleted records again.
                self.notify_followers();
                while self.status_is(|status| status.replicated_log_start.get() < start)
                    && self.leadership() == leadership
                {
                    self.check_followers(false).map_err(|error| error.code())?;
                    self.state_changed.notified().await;
                }
                if self.leadership() == leadership {
                    Ok(start.0)
                } else {
                    Err(ErrorCode::NotLeaderOrFollower)
                }
            }
            Err(error) => {
                if self.should_log_error() {
                    tracing::error!(partition = %self.log.name(), %error, "failed to delete records");
                }
                Err(storage_error_code(&error))
            }
        }
    }
}
