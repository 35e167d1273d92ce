//! The Kafka request handlers, one per API.
//!
//! A frame enters through [`dispatch`] and is parsed into a [`request`]. The [`table`] routes it to its
//! handler, which returns a [`response`].

pub mod api_versions;
pub mod brokers;
pub mod client_keys;
pub mod cluster;
pub mod context;
pub mod dispatch;
pub mod error_messages;
pub mod groups;
pub mod records;
pub mod request;
pub mod response;
pub mod security;
pub mod table;
pub mod throttle;
pub mod topics;
pub mod transactions;
pub mod unsupported;
pub mod yielding;

pub use context::{Context, Peer};
pub use dispatch::{PendingResponse, StartedRequest, start_request};
pub use request::{IncomingRequest, ParkResult, RequestError};
