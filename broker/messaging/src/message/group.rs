//! Finds the message group of a message. Queues know a group by a hash of its ID.

use broker_metadata::messaging::queue::QueueDefinition;
use siphasher::sip::SipHasher13;
use wire::amqp::Value;
use wire::amqp::properties::Properties;
use wire::amqp::table::{self, ValueView};

use super::Message;

/// The header of a message or a record with the hash of its group, as a signed number. It counts in any queue.
pub(crate) const HASH_HEADER: &str = "amqp.group";
/// The headers or application properties with the ID of a group. They count only in a JMS queue.
pub const ID_HEADERS: [&str; 2] = ["JMSXGroupID", "_AMQ_GROUP_ID"];

impl Message {
    /// Puts the message into a group, in all queues that it reaches. An empty ID means no group.
    pub fn join_group(&mut self, id: &str) {
        if let Some(hash) = hash(id.as_bytes()) {
            self.edit_headers(|headers| headers.set(HASH_HEADER, Value::Long(hash.cast_signed())));
        }
    }
}

/// Returns the group that a message with these properties has in a queue.
pub(crate) fn of(properties: &Properties<'_>, queue: &QueueDefinition) -> Option<u64> {
    let mut named = None;
    for (name, value) in table::entries(properties.headers.unwrap_or_default()) {
        if name == HASH_HEADER.as_bytes()
            && let Some(hash) = value.as_integer()
        {
            return Some(hash.cast_unsigned());
        }
        if is_id_header(name) {
            named = named.or_else(|| match value {
                ValueView::String(id) | ValueView::Bytes(id) => hash(id),
                other => hash(other.as_integer()?.to_string().as_bytes()),
            });
        }
    }
    // The `group-id` of an AMQP 1.0 message is stored as `app_id`.
    let native = properties.envelope.and(properties.app_id);
    native.and_then(hash).or(named).filter(|_| queue.rules().has_message_groups)
}

/// Returns whether a header is among [`ID_HEADERS`].
pub(crate) fn is_id_header(name: &[u8]) -> bool {
    ID_HEADERS.iter().any(|header| header.as_bytes() == name)
}

/// Returns the hash of an ID that is not empty. It is stored, so it must not change between versions.
pub(crate) fn hash(id: &[u8]) -> Option<u64> {
    (!id.is_empty()).then(|| SipHasher13::new().hash(id))
}
