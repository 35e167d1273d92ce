//! Appends batches to the partition of a stored queue or a stream.

use std::rc::Rc;

use broker_server::append::local::{self, LocalAppendError, LocalOptions};
use broker_server::append::sequencer::is_transient;
use broker_server::context::Context;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, Partition};
use bytes::Bytes;
use reactor::resource::ClientKey;
use storage::Purpose;
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::{HEADER_LEN, single_batch};
use wire::kafka::record_view::RecordView;

use super::{Store, StoreError};
use crate::limits::CATCH_UP_TIMEOUT;
use crate::message::FORWARDED_HEADER;

/// Appends a batch, and waits for a few seconds at most until it is committed. If the batch has a producer ID, a
/// repetition succeeds without being appended, and has `is_duplicate` set. With `may_ack_early`, the call can return
/// before the commit, as far as the `durability` and `replication` of the partition's topic or queue allow.
pub(crate) async fn append_to_partition(
    context: &Rc<Context>,
    partition: &Rc<Partition>,
    batch: Bytes,
    client: ClientKey,
    may_ack_early: bool,
) -> Result<AppendHandle, StoreError> {
    if let Some(replicas) = &context.replica_manager
        && replicas.lacks_writable_followers(partition.log.id())
        && !is_forwarded(&batch)
    {
        return Err(StoreError::DiskFull);
    }
    let purpose = if context.shard.store.is_full() && is_forwarded(&batch) {
        partition.log.forwarding_purpose(batch.len())
    } else {
        Purpose::Data
    };
    let options = {
        let image = context.shard.image();
        let topic = may_ack_early.then(|| image.topic_by_id(&partition.id.topic)).flatten();
        LocalOptions {
            client,
            purpose,
            may_ack_early: topic.is_some_and(|topic| image.is_async(topic)),
            may_ack_unreplicated: topic.is_some_and(|topic| image.has_async_replication(topic)),
            needs_timers: false,
        }
    };
    local::append_and_wait(context, partition, batch, options, || ()).await.map_err(|error| match error {
        LocalAppendError::DiskFull => StoreError::DiskFull,
        LocalAppendError::Other(code) => code.into(),
    })
}

/// Checks that [`append_to_partition`] would accept a client's batch now.
pub(crate) fn check_writable(context: &Context, partition: &Partition) -> Result<(), StoreError> {
    let replicas = context.replica_manager.as_ref();
    if partition.is_mirror() {
        return Err(AppendError::Mirror.code().into());
    }
    if context.shard.store.is_full()
        || replicas.is_some_and(|it| it.lacks_writable_followers(partition.log.id()))
    {
        return Err(StoreError::DiskFull);
    }
    partition.check_followers(false).map_err(|error| error.code().into())
}

/// Waits until a store has the messages that were confirmed before this call. Only `durability=async` and
/// `replication=async` cause a wait. Returns an upper bound on the number that stalled commits still hold back.
///
/// It also waits briefly until the settlements so far have freed their message groups.
pub(crate) async fn wait_confirmed_visible(store: &dyn Store) -> Result<u64, StoreError> {
    let Some(partition) = store.partition() else { return Ok(0) };
    if store.awaits_commit() {
        let _ = reactor::timeout(CATCH_UP_TIMEOUT, store.commit()).await;
    }
    partition.settle_early_acks().await.map_err(|_| StoreError::Unavailable)
}

/// Returns whether a batch has forwarded messages. An outbox does not mix them with the messages of clients.
pub(crate) fn is_forwarded(batch: &Bytes) -> bool {
    single_batch(batch).is_ok_and(|batch| {
        RecordView::parse(&batch.header, &batch.bytes[HEADER_LEN..])
            .is_ok_and(|first| first.header(FORWARDED_HEADER).is_some())
    })
}

impl From<ErrorCode> for StoreError {
    fn from(code: ErrorCode) -> Self {
        if is_transient(code) { Self::Unavailable } else { Self::Failed(code.into()) }
    }
}
