//! The Kafka request handlers, one per API.
//!
//! A frame enters through [`dispatch`] and is parsed into a [`request`]. The [`table`] routes it to its
//! handler, which returns a [`response`].

pub mod api_versions;
pub mod brokers;
pub mod cluster;
pub mod dispatch;
pub mod error_messages;
pub mod groups;
pub mod management;
pub mod protocol;
mod quotas;
pub mod records;
pub mod request;
pub mod response;
pub mod security;
pub mod share;
pub mod table;
pub mod topics;
pub mod transactions;

pub use broker_server::context::Context;
pub use broker_server::peer::Peer;
pub(crate) use broker_server::yielding;
pub use dispatch::{PendingResponse, StartedRequest, start_request};
pub use protocol::KafkaProtocol;
pub use request::{IncomingRequest, ParkResult, RequestError};
