//! The properties and flags that RocketMQ's broker adds to messages.
//!
//! They are derived when a record is delivered, so they take no space in the log and Kafka clients do not see them.

use wire::kafka::record_view::RecordView;
use wire::kafka::reserved_headers::{HALF, MESSAGE_ID, SENT_AT};

use crate::property::{PGROUP, RETRY_TOPIC, TRAN_MSG};

/// The properties of every message, which are also fields of the response to a send. Clients write no message trace
/// without them.
pub(crate) const TRACE_PROPERTIES: [(&str, &str); 2] = [(MSG_REGION, "DefaultRegion"), (TRACE_ON, "true")];

const MSG_REGION: &str = "MSG_REGION";
const TRACE_ON: &str = "TRACE_ON";
/// The cluster's name, from which a responder derives the reply topic.
const CLUSTER: &str = "CLUSTER";
const REAL_TOPIC: &str = "REAL_TOPIC";
const REAL_QUEUE: &str = "REAL_QID";
const TRANSACTION_ID: &str = "__transactionId__";
/// The bits of `sysFlag` in a committed transactional message.
const FLAG_COMMITTED: i32 = 8;

/// The facts about a record from which its system properties follow.
pub(crate) struct SystemView<'a> {
    /// The message's `sysFlag`, without the bits for compression. It never has those for IPv6 hosts.
    pub(crate) flags: i32,
    /// The ID of a transactional message.
    transaction_id: Option<&'a [u8]>,
    has_transaction_flag: bool,
    /// Whether RocketMQ would have held the message in a system topic, and noted its destination in it.
    has_destination: bool,
}

/// Returns whether a property describes one send or one delivery, and is therefore not stored. A message that is
/// forwarded or retried has those of its last delivery, and a stale `POP_CK` would replace its next receipt handle.
pub(crate) fn is_transient(name: &str) -> bool {
    matches!(
        name,
        "WAIT" | "POP_CK" | MSG_REGION | TRACE_ON | CLUSTER | REAL_TOPIC | REAL_QUEUE | TRANSACTION_ID
    )
}

impl<'a> SystemView<'a> {
    pub(crate) fn new(record: &RecordView<'a>) -> Self {
        let (mut is_half, mut is_copy, mut is_retry) = (false, false, false);
        let (mut message_id, mut has_group, mut has_transaction_flag) = (None, false, false);
        for (name, value) in record.headers() {
            let is = |wanted: &str| name == wanted.as_bytes();
            if is(MESSAGE_ID) {
                message_id = value;
            }
            is_half |= is(HALF);
            is_copy |= is(SENT_AT);
            is_retry |= is(RETRY_TOPIC);
            has_group |= is(PGROUP);
            has_transaction_flag |= is(TRAN_MSG) && value.is_some_and(|it| it.eq_ignore_ascii_case(b"true"));
        }
        // A retry or dead letter is stored without `TRAN_MSG`, which would make it a half message again.
        let is_transactional = has_group && (has_transaction_flag || is_retry);
        Self {
            flags: if is_transactional && !is_half { FLAG_COMMITTED } else { 0 },
            transaction_id: message_id.filter(|_| is_transactional),
            has_transaction_flag,
            has_destination: is_half || (is_copy && !has_transaction_flag),
        }
    }

    /// Passes each system property to `put`.
    pub(crate) fn properties(
        &self,
        cluster: &str,
        topic: &[u8],
        queue: i32,
        mut put: impl FnMut(&str, &[u8]),
    ) {
        put(CLUSTER, cluster.as_bytes());
        for (name, value) in TRACE_PROPERTIES {
            put(name, value.as_bytes());
        }
        if let Some(id) = self.transaction_id {
            if !self.has_transaction_flag {
                put(TRAN_MSG, b"true");
            }
            put(TRANSACTION_ID, id);
        }
        if self.has_destination {
            put(REAL_TOPIC, topic);
            put(REAL_QUEUE, itoa::Buffer::new().format(queue).as_bytes());
        }
    }
}
