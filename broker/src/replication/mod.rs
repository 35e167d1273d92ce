//! The rule by which a partition's replicas lose nothing that `acks=all` has acknowledged. Decision 0022.
//!
//! A record is committed when [most members](in_sync) of the in-sync set have synced it, and the leader's *mark* before it ([`leader`]). Every
//! change of leader closes the old epoch and asks [half of the members](election), of which the most complete leads: one of them has each
//! committed record. A follower's log is [cut](parting) where it parts from the leader's, and [fed](feed) from there.
//!
//! **Pure**: no I/O, no clock, no chance; `broker/tests/search/` goes through every order of events. What it needs of others:
//! a replica that has applied a closing takes nothing of older epochs again, also after a start (`Log::fence`); a leadership ends with its
//! process; an empty disk has other log ids.
//!
//! `streams/` runs it.

pub mod election;
pub mod feed;
pub mod in_sync;
pub mod leader;
pub mod parting;
