//! The headers of ActiveMQ Classic and Artemis. Each has the effect of an existing feature, or is refused.

use wire::kafka::Str;

use crate::failure::{Failure, Result};
use crate::frame::Frame;

/// The header of `CONNECT` that scopes the names of durable subscriptions.
pub(crate) const CLIENT_ID: &str = "client-id";

/// The headers that name a durable subscription. ActiveMQ also accepts the misspelled one.
const SUBSCRIPTION_NAMES: [&str; 4] = [
    "durable-subscription-name",
    "durable-subscriber-name",
    "activemq.subscriptionName",
    "activemq.subcriptionName",
];
const UNSUPPORTED_FLAGS: [&str; 4] = ["activemq.noLocal", "no-local", "activemq.retroactive", "browser"];
/// A time in 2001. A lower value of `expires` is not a time, but an application's own header.
const EXPIRES_MS_MIN: i64 = 1_000_000_000_000;

/// Returns the name of the durable subscription in a `SUBSCRIBE` or `UNSUBSCRIBE` frame.
pub(crate) fn subscription_name(frame: &Frame) -> Result<Option<&Str>> {
    SUBSCRIPTION_NAMES.iter().find_map(|name| frame.short_header(name).transpose()).transpose()
}

/// Refuses a `SUBSCRIBE` frame that asks for a missing feature.
pub(crate) fn check_subscription(frame: &Frame) -> Result {
    for name in UNSUPPORTED_FLAGS {
        if frame.flag(name)? == Some(true) {
            return Err(Failure::new("Invalid header", format!("'{name}' is not supported over STOMP")));
        }
    }
    Ok(())
}

/// Returns the future time at which the message of a `SEND` frame is due, in milliseconds since the Unix epoch. Of
/// several, the latest applies.
pub(crate) fn delivery_time_ms(frame: &Frame) -> Result<Option<i64>> {
    let mut at_ms = None;
    let is_scheduling = |name: &str| name.starts_with("AMQ_SCHEDULED_") || name == "_AMQ_SCHED_DELIVERY";
    for (name, value) in frame.headers.iter().filter(|(name, _)| is_scheduling(name)) {
        let milliseconds = || frame.parsed::<i64>(name, "a number of milliseconds");
        match name.as_str() {
            _ if matches!(value.trim(), "" | "0") => {}
            "AMQ_SCHEDULED_TIME" | "_AMQ_SCHED_DELIVERY" => at_ms = at_ms.max(milliseconds()?),
            "AMQ_SCHEDULED_DELAY" => {
                at_ms = at_ms.max(milliseconds()?.map(|ms| reactor::wall_clock_ms().saturating_add(ms)));
            }
            "AMQ_SCHEDULED_REPEAT" | "AMQ_SCHEDULED_CRON" | "AMQ_SCHEDULED_ACTION" => {
                let detail = format!("'{name}' is not supported; a message can only be delayed once");
                return Err(Failure::new("Invalid header", detail));
            }
            _ => {}
        }
    }
    Ok(at_ms.filter(|at_ms| *at_ms > reactor::wall_clock_ms()))
}

/// Returns the time to live that the header `expires` leaves to a message once it is due.
pub(crate) fn time_to_live_ms(frame: &Frame, due_ms: Option<i64>) -> Option<i64> {
    let expires_ms = frame.header("expires")?.parse::<i64>().ok().filter(|ms| *ms >= EXPIRES_MS_MIN)?;
    let remaining_ms = expires_ms - due_ms.unwrap_or_else(reactor::wall_clock_ms);
    Some(remaining_ms.clamp(0, wire::amqp::properties::EXPIRATION_MS_MAX))
}
