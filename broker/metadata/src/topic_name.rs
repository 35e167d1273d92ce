//! Topic name validation, following Kafka's `org.apache.kafka.common.internals.Topic`.

/// The maximum length of a topic name in bytes.
pub const TOPIC_NAME_BYTES_MAX: usize = 249;

/// The topic in which group coordinators store committed offsets.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The topic in which transaction coordinators store their state.
pub const TRANSACTIONS_TOPIC: &str = "__transaction_state";
/// The topic in which share coordinators store their state.
pub const SHARE_TOPIC: &str = "__share_group_state";
/// The topic in which session coordinators store MQTT sessions and their queued messages.
pub const MQTT_SESSIONS_TOPIC: &str = "__mqtt_sessions";
/// The topic that stores retained MQTT messages.
pub const MQTT_RETAINED_TOPIC: &str = "__mqtt_retained";
/// The topic to which partition leaders write the check-backs of undecided half messages.
pub const HALF_CHECKS_TOPIC: &str = "__half_checks";
/// The end of the name of a [`parking_topic`]. `wire_rocketmq::names` reserves it.
pub const PARKING_SUFFIX: &str = "-half-parked";

/// The internal topics in which coordinators store their state.
pub const COORDINATOR_TOPICS: [&str; 5] =
    [OFFSETS_TOPIC, TRANSACTIONS_TOPIC, SHARE_TOPIC, MQTT_SESSIONS_TOPIC, MQTT_RETAINED_TOPIC];

/// Returns the names of all [internal](is_internal) topics.
pub fn internal_topics() -> impl Iterator<Item = &'static str> {
    COORDINATOR_TOPICS.into_iter().chain([HALF_CHECKS_TOPIC])
}

/// Returns whether `name` is an internal topic, which the broker creates and which only the broker writes to.
pub fn is_internal(name: &str) -> bool {
    has_coordinator(name) || name == HALF_CHECKS_TOPIC
}

/// Returns whether `name` is an internal topic in which a coordinator stores its state.
pub fn has_coordinator(name: &str) -> bool {
    COORDINATOR_TOPICS.contains(&name)
}

/// Returns the internal topic that `name` collides with but is not equal to, if any.
pub fn colliding_internal(name: &str) -> Option<&'static str> {
    internal_topics().find(|internal| *internal != name && *internal == normalized(name))
}

/// Returns the name of the topic in which the broker parks the undecided half messages of `topic`. Topics
/// whose names differ only after the first 237 characters share one.
pub fn parking_topic(topic: &str) -> String {
    format!("{topic:.length$}{PARKING_SUFFIX}", length = TOPIC_NAME_BYTES_MAX - PARKING_SUFFIX.len())
}

/// Returns the default name of a share group's dead-letter topic. `namespace` is the prefix of the group's namespace, or
/// is empty, and `prefix` is the one that the broker requires.
///
/// If the group ID has to be changed or shortened, or the name `collides` with that of another topic, the name ends in the
/// ID's hash, so that groups do not share a topic.
pub fn dead_letter_topic(
    group: &str,
    namespace: &str,
    prefix: &str,
    collides: impl Fn(&str) -> bool,
) -> String {
    let prefix = if prefix.is_empty() { "dlq." } else { prefix };
    let name = format!("{namespace}{prefix}{}", group.strip_prefix(namespace).unwrap_or(group));
    if check(&name).is_ok() && !collides(&name) {
        return name;
    }
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "-");
    let hash = group.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    format!("{name:.length$}-{hash:08x}", length = TOPIC_NAME_BYTES_MAX - 9)
}

/// Validates a topic name.
///
/// # Errors
/// Returns Kafka's error message for the name.
pub fn check(name: &str) -> Result<(), String> {
    let reason = if name.is_empty() {
        "the empty string is not allowed".to_owned()
    } else if name == "." || name == ".." {
        format!("'{name}' is not allowed")
    } else if name.len() > TOPIC_NAME_BYTES_MAX {
        // Shorten the name: it can be 32 KB long, and one response can carry thousands of these errors.
        let end = (0..=2 * TOPIC_NAME_BYTES_MAX).rfind(|end| name.is_char_boundary(*end)).unwrap_or(0);
        let name = &name[..end];
        format!("the length of '{name}' is longer than the max allowed length {TOPIC_NAME_BYTES_MAX}")
    } else if !name.bytes().all(|c| c.is_ascii_alphanumeric() || b"._-".contains(&c)) {
        format!("'{name}' contains one or more characters other than ASCII alphanumerics, '.', '_' and '-'")
    } else {
        return Ok(());
    };
    Err(format!("Topic name is invalid: {reason}"))
}

/// Returns the form in which colliding names are equal. Names collide because Kafka's metric names replace '.'
/// with '_'.
pub fn normalized(name: &str) -> String {
    name.replace('.', "_")
}

/// Returns whether `name` contains a character that can cause a collision.
pub fn may_collide(name: &str) -> bool {
    name.contains(['.', '_'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_follows_kafka_rules() {
        for good in ["a", "A.b_c-9", "...", &"x".repeat(249)] {
            check(good).unwrap();
            check(&parking_topic(good)).unwrap();
        }
        for bad in ["", ".", "..", "a b", "a/b", "ä", &"x".repeat(250)] {
            assert!(check(bad).unwrap_err().starts_with("Topic name is invalid: "), "{bad}");
        }
    }

    #[test]
    fn only_dots_and_underscores_collide() {
        assert_eq!(normalized("a.b_c"), normalized("a_b.c"));
        assert_ne!(normalized("a-b"), normalized("a_b"));
        assert!(may_collide("a.b") && !may_collide("a-b"));
    }
}
