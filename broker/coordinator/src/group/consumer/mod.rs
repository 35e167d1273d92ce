//! The consumer group protocol (KIP-848): the broker computes assignments and delivers them incrementally
//! through heartbeats.
//!
//! 1. A change to the members or topics bumps the group epoch.
//! 2. The coordinator computes a target assignment for that epoch.
//! 3. Each member revokes the partitions outside its target and acknowledges the revocation.
//! 4. The member advances to the new epoch and receives its partitions as their previous owners release them.
//!
//! The [`state`] changes only by applying an [`entry`], both during a load and in a [`step`]. The [`journal`]
//! writes entries to the log and delays responses until they are durable. [`heartbeat`] and [`reconcile`]
//! implement the protocol. [`target_assignment`] decides when to run the [`assignment_builder`], and
//! [`regex_resolution`] decides when to evaluate a [`subscription_regex`]. [`classic_member`] and
//! [`conversion`] support online migration between the two protocols.
//!
//! Other [types of groups](GroupType), [`share`] groups and [`streams`] groups, are variants of consumer groups.
//!
//! Each consumer group also has an empty classic group with the same ID, which represents it wherever only
//! offsets matter. See `design/coordinators.md`.

mod assignment_builder;
mod catalog;
mod classic_member;
mod conversion;
mod describe;
mod entry;
mod group_type;
mod groups;
mod heartbeat;
mod journal;
mod member;
mod offsets;
mod policy;
mod progress;
mod reconcile;
mod regex_resolution;
mod share;
mod state;
mod step;
pub mod streams;
pub mod subscription_regex;
mod target_assignment;

pub use assignment_builder::{AssignmentBuilder, AssignmentResult};
pub use catalog::Catalog;
pub(crate) use conversion::UpgradeRejection;
pub use describe::{CONSUMER_GROUP_STATES, GroupDescription};
pub use entry::Entry;
pub use group_type::GroupType;
pub use heartbeat::{GroupError, check_heartbeat};
pub use policy::ConsumerPolicy;
pub use regex_resolution::{ResolveError, ResolvedRegex};
pub use share::{GroupQueues, QueueWork, to_consumer_heartbeat};
pub use step::{Job, JobKind};

pub(crate) use groups::{ConsumerGroups, Timer};
