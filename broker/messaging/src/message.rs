//! A message, and its form as a Kafka record.
//!
//! | part of the record | content |
//! |---|---|
//! | value | the body |
//! | key | the header `x-message-group`, if the message has one |
//! | timestamp | when the message entered the queue |
//! | header `amqp` | the encoded properties, byte for byte |
//! | headers `amqp.exchange`, `amqp.key` | the exchange and the routing key |
//! | headers `x-priority`, `x-expiration`, `x-delay` | the priority level, time to live and delay, if they apply |
//! | other headers | the message's own headers with a string, number or Boolean value, as text |
//!
//! A record without the header `amqp` comes from a Kafka producer. Its headers become string headers.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use broker_model::metadata::messaging::queue::QueueDefinition;
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};
use wire::amqp::Table;
use wire::amqp::properties::Properties;
use wire::kafka::Str;
use wire::kafka::batch_builder::BatchBuilder;
use wire::kafka::record_view::RecordView;

/// A message. Its parts are usually slices of a larger buffer, which they keep alive.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    /// The name of the exchange to which it was published, in UTF-8.
    pub exchange: Bytes,
    /// The routing key, in UTF-8.
    pub routing_key: Bytes,
    /// The encoded properties, which are valid.
    pub properties: Bytes,
    /// The body.
    pub body: Bytes,
}

impl Message {
    /// Returns the name of the exchange.
    pub fn exchange(&self) -> Str {
        Str::try_from(self.exchange.clone()).unwrap_or_default()
    }

    /// Returns the routing key.
    pub fn routing_key(&self) -> Str {
        Str::try_from(self.routing_key.clone()).unwrap_or_default()
    }

    /// Returns the decoded properties.
    pub fn properties(&self) -> Properties<'_> {
        Properties::parse(&self.properties).unwrap_or_default()
    }

    /// Returns the total size of the parts.
    pub fn bytes(&self) -> usize {
        self.exchange.len() + self.routing_key.len() + self.properties.len() + self.body.len()
    }

    /// Returns a copy that keeps no larger buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        todo!()
    }

    /// Changes the headers, and encodes the properties again.
    pub fn edit_headers(&mut self, edit: impl FnOnce(&mut Table)) {
        let properties = self.properties();
        let mut headers = Table::decode(properties.headers.unwrap_or_default()).unwrap_or_default();
        edit(&mut headers);
        let (headers, mut encoded) = (headers.to_bytes(), Vec::new());
        Properties { headers: Some(&headers), ..properties }.encode(&mut encoded);
        self.properties = encoded.into();
    }

    /// Appends the message to a batch for `queue`.
    pub(crate) fn push_to(&self, _batch: &mut BatchBuilder, _queue: &QueueDefinition, _timestamp_ms: i64) {
        todo!()
    }

    /// Converts a record of `queue`, which must borrow from `buffer`. A record from a Kafka producer appears to have
    /// been published to the queue through the default exchange. Malformed `amqp` headers are ignored.
    pub(crate) fn from_record(_record: &RecordView<'_>, _buffer: &Bytes, _queue: &QueueDefinition) -> Self {
        todo!()
    }
}
