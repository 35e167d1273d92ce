//! The connection layer that all client protocols share.
//!
//! [`listener`] accepts connections within the limits of [`admission`], completes the TLS [`handshake`], and
//! passes each [`connection`] to its listener's [`protocol`]. The protocol reads frames with a
//! [`frame_reader`] and sends [`outgoing`] frames, both within the shard's memory budgets. [`connections`]
//! tracks them all for idle timeouts, eviction and shutdown.

mod address_shares;
pub mod admission;
pub mod bulk;
pub mod connection;
pub mod connections;
pub mod frame_reader;
pub mod handshake;
pub mod listener;
pub mod outgoing;
mod pending;
pub mod protocol;
pub mod revocation;
mod send;
mod slow_reader;
pub mod sweep;
pub mod unread;
