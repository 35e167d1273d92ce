//! The group coordinator, the [`transaction`] coordinator and the [`share`] coordinator: the state machines
//! backed by Kafka's internal topics.
//!
//! A [`GroupCoordinator`] holds the groups and committed offsets of one `__consumer_offsets` partition and
//! lives on the shard that owns that partition. It is a pure state machine: it takes requests, append results
//! and the current time, and returns [`Outputs`]. It never blocks, reads a clock or performs I/O, so every
//! decision can be tested and simulated deterministically. The [`runtime`] module drives it.
//!
//! # Driving the state machine
//!
//! - **Load.** Decode each batch of the partition with `records::decode_batch`, pass each record to `replay`,
//!   then call `finish_load`. Until then, reject requests with `COORDINATOR_LOAD_IN_PROGRESS`.
//! - **Requests.** Call a handler such as `join` with a token that identifies the request. Deliver each reply
//!   in the outputs to its token.
//! - **Appends.** Encode each append with `records::next_batch` and stage the batches in order. Call
//!   `append_finished` once the last batch is durable. Report a staging failure before staging anything else.
//! - **Timers.** Sleep until `next_deadline`, then call `tick`. Any call may move the deadline forward, so
//!   read it again after each one.
//! - **Snapshots.** When `wants_snapshot` returns true, record the log end offset and call `begin_snapshot`.
//!   Call `snapshot` until the part's `next` is `None`, staging each part immediately and waiting for it to
//!   be durable. Requests may be served between parts. Then trim the log to the start of the previous
//!   snapshot and pass that snapshot's mark to `finish_snapshot`.
//! - **Jobs.** Compute a target assignment with `assignment_builder` and report it with
//!   `on_assignment_computed`, or resolve a subscription regex on a side thread and report it with
//!   `on_regex_resolved`. For a share group, run the commands from `queue_work` and report them with
//!   `on_queues_updated`.
//! - **Leadership loss.** Call `unload` with `NOT_COORDINATOR`.
//!
//! # Guarantees
//!
//! - Every token receives exactly one reply.
//! - An offset commit is acknowledged and visible only once it is durable.
//! - After an append completes, the in-memory state equals a replay of the log up to that append.
#![forbid(unsafe_code)]

pub mod group;
pub mod jobs;
pub mod leaders;
pub mod limits;
mod load;
pub mod log_runtime;
pub mod producer_ids;
pub mod runtime;
pub mod runtimes;
pub mod share;
mod timers;
pub mod transaction;

#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
#[cfg(test)]
mod tests;

pub use group::appends::{Append, AppendId, AppendResult};
pub use group::classic::{GroupState, join_error_response};
pub use group::cursor::ScanCursor;
pub use group::departures::{ClientName, Departure, DepartureReason};
pub use group::effects::{Caller, Now, Outputs, Reply, ReservationRequest};
pub use group::external::{BROADCAST_MEMBER, PERMANENT, PUSH_MEMBER, ROCKETMQ_PROTOCOL_TYPE};
pub use group::group_coordinator::{GroupCoordinator, partition_for};
pub use group::memory::GroupMemory;
pub use group::offset_requests::{MIRRORED_LEADER_EPOCH, commit_record_bytes, fetch_groups, fetch_response};
pub use group::policy::GroupPolicy;
pub use group::progress::{CommittedOffset, Consumer, Membership};
pub use group::records::{OffsetKey, Record};
pub use group::snapshot::{SnapshotMark, SnapshotPart};
pub use group::subscribers::TopicSelection;
pub use group::sweep::TopicSource;
