//! The replication rules that keep every record acknowledged with `acks=all`.
//!
//! A record is committed once the leader and a [commit quorum](in_sync::Isr::commit_quorum) of the in-sync
//! replicas (ISR) have synced both the record and the leader's *epoch start marker* that precedes it (see
//! [`leader`]). The quorum counts the leader, and is a majority of the ISR or `min.insync.replicas`,
//! whichever is larger. While an ISR change is pending, both the old and the new ISR need a quorum.
//!
//! Every leader change bumps the leader epoch and collects reports from [at least half of the ISR](election).
//! At least one of those replicas has every committed record, and the most complete one becomes leader. A
//! follower truncates its log at the [divergence point](divergence) and [replicates](send_cursor) from there.
//!
//! This module is pure: it uses no I/O, clock or randomness, so `broker/tests/sim/model_check/` can explore every
//! interleaving. It relies on three guarantees from the rest of the broker, which drives it from
//! `broker/replication/src/`:
//!
//! - A replica that has applied an epoch bump never accepts data from an older epoch, even after a restart
//!   (`Log::fence`).
//! - Leadership ends when the leader's process ends, and so does the validity of its election reports.
//! - A replica that is recreated on an empty disk gets a new log id. The ISR lists log ids (`LogId`) rather
//!   than nodes, so the empty replica is not mistaken for the member whose data was lost.
//!
//! See `design/replication.md` for the design and its reasons.

pub mod divergence;
pub mod election;
pub mod in_sync;
pub mod leader;
pub mod send_cursor;
