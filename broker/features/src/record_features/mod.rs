//! The features that act on individual records, where the rest of the broker handles whole batches.
//!
//! - [`timers`] delivers delayed records and half messages.
//! - [`dedup`] hides records whose message ID is already in the log.
//! - [`key_index`] finds records by their keys and message IDs.
//! - [`query`] searches a partition, and reports what became of a record.
//!
//! The partition's log is their only durable state. Everything else is derived from it and can be rebuilt.

pub mod dedup;
pub mod key_index;
mod log_cache;
pub mod query;
pub mod timers;
