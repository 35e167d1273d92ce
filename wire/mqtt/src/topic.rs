//! Topic names and filters (section 4.7), and their form as AMQP routing keys.
//!
//! A routing key is the topic name with `/` and `.` exchanged. Each level therefore becomes one word, and the
//! mapping is its own inverse: `spBv1.0/plant` corresponds to `spBv1/0.plant`.

use crate::as_string;
use crate::limits::TOPIC_LEVELS_MAX;

/// The start of the filter of a shared subscription (section 4.8.2).
const SHARE_PREFIX: &str = "$share/";

/// Returns whether a message can be published to `name`.
pub fn is_valid_name(name: &str) -> bool {
    has_valid_size(name) && !name.bytes().any(|byte| matches!(byte, b'+' | b'#' | 0))
}

/// Returns whether a client can subscribe to `filter`, which may start with `$share/GROUP/`.
pub fn is_valid_filter(filter: &str) -> bool {
    let is_literal = |level: &str| !level.contains(['+', '#', '\0']);
    let (group, filter) = split_shared(filter).map_or((None, filter), |(group, rest)| (Some(group), rest));
    let mut levels = filter.rsplit('/').enumerate();
    group.is_none_or(|group| !group.is_empty() && is_literal(group))
        && has_valid_size(filter)
        && levels
            .all(|(from_end, level)| is_literal(level) || level == "+" || (level == "#" && from_end == 0))
}

/// Returns whether a topic name or filter is in the `$SYS` tree, to which only the broker publishes (section 4.7.2).
pub fn is_system(name: &str) -> bool {
    name.strip_prefix("$SYS").is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the group and the remaining filter of a shared subscription, or `None` for any other filter.
pub fn split_shared(filter: &str) -> Option<(&str, &str)> {
    filter.strip_prefix(SHARE_PREFIX).map(|rest| rest.split_once('/').unwrap_or((rest, "")))
}

/// Returns whether a topic name matches a valid filter. A leading wildcard does not match a leading `$`.
pub fn matches(filter: &str, name: &str) -> bool {
    if name.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut levels = name.split('/');
    for expected in filter.split('/') {
        if expected == "#" {
            return true;
        }
        if levels.next().is_none_or(|level| expected != "+" && expected != level) {
            return false;
        }
    }
    levels.next().is_none()
}

/// Returns the routing key of a topic name. It can be longer than the 255 bytes that an AMQP frame can carry.
pub fn to_routing_key(name: &[u8]) -> Vec<u8> {
    let exchange = |byte: &u8| match *byte {
        b'/' => b'.',
        b'.' => b'/',
        other => other,
    };
    name.iter().map(exchange).collect()
}

/// Returns the topic name of a routing key, or `None` if the result is not a valid name.
pub fn from_routing_key(key: &[u8]) -> Option<String> {
    String::from_utf8(to_routing_key(key))
        .ok()
        .filter(|name| as_string(name.as_bytes()).is_some_and(is_valid_name))
}

fn has_valid_size(text: &str) -> bool {
    (1..=usize::from(u16::MAX)).contains(&text.len())
        && (text.len() < TOPIC_LEVELS_MAX || text.split('/').count() <= TOPIC_LEVELS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_must_fill_a_level() {
        for filter in ["#", "+", "/", "a/+/#", "+/+", "$share/g/#", "$share"] {
            assert!(is_valid_filter(filter), "{filter}");
        }
        for filter in ["", "a#", "#/a", "a+/b", "$share/g", "$share//a", "$share/+/a", "$share/g/"] {
            assert!(!is_valid_filter(filter), "{filter}");
        }
        assert!(is_valid_name(&"/".repeat(TOPIC_LEVELS_MAX - 1)));
        assert!(!is_valid_name(&"/".repeat(TOPIC_LEVELS_MAX)));
    }

    #[test]
    fn filters_match_level_by_level() {
        for (filter, name) in
            [("a/#", "a"), ("a/+", "a/"), ("+/+", "/a"), ("$SYS/#", "$SYS/a"), ("a/+", "a/$")]
        {
            assert!(matches(filter, name), "{filter} {name}");
        }
        for (filter, name) in [("a/+", "a"), ("+", "/a"), ("#", "$SYS"), ("+/a", "$SYS/a"), ("a/*", "a/b")] {
            assert!(!matches(filter, name), "{filter} {name}");
        }
    }

    #[test]
    fn routing_keys_preserve_every_topic_name() {
        assert_eq!(to_routing_key(b"spBv1.0/plant"), b"spBv1/0.plant");
        for name in ["a/b", "10.0.0.1/up", "//", "*/%2E/é", "."] {
            assert_eq!(from_routing_key(&to_routing_key(name.as_bytes())).unwrap(), name);
        }
        assert_eq!([from_routing_key(b""), from_routing_key(b"c++")], [None, None]);
    }
}
