//! The metadata quorum: Raft (Ongaro 2014) with pre-vote and single-voter membership changes.
//!
//! This module is pure: it uses no I/O, clock or randomness. After each call, the driver
//! (`broker/controller/src/cluster/driver.rs`) must:
//!
//! 1. Send the messages from [`Raft::take_messages`].
//! 2. Persist the write from [`Raft::take_write`], then call [`Raft::on_synced`].
//! 3. Apply entries up to [`Raft::durable_commit`].
//!
//! Messages may be lost, delayed or duplicated. Only messages that promise durability wait for a sync, so
//! heartbeats are acknowledged while the disk is busy.
//!
//! [`Raft`] has no notion of time, which lets `broker/tests/sim/model_check/` explore every interleaving.
//! [`TimedRaft`] adds the timers.

mod election;
mod follower;
mod leader;
mod log;
mod message;
mod raft;
mod timed;

pub use log::{PersistentState, RaftWrite, SnapshotMeta, Vote};
pub use message::{Entry, EntryBody, Index, LogPosition, Member, Message, MessageBody, Term, Voters};
pub use raft::{ProposeError, Raft};
pub use timed::TimedRaft;
