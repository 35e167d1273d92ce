//! Appends batches to the partition of a stored queue or a stream.

use std::rc::Rc;

use broker_server::append::local::{self, LocalAppendError};
use broker_server::context::Context;
use broker_shard::partition::{AppendHandle, Partition};
use bytes::Bytes;
use reactor::resource::ClientKey;
use storage::Purpose;
use wire::kafka::ErrorCode;

use super::StoreError;

/// Appends a batch, and waits for a few seconds at most until it is committed. If the batch has a producer ID, a
/// repetition succeeds without being appended, and has `is_duplicate` set.
pub(crate) async fn append(
    context: &Rc<Context>,
    partition: &Rc<Partition>,
    batch: Bytes,
    client: ClientKey,
) -> Result<AppendHandle, StoreError> {
    local::append(context, partition, batch, client, Purpose::Data).await.map_err(|error| match error {
        LocalAppendError::DiskFull => StoreError::DiskFull,
        LocalAppendError::Other(code) => code.into(),
    })
}

impl From<ErrorCode> for StoreError {
    fn from(code: ErrorCode) -> Self {
        match code {
            ErrorCode::NotLeaderOrFollower
            | ErrorCode::LeaderNotAvailable
            | ErrorCode::OffsetNotAvailable
            | ErrorCode::NotEnoughReplicas
            | ErrorCode::NotEnoughReplicasAfterAppend
            | ErrorCode::RequestTimedOut
            | ErrorCode::KafkaStorageError
            | ErrorCode::CoordinatorNotAvailable => Self::Unavailable,
            code => Self::Failed(code.into()),
        }
    }
}
