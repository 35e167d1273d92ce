//! The delivery settings of one share group, resolved from its overrides and the broker's defaults.

use crate::definition::elements;
use crate::queue::QueueSettings;
use crate::topic_config::Overrides;

pub(crate) const OFFSET_RESET: &str = "share.auto.offset.reset";
/// The group setting that lists the delays before redeliveries.
pub const BACKOFF: &str = "share.redelivery.backoff.ms";
pub(crate) const FILTER: &str = "share.filter";
/// The group setting that distinguishes a declared queue from a group that a client has created.
pub const BACKLOG_LIMIT: &str = "share.backlog.limit.enable";
/// The group setting that names the dead-letter topic.
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

/// The longest unscanned range of a backlog whose records are counted. In a longer one, every offset counts as a record.
pub const COUNTED_OFFSETS_MAX: i64 = 1_000;

/// The delays between RocketMQ's 16 retries, in seconds.
const ROCKETMQ_BACKOFF_S: [i64; 16] =
    [10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1_200, 1_800, 3_600, 7_200];
/// The longest backoff: 30 days.
const BACKOFF_MS_MAX: i64 = 30 * 86_400_000;

/// Where a share group starts reading a topic (`share.auto.offset.reset`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetReset {
    /// At the log start offset.
    Earliest,
    /// At the end of the log.
    Latest,
    /// At the first record that is at most this many milliseconds old.
    ByDuration(i64),
}

/// What a share group prefers when several records are available (`share.priority`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SharePriority {
    /// Nothing.
    None,
    /// Records with a higher `x-priority` header.
    Header,
    /// Partitions with a higher index.
    Partition,
}

/// The delivery settings of one share group. The [group settings](crate::group_config) describe each one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub struct ShareConfig {
    /// `share.record.lock.duration.ms`.
    pub lock_duration_ms: i32,
    /// `share.delivery.count.limit`.
    pub delivery_limit: u16,
    /// `share.partition.max.record.locks`.
    pub locks_max: u32,
    /// `share.renew.acknowledge.enable`.
    pub allows_renewal: bool,
    /// Whether `share.isolation.level` is `read_committed`.
    pub reads_committed: bool,
    /// `share.backlog.limit.enable`.
    pub has_backlog_limit: bool,
    /// `share.auto.offset.reset`.
    pub offset_reset: OffsetReset,
    /// Whether the group has set `share.auto.offset.reset`.
    pub has_offset_reset: bool,
    /// `share.redelivery.backoff.ms`.
    pub backoff_ms: Vec<i64>,
    /// Whether `share.ordering` is `key`.
    pub orders_by_key: bool,
    /// `share.priority`.
    pub priority: SharePriority,
    /// `share.filter`, unless it is empty. It is not parsed here, because every share fetch resolves the settings.
    pub filter: Option<String>,
    /// `errors.deadletterqueue.topic.name`, unless it is empty.
    pub dead_letter_topic: Option<String>,
    /// `errors.deadletterqueue.copy.record.enable`.
    pub copies_dead_records: bool,
    /// `share.dead.letters.per.minute.max`, or `u64::MAX` for no limit.
    pub dead_letters_per_minute_max: u64,
}

impl ShareConfig {
    /// Resolves the settings of a group from its validated overrides, if it has any.
    pub fn resolve(overrides: Option<&Overrides>, broker: &QueueSettings) -> Self {
        let text = |name: &str| overrides?.get(name).map(String::as_str);
        let is = |name: &str, value: &str| text(name).is_some_and(|text| text.eq_ignore_ascii_case(value));
        let number = |name: &str| text(name)?.parse::<i32>().ok();
        let default_limit = overrides.and_then(preset_delivery_limit).unwrap_or(broker.delivery_limit);
        // A user who turns dead letters off has not chosen a delivery limit, so a failing record keeps being retried.
        let is_unlimited = text(DEAD_LETTER_TOPIC) == Some("")
            && text("share.delivery.count.limit").is_none()
            && overrides.and_then(preset_delivery_limit).is_none();
        let default_deaths_max = if is_unlimited { 0 } else { 1_000 };
        Self {
            lock_duration_ms: number("share.record.lock.duration.ms").unwrap_or(broker.lock_ms),
            delivery_limit: number("share.delivery.count.limit").unwrap_or(default_limit).clamp(1, 32_767)
                as u16,
            locks_max: number("share.partition.max.record.locks").unwrap_or(broker.locks).max(1) as u32,
            allows_renewal: !is("share.renew.acknowledge.enable", "false"),
            reads_committed: is("share.isolation.level", "read_committed"),
            has_backlog_limit: !is(BACKLOG_LIMIT, "false"),
            offset_reset: text(OFFSET_RESET).and_then(parse_offset_reset).unwrap_or(OffsetReset::Latest),
            has_offset_reset: text(OFFSET_RESET).is_some(),
            backoff_ms: text(BACKOFF).and_then(parse_backoff).unwrap_or_default(),
            orders_by_key: is("share.ordering", "key"),
            priority: match text("share.priority") {
                Some("header") => SharePriority::Header,
                Some("partition") => SharePriority::Partition,
                _ => SharePriority::None,
            },
            filter: text(FILTER).map(str::trim).filter(|filter| !filter.is_empty()).map(str::to_owned),
            dead_letter_topic: text(DEAD_LETTER_TOPIC).filter(|name| !name.is_empty()).map(str::to_owned),
            copies_dead_records: is("errors.deadletterqueue.copy.record.enable", "true"),
            dead_letters_per_minute_max: number("share.dead.letters.per.minute.max")
                .map_or(default_deaths_max, |limit| u64::try_from(limit).unwrap_or(u64::MAX)),
        }
    }

    /// Changes the defaults that would destroy a dead record on a topic with `retention.consumed`. A dead letter then
    /// contains its record, and without a dead-letter topic, a record at the delivery limit is retried every minute.
    pub fn protect_dead_records(&mut self, overrides: Option<&Overrides>) {
        let is_default = |name: &str| overrides.is_none_or(|overrides| overrides.get(name).is_none());
        self.copies_dead_records |= is_default("errors.deadletterqueue.copy.record.enable");
        if self.dead_letter_topic.is_none() && is_default("share.delivery.count.limit") {
            self.dead_letters_per_minute_max = 0;
        }
    }
}

/// Returns whether a group setting applies only to share groups.
pub fn is_share_setting(name: &str) -> bool {
    name.starts_with("share.") || name.starts_with("errors.")
}

/// Returns the default delivery limit of a group whose backoff is a preset. It replaces the broker's default.
pub fn preset_delivery_limit(overrides: &Overrides) -> Option<i32> {
    overrides.get(BACKOFF)?.eq_ignore_ascii_case("rocketmq").then_some(ROCKETMQ_BACKOFF_S.len() as i32 + 1)
}

/// Checks the constraints between a group's settings, and between them and the broker's. The error holds the
/// name of the invalid setting and the reason. `namespace` is the prefix of the group's namespace, or is empty.
pub fn check(
    overrides: &Overrides,
    namespace: &str,
    broker: &QueueSettings,
) -> Result<(), (&'static str, String)> {
    broker.check_bounds(|name| overrides.get(name)?.parse().ok())?;
    let config = ShareConfig::resolve(Some(overrides), broker);
    if config.orders_by_key && config.priority == SharePriority::Header {
        let reason = "cannot be header while share.ordering is key, because it would reorder a key's records";
        return Err(("share.priority", reason.to_owned()));
    }
    let topic = config.dead_letter_topic.as_deref();
    topic.map_or(Ok(()), |topic| {
        check_dead_letter_topic(topic, namespace, broker).map_err(|why| (DEAD_LETTER_TOPIC, why))
    })
}

/// Checks that a topic's name allows it to receive dead letters. The error completes a sentence about the name.
pub fn check_dead_letter_topic(name: &str, namespace: &str, broker: &QueueSettings) -> Result<(), String> {
    let prefix = &format!("{namespace}{}", broker.dead_letter_prefix);
    if name.starts_with("__") {
        Err("must not start with __".to_owned())
    } else if name.starts_with(prefix) {
        Ok(())
    } else if namespace.is_empty() {
        Err(format!("must start with '{prefix}' (the broker's errors.deadletterqueue.topic.name.prefix)"))
    } else {
        Err(format!("must start with '{prefix}', because the group is in a namespace"))
    }
}

pub(crate) fn parse_backoff(text: &str) -> Option<Vec<i64>> {
    if text.eq_ignore_ascii_case("rocketmq") {
        return Some(ROCKETMQ_BACKOFF_S.iter().map(|seconds| seconds * 1_000).collect());
    }
    elements(text).map(|delay| delay.parse().ok().filter(|ms| (0..=BACKOFF_MS_MAX).contains(ms))).collect()
}

pub(crate) fn parse_offset_reset(text: &str) -> Option<OffsetReset> {
    match text {
        "earliest" => Some(OffsetReset::Earliest),
        "latest" => Some(OffsetReset::Latest),
        _ => parse_duration_ms(text.strip_prefix("by_duration:")?).map(OffsetReset::ByDuration),
    }
}

/// Parses an ISO 8601 duration with at least one of days, hours, minutes and seconds.
fn parse_duration_ms(text: &str) -> Option<i64> {
    let text = text.to_ascii_uppercase();
    let text = text.strip_prefix('P').filter(|text| !text.is_empty() && !text.ends_with('T'))?;
    let (days, time) = text.split_once('T').unwrap_or((text, ""));
    let sum = |mut rest: &str, units: &[(char, f64)]| {
        let mut total_ms = 0.0;
        for &(unit, unit_ms) in units {
            let Some((number, remainder)) = rest.split_once(unit) else { continue };
            let (whole, fraction) = number.split_once('.').filter(|_| unit == 'S').unwrap_or((number, "0"));
            whole.parse::<u32>().and(fraction.parse::<u32>()).ok()?;
            total_ms += number.parse::<f64>().ok()? * unit_ms;
            rest = remainder;
        }
        rest.is_empty().then_some(total_ms as i64)
    };
    Some(
        sum(days, &[('D', 86_400_000.0)])?
            + sum(time, &[('H', 3_600_000.0), ('M', 60_000.0), ('S', 1_000.0)])?,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BrokerConfig, Settings};

    fn broker() -> QueueSettings {
        BrokerConfig::new(Settings::default()).unwrap().queue
    }

    fn overrides(settings: &[(&str, &str)]) -> Overrides {
        settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn defaults_match_the_documented_ones() {
        let documented = crate::group_config::GROUP_CONFIG.iter();
        let documented: Vec<_> = documented.map(|setting| (setting.name, setting.default.unwrap())).collect();
        let explicit = ShareConfig::resolve(Some(&overrides(&documented)), &broker());
        assert_eq!(
            ShareConfig { has_offset_reset: false, ..explicit },
            ShareConfig::resolve(None, &broker())
        );
    }

    #[test]
    fn rocketmq_preset_allows_sixteen_retries_unless_a_limit_is_set() {
        let preset = ShareConfig::resolve(Some(&overrides(&[(BACKOFF, "rocketmq")])), &broker());
        assert_eq!(
            (preset.delivery_limit, preset.backoff_ms[0], preset.backoff_ms[15]),
            (17, 10_000, 7_200_000)
        );
        let limited = overrides(&[(BACKOFF, "rocketmq"), ("share.delivery.count.limit", "3")]);
        assert_eq!(ShareConfig::resolve(Some(&limited), &broker()).delivery_limit, 3);
    }

    #[test]
    fn group_that_turns_dead_letters_off_gives_up_records_only_at_its_own_limit() {
        let deaths_max = |settings: &[(&str, &str)]| {
            ShareConfig::resolve(Some(&overrides(settings)), &broker()).dead_letters_per_minute_max
        };
        let off = (DEAD_LETTER_TOPIC, "");
        assert_eq!(deaths_max(&[off]), 0);
        assert_eq!(deaths_max(&[off, ("share.delivery.count.limit", "5")]), 1_000);
        assert_eq!(deaths_max(&[off, (BACKOFF, "rocketmq")]), 1_000);
        assert_eq!(deaths_max(&[]), 1_000);
    }

    #[test]
    fn durations_are_converted_to_milliseconds() {
        assert_eq!(parse_duration_ms("P2DT3H4M5.5S"), Some(((2 * 24 + 3) * 3_600 + 4 * 60) * 1_000 + 5_500));
    }

    #[test]
    fn contradictory_or_unusable_settings_are_rejected() {
        let rejected = |settings| check(&overrides(settings), "", &broker()).unwrap_err().0;
        assert_eq!(rejected(&[("share.ordering", "key"), ("share.priority", "header")]), "share.priority");
        assert_eq!(rejected(&[(DEAD_LETTER_TOPIC, "orders")]), DEAD_LETTER_TOPIC);
        assert_eq!(rejected(&[("share.record.lock.duration.ms", "5")]), "share.record.lock.duration.ms");
        check(&overrides(&[(DEAD_LETTER_TOPIC, "dlq.orders")]), "", &broker()).unwrap();
        assert_eq!((parse_backoff("5,-1"), parse_backoff("1s")), (None, None));
    }
}
