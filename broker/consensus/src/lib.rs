//! The two protocols by which nodes agree, as pure state machines.
//!
//! [`quorum`] is Raft, which replicates the metadata log. [`isr`] holds the commit and election rules of
//! partitions, whose records do not go through Raft.
//!
//! See `design/replication.md` for the design and its reasons.
#![forbid(unsafe_code)]

pub mod isr;
pub mod limits;
pub mod quorum;
