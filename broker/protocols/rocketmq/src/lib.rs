//! The front end for RocketMQ's remoting protocol.
//!
//! One port is both name server and broker. A queue is a partition, and a consumer group keeps its offsets in
//! `__consumer_offsets`, so this crate has no store of its own.
//!
//! The shard that holds a connection is its *gateway*. It authenticates, authorizes and charges quotas. It then calls
//! the leader of a partition or the coordinator of a group, on any node, and those trust it.
//!
//! See `design/rocketmq.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod access;
mod admin;
mod append;
mod auth;
mod calls;
mod checks;
mod client;
mod connection;
mod directory;
mod dispatch;
mod draft;
mod drain;
mod endpoint;
mod find;
mod groups;
mod inspect;
mod limits;
mod metrics;
mod outbox;
mod outcome;
mod output;
mod pop;
mod pull;
mod read;
mod redirects;
mod reliance;
mod remainders;
mod reply;
mod request;
mod retry;
mod selector;
mod send;
mod service;
mod topics;
mod transactions;
mod wake;

pub use endpoint::Endpoint;
pub use metrics::RocketMqSnapshot;
pub use service::RocketMq;
