//! Writes the JSON bodies of administrative responses.

use std::fmt::{Display, Write as _};

use broker_metadata::image::Topic;
use reactor::YieldBudget;
use serde_json::Value;
use wire_rocketmq::limits::BODY_BYTES_MAX;
use wire_rocketmq::names;

use crate::limits::{ADMIN_BODY_BYTES_MAX, OUTPUT_BYTES_MAX, STEPS_PER_YIELD};
use crate::request::{Failure, Outcome, Request, Response};

/// A body with one long array or table. It is built as text, because RocketMQ's tables can have objects as keys.
pub(super) struct Listing {
    text: String,
    end: &'static str,
    is_empty: bool,
}

impl Listing {
    /// Starts an object whose only field is the array `name`.
    pub(super) fn array(name: &str) -> Self {
        Self { text: format!(r#"{{"{name}":["#), end: "]}", is_empty: true }
    }

    /// Starts an object whose only field is the table `name`. Entries have the form `KEY:VALUE`.
    pub(super) fn table(name: &str) -> Self {
        Self { text: format!(r#"{{"{name}":{{"#), end: "}}", is_empty: true }
    }

    /// Adds an entry, or fails if clients would reject the frame for its size.
    pub(super) fn push(&mut self, entry: impl Display) -> Outcome<()> {
        let separator = if std::mem::take(&mut self.is_empty) { "" } else { "," };
        if write!(self.text, "{separator}{entry}").is_err() || self.text.len() > BODY_BYTES_MAX {
            return Err(Failure::system(
                "the result is too large for one response; use the corelane command",
            ));
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Response {
        Response::with_body(self.text + self.end)
    }

    /// Finishes with the entries that `entry` returns for the topics that the client may describe, by wire name.
    pub(super) async fn with_topics(
        mut self,
        request: &mut Request,
        entry: &dyn Fn(&str, &Topic) -> Option<String>,
    ) -> Outcome<Response> {
        let client = &request.client;
        let _permit = client.reserve_output(OUTPUT_BYTES_MAX).await?;
        request.permit.grow_for_large_response(&client.context().shard, client.key()).await;
        let (image, session) = (client.context().shard.image(), client.session());
        let mut budget = YieldBudget::every(STEPS_PER_YIELD);
        for topic in image.view_for(&session).iter_from("") {
            if let Some(entry) = topic.and_then(|topic| entry(&wire_name(topic)?, topic)) {
                self.push(entry)?;
            }
            budget.step().await;
        }
        Ok(self.finish())
    }
}

/// Returns the name by which RocketMQ clients can use a topic, if there is one.
pub(super) fn wire_name(topic: &Topic) -> Option<String> {
    let name = names::wire_topic(&topic.name);
    (!topic.internal && names::stored_topic(&name).is_ok_and(|stored| stored == topic.name.as_str()))
        .then_some(name)
}

/// Returns a response with a compact body, because some clients split routes by hand.
pub(super) fn respond(body: &Value) -> Response {
    Response::with_body(body.to_string())
}

/// Parses the body of a request.
pub(super) fn parse(body: &[u8]) -> Outcome<Value> {
    if body.len() > ADMIN_BODY_BYTES_MAX {
        return Err(Failure::system(format!(
            "the body exceeds {ADMIN_BODY_BYTES_MAX} bytes; split the request"
        )));
    }
    serde_json::from_slice(body).map_err(|error| Failure::system(format!("invalid JSON body: {error}")))
}
