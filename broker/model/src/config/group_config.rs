//! Per-group settings (KIP-848, KIP-932, KIP-1071).
//!
//! The `consumer.*` settings take their defaults and ranges from the broker's `group.consumer.*` settings.
//! Share groups and streams groups are not implemented: their settings are validated against Kafka's default
//! ranges, stored and reported, but never used. None of these settings affects a classic group.

use crate::config::definition::{Check, Definition, InvalidValue, Kind, Scope};

const OFFSET_RESET: &str = "share.auto.offset.reset";

/// The definitions of all group settings.
#[rustfmt::skip]
pub static GROUP_CONFIG: &[Definition] = &[
    group_setting("consumer.session.timeout.ms", Kind::Int, "45000", Check::AtLeast(1),
        "The session timeout of the group's members. The broker's group.consumer.* settings define \
         the default and the range."),
    group_setting("consumer.heartbeat.interval.ms", Kind::Int, "5000", Check::AtLeast(1),
        "The heartbeat interval given to the group's members. The broker's group.consumer.* settings \
         define the default and the range."),
    group_setting("consumer.assignment.interval.ms", Kind::Int, "1000", Check::AtLeast(0),
        "The minimum time between two assignment computations. The broker's group.consumer.* settings \
         define the default and the range."),
    group_setting("share.session.timeout.ms", Kind::Int, "45000", Check::Between(45_000, 60_000),
        "The session timeout of share group members. Not implemented."),
    group_setting("share.heartbeat.interval.ms", Kind::Int, "5000", Check::Between(5_000, 15_000),
        "The heartbeat interval of share group members. Not implemented."),
    group_setting("share.assignment.interval.ms", Kind::Int, "1000", Check::Between(0, 15_000),
        "The minimum time between two assignment computations for a share group. Not implemented."),
    group_setting("share.record.lock.duration.ms", Kind::Int, "30000", Check::Between(15_000, 60_000),
        "How long a share group member holds the acquisition lock on a record. Not implemented."),
    group_setting("share.delivery.count.limit", Kind::Int, "5", Check::Between(2, 10),
        "The maximum number of delivery attempts for a record in a share group. Not implemented."),
    group_setting("share.partition.max.record.locks", Kind::Int, "2000", Check::Between(100, 4000),
        "The maximum number of records per partition that a share group may have locked at once. Not \
         implemented."),
    group_setting("share.renew.acknowledge.enable", Kind::Boolean, "true", Check::Any,
        "Whether a share group member may renew its acquisition lock on a record. Not implemented."),
    group_setting("share.isolation.level", Kind::String, "read_uncommitted", Check::OneOf(&["read_committed", "read_uncommitted"]),
        "Whether a share group receives records of open and aborted transactions. Not implemented."),
    group_setting(OFFSET_RESET, Kind::String, "latest", Check::Any,
        "Where a share group starts reading: earliest, latest, or a duration such as \
         by_duration:PT1H. Not implemented."),
    group_setting("streams.session.timeout.ms", Kind::Int, "45000", Check::Between(45_000, 60_000),
        "The session timeout of streams group members. Not implemented."),
    group_setting("streams.heartbeat.interval.ms", Kind::Int, "5000", Check::Between(5_000, 15_000),
        "The heartbeat interval of streams group members. Not implemented."),
    group_setting("streams.assignment.interval.ms", Kind::Int, "1000", Check::Between(0, 15_000),
        "The minimum time between two assignment computations for a streams group. Not implemented."),
    group_setting("streams.num.standby.replicas", Kind::Int, "0", Check::Between(0, 2),
        "The number of standby replicas for each task of a streams group. Not implemented."),
    group_setting("streams.initial.rebalance.delay.ms", Kind::Int, "3000", Check::AtLeast(0),
        "How long the first rebalance of a streams group waits for more members. Not implemented."),
];

const fn group_setting(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    check: Check,
    doc: &'static str,
) -> Definition {
    Definition { name, kind, default: Some(default), check, scope: Scope::Group, doc, ..Definition::BASE }
}

/// Looks up the definition of a group setting by name.
pub fn find(name: &str) -> Option<&'static Definition> {
    GROUP_CONFIG.iter().find(|definition| definition.name == name)
}

/// Validates the value of a group setting.
pub fn check(definition: &Definition, value: &str) -> Result<(), InvalidValue> {
    definition.check(value)?;
    let is_reset_strategy = || {
        ["earliest", "latest"].contains(&value) || value.strip_prefix("by_duration:").is_some_and(is_duration)
    };
    if definition.name != OFFSET_RESET || is_reset_strategy() {
        return Ok(());
    }
    let allowed = "either 'earliest', 'latest' or of the format 'by_duration:<PnDTnHnMn.nS>'".to_owned();
    let reason = format!("The value must be {allowed}.");
    Err(InvalidValue { name: definition.name, value: value.to_owned(), reason, allowed })
}

/// Returns whether `text` is an ISO 8601 duration with at least one of days, hours, minutes and seconds.
fn is_duration(text: &str) -> bool {
    let text = text.to_ascii_uppercase();
    let Some(text) = text.strip_prefix('P') else { return false };
    let (days, time) = text.split_once('T').unwrap_or((text, ""));
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let matches_units = |mut rest: &str, units: &[char]| {
        for unit in units {
            let Some((number, remainder)) = rest.split_once(*unit) else { continue };
            let (whole, fraction) = number.split_once('.').filter(|_| *unit == 'S').unwrap_or((number, "0"));
            if !is_number(whole) || !is_number(fraction) {
                return false;
            }
            rest = remainder;
        }
        rest.is_empty()
    };
    !text.is_empty()
        && !text.ends_with('T')
        && matches_units(days, &['D'])
        && matches_units(time, &['H', 'M', 'S'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_defaults_are_valid() {
        for definition in GROUP_CONFIG {
            check(definition, definition.default.unwrap()).unwrap();
        }
    }

    #[test]
    fn share_offset_reset_accepts_earliest_latest_or_duration() {
        let is_valid = |value: &str| check(find(OFFSET_RESET).unwrap(), value).is_ok();
        assert!(is_valid("earliest") && !is_valid("none") && !is_valid("by_duration"));
        for valid in ["P1D", "PT1H", "pt5m", "P2DT3H4M5.5S"] {
            assert!(is_valid(&format!("by_duration:{valid}")), "{valid}");
        }
        for invalid in ["", "P", "PT", "P1DT", "1H", "P1H", "PT1M1H", "PT-1H", "PT1.5H", "PT1Hx"] {
            assert!(!is_valid(&format!("by_duration:{invalid}")), "{invalid}");
        }
    }
}
