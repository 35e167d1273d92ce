//! The replication rules that keep every record acknowledged with `acks=all` (decision 0022).
//!
//! A record is committed once [a majority](in_sync) of the ISR has synced both the record and the leader's
//! *epoch start marker* that precedes it (see [`leader`]). Every leader change bumps the leader epoch and
//! collects reports from [at least half of the ISR](election). At least one of those replicas has every
//! committed record, and the most complete one becomes leader. A follower truncates its log at the
//! [divergence point](divergence) and [replicates](send_cursor) from there.
//!
//! This module is pure: it uses no I/O, clock or randomness, so `broker/tests/search/` can explore every
//! interleaving. It relies on three guarantees from the code that drives it (`streams/`):
//!
//! - A replica that has applied an epoch bump never accepts data from an older epoch, even after a restart
//!   (`Log::fence`).
//! - Leadership ends when the leader's process ends.
//! - Replicas on an empty disk get new log ids.

pub mod divergence;
pub mod election;
pub mod in_sync;
pub mod leader;
pub mod send_cursor;
