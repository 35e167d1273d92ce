//! Transactions (KIP-98, KIP-360, KIP-890). [`state`] decides for one transactional id, [`host`] keeps those of a partition of
//! `__transaction_state`, and `handlers/transactions/` brings them requests and sends their markers. Decision 0027.
//!
//! **Crash order.** *Ongoing* with a partition is committed → batches there → *Prepare* is committed, and the client answered → markers are
//! committed in all partitions → *Complete* → the next *Ongoing*. Whoever loads a *Prepare* sends all markers again.

pub mod host;
pub mod hosts;
pub mod limits;
mod records;
pub mod state;
mod upkeep;
