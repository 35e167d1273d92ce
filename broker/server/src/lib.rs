//! The broker services that every client protocol shares.
//!
//! A protocol implements [`net::protocol::Protocol`] and is handed each connection once [`net`] has admitted
//! it. It identifies its client through [`auth`], writes records through [`append`] and consumes them through
//! [`read`]. [`route`] reports where a partition is led, and [`rpc`] calls a shard of any node. All of these
//! run on a shard's [`context::Context`]. Queues, record features and tiering are in a crate above this one, which
//! it reaches through [`hooks`].
//!
//! Record batches and Kafka error codes are the internal format for all protocols.
//!
//! See `design/runtime.md` for the design and its reasons.
#![forbid(unsafe_code)]

pub mod append;
pub mod auth;
pub mod backlog;
pub mod barrier;
pub mod client_keys;
pub mod client_load;
pub mod context;
pub mod directory;
pub mod discards;
pub mod forwards;
pub mod hooks;
pub mod join;
pub mod limits;
pub mod monitor;
mod move_state;
pub mod moves;
pub mod namespaces;
pub mod net;
pub mod node_wide;
pub mod operations;
pub mod peer;
pub mod read;
pub mod replication_admin;
pub mod route;
pub mod rpc;
pub mod shard_admin;
pub mod survey;
pub mod throttle;
pub mod transactions;
pub mod yielding;
