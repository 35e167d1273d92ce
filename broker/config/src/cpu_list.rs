//! Lists of CPUs in the format of Linux, such as `2-7,12`.

use std::collections::BTreeSet;
use std::fmt;

use crate::definition::{Kind, Setting};

/// The number of CPUs that Linux supports.
const CPUS_MAX: usize = 8192;

/// A set of CPU numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuList(pub BTreeSet<usize>);

impl CpuList {
    /// Parses a list. Returns `None` if it is empty or malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let mut cpus = BTreeSet::new();
        for range in text.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (first, last): (usize, usize) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
            if first > last || last >= CPUS_MAX {
                return None;
            }
            cpus.extend(first..=last);
        }
        Some(Self(cpus))
    }
}

impl FromIterator<usize> for CpuList {
    fn from_iter<I: IntoIterator<Item = usize>>(cpus: I) -> Self {
        Self(cpus.into_iter().collect())
    }
}

impl fmt::Display for CpuList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpus: Vec<usize> = self.0.iter().copied().collect();
        let ranges = cpus.chunk_by(|cpu, next| cpu + 1 == *next).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        f.write_str(&ranges.collect::<Vec<_>>().join(","))
    }
}

impl Setting for CpuList {
    const KIND: Kind = Kind::String;
    fn read(text: Option<&str>) -> Result<Self, String> {
        text.and_then(Self::parse).ok_or_else(|| "expected CPU numbers and ranges, such as 2-7,12".to_owned())
    }
}
