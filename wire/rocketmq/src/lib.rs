//! RocketMQ's remoting protocol, and the mapping of its messages to Kafka records.
//!
//! Every frame is a [`Command`]. A send carries [`Message`]s, which [`SendHeader`] decodes and [`Message::push_to`]
//! turns into records. [`encode_stored`] turns any record into the format that consumers receive.
//!
//! The protocol has no specification, so the reference is the behavior of RocketMQ 4.9 and 5 and of their clients.
//! This crate does no I/O, reads no clock and never panics on untrusted input.
#![forbid(unsafe_code)]

pub mod body;
mod command;
mod compression;
mod cursor;
mod error;
mod fields;
mod json;
pub mod limits;
mod locator;
mod message;
pub mod names;
pub mod pop;
pub mod property;
mod record;
pub mod request_code;
pub mod response_code;
mod send;
mod stored;
mod system;
#[cfg(test)]
mod tests;

pub use command::{Command, Encoding, FLAG_ONEWAY, FLAG_RESPONSE, LANGUAGE_JAVA, VERSION, language_name};
pub use compression::Compression;
pub use error::DecodeError;
pub use fields::Fields;
pub use locator::Locator;
pub use message::{Message, Schedule};
pub use property::{ENVELOPE_HEADER, Properties};
pub use record::{property_value, sender};
pub use send::SendHeader;
pub use stored::{Placement, add_reconsume_times, decode_stored, encode_stored};
