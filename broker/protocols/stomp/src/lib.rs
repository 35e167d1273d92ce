//! The STOMP 1.0 to 1.2 front end, with RabbitMQ's destinations and headers.
//!
//! A connection corresponds to one AMQP channel in confirm mode. Exchanges and queues are in `broker_messaging`, and
//! WebSocket is in `broker_gateway`.
//!
//! | module | purpose |
//! |---|---|
//! | `frame` | the codec |
//! | `destination`, `arguments`, `message` | translate headers to and from the AMQP model |
//! | `handshake`, `connection` | open a connection, read its frames one at a time, and close it |
//! | `session` | serves those frames |
//! | `outlet` | turns deliveries and confirms into `MESSAGE` and `RECEIPT` frames |
//!
//! See `design/messaging.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod activemq;
mod arguments;
mod connection;
mod destination;
mod failure;
mod frame;
mod handshake;
mod limits;
mod message;
mod outlet;
mod session;

pub use connection::StompProtocol;
