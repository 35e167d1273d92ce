//! The MQTT 3.1, 3.1.1 and 5 front end. Packets are in `wire_mqtt`. Subscriptions, queued messages and the
//! state of QoS 1 and 2 are in `broker_mqtt_sessions`. Section numbers refer to the MQTT 5.0 specification.
//!
//! After its `handshake`, a `connection` has these tasks, which its `lifecycle` starts and ends:
//!
//! - The `reader` decodes packets, checks their `access`, and passes them to the session. Publishes wait in `parking`
//!   while there is no room for them.
//! - The `delivery` task encodes the session's events for as long as the output buffer has capacity. The backlog of a
//!   slow client therefore stays in its session, which limits it.
//! - The writer of `broker_gateway` sends whatever has accumulated in that buffer.
//! - The tasks for `subscribing` and for `statistics` run in the `background`, and only while they have work.
//!
//! See `design/mqtt.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod access;
mod background;
mod connection;
mod delivery;
mod handshake;
mod lifecycle;
mod limits;
mod login;
mod parking;
mod protocol;
mod reader;
mod rejection;
mod statistics;
mod subscribing;

pub use protocol::MqttProtocol;
