//! AMQP 0-9-1 with RabbitMQ's extensions and errata.
//!
//! A connection carries [`frame`]s. A method frame holds a [`method`]. A message is a method frame, a content
//! header frame with its [`properties`], and any number of body frames. Arguments and message headers are field
//! [`table`]s.

mod exception;
mod field;
pub mod frame;
pub mod method;
pub mod properties;
pub mod table;

pub use exception::{Exception, ReplyCode};
pub use field::DecodeError;
pub use table::{Table, Value};
