//! Cancels timers (`RECALL_MESSAGE`).
//!
//! A *recall handle* is `v1 TOPIC BROKER DUE_MS QUEUE OFFSET MESSAGE_ID` in URL-safe Base64. Clients and Apache's proxy
//! decode it to find the broker, and ignore the words after that. Any client can forge one, so it grants nothing.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use broker_metadata::view::Operation;
use wire_rocketmq::property::UNIQ_KEY;
use wire_rocketmq::response_code::ILLEGAL_OPERATION;
use wire_rocketmq::{Fields, Message, Schedule};

use crate::access;
use crate::calls::{self, Calls, Decide, Verdict};
use crate::client::Client;
use crate::request::{Failure, Outcome, Request, Response};

/// The parts of a recall handle that are known before its timer is stored.
pub(crate) struct RecallHandle {
    prefix: String,
    message_id: String,
}

impl RecallHandle {
    /// Returns the handle of a message for the topic with this wire name, if it is a timer that is not due yet.
    pub(crate) fn new(
        client: &Client,
        topic: &str,
        message: &Message,
        schedule: Schedule,
        now_ms: i64,
    ) -> Option<Self> {
        let due_ms = match schedule {
            Schedule::After(delay_ms) => now_ms.saturating_add(delay_ms),
            Schedule::At(time_ms) if time_ms > now_ms => time_ms,
            _ => return None,
        };
        let prefix = format!("v1 {topic} {} {due_ms}", client.context().config.rocketmq.broker_name);
        Some(Self { prefix, message_id: message.properties.get(UNIQ_KEY)?.to_owned() })
    }

    /// Returns the encoded handle of the timer at this position.
    pub(crate) fn at(self, queue: i32, offset: i64) -> String {
        URL_SAFE.encode(format!("{} {queue} {offset} {}", self.prefix, self.message_id))
    }
}

/// Handles `RECALL_MESSAGE`, and returns once the cancellation is committed. A repetition succeeds too.
pub(crate) async fn recall(calls: &Calls, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&request.client, &request.command.fields);
    let topic = fields.required_text("topic")?;
    let invalid =
        || Failure::new(ILLEGAL_OPERATION, format!("the recall handle names no timer of topic {topic}"));
    let (index, offset, message_id) =
        decode(fields.required_text("recallHandle")?, topic).ok_or_else(invalid)?;
    let queue = access::queue(client, topic, index, Operation::Write)?;
    let response = Response::with_fields(Fields::for_send_response().with("msgId", &message_id));
    let decide = Decide { queue, offset, group: None, message_id, verdict: Verdict::Recall };
    calls
        .leader(queue, client.key(), decide, calls::deadline())
        .await?
        .then_some(response)
        .ok_or_else(invalid)
}

/// Returns the queue, the offset and the message ID in a handle for `topic`.
fn decode(handle: &str, topic: &str) -> Option<(i32, i64, String)> {
    let text = String::from_utf8(URL_SAFE.decode(handle).ok()?).ok()?;
    let words: Vec<&str> = text.splitn(7, ' ').collect();
    match words[..] {
        ["v1", named, _, _, queue, offset, id] if named == topic => {
            Some((queue.parse().ok()?, offset.parse().ok()?, id.to_owned()))
        }
        _ => None,
    }
}
