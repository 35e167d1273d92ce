//! AMQP 1.0 (OASIS standard, 2012), without any I/O.
//!
//! A connection carries [`Frame`]s, each with one [`Performative`]. The payloads of a delivery's [`Transfer`]s form a
//! message, which consists of [`Sections`]. All of them are built from typed [`Value`]s.
//!
//! The broker stores every message in AMQP 0-9-1 form. [`Sections::to_stored`] derives that form and adds an
//! *envelope* with the original encoding, from which [`put_prefix`] restores the message.
//!
//! Decoding never allocates from a declared size or count, and observes [`DEPTH_MAX`] and [`ELEMENTS_MAX`].
#![forbid(unsafe_code)]

mod composite;
pub mod condition;
mod error;
mod field_table;
mod frame;
mod message;
mod performative;
mod state;
mod terminus;
#[cfg(test)]
mod tests;
mod transaction;
mod value;
mod writer;

pub use composite::Map;
pub use error::{DEPTH_MAX, DecodeError, ELEMENTS_MAX, SECTIONS_BYTES_MAX};
pub use frame::{AMQP_HEADER, FRAME_HEADER_BYTES, Frame, HEARTBEAT, SASL_HEADER, put_frame};
pub use message::{DeliveryInfo, Header, Sections, annotations, dead_letter, put_prefix, section};
pub use performative::{
    Attach, Begin, Close, Detach, Disposition, End, Flow, Open, Performative, ReceiverSettleMode, Role,
    SaslChallenge, SaslInit, SaslMechanisms, SaslOutcome, SaslResponse, SenderSettleMode, Transfer,
};
pub use state::{DeliveryState, Error, Outcome};
pub use terminus::{Source, Target};
pub use transaction::TransactionRequest;
pub use value::{Descriptor, Items, Iter, Value};
pub use writer::{Writer, put_descriptor, put_list, put_map};
