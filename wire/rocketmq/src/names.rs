//! Translates between the *wire names* of topics and groups, which RocketMQ clients use, and their *stored names*.
//!
//! RocketMQ allows `%` and `|` but not `.`, and Kafka the reverse. `%` becomes `.`, which also maps RocketMQ's
//! namespaces to Corelane's, and `|` becomes `.-.`. A topic whose name would then end like one that the broker derives
//! gets another `_`, so that distinct wire names have distinct stored names.

use std::borrow::Cow;

use crate::error::DecodeError;
use crate::limits::{GROUP_BYTES_MAX, TOPIC_BYTES_MAX};

/// The prefix that turns a group's wire name into that of its retry topic.
pub const RETRY_PREFIX: &str = "%RETRY%";
/// The prefix that turns a group's wire name into that of its dead-letter topic.
pub const DLQ_PREFIX: &str = "%DLQ%";

/// The wire prefixes and stored suffixes of a group's topics. A suffix keeps the topic in the group's namespace.
const GROUP_TOPICS: [(&str, &str); 2] = [(RETRY_PREFIX, ".RETRY"), (DLQ_PREFIX, ".DLQ")];
/// The stored suffix of the topic in which undecided half messages are parked. Such a topic has no wire name.
const PARKING_SUFFIX: &str = "-half-parked";

/// Returns the stored name of a topic, and fails if the wire name is invalid. It can be that of an internal topic.
pub fn stored_topic(name: &str) -> Result<Cow<'_, str>, DecodeError> {
    if name.len() > TOPIC_BYTES_MAX {
        return Err(DecodeError::invalid("topic", name, "expected at most 127 characters"));
    }
    for (prefix, suffix) in GROUP_TOPICS {
        if let Some(group) = name.strip_prefix(prefix) {
            return Ok(stored_group(group)? + suffix);
        }
    }
    let stored = translate("topic", name)?;
    Ok(if needs_escape(&stored) { stored + "_" } else { stored })
}

/// Returns the stored name of a group, and fails if the wire name is invalid.
pub fn stored_group(name: &str) -> Result<Cow<'_, str>, DecodeError> {
    if name.len() > GROUP_BYTES_MAX {
        return Err(DecodeError::invalid("group", name, "expected at most 255 characters"));
    }
    translate("group", name)
}

/// Returns the wire name of a topic, which is usable only if [`stored_topic`] translates it back.
pub fn wire_topic(stored: &str) -> String {
    let of_group = GROUP_TOPICS.into_iter().find_map(|(prefix, suffix)| {
        Some(prefix.to_owned() + &wire_group(stored.strip_suffix(suffix).filter(|group| !group.is_empty())?))
    });
    let unescaped = stored.strip_suffix('_').filter(|name| needs_escape(name));
    of_group.unwrap_or_else(|| wire_group(unescaped.unwrap_or(stored)))
}

/// Returns the wire name of a group.
pub fn wire_group(stored: &str) -> String {
    stored.replace(".-.", "|").replace('.', "%")
}

/// Returns the group whose retry topic is `topic`. Both are wire names.
pub fn retry_group(topic: &str) -> Option<&str> {
    topic.strip_prefix(RETRY_PREFIX)
}

/// Returns the group whose dead-letter topic is `topic`. Both are wire names.
pub fn dead_letter_group(topic: &str) -> Option<&str> {
    topic.strip_prefix(DLQ_PREFIX)
}

/// Returns whether a wire name is that of the cluster's reply topic. A client can prefix it with its namespace.
pub fn is_reply_topic(topic: &str, cluster: &str) -> bool {
    let namespace = topic.strip_suffix("_REPLY_TOPIC").and_then(|rest| rest.strip_suffix(cluster));
    namespace.is_some_and(|namespace| namespace.is_empty() || namespace.ends_with('%'))
}

/// Returns whether a translated name ends with a reserved suffix, or with an escaped form of one.
fn needs_escape(name: &str) -> bool {
    let name = name.trim_end_matches('_');
    name.ends_with(PARKING_SUFFIX) || GROUP_TOPICS.iter().any(|(_, suffix)| name.ends_with(suffix))
}

fn translate<'a>(kind: &'static str, name: &'a str) -> Result<Cow<'a, str>, DecodeError> {
    let is_kept = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if name.is_empty() {
        Err(DecodeError::Missing(kind))
    } else if name.bytes().all(is_kept) {
        Ok(Cow::Borrowed(name))
    } else if !name.bytes().all(|byte| is_kept(byte) || matches!(byte, b'%' | b'|')) {
        Err(DecodeError::invalid(kind, name, "expected only letters, digits and the characters -_%|"))
    } else if name.contains("%-%") || name.contains("%-|") {
        // The stored name would also be that of another wire name.
        Err(DecodeError::invalid(kind, name, "the sequences %-% and %-| are reserved"))
    } else {
        Ok(Cow::Owned(name.replace('%', ".").replace('|', ".-.")))
    }
}
