//! Kafka's side of a connection, on top of [`broker_server::net`]. It frames requests, authenticates clients
//! and sends responses in request order. The requests themselves are processed by the handlers.

mod authentication;
mod connection;
mod framing;
pub mod port_probe;
mod wrong_protocol;
