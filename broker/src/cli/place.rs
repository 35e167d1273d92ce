//! A place in each partition of a topic: where `consume` begins, a group goes on, or a trim ends.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use wire::kafka::metadata::MetadataResponseTopic;

use super::cluster::Cluster;
use super::error::CliError;
use super::offsets::{EARLIEST, LATEST, offsets};

const DAY_SECONDS: i64 = 86_400;

/// Where to begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// At the first record.
    Beginning,
    /// After the last.
    End,
    /// At this offset of each partition.
    Offset(i64),
    /// So many before the end of each partition.
    Last(i64),
    /// At the first record of this time or later, in ms since 1970.
    Time(i64),
}

impl Place {
    /// Reads `--from`, `--to` or `--before`.
    pub(super) fn parse(text: &str) -> Result<Self, CliError> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let today = now.as_secs() as i64 / DAY_SECONDS;
        match (text, text.parse::<i64>()) {
            ("today", _) => Ok(Self::Time(today * DAY_SECONDS * 1000)),
            ("yesterday", _) => Ok(Self::Time((today - 1) * DAY_SECONDS * 1000)),
            ("beginning" | "earliest", _) => Ok(Self::Beginning),
            ("end" | "latest", _) => Ok(Self::End),
            (_, Ok(offset)) if offset < 0 => Ok(Self::Last(offset.saturating_neg())),
            // That would be read as "one further".
            (_, Ok(offset)) if !text.starts_with('+') => Ok(Self::Offset(offset)),
            _ => ago(text, now).or_else(|| moment(text)).map(Self::Time).ok_or_else(|| {
                CliError::Usage(format!(
                    "{text} is no place: say beginning, end, an offset, -N for the last N, or a time such as 2h (ago), yesterday, 2026-01-31 or \
                     2026-01-31T08:30 (UTC)"
                ))
            }),
        }
    }

    /// The offsets to begin at, by partition.
    pub(super) fn positions(
        self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        partitions: &[i32],
    ) -> Result<BTreeMap<i32, i64>, CliError> {
        let earliest: BTreeMap<_, _> = offsets(cluster, topic, EARLIEST)?.into_iter().collect();
        let latest: BTreeMap<_, _> = offsets(cluster, topic, LATEST)?.into_iter().collect();
        let at_time: BTreeMap<_, _> = match self {
            Self::Time(ms) => offsets(cluster, topic, ms)?.into_iter().collect(),
            _ => BTreeMap::new(),
        };
        let position = |partition: &i32| {
            let first = earliest.get(partition).copied().unwrap_or(0);
            let end = latest.get(partition).copied().unwrap_or(first);
            let at = match self {
                Self::Beginning => first,
                Self::End => end,
                Self::Offset(offset) => offset,
                Self::Last(count) => end.saturating_sub(count),
                // Below 0: no record is as young.
                Self::Time(_) => at_time.get(partition).copied().filter(|at| *at >= 0).unwrap_or(end),
            };
            (*partition, at.clamp(first, end.max(first)))
        };
        Ok(partitions.iter().map(position).collect())
    }

    /// What whoever named an offset should hear when there is no such record.
    pub(super) fn remarks(self, positions: &BTreeMap<i32, i64>) -> Vec<String> {
        let Self::Offset(wanted) = self else { return Vec::new() };
        let listed = |is_wrong: fn(i64, i64) -> bool| {
            let wrong = positions.iter().filter(|(_, at)| is_wrong(**at, wanted));
            wrong
                .map(|(partition, at)| format!("{at} of partition {partition}"))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let beyond = listed(|at, wanted| at < wanted);
        let before = listed(|at, wanted| at > wanted);
        let mut remarks = Vec::new();
        if !beyond.is_empty() {
            remarks
                .push(format!("--from {wanted} is beyond the end, which is {beyond}: what comes is printed"));
        }
        if !before.is_empty() {
            remarks.push(format!("--from {wanted} is no longer there: the first record is {before}"));
        }
        remarks
    }
}

/// Where a command that changes something is to go.
pub(super) enum Target {
    Everywhere(Place),
    /// `orders/0=510,orders/1=7`: just what a dry run has shown, whatever has come since.
    Listed(BTreeMap<String, BTreeMap<i32, i64>>),
}

impl Target {
    pub(super) fn parse(text: &str) -> Result<Self, CliError> {
        if !text.contains('=') {
            return Place::parse(text).map(Self::Everywhere);
        }
        let mut all = BTreeMap::<_, BTreeMap<_, _>>::new();
        for one in text.split(',') {
            let read = one.split_once('/').and_then(|(topic, rest)| {
                let (index, offset) = rest.split_once('=')?;
                Some((topic, index.parse().ok()?, offset.parse().ok().filter(|offset| *offset >= 0)?))
            });
            let (topic, index, offset) =
                read.ok_or_else(|| CliError::Usage(format!("{one}: write it as topic/partition=offset")))?;
            all.entry(topic.to_owned()).or_default().insert(index, offset);
        }
        Ok(Self::Listed(all))
    }

    /// By partition. An offset beyond the end is a slip, and not the end.
    pub(super) fn positions(
        &self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        only: Option<i32>,
    ) -> Result<BTreeMap<i32, i64>, CliError> {
        let (name, all) = (topic.name.as_deref().unwrap_or_default(), partitions(topic, only)?);
        let mut wanted = match self {
            Self::Everywhere(Place::Offset(offset)) => all.iter().map(|index| (*index, *offset)).collect(),
            Self::Everywhere(place) => return place.positions(cluster, topic, &all),
            Self::Listed(listed) => listed
                .get(name)
                .cloned()
                .ok_or_else(|| CliError::Usage(format!("no offset of {name} is listed")))?,
        };
        let (starts, ends) =
            (Place::Beginning.positions(cluster, topic, &all)?, Place::End.positions(cluster, topic, &all)?);
        for (index, offset) in &mut wanted {
            let end = ends.get(index).ok_or_else(|| {
                CliError::Usage(format!(
                    "partition {index} of {name} is not there, or not that of --partition"
                ))
            })?;
            if *offset > *end {
                return Err(CliError::Usage(format!(
                    "partition {index} of {name} ends at {end}, before {offset}: name a --partition, or say end"
                )));
            }
            *offset = starts[index].max(*offset);
        }
        Ok(wanted)
    }
}

/// All partitions of a topic, or the one of `--partition`.
pub(super) fn partitions(topic: &MetadataResponseTopic, only: Option<i32>) -> Result<Vec<i32>, CliError> {
    let all: Vec<_> = topic.partitions.iter().map(|each| each.partition_index).collect();
    match only {
        None => Ok(all),
        Some(only) if all.contains(&only) => Ok(vec![only]),
        Some(only) => {
            let (name, last) = (topic.name.as_deref().unwrap_or_default(), all.len() - 1);
            Err(CliError::Usage(format!("--partition {only}: {name} has partitions 0 to {last}")))
        }
    }
}

/// Milliseconds since 1970.
pub(super) fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}

/// `90s`, `30m`, `2h` or `3d` before now.
fn ago(text: &str, now: Duration) -> Option<i64> {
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

/// `2026-01-31`, or with a time behind `T`: `08:30` or `08:30:15`. In UTC, with or without `Z`.
fn moment(text: &str) -> Option<i64> {
    let text = text.strip_suffix('Z').unwrap_or(text);
    let (date, time) = text.split_once('T').unwrap_or((text, "00:00"));
    let numbers = |text: &str, separator: char| {
        text.split(separator).map(|part| part.parse::<u32>().ok().map(i64::from)).collect::<Option<Vec<_>>>()
    };
    let [year, month @ 1..=12, day @ 1..=31] = numbers(date, '-')?[..] else { return None };
    let (hours, minutes, seconds) = match numbers(time, ':')?[..] {
        [hours, minutes] => (hours, minutes, 0),
        [hours, minutes, seconds] => (hours, minutes, seconds),
        _ => return None,
    };
    let is_a_day = days_since_1970(year, month, day) < days_since_1970(year, month + 1, 1);
    if !(1970..=9999).contains(&year) || !is_a_day || hours > 23 || minutes > 59 || seconds > 59 {
        return None;
    }
    Some((days_since_1970(year, month, day) * DAY_SECONDS + hours * 3600 + minutes * 60 + seconds) * 1000)
}

/// Of a date in the Gregorian calendar. A year begins in March here, so that a leap day is its last.
fn days_since_1970(year: i64, month: i64, day: i64) -> i64 {
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days_before_month = (153 * month + 2) / 5;
    year * 365 + year / 4 - year / 100 + year / 400 + days_before_month + day - 1 - 719_468
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_to_begin_are_words_offsets_distances_from_the_end_and_times() {
        assert_eq!(Place::parse("beginning").unwrap(), Place::Beginning);
        assert_eq!(Place::parse("end").unwrap(), Place::End);
        assert_eq!(Place::parse("7").unwrap(), Place::Offset(7));
        assert_eq!(Place::parse("-7").unwrap(), Place::Last(7));
        assert_eq!(Place::parse("1970-01-02").unwrap(), Place::Time(DAY_SECONDS * 1000));
        assert!(matches!(Place::parse("2h").unwrap(), Place::Time(_)));
        for wrong in
            ["middle", "", "h", "-2h", "2026-13-01", "2026-02-29", "2026-01", "2026-01-01T25:00", "ä"]
        {
            assert!(Place::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn times_are_counted_in_utc() {
        assert_eq!(ago("2m", Duration::from_secs(1000)), Some(880_000));
        assert_eq!(moment("2024-02-29T23:59:59Z"), Some(1_709_251_199_000));
        assert_eq!(moment("2024-03-01"), Some(1_709_251_200_000));
        assert_eq!(moment("2026-01-31T08:30"), Some(1_769_848_200_000));
    }

    #[test]
    fn an_offset_that_is_not_there_is_remarked() {
        let positions = BTreeMap::from([(0, 3), (1, 7), (2, 9)]);
        assert_eq!(
            Place::Offset(7).remarks(&positions),
            [
                "--from 7 is beyond the end, which is 3 of partition 0: what comes is printed",
                "--from 7 is no longer there: the first record is 9 of partition 2"
            ]
        );
        assert!(Place::Beginning.remarks(&positions).is_empty());
    }
}
