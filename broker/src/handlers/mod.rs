//! One handler per API, and the one table that names them.
//!
//! A frame comes in at [`dispatch`], becomes a [`request`], goes by the [`table`] to its handler, and leaves as a [`response`].

pub mod api_versions;
pub mod brokers;
pub mod cluster;
pub mod context;
pub mod dispatch;
pub mod groups;
pub mod missing;
pub mod origins;
pub mod paced;
pub mod records;
pub mod request;
pub mod response;
pub mod security;
pub mod sentences;
pub mod table;
pub mod throttle;
pub mod topics;
pub mod transactions;

pub use context::{Context, Peer};
pub use dispatch::{Begun, Reply, begin};
pub use request::{Incoming, Parked, Refusal};
