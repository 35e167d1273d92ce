//! Groups and their positions: the pure [`GroupCoordinator`](super::GroupCoordinator), and in [`classic`] and [`consumer`] the
//! protocols of their members.

pub(super) mod admin;
pub(super) mod appends;
pub mod assignor;
pub(super) mod classic;
pub mod consumer;
pub(super) mod deletion;
pub(super) mod effects;
pub(super) mod group_coordinator;
pub(super) mod groups;
pub(super) mod member_ids;
pub(super) mod memory;
pub(super) mod offset_deletion;
pub(super) mod offset_requests;
pub(super) mod offsets;
pub(super) mod policy;
pub(super) mod record_pace;
pub mod records;
pub(super) mod snapshot;
pub(super) mod strays;
pub(super) mod sweep;
pub(super) mod topics_of_positions;
pub(super) mod unstable;
pub(super) mod walk;
