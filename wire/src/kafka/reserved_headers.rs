//! The record headers that have a meaning for Corelane. All numbers are decimal text.

use std::fmt;

use super::record_view::HeaderView;

/// Delays the record by this many milliseconds.
pub const DELAY: &str = "x-delay";
/// Delays the record by one of the [`DELAY_LEVELS_MS`], counted from 1.
pub const DELAY_LEVEL: &str = "x-delay-level";
/// Delays the record until this time, in milliseconds since the Unix epoch.
pub const DELIVER_AT: &str = "x-deliver-at";
/// Makes the record a half message. The value names the group that handles its check-backs.
pub const HALF: &str = "x-half";
/// Cancels the delayed record with this offset or message ID.
pub const TIMER_CANCEL: &str = "x-timer-cancel";
/// Commits the half message with this offset or message ID.
pub const HALF_COMMIT: &str = "x-half-commit";
/// Rolls back the half message with this offset or message ID.
pub const HALF_ROLLBACK: &str = "x-half-rollback";
/// Rolls back the half message with this offset or message ID provisionally, so that a commit can still follow.
pub const HALF_ABANDON: &str = "x-half-abandon";
/// The message ID that the producer has chosen, for deduplication, queries and commands.
pub const MESSAGE_ID: &str = "x-msg-id";
/// Replaces [`MESSAGE_ID`] for deduplication in the topic of an AMQP queue. The broker derives it from `_AMQ_DUPL_ID`.
pub const DUPLICATE_ID: &str = "x-dedup-id";
/// Further keys by which the record can be queried, separated by spaces.
pub const KEYS: &str = "x-keys";
/// The tag of the record, which filters call `tag`.
pub const TAG: &str = "x-tag";
/// The encoding of a record's value, as in HTTP.
pub const CONTENT_ENCODING: &str = "content-encoding";
/// The offset of the hidden original of a delivered record. The broker sets it.
pub const ORIGIN_OFFSET: &str = "x-origin-offset";
/// The timestamp of the hidden original of a delivered record. The broker sets it.
pub const SENT_AT: &str = "x-sent-at";

/// The encoded properties of an AMQP message, including the `user_id` that the broker verifies.
pub const AMQP_PROPERTIES: &str = "amqp";
/// The fixed fields of a RocketMQ message. A half message that has them is checked on RocketMQ's schedule.
pub const ROCKETMQ_ENVELOPE: &str = "rocketmq";
/// The age in seconds below which the half message of a RocketMQ producer gets no check-back.
pub const ROCKETMQ_IMMUNITY: &str = "CHECK_IMMUNITY_TIME_IN_SECONDS";

/// The prefix of the headers that describe a check-back. Headers of the half message that have this prefix are
/// not copied to the check-back.
pub const CHECK_PREFIX: &str = "x-half-";
/// The topic of the half message that a check-back asks about.
pub const CHECK_TOPIC: &str = "x-half-topic";
/// The partition of the half message that a check-back asks about.
pub const CHECK_PARTITION: &str = "x-half-partition";
/// The offset of the half message that a check-back asks about.
pub const CHECK_OFFSET: &str = "x-half-offset";
/// The value with which a decision names the half message of a check-back. Unlike [`CHECK_OFFSET`], it never names
/// another record that has reused the offset.
pub const CHECK_ID: &str = "x-half-id";
/// The number of a check-back, counted from 1 by each leader of the half message's partition.
pub const CHECK_ATTEMPT: &str = "x-half-attempt";
/// The key of the half message that a check-back asks about, unless that is null.
pub const CHECK_KEY: &str = "x-half-key";
/// The parts of its half message that a check-back lacks because of their size: `value`, or `key,value,headers`.
pub const CHECK_OMITTED: &str = "x-half-omitted";

/// The prefix that makes the target of a command a message ID, even if the rest is a number.
pub const MESSAGE_ID_PREFIX: &str = "id:";

/// The delays of RocketMQ's default `messageDelayLevel`: 1 s, 5 s, 10 s, 30 s, 1 to 10 min, 20 min, 30 min, 1 h
/// and 2 h.
pub const DELAY_LEVELS_MS: [i64; 18] = [
    1_000, 5_000, 10_000, 30_000, 60_000, 120_000, 180_000, 240_000, 300_000, 360_000, 420_000, 480_000,
    540_000, 600_000, 1_200_000, 1_800_000, 3_600_000, 7_200_000,
];

/// The values of `x-deliver-at` that are before 1973 as milliseconds, and after 2001 as seconds.
const SECONDS_SINCE_EPOCH: std::ops::Range<i64> = 1_000_000_000..100_000_000_000;
/// The length up to which an error message quotes a value.
const QUOTED_BYTES_MAX: usize = 64;

/// The length of the longest name that [`ReservedHeaders::of`] recognizes.
pub(super) const NAME_BYTES_MAX: usize = ORIGIN_OFFSET.len();

/// The kinds of reserved headers that occur in a record or a batch. Validation collects them, so that the broker
/// decodes only the batches that have any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReservedHeaders(u8);

impl ReservedHeaders {
    /// No reserved header.
    pub const NONE: Self = Self(0);
    /// [`DELAY`], [`DELAY_LEVEL`] or [`DELIVER_AT`].
    pub const DELAYS: Self = Self(1);
    /// [`HALF`].
    pub const HALF: Self = Self(2);
    /// [`TIMER_CANCEL`], [`HALF_COMMIT`], [`HALF_ROLLBACK`] or [`HALF_ABANDON`].
    pub const COMMAND: Self = Self(4);
    /// [`MESSAGE_ID`] or [`DUPLICATE_ID`].
    pub const MESSAGE_ID: Self = Self(8);
    /// [`ORIGIN_OFFSET`].
    pub const ORIGIN_OFFSET: Self = Self(16);
    /// [`AMQP_PROPERTIES`].
    pub const AMQP_PROPERTIES: Self = Self(32);

    /// Returns the kind of the header with this name.
    #[inline]
    #[must_use]
    pub fn of(name: &[u8]) -> Self {
        match name {
            [b'x', b'-', ..] => Self::of_extension(name),
            b"amqp" => Self::AMQP_PROPERTIES,
            _ => Self::NONE,
        }
    }

    fn of_extension(name: &[u8]) -> Self {
        match name {
            b"x-delay" | b"x-delay-level" | b"x-deliver-at" => Self::DELAYS,
            b"x-half" => Self::HALF,
            b"x-timer-cancel" | b"x-half-commit" | b"x-half-rollback" | b"x-half-abandon" => Self::COMMAND,
            b"x-msg-id" | b"x-dedup-id" => Self::MESSAGE_ID,
            b"x-origin-offset" => Self::ORIGIN_OFFSET,
            _ => Self::NONE,
        }
    }

    /// Returns the kinds that are in either set.
    #[inline]
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns whether the sets have a kind in common.
    #[inline]
    #[must_use]
    pub const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// The reason why a header is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid header {name}={value}: {reason}")]
pub struct HeaderError {
    name: String,
    value: String,
    reason: String,
}

impl HeaderError {
    /// Returns the error for a header, whose name and value are shortened.
    pub fn new((name, value): HeaderView<'_>, reason: impl fmt::Display) -> Self {
        let quote = |bytes: &[u8]| bytes[..bytes.len().min(QUOTED_BYTES_MAX)].escape_ascii().to_string();
        Self { name: quote(name), value: quote(value.unwrap_or(b"null")), reason: reason.to_string() }
    }
}

/// Returns the delay that one of the [`ReservedHeaders::DELAYS`] asks for in milliseconds, which is negative for
/// a time in the past.
///
/// # Errors
/// Returns the reason why the value is malformed.
pub fn parse_delay(name: &[u8], value: &[u8], now_ms: i64) -> Result<i64, &'static str> {
    let number = parse_number(value);
    if name == DELAY.as_bytes() {
        match number {
            Some(delay_ms @ 0..) => Ok(delay_ms),
            Some(_) => Err("a delay cannot be negative"),
            None => Err("expected a number of milliseconds as decimal text"),
        }
    } else if name == DELAY_LEVEL.as_bytes() {
        // As in RocketMQ, level 0 means no delay.
        let delay_ms = number
            .and_then(|level| [0].iter().chain(&DELAY_LEVELS_MS).nth(usize::try_from(level).ok()?).copied());
        delay_ms.ok_or("expected a level from 1 to 18 as decimal text")
    } else {
        debug_assert_eq!(name, DELIVER_AT.as_bytes());
        match number {
            Some(time) if SECONDS_SINCE_EPOCH.contains(&time) => {
                Err("this looks like seconds; expected milliseconds since the Unix epoch")
            }
            Some(time_ms @ 0..) => Ok(time_ms - now_ms),
            _ => Err("expected milliseconds since the Unix epoch as decimal text"),
        }
    }
}

/// Parses a header value that is a decimal number.
#[must_use]
pub fn parse_number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_that_the_broker_acts_on_is_recognized() {
        let names = [DELAY, DELAY_LEVEL, DELIVER_AT, HALF, TIMER_CANCEL, HALF_COMMIT, HALF_ROLLBACK];
        for name in names.into_iter().chain([HALF_ABANDON, MESSAGE_ID, DUPLICATE_ID, ORIGIN_OFFSET]) {
            assert!(name.len() <= NAME_BYTES_MAX, "{name}");
            assert_ne!(ReservedHeaders::of(name.as_bytes()), ReservedHeaders::NONE, "{name}");
        }
        assert_eq!(ReservedHeaders::of(b"x-delayed"), ReservedHeaders::NONE);
    }
}
