//! Coordinators: the state machines behind internal topics. That of groups and their positions, and that of each [`transaction`].
//!
//! A [`GroupCoordinator`] holds the groups of one partition of `__consumer_offsets`; it lives on the shard that owns the
//! partition. It is pure: requests, results of appends and the passing of time go in, [`Outputs`] come out. It never
//! waits, reads no clock and does no I/O, so that every decision can be tested and simulated without a runtime.
//!
//! # The shell around it
//! ```text
//! load      for each batch of the partition: coordinator.replay(record) for each that records::decode_batch(batch) can read
//!           coordinator.loaded(now)                      until then answer COORDINATOR_LOAD_IN_PROGRESS (14)
//! request   token = oneshot; outputs = coordinator.join(&caller, &request, token, now); carry_out(outputs)
//! carry_out for each reply: wake its token
//!           for each append, in order: records::next_batch until all are packed → partition.append each batch, then spawn:
//!           wait until the last is durable → carry_out(coordinator.append_finished(append.id, result, now))
//!           a stage that fails is a result too, reported before anything else is staged
//! timer     sleep until coordinator.next_deadline(), then carry_out(coordinator.tick(now)); look at the deadline again
//!           after every call, it may have come nearer, also to now
//! snapshot  when coordinator.wants_snapshot(): remember the log's end as `start`; coordinator.snapshot_begins();
//!           parts = coordinator.snapshot(after, max, unstaged) until `next` is None, each staged as soon as it is taken
//!           and awaited, requests served in between; then move the log start to the `start` before; coordinator.snapshot_ends(its mark)
//! job       in its turn: coordinator.planning(&job).run() → planned(…), or an expression on a side thread → matched(…)
//! move      carry_out(coordinator.unload(ErrorCode::NotCoordinator))
//! ```
//! Promises: every token is answered exactly once; positions are answered and seen only when durable; what is in memory
//! after the result of an append is what a replay of the log up to there gives.

pub mod group;
pub mod host;
pub mod hosts;
pub mod jobs;
pub mod limits;
mod load;
pub mod producer_ids;
mod timers;
pub mod transaction;

#[cfg(test)]
pub(crate) mod tests;

pub use group::appends::{Append, AppendId, AppendResult};
pub use group::classic::{GroupState, join_refusal};
pub use group::effects::{Caller, Now, Outputs, Reply, RoomWanted};
pub use group::group_coordinator::{GroupCoordinator, partition_of};
pub use group::memory::GroupMemory;
pub use group::offset_requests::{fetch_groups, fetch_response, log_bytes};
pub use group::policy::GroupPolicy;
pub use group::records::{OffsetKey, Record};
pub use group::snapshot::{SnapshotMark, SnapshotPart};
pub use group::strays::{Added, Place};
pub use group::sweep::TopicsNow;
pub use group::walk::Walked;
