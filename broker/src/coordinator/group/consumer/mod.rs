//! Groups of the consumer protocol (KIP-848): the broker assigns, and members learn of it one by one, by their heartbeats.
//!
//! ```text
//! members or topics change → the group's epoch rises → targets are made for it → each member gives up what is not in its target,
//! says so, reaches the epoch, and gets what nobody else has any more
//! ```
//! [`state`] changes only by [`entry`]s, the same at a load and in a [`step`]; the [`journal`] brings them to the log, and keeps answers
//! until then. [`heartbeat`] and [`reconcile`] are the protocol; [`target`] says when a [`plan`] is made, [`matching`] when an
//! [`expression`] is held against the topics; [`classic_member`] and [`conversion`] let a group change its protocol while it runs.
//!
//! Each such group also has an empty classic group of its id, which stands for it wherever only positions matter. Decision 0029.

mod catalog;
mod classic_member;
mod conversion;
mod describe;
mod entry;
pub mod expression;
mod groups;
mod heartbeat;
mod journal;
mod matching;
mod member;
mod plan;
mod policy;
mod positions;
mod reconcile;
mod state;
mod step;
mod target;

pub use catalog::Catalog;
pub(crate) use conversion::Stays;
pub use describe::{Description, STATES};
pub use entry::Entry;
pub use heartbeat::{Refused, check_heartbeat};
pub use matching::{Matched, Unmatched};
pub use plan::{Plan, Planning};
pub use policy::ConsumerPolicy;
pub use step::{Job, Task};

pub(crate) use groups::{ConsumerGroups, Timer};
