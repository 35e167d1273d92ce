//! The order of metadata among nodes: Raft (Ongaro 2014), with pre-vote and changes of one voter at a time. Decision 0022.
//!
//! **Pure**: no I/O, no clock, no chance. Whoever runs it, after each call: sends [`Raft::take_messages`], makes [`Raft::take_write`] durable
//! and then says [`Raft::synced`], and applies entries up to [`Raft::shown`]. Messages may be lost, late or repeated. Nothing waits for a
//! sync but what promises it, so heartbeats are answered while the disk is busy.
//!
//! [`Raft`] knows no time, so that every order of events can be searched (`broker/tests/search/`); [`Timed`] says when.
//! `cluster/` runs it.

mod follower;
mod leader;
mod log;
mod message;
mod raft;
mod timed;
mod votes;

pub use log::{Base, Stored, Vote, Write};
pub use message::{Body, Entry, Index, Member, Message, Point, Said, Term, Voters};
pub use raft::{Raft, Refused};
pub use timed::Timed;
