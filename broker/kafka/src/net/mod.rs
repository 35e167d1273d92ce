//! The network layer for Kafka clients. It accepts connections, reads request frames and sends responses in
//! request order. The requests themselves are processed by the handlers.

pub mod admission;
pub mod connection;
pub mod connections;
pub mod frame_reader;
mod handshake;
pub mod listener;
mod pending;
mod port_probe;
pub mod send;
mod slow_reader;
mod wrong_protocol;
