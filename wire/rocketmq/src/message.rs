//! Messages, and the time at which they are delivered.

use std::net::SocketAddrV4;

use bytes::Bytes;
use wire::kafka::Str;

use crate::compression::Compression;
use crate::error::{DecodeError, parse};
use crate::limits::GROUP_BYTES_MAX;
use crate::property::{DELAY, PGROUP, Properties, RETRY_TOPIC, TIMER_OUT_MS, TRAN_MSG};

/// The properties that determine a [`Schedule`].
const SCHEDULING: [&str; 6] =
    [TRAN_MSG, DELAY, "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS", "__STARTDELIVERTIME"];

/// A message, without its topic and position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// A number for the application's own use.
    pub flag: i32,
    /// The producer's clock at the send, in milliseconds since the Unix epoch.
    pub born_ms: i64,
    /// The producer's address.
    pub born_host: SocketAddrV4,
    /// The number of failed deliveries.
    pub reconsume_times: i32,
    /// The user who sent a half message. It is not delivered to RocketMQ clients.
    pub sender: Option<Str>,
    /// The system and user properties.
    pub properties: Properties,
    /// The compression of the body. Only a body that would otherwise be too large stays compressed.
    pub compression: Option<Compression>,
    /// The body.
    pub body: Bytes,
}

/// The time at which a message becomes visible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Schedule {
    /// As soon as it is stored.
    Now,
    /// When its producer commits it.
    Half,
    /// After this number of milliseconds, for which a delay level stands.
    Level(i64),
    /// After this positive number of milliseconds.
    After(i64),
    /// At this time in milliseconds since the Unix epoch, which can be in the past.
    At(i64),
}

impl Message {
    /// Returns the schedule that the properties ask for. As in RocketMQ, a level overrides a relative delay, which
    /// overrides a time, and a negative number means no delay. `levels_ms` has the delay of each level.
    ///
    /// # Errors
    /// Fails if the delay is not a number, or if a half message is delayed or lacks a valid producer group.
    pub fn schedule(&self, levels_ms: &[i64]) -> Result<Schedule, DecodeError> {
        Schedule::of(self.properties.iter(), levels_ms)
    }

    /// Removes the properties that delay the message or make it a half message.
    pub fn clear_schedule(&mut self) {
        self.clear_transaction();
        for name in SCHEDULING {
            self.properties.remove(name);
        }
    }

    /// Makes the copy of a delivered message an ordinary one. The copy keeps `PGROUP` only to show that it comes from a
    /// transaction, because Apache's proxy sets that property on every message.
    pub fn clear_transaction(&mut self) {
        let is_transactional =
            self.properties.get(TRAN_MSG).is_some_and(|it| it.eq_ignore_ascii_case("true"));
        self.properties.remove(if is_transactional { TRAN_MSG } else { PGROUP });
    }
}

impl Schedule {
    pub(crate) fn of<'a>(
        properties: impl Iterator<Item = (&'a str, &'a str)>,
        levels_ms: &[i64],
    ) -> Result<Self, DecodeError> {
        let (mut found, mut group, mut was_delivered) = ([None; SCHEDULING.len()], None, false);
        let mut is_retry = false;
        for (name, value) in properties {
            if let Some(index) = SCHEDULING.iter().position(|known| *known == name) {
                found[index] = Some((SCHEDULING[index], value));
            } else if name == PGROUP {
                group = Some(value);
            } else if name == TIMER_OUT_MS {
                was_delivered = true;
            } else if name == RETRY_TOPIC {
                is_retry = true;
            }
        }
        let [half, level, seconds, millis, time, start_time] = found;
        let number = |property: Option<(&'static str, &str)>| {
            property.map(|(name, value)| parse::<i64>(name, value)).transpose()
        };
        let delay = if let Some(level @ 1..) = number(level)? {
            Self::Level(levels_ms.get(level as usize - 1).or(levels_ms.last()).copied().unwrap_or(0))
        } else if was_delivered {
            Self::Now
        } else if let Some(seconds @ 1..) = number(seconds)? {
            Self::After(seconds.saturating_mul(1_000))
        } else if let Some(delay_ms @ 1..) = number(millis)? {
            Self::After(delay_ms)
        } else if let Some(time_ms @ 1..) = number(time)?.max(number(start_time)?) {
            Self::At(time_ms)
        } else {
            Self::Now
        };
        // A forwarded retry has the level of that retry, and any transaction of it was committed long ago.
        let is_forwarded_retry = is_retry && matches!(delay, Self::Level(_));
        if is_forwarded_retry || !half.is_some_and(|(_, value)| value.eq_ignore_ascii_case("true")) {
            return Ok(delay);
        }
        let group = group.ok_or(DecodeError::Missing(PGROUP))?;
        if group.len() > GROUP_BYTES_MAX {
            Err(DecodeError::invalid(PGROUP, group, "expected at most 255 characters"))
        } else if delay == Self::Now {
            Ok(Self::Half)
        } else {
            Err(DecodeError::Malformed("a transactional message cannot be delayed"))
        }
    }
}
