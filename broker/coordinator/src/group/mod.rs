//! The [`GroupCoordinator`](super::GroupCoordinator) state machine: groups and their committed offsets.
//!
//! [`classic`] and [`consumer`] implement the two group membership protocols.

pub(super) mod admin;
pub(super) mod appends;
pub mod assignor;
pub(super) mod classic;
pub mod consumer;
pub(super) mod cursor;
pub(super) mod deletion;
pub(super) mod departures;
pub(super) mod effects;
pub(super) mod external;
pub(super) mod group_coordinator;
pub(super) mod groups;
pub(super) mod member_ids;
pub(super) mod memory;
pub(super) mod offset_deletion;
pub(super) mod offset_requests;
pub(super) mod offsets;
pub(super) mod policy;
pub(super) mod progress;
pub mod records;
pub(super) mod snapshot;
pub(super) mod subscribers;
pub(super) mod sweep;
pub(super) mod txn_offsets;
pub(super) mod write_throttle;
