//! The settings of one group (KIP-848, KIP-932, KIP-1071).
//!
//! Those of consumer groups have their defaults and ranges from the broker's `group.consumer.*`. Share and streams groups are not built:
//! theirs are checked by Kafka's default ranges, kept and told. None does anything to a classic group.

use crate::config::definition::{Check, Definition, Invalid, Kind, Scope};

const OFFSET_RESET: &str = "share.auto.offset.reset";

/// The table.
#[rustfmt::skip]
pub static GROUP_CONFIG: &[Definition] = &[
    of_group("consumer.session.timeout.ms", Kind::Int, "45000", Check::AtLeast(1),
        "How long a member may be silent. Default and range: group.consumer.*."),
    of_group("consumer.heartbeat.interval.ms", Kind::Int, "5000", Check::AtLeast(1),
        "How often members are told to speak. Default and range: group.consumer.*."),
    of_group("consumer.assignment.interval.ms", Kind::Int, "1000", Check::AtLeast(0),
        "The shortest time between two assignments. Default and range: group.consumer.*."),
    of_group("share.session.timeout.ms", Kind::Int, "45000", Check::Between(45_000, 60_000),
        "How long a member may be silent."),
    of_group("share.heartbeat.interval.ms", Kind::Int, "5000", Check::Between(5_000, 15_000),
        "How often members are told to speak."),
    of_group("share.assignment.interval.ms", Kind::Int, "1000", Check::Between(0, 15_000),
        "The shortest time between two assignments."),
    of_group("share.record.lock.duration.ms", Kind::Int, "30000", Check::Between(15_000, 60_000),
        "How long a member has a record for itself."),
    of_group("share.delivery.count.limit", Kind::Int, "5", Check::Between(2, 10),
        "How often a record is delivered at most."),
    of_group("share.partition.max.record.locks", Kind::Int, "2000", Check::Between(100, 4000),
        "Records of a partition that members may have at a time."),
    of_group("share.renew.acknowledge.enable", Kind::Boolean, "true", Check::Any,
        "Whether a member may keep a record for longer."),
    of_group("share.isolation.level", Kind::String, "read_uncommitted", Check::OneOf(&["read_committed", "read_uncommitted"]),
        "Whether records of open and aborted transactions are delivered."),
    of_group(OFFSET_RESET, Kind::String, "latest", Check::Any,
        "Where the group begins: earliest, latest, or some time ago, as in by_duration:PT1H."),
    of_group("streams.session.timeout.ms", Kind::Int, "45000", Check::Between(45_000, 60_000),
        "How long a member may be silent."),
    of_group("streams.heartbeat.interval.ms", Kind::Int, "5000", Check::Between(5_000, 15_000),
        "How often members are told to speak."),
    of_group("streams.assignment.interval.ms", Kind::Int, "1000", Check::Between(0, 15_000),
        "The shortest time between two assignments."),
    of_group("streams.num.standby.replicas", Kind::Int, "0", Check::Between(0, 2),
        "How many copies of the state of a task are kept ready."),
    of_group("streams.initial.rebalance.delay.ms", Kind::Int, "3000", Check::AtLeast(0),
        "How long the first rebalance waits for more members."),
];

const fn of_group(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    check: Check,
    doc: &'static str,
) -> Definition {
    Definition { name, kind, default: Some(default), check, scope: Scope::Group, doc, ..Definition::BASE }
}

/// The definition of a group setting.
pub fn find(name: &str) -> Option<&'static Definition> {
    GROUP_CONFIG.iter().find(|each| each.name == name)
}

/// Checks a value of one of them.
pub fn check(definition: &Definition, value: &str) -> Result<(), Invalid> {
    definition.check(value)?;
    let is_start = || {
        ["earliest", "latest"].contains(&value) || value.strip_prefix("by_duration:").is_some_and(is_duration)
    };
    if definition.name != OFFSET_RESET || is_start() {
        return Ok(());
    }
    let allowed = "either 'earliest', 'latest' or of the format 'by_duration:<PnDTnHnMn.nS>'".to_owned();
    let reason = format!("The value must be {allowed}.");
    Err(Invalid { name: definition.name, value: value.to_owned(), reason, allowed })
}

/// Days, hours, minutes and seconds as ISO 8601 writes them, at least one of them.
fn is_duration(text: &str) -> bool {
    let text = text.to_ascii_uppercase();
    let Some(text) = text.strip_prefix('P') else { return false };
    let (days, time) = text.split_once('T').unwrap_or((text, ""));
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let is_made_of = |mut rest: &str, units: &[char]| {
        for unit in units {
            let Some((number, behind)) = rest.split_once(*unit) else { continue };
            let (whole, fraction) = number.split_once('.').filter(|_| *unit == 'S').unwrap_or((number, "0"));
            if !is_number(whole) || !is_number(fraction) {
                return false;
            }
            rest = behind;
        }
        rest.is_empty()
    };
    !text.is_empty() && !text.ends_with('T') && is_made_of(days, &['D']) && is_made_of(time, &['H', 'M', 'S'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_passes_its_check() {
        for definition in GROUP_CONFIG {
            check(definition, definition.default.unwrap()).unwrap();
        }
    }

    #[test]
    fn a_share_group_begins_at_an_end_or_some_time_ago() {
        let passes = |value: &str| check(find(OFFSET_RESET).unwrap(), value).is_ok();
        assert!(passes("earliest") && !passes("none") && !passes("by_duration"));
        for fine in ["P1D", "PT1H", "pt5m", "P2DT3H4M5.5S"] {
            assert!(passes(&format!("by_duration:{fine}")), "{fine}");
        }
        for wrong in ["", "P", "PT", "P1DT", "1H", "P1H", "PT1M1H", "PT-1H", "PT1.5H", "PT1Hx"] {
            assert!(!passes(&format!("by_duration:{wrong}")), "{wrong}");
        }
    }
}
