//! Chooses one binding of an `x-consistent-hash` exchange by weighted rendezvous hashing (Schindelhauer and Schomaker,
//! "Weighted distributed hash tables", 2005).
//!
//! Every binding draws a score from its destination and the message's key, and the highest score wins. The result does
//! not depend on the order in which bindings were added, so it is the same on every node and after a restart. Adding or
//! removing a binding moves only keys to or from its destination.
//!
//! A change to the hashes would move keys between queues in an upgrade, and so reorder their messages.

use siphasher::sip::SipHasher13;
use wire::amqp::Table;
use wire::amqp::properties::Properties;
use wire::amqp::table::ValueView;

use super::{Binding, Destination};

/// The part of a message that an exchange hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashInput<'a> {
    /// The routing key, which is the default.
    RoutingKey,
    /// The header that `hash-header` names.
    Header(&'a str),
    /// The property `correlation_id`.
    CorrelationId,
    /// The property `message_id`.
    MessageId,
    /// The property `timestamp`.
    Timestamp,
}

/// The share of one binding.
#[derive(Debug)]
pub(super) struct Weighted {
    weight: u32,
    /// Keyed by the destination.
    hasher: SipHasher13,
}

impl<'a> HashInput<'a> {
    /// Reads `hash-header` or `hash-property` from the arguments of an exchange.
    ///
    /// # Errors
    /// Fails if both are set, if either is not a string, or if the property cannot be hashed.
    pub fn parse(arguments: &'a Table) -> Result<Self, &'static str> {
        match (arguments.get("hash-header"), arguments.get("hash-property")) {
            (None, None) => Ok(Self::RoutingKey),
            (Some(name), None) => name.as_str().map(Self::Header).ok_or("hash-header must be a string"),
            (None, Some(name)) => match name.as_str() {
                Some("correlation_id") => Ok(Self::CorrelationId),
                Some("message_id") => Ok(Self::MessageId),
                Some("timestamp") => Ok(Self::Timestamp),
                _ => Err("hash-property must be correlation_id, message_id or timestamp"),
            },
            (Some(_), Some(_)) => Err("set either hash-header or hash-property, but not both"),
        }
    }

    /// Hashes a message. All messages that lack the header or property have the same hash.
    pub fn hash(self, routing_key: &[u8], properties: &Properties<'_>) -> u64 {
        let hash = |bytes: &[u8]| SipHasher13::new().hash(bytes);
        match self {
            Self::RoutingKey => hash(routing_key),
            Self::CorrelationId => hash(properties.correlation_id.unwrap_or_default()),
            Self::MessageId => hash(properties.message_id.unwrap_or_default()),
            Self::Timestamp => hash(&properties.timestamp.unwrap_or_default().to_be_bytes()),
            Self::Header(name) => match properties.header(name) {
                None => hash(&[]),
                Some(
                    ValueView::String(bytes)
                    | ValueView::Bytes(bytes)
                    | ValueView::Array(bytes)
                    | ValueView::Table(bytes),
                ) => hash(bytes),
                // Clients encode the same integer in different widths.
                Some(ValueView::Scalar(value)) => match value.as_integer() {
                    Some(integer) => hash(&integer.to_be_bytes()),
                    None => hash(&Table::default().with("", value).to_bytes()),
                },
            },
        }
    }
}

impl Weighted {
    /// Reads the weight from the routing key of a binding.
    pub(super) fn parse(binding: &Binding) -> Result<Self, String> {
        let key = &binding.routing_key;
        let Ok(weight @ 1..) = key.parse::<u32>() else {
            return Err(format!(
                "a binding of a consistent hash exchange needs a positive integer weight as its key, not '{key}'"
            ));
        };
        let (kind, name) = match &binding.destination {
            Destination::Queue(name) => (0, name),
            Destination::Exchange(name) => (1, name),
        };
        Ok(Self {
            weight,
            hasher: SipHasher13::new_with_keys(kind, SipHasher13::new().hash(name.as_bytes())),
        })
    }

    /// Returns the score for the hash of a message. It is the highest of all with a probability in proportion to the
    /// weight.
    pub(super) fn score(&self, hash: u64) -> f64 {
        let draw = self.hasher.hash(&hash.to_be_bytes()) as u32;
        let uniform = (f64::from(draw) + 0.5) / (f64::from(u32::MAX) + 1.0);
        f64::from(self.weight) / -uniform.ln()
    }
}
