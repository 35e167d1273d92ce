//! The core of every Kafka client in this project.
//!
//! The core performs no I/O. The CLI, the HTTP proxy, links and `loadgen` each drive it with their own sockets:
//!
//! - [`Session`] chooses API versions, frames requests and matches responses to them.
//! - [`sasl`] runs the exchanges of PLAIN, SCRAM and OAUTHBEARER.
//! - [`properties`] interprets the properties file of a Java client.
//! - [`brokers`] maps leaders and coordinators to addresses.
//!
//! Two parts block: [`Client`] drives a session over a `std::io` stream, and [`oauth`] obtains tokens.
//!
//! [`amqp`] is the counterpart of [`Session`] for AMQP 0-9-1, which the shovel and the simulator share.
//!
//! See `design/tools.md` for the design and its reasons.
#![forbid(unsafe_code)]

pub mod amqp;
pub mod amqp_json;
mod blocking;
pub mod brokers;
mod limits;
pub mod oauth;
pub mod properties;
pub mod sasl;
mod session;

pub use blocking::{Client, read_frame};
pub use session::{Error, Session, decode_response};
