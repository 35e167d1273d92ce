//! Rules, which connect MQTT topics to a Kafka topic in one direction.
//!
//! Each rule has a queue on its Kafka topic, like one with `x-source`, which no client can name.

use std::sync::Arc;

use wire::amqp::Table;
use wire::kafka::Uuid;
use wire_mqtt::topic;

use super::queue::{QueueDefinition, QueueSettings, QueueStorage, QueueType};
use crate::limits::PATTERN_BYTES_MAX;
use crate::records::messaging::MessagingRecord;
pub use crate::records::rule::{Authority, Direction, Rule};

/// The prefix under which the queue of a rule appears in metrics and logs. Clients cannot declare such a name.
const QUEUE_PREFIX: &str = "amq.rule.";
const NAME_BYTES_MAX: usize = 100;

/// The part of a record that a template refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variable<'a> {
    /// `{key}`.
    Key,
    /// `{header:NAME}`.
    Header(&'a str),
}

impl Rule {
    /// Checks the name, and the filter or template.
    ///
    /// # Errors
    /// Returns a message that names the invalid value.
    pub fn validate(&self) -> Result<(), String> {
        let (name, pattern) = (&self.name, &self.mqtt_topic);
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_legal) {
            return Err(format!(
                "invalid rule name '{name:.100}': expected 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-'"
            ));
        }
        let fault = match self.direction {
            _ if !(1..=PATTERN_BYTES_MAX).contains(&pattern.len()) => "it is empty or too long",
            _ if pattern.starts_with('$') => "topics that start with $ are reserved",
            Direction::ToKafka { .. } if !topic::is_valid_filter(pattern) => {
                "a wildcard must fill its level, and # must be the last level"
            }
            Direction::ToKafka { key_level: Some(level) }
                if level == 0
                    || (!pattern.ends_with('#') && usize::from(level) > pattern.split('/').count()) =>
            {
                "it does not have the level of the key; levels count from 1"
            }
            Direction::ToMqtt { .. } if self.topic_for(|_| Some(&b"x"[..])).is_none() => {
                "it cannot have wildcards, and the only variables are {key} and {header:NAME}"
            }
            _ => return Ok(()),
        };
        Err(format!("invalid MQTT topic '{pattern:.100}': {fault}"))
    }

    /// Returns whether the rule writes to its Kafka topic.
    pub fn is_to_kafka(&self) -> bool {
        matches!(self.direction, Direction::ToKafka { .. })
    }

    /// Returns the record key for a message with the MQTT topic `name`, or `None` if the rule does not take it. A topic
    /// that lacks the level of the key is itself the key.
    pub fn key_for<'a>(&self, name: &'a str) -> Option<&'a str> {
        let Direction::ToKafka { key_level } = self.direction else { return None };
        let level = || name.split('/').nth(usize::from(key_level?.checked_sub(1)?));
        topic::matches(&self.mqtt_topic, name).then(|| level().unwrap_or(name))
    }

    /// Fills in the template of a rule to MQTT. The result always matches [`Self::filter`].
    ///
    /// Returns `None` if a value is missing, empty or not UTF-8, or if the result is reserved or not a topic name. Only
    /// a variable that is the whole last level may contain `/`.
    pub fn topic_for<'a>(&self, value_of: impl Fn(Variable<'_>) -> Option<&'a [u8]>) -> Option<String> {
        let (mut name, mut rest) = (String::new(), self.mqtt_topic.as_str());
        while let Some((literal, tail)) = rest.split_once('{') {
            let (variable, tail) = tail.split_once('}').filter(|_| !literal.contains('}'))?;
            let value = std::str::from_utf8(value_of(Variable::parse(variable)?)?).ok()?;
            let is_too_long = name.len() + value.len() > usize::from(u16::MAX);
            if value.is_empty()
                || is_too_long
                || (value.contains('/') && !(tail.is_empty() && self.is_open_ended()))
            {
                return None;
            }
            name.extend([literal, value]);
            rest = tail;
        }
        name.push_str(rest);
        let is_valid = wire_mqtt::as_string(name.as_bytes()).is_some_and(topic::is_valid_name);
        (is_valid && !rest.contains('}') && !name.starts_with('$')).then_some(name)
    }

    /// Returns a filter that covers all MQTT topics of the rule. The owner needs permission for all of it.
    pub fn filter(&self) -> String {
        if self.is_to_kafka() {
            return self.mqtt_topic.clone();
        }
        let mut levels: Vec<_> =
            self.mqtt_topic.split('/').map(|level| if level.contains('{') { "+" } else { level }).collect();
        if let Some(last) = levels.last_mut().filter(|_| self.is_open_ended()) {
            *last = "#";
        }
        levels.join("/")
    }

    /// Returns the record that sets the rule.
    pub fn to_record(&self) -> MessagingRecord {
        MessagingRecord::Rule(Box::new(self.clone()))
    }

    /// Returns the queue of the rule. A rule to Kafka only appends, so it has a stream, which keeps no state.
    pub(super) fn to_queue(self: &Arc<Self>) -> QueueDefinition {
        QueueDefinition {
            id: Uuid(self.id),
            vhost: self.vhost.as_str().into(),
            name: format!("{QUEUE_PREFIX}{}", self.name).into(),
            kind: if self.is_to_kafka() { QueueType::Stream } else { QueueType::Classic },
            is_durable: true,
            is_auto_delete: false,
            is_delay_queue: false,
            declarer: None,
            rule: Some(Arc::clone(self)),
            arguments: Table::default(),
            storage: QueueStorage::Source(Uuid(self.topic_id)),
            settings: QueueSettings::default(),
        }
    }

    /// Returns whether the last level of the template is one variable.
    fn is_open_ended(&self) -> bool {
        self.mqtt_topic
            .rsplit('/')
            .next()
            .is_some_and(|last| last.rfind('{') == Some(0) && last.ends_with('}'))
    }
}

impl<'a> Variable<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        match text.strip_prefix("header:") {
            Some(name) => (!name.is_empty() && !name.contains(['/', '{'])).then_some(Self::Header(name)),
            None => (text == "key").then_some(Self::Key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TO_MQTT: Direction = Direction::ToMqtt { partitions_from_end: 0 };

    fn rule(direction: Direction, mqtt_topic: &str) -> Rule {
        Rule {
            id: [1; 16],
            vhost: "/".into(),
            name: "r".into(),
            direction,
            mqtt_topic: mqtt_topic.into(),
            kafka_topic: "t".into(),
            topic_id: [2; 16],
            owner: Authority::default(),
        }
    }

    #[test]
    fn key_cannot_lead_outside_the_authorized_filter() {
        for (template, filter, takes_levels) in
            [("d/{key}/set", "d/+/set", false), ("d/{key}", "d/#", true), ("d/{key}-{key}", "d/+", false)]
        {
            let rule = rule(TO_MQTT, template);
            let topic_for = |key: &'static [u8]| rule.topic_for(|_| Some(key));
            assert_eq!((rule.filter().as_str(), topic_for(b"a/b").is_some()), (filter, takes_levels));
            assert_eq!(topic_for(b"{a}"), Some(template.replace("{key}", "{a}")));
            assert!([&b""[..], b"+", b"#", b"\0", b"\xFF"].into_iter().all(|key| topic_for(key).is_none()));
        }
        assert_eq!(rule(TO_MQTT, "{key}").topic_for(|_| Some(&b"$SYS/x"[..])), None);
    }

    #[test]
    fn malformed_templates_are_rejected() {
        for template in ["", "a/+", "{id}", "{key", "key}", "{header:}", "{header:a/b}", "$SYS/{key}"] {
            assert!(rule(TO_MQTT, template).validate().is_err(), "{template}");
        }
        rule(TO_MQTT, "a/{header:site}/d-{key}").validate().unwrap();
    }

    #[test]
    fn topic_without_the_level_is_its_own_key() {
        let rule = rule(Direction::ToKafka { key_level: Some(2) }, "s/#");
        assert_eq!(["s/a/t", "s", "x/a"].map(|name| rule.key_for(name)), [Some("a"), Some("s"), None]);
    }
}
