//! An owner's access to its partition's state in `__share_group_state`.
//!
//! The share coordinator stores a chain of bytes, which begins with a snapshot. Each write is preceded by its length
//! and sent in parts, one at a time. A write whose last part is missing is ignored on load, which makes it atomic.

use std::rc::Rc;
use std::time::Duration;

use broker_controller::command::Mode;
use broker_controller::commands::ensure_topic::EnsureTopic;
use broker_coordinator::share::limits::PART_BYTES_MAX;
use broker_coordinator::share::partition_for;
use broker_metadata::topic_name::SHARE_TOPIC;
use broker_shard::PartitionId;
use broker_shard::queues::{QueueRequest, QueueResponse};
use broker_shard::share_state::{ChainId, ChainPart, StateRequest, StateResponse};
use bytes::{Buf, Bytes};
use reactor::resource::ClientKey;
use storage::types::LeaderEpoch;
use tracing::warn;
use wire::kafka::{ErrorCode, Str};

use broker_server::context::Context;
use broker_server::rpc;

/// The initial and maximum delay before a request is repeated. New metadata ends the delay.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// How long a request may keep failing before a warning is logged.
const STUCK_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a failed attempt to create the internal topic.
const CREATION_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The error for an owner that another one has replaced, or whose topic was deleted.
#[derive(Debug)]
pub(super) struct Fenced;

/// The kind of a write. `has_queues` says whether the partition has any queue after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteKind {
    /// The write supersedes all earlier ones.
    Snapshot { has_queues: bool },
    /// The write applies on top of the earlier ones.
    Update { has_queues: bool },
}

/// The exclusive right to write the state of one partition's queues.
pub(super) struct StateWriter {
    context: Rc<Context>,
    partition: PartitionId,
    /// The partition of `__share_group_state` that stores the state.
    coordinator: PartitionId,
    leader_epoch: i32,
    /// The chain that this owner writes. Its number is 0 before the first snapshot.
    chain: ChainId,
    position: u64,
}

impl StateWriter {
    /// Fences all earlier owners, and returns the last committed snapshot followed by the updates after it, up
    /// to the first that is missing. Retries until that succeeds. The call is cancel-safe.
    pub(super) async fn open(
        context: &Rc<Context>,
        partition: PartitionId,
        epoch: LeaderEpoch,
    ) -> Result<(Self, Vec<Bytes>), Fenced> {
        let mut writer = Self {
            context: Rc::clone(context),
            partition,
            coordinator: ensure_coordinator(context, partition).await?,
            leader_epoch: epoch.0,
            chain: ChainId::default(),
            position: 0,
        };
        let (mut request, mut loaded) = (StateRequest::Open { leader_epoch: epoch.0 }, Vec::new());
        loop {
            let StateResponse::Page { token, chain, chain_bytes, bytes } = writer.call(&request).await else {
                return Err(Fenced);
            };
            loaded.reserve_exact((chain_bytes as usize).saturating_sub(loaded.len()));
            loaded.extend_from_slice(&bytes);
            if loaded.len() as u64 >= chain_bytes {
                writer.chain.token = token;
                return Ok((writer, split_writes(loaded.into())));
            }
            request = StateRequest::Read { token, chain, position: loaded.len() as u64 };
        }
    }

    /// Appends a write of any size atomically, and retries until it is committed. The first write of an owner
    /// is a snapshot. If the call is canceled, the writer must be dropped.
    pub(super) async fn write(&mut self, kind: WriteKind, write: Bytes) -> Result<(), Fenced> {
        let (WriteKind::Snapshot { has_queues } | WriteKind::Update { has_queues }) = kind;
        let is_snapshot = matches!(kind, WriteKind::Snapshot { .. });
        if is_snapshot {
            (self.chain.number, self.position) = (self.chain.number + 1, 0);
        }
        assert!(self.chain.number > 0, "the first write of an owner must be a snapshot");
        let length = (write.len() as u32).to_be_bytes();
        let mut rest = Buf::chain(&length[..], write);
        while rest.has_remaining() {
            let bytes = rest.copy_to_bytes(rest.remaining().min(PART_BYTES_MAX.count()));
            let (position, is_last) = (self.position, !rest.has_remaining());
            self.position += bytes.len() as u64;
            let request = StateRequest::Write {
                leader_epoch: self.leader_epoch,
                has_queues: has_queues || !is_last,
                part: ChainPart { chain: self.chain, position, has_snapshot: is_last || !is_snapshot, bytes },
            };
            if self.call(&request).await != StateResponse::Written {
                return Err(Fenced);
            }
        }
        Ok(())
    }

    /// Repeats a request until the coordinator has decided on it.
    async fn call(&self, request: &StateRequest) -> StateResponse {
        let (shard, mut backoff, mut log_at) = (&self.context.shard, RETRY_BACKOFF.0, None);
        loop {
            let version = shard.image_version();
            let request = QueueRequest::State(self.partition.into(), request.clone());
            let cause = match rpc::call_leader(&self.context, self.coordinator, request).await {
                Some(QueueResponse::State(StateResponse::Unavailable(code))) => ErrorCode::from_code(code),
                Some(QueueResponse::State(response)) => return response,
                _ => None,
            };
            let now = reactor::now();
            if now >= *log_at.get_or_insert(now + STUCK_LOG_INTERVAL) && shard.log_limiter.allows() {
                log_at = None;
                let partition = format!("{SHARE_TOPIC}-{}", self.coordinator.index);
                let cause = cause.unwrap_or(ErrorCode::LeaderNotAvailable);
                warn!(partition, %cause, "queues are waiting for their share coordinator");
            }
            let _ = reactor::timeout(backoff, shard.wait_for_image(version + 1)).await;
            backoff = (2 * backoff).min(RETRY_BACKOFF.1);
        }
    }
}

/// Returns the partition of `__share_group_state` that stores the state of `partition`, if that topic exists.
pub(super) fn find_coordinator(context: &Context, partition: PartitionId) -> Option<PartitionId> {
    let image = context.shard.image();
    let topic = image.share_state_topic()?;
    Some(PartitionId { topic: topic.id, index: partition_for(partition, topic.partitions.len()) })
}

/// Like [`find_coordinator`], but creates the topic, with the broker's own permissions, if it is missing.
async fn ensure_coordinator(context: &Context, partition: PartitionId) -> Result<PartitionId, Fenced> {
    let shard = &context.shard;
    loop {
        let _permit = context.share_coordinators.topic_creation.acquire(ClientKey::UNKNOWN).await;
        if let Some(coordinator) = find_coordinator(context, partition) {
            return Ok(coordinator);
        }
        let version = shard.image_version();
        let command = EnsureTopic(Str::from_static(SHARE_TOPIC));
        let outcomes = context.control.propose(vec![command], Mode::Apply).await.map_err(|_| Fenced)?;
        if let Some(Err(error)) = outcomes.first()
            && error.code != ErrorCode::TopicAlreadyExists
            && shard.log_limiter.allows()
        {
            warn!(topic = SHARE_TOPIC, %error, "failed to auto-create topic");
        }
        let _ = reactor::timeout(CREATION_RETRY_DELAY, shard.wait_for_image(version + 1)).await;
    }
}

/// Splits a chain into its writes, without the last if that is incomplete.
pub(super) fn split_writes(mut chain: Bytes) -> Vec<Bytes> {
    let next = || {
        let length = chain.try_get_u32().ok()? as usize;
        (length <= chain.len()).then(|| chain.split_to(length))
    };
    std::iter::from_fn(next).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_last_write_is_ignored() {
        let chain = Bytes::from_static(b"\0\0\0\x02ab\0\0\0\x03cde");
        for end in 0..=chain.len() {
            let expected = &[&b"ab"[..], b"cde"][..usize::from(end >= 6) + usize::from(end == chain.len())];
            assert_eq!(split_writes(chain.slice(..end)), expected, "{end}");
        }
    }
}
