//! The AMQP 1.0 front end, including what JMS clients need. Exchanges and queues are in `broker_messaging`.
//!
//! After its `handshake`, a `connection` has these tasks:
//!
//! - The *reader* passes each frame to its `session`. It serves transfers, flows and dispositions without waiting.
//! - The *writer* sends whatever has accumulated in the output.
//! - Each `link` has a task for everything that waits, so a slow queue does not delay the other links.
//! - Each session has a task that ends it.
//!
//! A link owns the counters of the protocol, and its *handler* gives it a meaning:
//!
//! | handler | purpose |
//! |---|---|
//! | `publishing` | sends to an exchange or a queue |
//! | `consuming`, `browsing`, `reply` | receive from a queue, list its messages, or receive direct replies |
//! | `coordinator` | declares, commits and rolls back transactions |
//! | `management` | declares and deletes queues, exchanges and bindings, as in RabbitMQ |
//!
//! The protocol's state machines perform no I/O: `window`, `link::credit`, `unsettled` and `transactions`.
//!
//! Section numbers refer to the OASIS AMQP 1.0 standard.
#![forbid(unsafe_code)]

mod address;
mod browsing;
mod connection;
mod consuming;
mod coordinator;
mod deliveries;
mod failure;
mod filters;
mod framing;
mod handshake;
mod limits;
mod link;
mod management;
mod nodes;
mod outcomes;
mod pairs;
mod peer;
mod publication;
mod publishing;
mod reply;
mod scope;
mod session;
mod sink;
mod subscriptions;
#[cfg(test)]
mod testing;
mod transactions;
mod transport;
mod unsettled;
mod window;

pub use connection::serve;
