//! The slow tests of features that keep data outside the cluster: tiered storage, cluster backups and links.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

mod backup_faults;
mod backup_transactions;
mod bucket_syncs;
mod links;
mod tiering_failover;
