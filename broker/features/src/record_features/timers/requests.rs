//! Parses the [reserved headers](wire::kafka::reserved_headers) with which a producer delays a record, sends a half
//! message or gives a command. This module does no I/O.

use std::fmt;

use broker_config::topic_config::TopicConfig;
use wire::kafka::hidden::Decision;
use wire::kafka::record_view::HeaderView;
use wire::kafka::reserved_headers::{
    HALF_ABANDON, HALF_COMMIT, HALF_ROLLBACK, HeaderError, MESSAGE_ID_PREFIX, ReservedHeaders, TIMER_CANCEL,
    parse_delay, parse_number,
};

/// The maximum length of the group of a half message, and of the message ID in a command.
const NAME_BYTES_MAX: usize = 1_024;

/// What the headers of one record ask for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    Delay { due_ms: i64 },
    Half,
    Command(Command),
}

/// A decision about an earlier record of the partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Command {
    pub(super) decision: Decision,
    pub(super) target: Target,
}

/// The way in which a command names its record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Target {
    Offset(i64),
    /// An offset, provided that its record has the stamp.
    Stamped(i64, Stamp),
    MessageId(Box<[u8]>),
}

/// A time in milliseconds since the Unix epoch that distinguishes a record from others with the same offset. Offsets
/// are reused after a topic is recreated or restored, and after an unclean election or the failover of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stamp {
    /// The record's timestamp, which its producer knows. It is written as `@1700000000000`.
    Timestamp(i64),
    /// The time at which the leader appended a half message, which no producer can choose. It is written as
    /// `@a1700000000000`.
    Appended(i64),
}

impl fmt::Display for Stamp {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Timestamp(time_ms) => write!(formatter, "@{time_ms}"),
            Self::Appended(time_ms) => write!(formatter, "@a{time_ms}"),
        }
    }
}

/// The properties of a batch and its topic that determine which headers are valid.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub(super) now_ms: i64,
    /// `delay.ms.max`, or `None` without `delay.enable`.
    pub(super) delay_ms_max: Option<i64>,
    /// Whether the partition may have records to which a command can refer.
    pub(super) accepts_commands: bool,
    pub(super) is_transactional: bool,
}

impl Command {
    /// Returns the error for a command that is well-formed but cannot be carried out.
    pub(super) fn error(&self, reason: impl fmt::Display) -> HeaderError {
        let name = match self.decision {
            Decision::Cancel => TIMER_CANCEL,
            Decision::Commit => HALF_COMMIT,
            Decision::Rollback => HALF_ROLLBACK,
            Decision::Abandon => HALF_ABANDON,
        };
        let value = match &self.target {
            Target::Offset(offset) => offset.to_string().into_bytes(),
            Target::Stamped(offset, stamp) => format!("{offset}{stamp}").into_bytes(),
            Target::MessageId(id) => id.to_vec(),
        };
        HeaderError::new((name.as_bytes(), Some(&value)), reason)
    }
}

/// Returns what the headers of a record ask for, or `None` if it is an ordinary record.
///
/// Of several delays, the one that ends last applies. A consumer can therefore retry a delivered record by sending
/// it again with all its headers and a new `x-delay`.
pub(super) fn parse<'a>(
    headers: impl Iterator<Item = HeaderView<'a>>,
    rules: &Rules,
) -> Result<Option<Request>, HeaderError> {
    let mut found: Option<(Request, &[u8])> = None;
    for header in headers {
        let Some(request) = parse_header(header, rules).map_err(|reason| HeaderError::new(header, reason))?
        else {
            continue;
        };
        match (&mut found, request) {
            (None, request) => found = Some((request, header.0)),
            (Some((Request::Delay { due_ms }, _)), Request::Delay { due_ms: other_ms }) => {
                *due_ms = other_ms.max(*due_ms);
            }
            (Some((_, earlier)), _) => {
                let reason = format!("the record also has the header {}", earlier.escape_ascii());
                return Err(HeaderError::new(header, reason));
            }
        }
    }
    Ok(found.map(|(request, _)| request))
}

/// Checks a delay or `x-half` header as the leader will. A gateway that batches the messages of several clients does
/// this first, because one invalid header fails the whole batch.
///
/// # Errors
/// Returns the reason why the header is invalid, for the client.
pub fn check_header(name: &str, value: &[u8], config: &TopicConfig, now_ms: i64) -> Result<(), String> {
    let rules = Rules {
        now_ms,
        delay_ms_max: config.delay_enable.then_some(config.delay_ms_max),
        accepts_commands: false,
        is_transactional: false,
    };
    parse_header((name.as_bytes(), Some(value)), &rules).map(drop)
}

fn parse_header((name, value): HeaderView<'_>, rules: &Rules) -> Result<Option<Request>, String> {
    let (kind, value) = (ReservedHeaders::of(name), value.unwrap_or_default());
    if kind == ReservedHeaders::DELAYS {
        // Staging has already rejected the delays of a topic that neither honors nor ignores them.
        let Some(delay_ms_max) = rules.delay_ms_max else { return Ok(None) };
        let delay_ms = parse_delay(name, value, rules.now_ms)?;
        if delay_ms > delay_ms_max {
            return Err(format!(
                "a delay of {delay_ms} ms exceeds the topic's delay.ms.max of {delay_ms_max}"
            ));
        }
        return Ok((delay_ms > 0).then_some(Request::Delay { due_ms: rules.now_ms.saturating_add(delay_ms) }));
    }
    let is_enabled = match kind {
        ReservedHeaders::HALF => rules.delay_ms_max.is_some(),
        ReservedHeaders::COMMAND => rules.accepts_commands,
        _ => return Ok(None),
    };
    if !is_enabled {
        return Err("this header requires delay.enable=true on the topic".to_owned());
    }
    if rules.is_transactional && kind != ReservedHeaders::HALF {
        return Err("this header is not allowed in a transaction".to_owned());
    }
    let is_valid = (1..=NAME_BYTES_MAX).contains(&value.len());
    if kind == ReservedHeaders::HALF {
        let expected = || format!("expected a group name of 1 to {NAME_BYTES_MAX} bytes");
        return is_valid.then_some(Some(Request::Half)).ok_or_else(expected);
    }
    if !is_valid {
        return Err(format!("expected an offset, or a message ID of 1 to {NAME_BYTES_MAX} bytes"));
    }
    let decision = match name {
        _ if name == TIMER_CANCEL.as_bytes() => Decision::Cancel,
        _ if name == HALF_COMMIT.as_bytes() => Decision::Commit,
        _ if name == HALF_ABANDON.as_bytes() => Decision::Abandon,
        _ => Decision::Rollback,
    };
    let id = || Target::MessageId(value.strip_prefix(MESSAGE_ID_PREFIX.as_bytes()).unwrap_or(value).into());
    let target = parse_number(value).map(Target::Offset).or_else(|| parse_stamped(value)).unwrap_or_else(id);
    Ok(Some(Request::Command(Command { decision, target })))
}

fn parse_stamped(value: &[u8]) -> Option<Target> {
    let (offset, stamp) = std::str::from_utf8(value.trim_ascii()).ok()?.split_once('@')?;
    let stamp = match stamp.strip_prefix('a') {
        Some(time_ms) => Stamp::Appended(time_ms.parse().ok()?),
        None => Stamp::Timestamp(stamp.parse().ok()?),
    };
    Some(Target::Stamped(offset.parse().ok()?, stamp))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_700_000_000_000;
    const RULES: Rules = Rules {
        now_ms: NOW_MS,
        delay_ms_max: Some(7_200_000),
        accepts_commands: true,
        is_transactional: false,
    };

    fn parsed(headers: &str, rules: &Rules) -> Result<Option<Request>, String> {
        let pairs = headers.split(',').map(|header| header.split_once('=').unwrap());
        let headers = pairs.map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())));
        parse(headers, rules).map_err(|error| error.to_string())
    }

    #[test]
    fn latest_delay_applies_and_a_past_time_is_no_delay() {
        let cases = [
            ("x-delay=5000", Some(5_000)),
            ("x-delay-level=18", Some(7_200_000)),
            ("x-deliver-at=1700000000001", Some(1)),
            ("x-delay=9,x-deliver-at=1600000000000,x-delay-level=1,x-delay=3", Some(1_000)),
            ("x-deliver-at=1700000000000,x-delay=0,x-delay-level=0,x-tag=a", None),
        ];
        for (headers, delay_ms) in cases {
            let expected = delay_ms.map(|delay_ms| Request::Delay { due_ms: NOW_MS + delay_ms });
            assert_eq!(parsed(headers, &RULES), Ok(expected), "{headers}");
        }
    }

    #[test]
    fn errors_name_the_header() {
        let invalid = [
            "x-delay=5s",
            "x-delay=-1",
            "x-delay=7200001",
            "x-delay=9223372036854775807",
            "x-delay-level=19",
            "x-delay-level=-1",
            "x-deliver-at=-1",
            "x-deliver-at=1700000005",
            "x-half=",
            "x-timer-cancel=",
            "x-delay=1,x-half=g",
            "x-half-commit=1,x-half-rollback=1",
        ];
        for headers in invalid {
            let last = headers.rsplit(',').next().unwrap();
            assert!(
                parsed(headers, &RULES).unwrap_err().starts_with(&format!("invalid header {last}: ")),
                "{headers}"
            );
        }
        assert!(parsed("x-delay=-1", &RULES).unwrap_err().ends_with("cannot be negative"));
        assert!(parsed("x-deliver-at=1700000005", &RULES).unwrap_err().contains("looks like seconds"));
        let transactional = Rules { is_transactional: true, ..RULES };
        assert!(parsed("x-half-commit=1", &transactional).unwrap_err().contains("transaction"));
        let disabled = Rules { delay_ms_max: None, accepts_commands: false, ..RULES };
        assert!(parsed("x-half=g", &disabled).unwrap_err().contains("delay.enable"));
        assert_eq!(parsed("x-delay=soon", &disabled), Ok(None));
    }

    #[test]
    fn target_is_an_offset_unless_it_is_no_number_or_has_the_prefix() {
        let id = |id: &str| Target::MessageId(id.as_bytes().into());
        for (value, target) in [
            ("7", Target::Offset(7)),
            ("order-7", id("order-7")),
            ("id:7", id("7")),
            ("7@5", Target::Stamped(7, Stamp::Timestamp(5))),
            ("7@a5", Target::Stamped(7, Stamp::Appended(5))),
            ("7@acme", id("7@acme")),
            ("id:7@5", id("7@5")),
        ] {
            let command = Request::Command(Command { decision: Decision::Cancel, target });
            assert_eq!(parsed(&format!("x-timer-cancel={value}"), &RULES), Ok(Some(command)));
        }
    }
}
