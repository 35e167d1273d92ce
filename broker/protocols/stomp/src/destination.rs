//! RabbitMQ's destinations, and the exchanges and queues that they stand for.

use std::fmt;

use broker_messaging::Message;
use broker_metadata::messaging::queue::STOMP_SUBSCRIPTION_PREFIX;
use md5::{Digest as _, Md5};
use wire::kafka::{Str, Uuid};

use crate::failure::{Failure, Result};
use crate::frame::Frame;
use crate::limits::NAME_BYTES_MAX;

/// A `reply-to` header with this prefix names a private queue of its connection.
pub(crate) const TEMP_QUEUE: &str = "/temp-queue/";
/// The prefix with which the receiver of a request addresses the queue for the response.
pub(crate) const REPLY_QUEUE: &str = "/reply-queue/";
const QUEUE: &str = "/queue/";
const AMQ_QUEUE: &str = "/amq/queue/";
const TOPIC: &str = "/topic/";
const EXCHANGE: &str = "/exchange/";
const PREFIXES: [&str; 6] = [QUEUE, TOPIC, EXCHANGE, AMQ_QUEUE, REPLY_QUEUE, TEMP_QUEUE];

const TOPIC_EXCHANGE: &str = "amq.topic";
const ESCAPED_SLASH: &str = "%2F";

/// The value of a `destination` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// `/queue/NAME` or just `NAME`, which is created on first use.
    Queue(Str),
    /// `/amq/queue/NAME` or `/reply-queue/NAME`, which is never created.
    ExistingQueue(Str),
    /// `/exchange/NAME/KEY`, or `/topic/KEY` for `amq.topic`. Each subscription binds a queue of its own.
    Exchange { name: Str, key: Str },
}

impl Destination {
    /// Parses the destination of a frame.
    pub(crate) fn of(frame: &Frame) -> Result<Self> {
        let text = frame.required("destination")?;
        let failure = |summary, reason: &str| {
            Failure::new(summary, format!("'{text:.300}' is not a valid destination: {reason}"))
        };
        let invalid = |reason: &str| failure("Invalid destination", reason);
        let bare_queue = (!text.contains('/')).then_some((QUEUE, text.as_str()));
        let Some((prefix, rest)) = split_prefix(text).or(bare_queue) else {
            let reason = "it must start with /queue/, /topic/, /exchange/, /amq/queue/ or /reply-queue/";
            return Err(failure("Unknown destination", reason));
        };
        let name = |part: &str| {
            let name = match prefix {
                REPLY_QUEUE => part.to_owned(),
                _ if part.contains('/') => {
                    return Err(invalid("separate words with '.', or write a slash as %2F"));
                }
                _ => part.replace(ESCAPED_SLASH, "/"),
            };
            if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
                return Err(invalid(&format!("a name must have 1 to {NAME_BYTES_MAX} bytes")));
            }
            Ok(Str::from(name))
        };
        Ok(match prefix {
            QUEUE => Self::Queue(name(rest)?),
            AMQ_QUEUE | REPLY_QUEUE => Self::ExistingQueue(name(rest)?),
            TOPIC => Self::Exchange { name: Str::from_static(TOPIC_EXCHANGE), key: name(rest)? },
            EXCHANGE => {
                let (exchange, key) = rest.split_once('/').unwrap_or((rest, ""));
                let key = if key.is_empty() { Str::default() } else { name(key)? };
                Self::Exchange { name: name(exchange)?, key }
            }
            _ => return Err(invalid("a temporary queue can only be named in reply-to")),
        })
    }

    /// Returns the destination to which a message was published.
    pub(crate) fn of_message(message: &Message) -> Self {
        let (name, key) = (message.exchange(), message.routing_key());
        if name.is_empty() { Self::Queue(key) } else { Self::Exchange { name, key } }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut put = |prefix, name: &str| {
            let separators = std::iter::once(prefix).chain(std::iter::repeat(ESCAPED_SLASH));
            separators.zip(name.split('/')).try_for_each(|(separator, part)| write!(f, "{separator}{part}"))
        };
        match self {
            Self::Queue(name) => put(QUEUE, name),
            Self::ExistingQueue(name) => put(AMQ_QUEUE, name),
            Self::Exchange { name, key } if key.is_empty() => put(EXCHANGE, name),
            Self::Exchange { name, key } if name == TOPIC_EXCHANGE => put(TOPIC, key),
            Self::Exchange { name, key } => put(EXCHANGE, name).and_then(|()| put("/", key)),
        }
    }
}

/// Splits a destination into its prefix and the rest. Returns `None` if it has no known prefix.
pub(crate) fn split_prefix(text: &str) -> Option<(&'static str, &str)> {
    PREFIXES.into_iter().find_map(|prefix| Some((prefix, text.strip_prefix(prefix)?)))
}

/// Returns the name of the queue for the subscription `id` to an exchange.
///
/// For a `/topic/` destination, the name is the same as in RabbitMQ, so a durable subscriber finds its queue after
/// RabbitMQ's definitions are imported. The MD5 digest covers the tuple `{key, id}` in Erlang's external term format.
/// For an exchange other than `amq.topic`, the digest also covers the exchange name.
pub(crate) fn subscription_queue(exchange: &str, key: &str, id: &str) -> Str {
    const TUPLE_OF_TWO: [u8; 3] = [131, 104, 2];
    const STRING_TAG: u8 = 107;
    let mut term = TUPLE_OF_TWO.to_vec();
    for text in [key, id].into_iter().chain((exchange != TOPIC_EXCHANGE).then_some(exchange)) {
        term.push(STRING_TAG);
        term.extend((text.len() as u16).to_be_bytes());
        term.extend(text.as_bytes());
    }
    format!("{STOMP_SUBSCRIPTION_PREFIX}{}", Uuid(Md5::digest(term).into())).into()
}
