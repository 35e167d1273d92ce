//! Wire protocols: Kafka messages, record batches, AMQP 0-9-1 and SCRAM.
//!
//! This crate does no I/O, reads no clock and never panics on untrusted input: decoding returns either a
//! value or an error. Decoded values are [`bytes::Bytes`] slices of their frame, so a message allocates only
//! for its arrays, and record batches pass through without being copied or parsed.
#![forbid(unsafe_code)]

pub mod amqp;
pub mod checksum;
pub mod kafka;
pub mod limits;
pub mod scram;
