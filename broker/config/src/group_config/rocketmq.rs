//! The settings of a RocketMQ consumer group. The [group settings](crate::group_config) describe each one.

use std::fmt;

use crate::definition::elements;
use crate::topic_config::Overrides;

/// The common prefix of the settings.
pub const PREFIX: &str = "rocketmq.";
/// RocketMQ's `consumeEnable`.
pub const CONSUME_ENABLE: &str = "rocketmq.consume.enable";
/// RocketMQ's `consumeBroadcastEnable`.
pub const BROADCAST_ENABLE: &str = "rocketmq.broadcast.enable";
/// RocketMQ's `consumeMessageOrderly`.
pub const CONSUME_ORDERLY: &str = "rocketmq.consume.orderly";
/// RocketMQ's `retryMaxTimes`.
pub const RETRIES_MAX: &str = "rocketmq.retries.max";
/// RocketMQ's `groupRetryPolicy`.
pub const RETRY_POLICY: &str = "rocketmq.retry.policy";
/// The modes that `mqadmin setConsumeMode` sets.
pub const REQUEST_MODES: &str = "rocketmq.request.modes";

const DEFAULT_RETRIES_MAX: i32 = 16;
const EXPONENTIAL_PREFIX: &str = "exponential:";

/// The settings of one group, read from its validated overrides, if it has any.
#[derive(Debug, Clone, Copy)]
pub struct GroupSettings<'a>(pub Option<&'a Overrides>);

/// The delays before the retries of a gRPC consumer, in milliseconds. It displays as the value of [`RETRY_POLICY`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RetryPolicy {
    /// A list of delays, which is not empty.
    Delays(Vec<i64>),
    /// A delay that grows by a factor with each retry.
    Exponential {
        /// The first delay.
        initial_ms: i64,
        /// The longest delay.
        max_ms: i64,
        /// The factor.
        multiplier: i64,
    },
}

/// How the consumers whose queues the broker assigns get their messages. It displays as in [`REQUEST_MODES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestMode {
    /// Each consumer pulls from its own queues.
    Pull,
    /// Each consumer pops from its own queues and from those of this many other members, or with 0, from all.
    Pop(u32),
}

impl<'a> GroupSettings<'a> {
    /// Returns [`CONSUME_ENABLE`].
    pub fn may_consume(self) -> bool {
        self.text(CONSUME_ENABLE) != Some("false")
    }

    /// Returns [`BROADCAST_ENABLE`].
    pub fn may_broadcast(self) -> bool {
        self.text(BROADCAST_ENABLE) != Some("false")
    }

    /// Returns [`CONSUME_ORDERLY`].
    pub fn is_orderly(self) -> bool {
        self.text(CONSUME_ORDERLY) == Some("true")
    }

    /// Returns [`RETRIES_MAX`].
    pub fn retries_max(self) -> i32 {
        self.text(RETRIES_MAX).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_RETRIES_MAX)
    }

    /// Returns [`RETRY_POLICY`], unless it is empty.
    pub fn retry_policy(self) -> Option<RetryPolicy> {
        RetryPolicy::parse(self.text(RETRY_POLICY)?)
    }

    /// Returns the entries of [`REQUEST_MODES`], with the stored names of their topics.
    pub fn request_modes(self) -> impl Iterator<Item = (&'a str, RequestMode)> {
        elements(self.text(REQUEST_MODES).unwrap_or_default()).filter_map(parse_request_mode)
    }

    fn text(self, name: &str) -> Option<&'a str> {
        self.0?.get(name).map(String::as_str)
    }
}

impl RetryPolicy {
    /// Parses a value of [`RETRY_POLICY`]. Returns `None` if it is empty or invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let exponential = text.strip_prefix(EXPONENTIAL_PREFIX);
        let number = |text: &str| text.parse::<i64>().ok().filter(|number| *number >= 0);
        let numbers = elements(exponential.unwrap_or(text)).map(number).collect::<Option<Vec<_>>>()?;
        match (exponential, numbers.as_slice()) {
            (Some(_), &[initial_ms, max_ms, multiplier]) => {
                Some(Self::Exponential { initial_ms, max_ms, multiplier })
            }
            (Some(_), _) | (None, []) => None,
            (None, _) => Some(Self::Delays(numbers)),
        }
    }
}

impl fmt::Display for RetryPolicy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Delays(delays) => {
                formatter.write_str(&delays.iter().map(i64::to_string).collect::<Vec<_>>().join(","))
            }
            Self::Exponential { initial_ms, max_ms, multiplier } => {
                write!(formatter, "{EXPONENTIAL_PREFIX}{initial_ms},{max_ms},{multiplier}")
            }
        }
    }
}

impl fmt::Display for RequestMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pull => formatter.write_str("pull"),
            Self::Pop(0) => formatter.write_str("pop"),
            Self::Pop(shared) => write!(formatter, "pop:{shared}"),
        }
    }
}

/// Parses one entry of [`REQUEST_MODES`].
pub(crate) fn parse_request_mode(entry: &str) -> Option<(&str, RequestMode)> {
    let (topic, mode) = entry.split_once(':')?;
    let mode = match mode {
        "pull" => RequestMode::Pull,
        "pop" => RequestMode::Pop(0),
        _ => RequestMode::Pop(mode.strip_prefix("pop:")?.parse().ok()?),
    };
    Some((topic, mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_displayed_as_they_are_parsed() {
        for text in ["0", "1000,1000,5000", "exponential:5000,60000,2"] {
            assert_eq!(RetryPolicy::parse(text).unwrap().to_string(), text);
        }
        for text in ["", "-1", "1s", "exponential:1,2"] {
            assert_eq!(RetryPolicy::parse(text), None, "{text}");
        }
        for text in ["a:pull", "a.b:pop", "a:pop:2"] {
            let (topic, mode) = parse_request_mode(text).unwrap();
            assert_eq!(format!("{topic}:{mode}"), text);
        }
        for text in ["a", "a:push", "a:pop:-1", "a:pull:1"] {
            assert_eq!(parse_request_mode(text), None, "{text}");
        }
    }

    #[test]
    fn defaults_match_the_documented_ones() {
        let documented = crate::group_config::GROUP_CONFIG.iter();
        let documented: Overrides =
            documented.map(|it| (it.name.into(), it.default.unwrap().into())).collect();
        let read = |it: GroupSettings<'_>| {
            let flags = [it.may_consume(), it.may_broadcast(), it.is_orderly()];
            (flags, it.retries_max(), it.retry_policy(), it.request_modes().count())
        };
        assert_eq!(read(GroupSettings(Some(&documented))), read(GroupSettings(None)));
    }
}
