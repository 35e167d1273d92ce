//! Parses and resolves partition positions: the arguments of `consume --from`, `group reset --to` and `topic
//! trim --before`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::civil::DateTime;
use wire::kafka::metadata::MetadataResponseTopic;

use crate::cluster::Cluster;
use crate::error::CliError;
use crate::offsets::{EARLIEST, LATEST, offsets};
use crate::record_id::RecordId;

const DAY_SECONDS: i64 = 86_400;
/// The numbers with 13 digits, which as milliseconds since the Unix epoch are the years 2001 to 2286.
const TIMESTAMPS_MS: std::ops::Range<i64> = 1_000_000_000_000..10_000_000_000_000;

/// A position that resolves to one offset in each partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Position {
    /// The log start offset.
    Beginning,
    /// The end offset, just after the last record.
    End,
    /// This offset in every partition.
    Offset(i64),
    /// This many offsets before the end of each partition.
    Last(i64),
    /// The first record at or after this timestamp, in milliseconds since the Unix epoch.
    Time(i64),
}

impl Position {
    /// Parses the argument of `--from`, `--to` or `--before`.
    pub fn parse(text: &str) -> Result<Self, CliError> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let today = now.as_secs() as i64 / DAY_SECONDS;
        match (text, text.parse::<i64>()) {
            ("today", _) => Ok(Self::Time(today * DAY_SECONDS * 1000)),
            ("yesterday", _) => Ok(Self::Time((today - 1) * DAY_SECONDS * 1000)),
            ("beginning" | "earliest" | "start", _) => Ok(Self::Beginning),
            ("end" | "latest", _) => Ok(Self::End),
            (_, Ok(offset)) if offset < 0 => Ok(Self::Last(offset.saturating_neg())),
            // Reject a leading `+`, which users would expect to mean a relative shift.
            (_, Ok(offset)) if !text.starts_with('+') => Ok(Self::Offset(offset)),
            _ => parse_time(text, now).map(Self::Time).ok_or_else(|| {
                CliError::Usage(format!(
                    "invalid position '{text}': expected beginning, end, an offset, -N for the last N \
                     records, or a time such as 2h (ago), yesterday, 2026-01-31 or 2026-01-31T08:30 \
                     (UTC)"
                ))
            }),
        }
    }

    /// Resolves the position to an offset in each partition, clamped to the partition's range.
    pub fn resolve(
        self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        partitions: &[i32],
    ) -> Result<BTreeMap<i32, i64>, CliError> {
        // Other partitions may have no leader.
        let (mut selected, wanted) = (topic.clone(), partitions.iter().collect::<BTreeSet<_>>());
        selected.partitions.retain(|partition| wanted.contains(&partition.partition_index));
        let topic = &selected;
        let earliest: BTreeMap<_, _> = offsets(cluster, topic, EARLIEST)?.into_iter().collect();
        // A leader that cannot commit may not know its end, but still serves the committed records.
        let latest: BTreeMap<_, _> = match self {
            Self::Beginning => BTreeMap::new(),
            _ => offsets(cluster, topic, LATEST)?.into_iter().collect(),
        };
        let at_time: BTreeMap<_, _> = match self {
            Self::Time(ms) => offsets(cluster, topic, ms)?.into_iter().collect(),
            _ => BTreeMap::new(),
        };
        let position = |partition: &i32| {
            let first = earliest.get(partition).copied().unwrap_or(0);
            let end = latest.get(partition).copied().unwrap_or(first);
            (*partition, self.offset_within(first, end, at_time.get(partition).copied()))
        };
        Ok(partitions.iter().map(position).collect())
    }

    /// Returns the offset in a partition that spans `first..end`. For a time, `at_time` is its `ListOffsets` result.
    pub fn offset_within(self, first: i64, end: i64, at_time: Option<i64>) -> i64 {
        let offset = match self {
            Self::Beginning => first,
            Self::End => end,
            Self::Offset(offset) => offset,
            Self::Last(count) => end.saturating_sub(count),
            // A negative offset means that no record is that recent.
            Self::Time(_) => at_time.filter(|offset| *offset >= 0).unwrap_or(end),
        };
        offset.clamp(first, end.max(first))
    }

    /// Reads an offset as a timestamp in milliseconds, if it looks like one and is past all of the `ends`.
    #[must_use]
    pub fn or_timestamp(self, ends: &BTreeMap<i32, i64>) -> Self {
        match self {
            Self::Offset(ms) if TIMESTAMPS_MS.contains(&ms) && ends.values().all(|end| *end < ms) => {
                Self::Time(ms)
            }
            other => other,
        }
    }

    /// Returns warnings for partitions in which an explicitly requested offset is out of range.
    pub fn warnings(self, positions: &BTreeMap<i32, i64>) -> Vec<String> {
        let Self::Offset(wanted) = self else { return Vec::new() };
        let listed = |is_clamped: fn(i64, i64) -> bool| {
            let clamped = positions.iter().filter(|(_, offset)| is_clamped(**offset, wanted));
            clamped
                .map(|(partition, offset)| format!("{offset} in partition {partition}"))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let beyond = listed(|offset, wanted| offset < wanted);
        let before = listed(|offset, wanted| offset > wanted);
        let mut warnings = Vec::new();
        if !beyond.is_empty() {
            warnings.push(format!(
                "--from {wanted} is past the end offset ({beyond}); printing only new records{}",
                timestamp_advice(wanted)
            ));
        }
        if !before.is_empty() {
            warnings.push(format!(
                "--from {wanted} is before the log start offset ({before}); starting from there"
            ));
        }
        warnings
    }
}

/// The target of an offset reset or a trim.
pub enum Target {
    /// The same position in every partition.
    Uniform(Position),
    /// Explicit offsets such as `orders/0=510,orders/1=7`. This applies exactly what a dry run showed, even
    /// if more records have arrived since.
    Explicit(BTreeMap<String, BTreeMap<i32, i64>>),
}

impl Target {
    /// Parses one position for all partitions, or a list of `TOPIC/PARTITION=OFFSET`.
    pub fn parse(text: &str) -> Result<Self, CliError> {
        if !text.contains('=') {
            return Position::parse(text).map(Self::Uniform);
        }
        let mut by_topic = BTreeMap::<_, BTreeMap<_, _>>::new();
        for entry in text.split(',') {
            let parsed = entry.split_once('/').and_then(|(topic, rest)| {
                let (index, offset) = rest.split_once('=')?;
                Some((topic, index.parse().ok()?, offset.parse().ok().filter(|offset| *offset >= 0)?))
            });
            let (topic, index, offset) =
                parsed.ok_or_else(|| CliError::Usage(format!("{entry}: expected topic/partition=offset")))?;
            by_topic.entry(topic.to_owned()).or_default().insert(index, offset);
        }
        Ok(Self::Explicit(by_topic))
    }

    /// Adds the time that the target stands for, if any, to the rows and the columns of a preview.
    pub fn add_time(&self, rows: &mut [serde_json::Value], columns: &mut Vec<&str>) {
        if let Self::Uniform(Position::Time(timestamp_ms)) = self {
            columns.push("time");
            for row in rows {
                row["time"] = format_time(*timestamp_ms).into();
            }
        }
    }

    /// Resolves the target to an offset per partition. An offset past the end is treated as a mistake and
    /// rejected, not clamped.
    pub fn resolve(
        &self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        only: Option<i32>,
    ) -> Result<BTreeMap<i32, i64>, CliError> {
        let (name, selected) = (topic.name.as_deref().unwrap_or_default(), partitions(topic, only)?);
        let mut wanted = match self {
            Self::Uniform(Position::Offset(offset)) => {
                selected.iter().map(|index| (*index, *offset)).collect()
            }
            Self::Uniform(position) => return position.resolve(cluster, topic, &selected),
            Self::Explicit(listed) => listed
                .get(name)
                .cloned()
                .ok_or_else(|| CliError::Usage(format!("no offset is given for topic {name}")))?,
        };
        let (starts, ends) = (
            Position::Beginning.resolve(cluster, topic, &selected)?,
            Position::End.resolve(cluster, topic, &selected)?,
        );
        for (index, offset) in &mut wanted {
            let end = ends.get(index).ok_or_else(|| {
                CliError::Usage(format!(
                    "partition {index} of {name} does not exist or does not match --partition"
                ))
            })?;
            if *offset > *end {
                return Err(CliError::Usage(format!(
                    "offset {offset} is past the end offset {end} of partition {index} of {name}; \
                     select a --partition or use end{}",
                    timestamp_advice(*offset)
                )));
            }
            *offset = starts[index].max(*offset);
        }
        Ok(wanted)
    }
}

/// Returns a clause for an offset that may be meant as a Unix timestamp in seconds or milliseconds.
fn timestamp_advice(offset: i64) -> String {
    if TIMESTAMPS_MS.contains(&offset) || TIMESTAMPS_MS.contains(&offset.saturating_mul(1000)) {
        format!("; for a Unix timestamp, write @{offset}")
    } else {
        String::new()
    }
}

/// Returns all partitions of a topic, or only the one selected with `--partition`.
pub fn partitions(topic: &MetadataResponseTopic, only: Option<i32>) -> Result<Vec<i32>, CliError> {
    let all: Vec<_> = topic.partitions.iter().map(|partition| partition.partition_index).collect();
    match only {
        None => Ok(all),
        Some(only) if all.contains(&only) => Ok(vec![only]),
        Some(only) => {
            let (name, last) = (topic.name.as_deref().unwrap_or_default(), all.len() - 1);
            Err(CliError::Usage(format!("--partition {only}: {name} has partitions 0 to {last}")))
        }
    }
}

/// Returns the partition of a record, after checking that `topic` has one with that index.
pub fn partition_of(topic: &MetadataResponseTopic, id: &RecordId) -> Result<i32, CliError> {
    let last = topic.partitions.len() as i32 - 1;
    if id.partition > last {
        return Err(CliError::Failed(format!(
            "{id}: there is no partition {}; {} has partitions 0 to {last}",
            id.partition, id.topic
        )));
    }
    Ok(id.partition)
}

/// Formats a timestamp in UTC, in a form that `--from` accepts. Returns `None` for a negative one.
pub fn format_time(timestamp_ms: i64) -> Option<String> {
    let time = jiff::Timestamp::from_millisecond(timestamp_ms);
    (timestamp_ms >= 0).then(|| time.map_or_else(|_| format!("@{timestamp_ms}"), |time| format!("{time:.3}")))
}

/// Returns the current time in milliseconds since the Unix epoch.
pub fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}

/// Parses a relative or absolute time into a timestamp in milliseconds. As in rpk, a time may start with `@`,
/// which also allows `@-2h` and Unix timestamps in seconds or, with 13 digits, in milliseconds.
fn parse_time(text: &str, now: Duration) -> Option<i64> {
    let relative = text.strip_prefix('@').map_or(text, |rest| rest.trim_start_matches('-'));
    parse_relative_time(relative, now).or_else(|| parse_absolute_time(text))
}

/// Parses a UTC date and time, a time with a UTC offset as in RFC 3339, or `@` and a Unix timestamp.
pub fn parse_absolute_time(text: &str) -> Option<i64> {
    let rest = text.strip_prefix('@').unwrap_or(text);
    match rest.parse::<i64>() {
        Ok(unix) if unix >= 0 && rest != text => Some(if rest.len() >= 13 { unix } else { unix * 1000 }),
        _ => parse_datetime(rest).or_else(|| {
            rest.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_millisecond).filter(|ms| *ms >= 0)
        }),
    }
}

/// Parses a relative time such as `90s`, `30m`, `2h` or `3d` into a timestamp that long before `now`.
fn parse_relative_time(text: &str, now: Duration) -> Option<i64> {
    let unit = match text.chars().next_back()? {
        's' => 1,
        'm' => 60,
        'h' => 3600,
        'd' => DAY_SECONDS,
        _ => return None,
    };
    let seconds = text[..text.len() - 1].parse::<u32>().ok()?;
    Some((now.as_millis() as i64).saturating_sub(i64::from(seconds) * unit * 1000).max(0))
}

/// Parses a UTC date such as `2026-01-31`, optionally followed by `T08:30` or `T08:30:15.250` and by `Z`, into a
/// timestamp.
fn parse_datetime(text: &str) -> Option<i64> {
    let text = text.strip_suffix('Z').unwrap_or(text);
    let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "00:00"));
    let time = if time.matches(':').count() == 1 { format!("{time}:00") } else { time.to_owned() };
    // Unlike `DateTime::from_str`, `strptime` accepts fields without a leading zero, as in `2026-1-5T8:30`.
    let datetime = DateTime::strptime("%Y-%m-%dT%H:%M:%S%.f", format!("{date}T{time}")).ok()?;
    let since_epoch = datetime.duration_since(jiff::civil::datetime(1970, 1, 1, 0, 0, 0, 0));
    i64::try_from(since_epoch.as_millis()).ok().filter(|ms| *ms >= 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_keywords_offsets_relative_offsets_and_times() {
        assert_eq!(Position::parse("beginning").unwrap(), Position::Beginning);
        assert_eq!(Position::parse("end").unwrap(), Position::End);
        assert_eq!(Position::parse("7").unwrap(), Position::Offset(7));
        assert_eq!(Position::parse("-7").unwrap(), Position::Last(7));
        assert_eq!(Position::parse("1970-01-02").unwrap(), Position::Time(DAY_SECONDS * 1000));
        assert!(matches!(Position::parse("2h").unwrap(), Position::Time(_)));
        for invalid in
            ["middle", "", "h", "-2h", "2026-13-01", "2026-02-29", "2026-01", "2026-01-01T25:00", "ä"]
        {
            assert!(Position::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn times_are_parsed_as_utc() {
        assert_eq!(parse_relative_time("2m", Duration::from_secs(1000)), Some(880_000));
        assert_eq!(parse_datetime("2024-02-29T23:59:59Z"), Some(1_709_251_199_000));
        assert_eq!(parse_datetime("2024-03-01"), Some(1_709_251_200_000));
        assert_eq!(parse_datetime("2026-01-31T08:30"), Some(1_769_848_200_000));
        assert_eq!(parse_datetime("2026-1-31T8:30"), Some(1_769_848_200_000));
        assert_eq!(parse_datetime("9999-12-31T23:59:59"), Some(253_402_300_799_000));
        assert_eq!(parse_datetime("2024-03-01T00:00:00.250"), Some(1_709_251_200_250));
        for text in ["@880", "@0000000880000", "@-2m", "@1970-01-01T00:14:40Z"] {
            assert_eq!(parse_time(text, Duration::from_secs(1000)), Some(880_000), "{text}");
        }
        assert_eq!(parse_datetime("2024-03-01 00:00:00.250"), Some(1_709_251_200_250));
        assert_eq!(parse_datetime("1969-12-31"), None);
    }

    #[test]
    fn absolute_time_may_have_an_offset_but_is_never_relative() {
        for text in ["2026-01-31T08:30", "2026-01-31T16:30+08:00", "2026-01-31T03:30:00-05:00", "@1769848200"]
        {
            assert_eq!(parse_absolute_time(text), Some(1_769_848_200_000), "{text}");
        }
        for text in ["2h", "@-2h", "1769848200", "today"] {
            assert_eq!(parse_absolute_time(text), None, "{text}");
        }
    }

    #[test]
    fn out_of_range_offset_produces_warnings() {
        let positions = BTreeMap::from([(0, 3), (1, 7), (2, 9)]);
        assert_eq!(
            Position::Offset(7).warnings(&positions),
            [
                "--from 7 is past the end offset (3 in partition 0); printing only new records",
                "--from 7 is before the log start offset (9 in partition 2); starting from there"
            ]
        );
        assert!(Position::Beginning.warnings(&positions).is_empty());
    }
}
