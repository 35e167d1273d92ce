//! A group's committed offsets and lock owners in `__consumer_offsets`.
//!
//! The owner is in the offset's metadata, so it is replicated and fenced like the offset. A queue that is locked before
//! its first commit has the offset -1, which means "none" to Kafka clients too. The registration of a POP queue is in the
//! metadata too. It names the offset that it belongs to, so a tool that copies the metadata cannot keep it valid.

use std::rc::Rc;
use std::str::FromStr;

use broker_config::group::POP_METADATA_PREFIX;
use broker_coordinator::limits::OFFSETS_PER_YIELD;
use broker_coordinator::runtime::GroupRuntime;
use broker_coordinator::{Caller, MIRRORED_LEADER_EPOCH, PERMANENT, Reply, partition_for};
use broker_server::context::Context;
use reactor::resource::ClientKey;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::{ErrorCode, Str, Uuid};
use wire_rocketmq::response_code;

use crate::calls::Queue;
use crate::request::{Failure, Outcome};

const OWNER_PREFIX: &str = "rocketmq-lock:";
/// Starts the ID of a reset, which has the form of a registration. A semicolon separates it from any owner.
const RESET_PREFIX: &str = "rocketmq-reset:";

/// The stored state of one queue.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) queue: Queue,
    /// The committed offset, or -1.
    pub(super) offset: i64,
    /// The ID of the client that locked the queue. The lease may have expired.
    pub(super) owner: Option<String>,
    /// The ID of the POP queue that has committed the offset. An `owner` replaces it.
    pub(super) registration: Option<i64>,
    /// The ID of the reset that has stored the offset, until a consumer follows it. It excludes a `registration`.
    pub(super) reset: Option<u64>,
    /// Whether a commit must be written even if it changes nothing, because the offset would expire or is a link's.
    pub(super) is_stale: bool,
}

/// Access to one group in the coordinator that this shard runs.
pub(super) struct Store {
    pub(super) context: Rc<Context>,
    pub(super) runtime: Rc<GroupRuntime>,
    pub(super) group: Str,
}

impl Stored {
    pub(super) fn is_owned_by(&self, client_id: &str) -> bool {
        self.owner.as_deref() == Some(client_id)
    }
}

impl Store {
    /// Fails if this shard is not the group's coordinator.
    pub(super) fn open(context: &Rc<Context>, group: &str) -> Outcome<Self> {
        let count = context.shard.image().offsets_topic().map_or(0, |topic| topic.partitions.len());
        let runtime =
            context.groups.get(partition_for(group, count as u32) as i32).ok_or(ErrorCode::NotCoordinator)?;
        Ok(Self { context: Rc::clone(context), runtime, group: group.into() })
    }

    /// Returns the queues that have a stored state.
    pub(super) fn queues(&self) -> Outcome<Vec<Queue>> {
        let (image, mut queues) = (self.context.shard.image(), Vec::new());
        for stored in self.runtime.with_coordinator(|groups, _| groups.committed_partitions(&self.group))? {
            if let Some(topic) = image.topic(&stored.name) {
                queues
                    .extend(stored.partition_indexes.iter().map(|&index| Queue { topic: topic.id.0, index }));
            }
        }
        Ok(queues)
    }

    /// Returns the durable state of each queue, in order.
    pub(super) async fn read(&self, queues: &[Queue]) -> Outcome<Vec<Stored>> {
        let mut states = Vec::with_capacity(queues.len());
        for &queue in queues {
            states.push(self.read_now(queue)?.0);
            reactor::yield_if_needed().await;
        }
        Ok(states)
    }

    /// Returns the durable state of a queue, and whether a commit is about to replace it.
    fn read_now(&self, queue: Queue) -> Outcome<(Stored, bool)> {
        let image = self.context.shard.image();
        let found = self.runtime.with_coordinator(|groups, _| {
            let topic = image.topic_by_id(&Uuid(queue.topic))?;
            let value = groups.committed_offset(&self.group, &topic.name, queue.index);
            let is_pending = groups.has_pending_commit(&self.group, &topic.name, queue.index);
            Some((value.filter(|value| value.topic_id == topic.id), is_pending))
        })?;
        let (value, is_pending) = found.unwrap_or_default();
        let absent =
            Stored { queue, offset: -1, owner: None, registration: None, reset: None, is_stale: true };
        let state = value.map_or(absent, |value| Stored {
            queue,
            offset: value.offset,
            owner: split_reset(&value.metadata).1.strip_prefix(OWNER_PREFIX).map(str::to_owned),
            registration: parse_id(&value.metadata, POP_METADATA_PREFIX, value.offset),
            reset: parse_id(split_reset(&value.metadata).0, RESET_PREFIX, value.offset),
            is_stale: value.expire_timestamp != PERMANENT || value.leader_epoch == MIRRORED_LEADER_EPOCH,
        });
        Ok((state, is_pending))
    }

    /// Like [`Self::write`] for the second state of each pair, but fails unless the first is still the latest. A POP
    /// group has no members, so Kafka's administrative clients can commit at any time.
    pub(super) async fn replace(&self, changes: Vec<(Stored, Stored)>, key: ClientKey) -> Outcome<()> {
        for chunk in changes.chunks(OFFSETS_PER_YIELD) {
            for (old, _) in chunk {
                let (current, is_pending) = self.read_now(old.queue)?;
                if is_pending || current != *old {
                    return Err(Failure::system(format!("the offsets of group {} are changing", self.group)));
                }
            }
            self.write(&chunk.iter().map(|(_, new)| new.clone()).collect::<Vec<_>>(), key).await?;
        }
        Ok(())
    }

    /// Stores `states`, except for deleted topics, and waits until they are durable. A failure may leave some stored.
    pub(super) async fn write(&self, states: &[Stored], key: ClientKey) -> Outcome<()> {
        for chunk in states.chunks(OFFSETS_PER_YIELD) {
            let topics = chunk.iter().filter_map(|state| self.encode(state)).collect();
            let request = OffsetCommitRequest {
                group_id: self.group.clone(),
                retention_time_ms: PERMANENT,
                topics,
                ..Default::default()
            };
            let committing = self
                .runtime
                .call(|groups, token, now| groups.commit_external(&caller(key), &request, token, now));
            let Reply::OffsetCommit(response) = committing.await? else {
                return Err(ErrorCode::UnknownServerError.into());
            };
            let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            if let Some(failed) = partitions.find(|partition| partition.error_code != 0) {
                return Err(self.failure(
                    ErrorCode::from_code(failed.error_code).unwrap_or(ErrorCode::UnknownServerError),
                ));
            }
        }
        Ok(())
    }

    /// Returns the time of the oldest among the stored commits in a topic.
    pub(super) async fn oldest_commit_ms(&self, topic_id: Uuid) -> Outcome<Option<i64>> {
        let topics = self.runtime.with_coordinator(|groups, _| groups.committed_partitions(&self.group))?;
        let Some(topic) = topics.iter().find(|topic| topic.topic_id == topic_id) else { return Ok(None) };
        let mut oldest_ms = None;
        for &index in &topic.partition_indexes {
            let value = self
                .runtime
                .with_coordinator(|groups, _| groups.committed_offset(&self.group, &topic.name, index))?;
            oldest_ms = value.map(|value| value.commit_timestamp).into_iter().chain(oldest_ms).min();
            reactor::yield_if_needed().await;
        }
        Ok(oldest_ms)
    }

    /// Deletes the group, unless it has members. Succeeds if it does not exist.
    pub(super) async fn delete(&self) -> Outcome<()> {
        self.runtime.check_offsets_deletable(&self.group).map_err(|error| self.failure(error))?;
        let (caller, ids) = (Caller::default(), [self.group.clone()]);
        let reply = self
            .runtime
            .call_as_leader(|groups, token, now| groups.delete_groups(&caller, &ids, token, now))
            .await?;
        let Reply::DeleteGroups(results) = reply else { return Err(ErrorCode::UnknownServerError.into()) };
        match results.first().and_then(|result| ErrorCode::from_code(result.error_code)) {
            Some(ErrorCode::None | ErrorCode::GroupIdNotFound) => Ok(()),
            error => Err(self.failure(error.unwrap_or(ErrorCode::UnknownServerError))),
        }
    }

    /// Converts an error of the group coordinator. Only transient errors become `SYSTEM_ERROR`, which is retried.
    pub(super) fn failure(&self, error: ErrorCode) -> Failure {
        let (code, reason) = match error {
            ErrorCode::UnknownMemberId
            | ErrorCode::InconsistentGroupProtocol
            | ErrorCode::GroupIdNotFound => {
                (response_code::NO_PERMISSION, "is in use by Kafka consumers; stop them or use another group")
            }
            ErrorCode::PolicyViolation => (response_code::NO_PERMISSION, Failure::PROTECTED_BACKLOG),
            ErrorCode::NonEmptyGroup => {
                (response_code::NO_PERMISSION, "has members; stop its consumers first")
            }
            ErrorCode::GroupMaxSizeReached | ErrorCode::InvalidCommitOffsetSize => (
                response_code::SERVICE_NOT_AVAILABLE,
                "does not fit in its coordinator's memory; delete unused groups",
            ),
            _ => return error.into(),
        };
        Failure::new(code, format!("group {} {reason}", self.group))
    }

    fn encode(&self, state: &Stored) -> Option<OffsetCommitRequestTopic> {
        let topic_id = Uuid(state.queue.topic);
        let name = self.context.shard.image().topic_by_id(&topic_id)?.name.clone();
        let metadata = match (&state.owner, state.registration) {
            (Some(owner), _) => Some(format!("{OWNER_PREFIX}{owner}")),
            (None, registration) => {
                registration.map(|id| format!("{POP_METADATA_PREFIX}{id}@{}", state.offset))
            }
        };
        let metadata = match state.reset {
            Some(id) => Some(format!("{RESET_PREFIX}{id}@{};{}", state.offset, metadata.unwrap_or_default())),
            None => metadata,
        };
        let partition = OffsetCommitRequestPartition {
            partition_index: state.queue.index,
            committed_offset: state.offset,
            committed_leader_epoch: -1,
            committed_metadata: metadata.map(Str::from),
        };
        Some(OffsetCommitRequestTopic { name, topic_id, partitions: vec![partition] })
    }
}

pub(super) fn caller(client_key: ClientKey) -> Caller {
    Caller { client_key, ..Caller::default() }
}

/// Splits metadata into its reset, which may be empty, and the rest.
fn split_reset(metadata: &str) -> (&str, &str) {
    metadata.split_once(';').filter(|_| metadata.starts_with(RESET_PREFIX)).unwrap_or(("", metadata))
}

/// Returns the ID of a registration or a reset, if it belongs to `offset`.
fn parse_id<T: FromStr>(metadata: &str, prefix: &str, offset: i64) -> Option<T> {
    let (id, registered_offset) = metadata.strip_prefix(prefix)?.split_once('@')?;
    id.parse().ok().filter(|_| registered_offset.parse() == Ok(offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_locks_resets_and_pop_queues_keep_their_format() {
        let (reset, rest) = split_reset("rocketmq-reset:3@7;rocketmq-lock:a;b");
        assert_eq!(
            (parse_id(reset, RESET_PREFIX, 7), rest.strip_prefix(OWNER_PREFIX)),
            (Some(3), Some("a;b"))
        );
        assert_eq!(parse_id("rocketmq-pop:4@7", POP_METADATA_PREFIX, 7), Some(4));
        assert_eq!(broker_metadata::view::POP_QUEUE_PREFIX, "__pop:");
    }
}
