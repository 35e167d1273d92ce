//! The IDs by which queues recognize a message that its publisher has sent again.

use std::fmt;

use ring::digest::{Context, SHA256};
use wire::kafka::record_view::RecordView;
use wire::kafka::reserved_headers::DUPLICATE_ID;

use super::Message;

/// A hash of a publisher's ID and of the destination of its message. A queue that subscribes to several topics thus
/// keeps their IDs apart.
#[derive(
    rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord,
)]
pub struct DuplicateId([u8; 16]);

impl DuplicateId {
    /// The application property or header in which a client of ActiveMQ Artemis sends its ID.
    pub const PROPERTY: &str = "_AMQ_DUPL_ID";

    /// Returns the ID of a message whose [`Self::PROPERTY`] has this value. An empty value is no ID.
    pub fn new(message: &Message, value: &[u8]) -> Option<Self> {
        (!value.is_empty()).then(|| Self::hash(&[&message.exchange, &message.routing_key, value]))
    }

    /// Returns the ID of a message that has none of its own, and is at `position` in a transaction with this ID. It
    /// covers the body, so that a transaction which repeats only some of its messages loses none of the others.
    #[must_use]
    pub fn within_transaction(self, position: u64, message: &Message) -> Self {
        Self::hash(&[
            &self.0,
            &position.to_be_bytes(),
            &message.exchange,
            &message.routing_key,
            &message.body,
        ])
    }

    pub(crate) fn of_record(record: &RecordView<'_>) -> Option<Self> {
        let text = std::str::from_utf8(record.header(DUPLICATE_ID)?).ok()?;
        Some(Self(u128::from_str_radix(text, 16).ok()?.to_be_bytes()))
    }

    fn hash(parts: &[&[u8]]) -> Self {
        let mut context = Context::new(&SHA256);
        for part in parts {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part);
        }
        let digest = context.finish();
        Self(std::array::from_fn(|index| digest.as_ref()[index]))
    }
}

impl fmt::Display for DuplicateId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:032x}", u128::from_be_bytes(self.0))
    }
}
