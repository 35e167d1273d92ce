//! The transaction coordinator (KIP-98, KIP-360, KIP-890).
//!
//! [`state`] is the state machine of one transactional ID, and [`runtime`] runs it for one
//! `__transaction_state` partition. `broker/protocols/kafka/src/handlers/transactions/` routes requests to
//! it, and `broker/server/src/transactions/markers.rs` sends its markers. See `design/coordinators.md`.
//!
//! # Write order
//!
//! 1. `Ongoing`, with the partition, is committed.
//! 2. The producer's batches are appended to that partition.
//! 3. `PrepareCommit` or `PrepareAbort` is committed, and the client gets its response.
//! 4. Markers are committed in all partitions.
//! 5. `CompleteCommit` or `CompleteAbort` is written, after which the next transaction can start.
//!
//! A coordinator that loads a prepared transaction sends all its markers again.

pub mod deferral;
pub mod limits;
mod maintenance;
mod records;
pub mod runtime;
pub mod runtimes;
pub mod state;
