//! The AMQP 0-9-1 front end: frames, connections and channels. Exchanges and queues are in `broker_messaging`.
//!
//! After its `handshake`, a `connection` has these tasks:
//!
//! - The *reader* splits the `input` into frames and passes them to their channels. It serves publishes and
//!   acknowledgements itself, without waiting.
//! - A `channel` that must wait, for example for a declaration, starts a task of its own. Its later frames are queued
//!   until that task has caught up, so other channels are not delayed.
//! - The *writer* sends whatever has accumulated in the `output`: responses, confirms, deliveries and heartbeats.
//!
//! Reply codes and texts are those of RabbitMQ 4.2, because clients parse them. A connection that starts with the
//! protocol header of AMQP 1.0 is passed to `broker_amqp10`.
#![forbid(unsafe_code)]

mod channel;
mod connection;
mod failure;
mod handshake;
mod input;
mod limits;
mod output;
mod protocol;
mod session;

pub use protocol::AmqpProtocol;
