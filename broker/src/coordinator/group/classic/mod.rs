//! Classic consumer groups: the protocol of `JoinGroup`, `SyncGroup`, `Heartbeat` and `LeaveGroup`.
//!
//! ```text
//!            join                 all joined, or time is up           leader syncs, record durable
//!  Empty ──────────▶ PreparingRebalance ──────────▶ CompletingRebalance ──────────▶ Stable
//!    ▲                  │  ▲      ▲                        │ join, leave, expiry      │ join, leave, expiry
//!    └── nobody left ───┘  │      └────────────────────────┘                          │
//!                          └──────────────────────────────────────────────────────────┘
//! ```
//! [`state`] holds the state and its small steps; [`join`], [`rebalance`], [`sync`] and [`leave`] are the protocol; [`writing`] has it
//! written down, [`static_ids`] before a static member is told a new id; [`charges`] says what memory it holds.
//! All of it acts through [`super::effects::Effects`] and reads no clock.
//!
//! Sources: Kafka's `ClassicGroup` and `GroupMetadataManager` for behaviour; KIP-62 (rebalance timeout), KIP-134 (initial
//! delay), KIP-345 (static members), KIP-394 (member id required), KIP-559 (protocol in answers), KIP-814 (static leader
//! skips the assignment).

mod charges;
mod join;
mod leave;
mod member;
mod rebalance;
mod state;
mod static_ids;
mod subscription;
mod sync;
mod writing;

pub use state::{GroupState, join_refusal};

pub(super) use join::{Joiner, MEMBER_ID_REQUIRED_FROM};
pub(super) use member::Member;
pub(super) use state::{ClassicGroup, sync_error};
pub(super) use subscription::{CONSUMER, Topics};
pub(super) use writing::Written;
