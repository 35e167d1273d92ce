//! Covers any number of topic filters with a few patterns, which are small and stable enough for the metadata.
//!
//! Each filter begins as a pattern of its own. Once there are too many, the level with the most distinct names becomes
//! a wildcard in all patterns of the same shape. A fleet's `devices/ID/commands` thus becomes `devices/+/commands`,
//! which further devices do not change. While the filters are few and change slowly, the summary also has a
//! *fingerprint* of each, which rules out the topics that only such a wildcard matches.
//!
//! The stored form is a sequence of *rows* of [`WORDS`] words. A row is a [`Pattern`], or else starts with [`END`]:
//!
//! | rows | content after `END` |
//! |---|---|
//! | one header | the number of rows with fingerprints, and the number of patterns that follow those |
//! | fingerprints | ascending values, of which the last is repeated as padding |
//!
//! No topic starts with `END`, so a release that takes every row for a pattern still gets a correct result.

use std::collections::{BTreeMap, BTreeSet};

use siphasher::sip::SipHasher13;

use crate::limits::{
    SUMMARY_ADDITIONS_MAX, SUMMARY_FINGERPRINTS_MAX, SUMMARY_PATTERNS_MAX, SUMMARY_WILDCARDS_MAX,
};

/// The length of a pattern: the virtual host, up to eight levels, and [`END`] or [`REST`].
const WORDS: usize = 10;
/// Matches the end of a topic, and pads a pattern.
const END: u32 = 0;
/// Matches all remaining levels, like `#`.
const REST: u32 = 1;
/// Matches one level, like `+`. All higher words are hashes of names.
const ANY: u32 = 2;

/// The position and the value of the word that terminates a pattern.
type Shape = (usize, u32);
/// A part of the stored form.
type Row = [u32; WORDS];

/// A hashed topic filter or topic name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pattern([u32; WORDS]);

/// The patterns that cover a changing multiset of filters.
#[derive(Default)]
pub(crate) struct Summary {
    patterns: BTreeMap<Pattern, Usage>,
    /// The positions that have become wildcards in each shape, as bits.
    wildcards: BTreeMap<Shape, u16>,
    fingerprints: Fingerprints,
}

/// The hashes of the filters before any level became a wildcard.
#[derive(Default)]
struct Fingerprints {
    usage: BTreeMap<u32, Usage>,
    /// Whether there have been too many. They are then unknown until the summary is empty or is loaded again.
    has_overflowed: bool,
    /// The number of fingerprints that clients have added since the last [`Summary::prune`].
    additions: usize,
    /// That number for the interval before.
    earlier_additions: usize,
}

#[derive(Default)]
struct Usage {
    filters: usize,
    /// Whether a filter was removed since the last [`Summary::prune`].
    is_recent: bool,
}

impl Pattern {
    pub(crate) fn new(vhost: &str, path: &str) -> Self {
        let hash = |name: &str| (SipHasher13::new().hash(name.as_bytes()) as u32).max(ANY + 1);
        let mut words = [END; WORDS];
        words[0] = hash(vhost);
        for (position, level) in (1..WORDS).zip(path.split('/')) {
            words[position] = match level {
                _ if level == "#" || position == WORDS - 1 => REST,
                "+" => ANY,
                _ => hash(level),
            };
        }
        Self(words)
    }

    /// Returns whether this topic name may match a filter of the summary with these [words](Summary::words).
    pub(crate) fn is_covered_by(&self, words: &[u32]) -> bool {
        let mut rows = words.as_chunks::<WORDS>().0;
        while let [row, rest @ ..] = rows {
            let is_covered;
            (is_covered, rows) = if row[0] == END {
                let Some((fingerprints, rest)) = rest.split_at_checked(row[1] as usize) else { return true };
                let Some((patterns, rest)) = rest.split_at_checked(row[2] as usize) else { return true };
                let mut matching = patterns.iter().filter(|pattern| self.matches(pattern));
                (matching.any(|pattern| self.may_match_original(pattern, fingerprints)), rest)
            } else {
                (self.matches(row), rest)
            };
            if is_covered {
                return true;
            }
        }
        false
    }

    fn matches(&self, pattern: &Row) -> bool {
        let mut pairs = pattern.iter().zip(self.0).take_while(|(word, _)| **word != REST);
        pairs.all(|(word, name)| *word == name || (*word == ANY && name != END))
    }

    /// Returns whether a filter behind a matching pattern may match this topic name too. For each wildcard of the
    /// pattern, such a filter has either a wildcard or the topic's level.
    fn may_match_original(&self, pattern: &Row, fingerprints: &[Row]) -> bool {
        let wildcards = || (0..WORDS).filter(|position| pattern[*position] == ANY);
        let count = wildcards().count();
        count > SUMMARY_WILDCARDS_MAX
            || (0..1_u32 << count).any(|choice| {
                let mut filter = Self(*pattern);
                for (bit, position) in wildcards().enumerate() {
                    if choice & (1 << bit) != 0 {
                        filter.0[position] = self.0[position];
                    }
                }
                let fingerprint = filter.fingerprint();
                let index = fingerprints.partition_point(|row| row[WORDS - 1] < fingerprint);
                fingerprints.get(index).is_some_and(|row| row[1..].contains(&fingerprint))
            })
    }

    fn fingerprint(&self) -> u32 {
        SipHasher13::new().hash(self.0.map(u32::to_le_bytes).as_flattened()) as u32
    }

    fn shape(&self) -> Shape {
        let length = self.0.iter().take_while(|word| **word >= ANY).count();
        (length, self.0[length])
    }
}

impl Summary {
    /// Adds a filter, which either `is_new` or is being loaded.
    pub(crate) fn insert(&mut self, filter: Pattern, is_new: bool) {
        self.fingerprints.insert(filter, is_new);
        self.patterns.entry(self.widened(filter)).or_default().filters += 1;
        while self.patterns.len() > SUMMARY_PATTERNS_MAX.count()
            && let Some((shape, position)) = self.most_varied_level()
        {
            *self.wildcards.entry(shape).or_default() |= 1 << position;
            for (pattern, usage) in std::mem::take(&mut self.patterns) {
                let merged = self.patterns.entry(self.widened(pattern)).or_default();
                merged.filters += usage.filters;
                merged.is_recent |= usage.is_recent;
            }
        }
    }

    /// Removes an inserted filter. If its pattern `lingers`, it stays until the second [`Self::prune`], so that clients
    /// that come and go do not change the summary each time.
    pub(crate) fn remove(&mut self, filter: Pattern, lingers: bool) {
        self.fingerprints.remove(filter, lingers);
        let pattern = self.widened(filter);
        let Some(usage) = self.patterns.get_mut(&pattern) else { unreachable!("the filter was counted") };
        (usage.filters, usage.is_recent) = (usage.filters - 1, lingers);
        if usage.filters == 0 && !lingers {
            self.prune_patterns();
        }
    }

    /// Removes the patterns and fingerprints that have had no filter since the previous call.
    pub(crate) fn prune(&mut self) {
        self.fingerprints.prune();
        self.prune_patterns();
    }

    fn prune_patterns(&mut self) {
        self.patterns.retain(|_, usage| usage.age());
        self.wildcards.retain(|shape, _| self.patterns.keys().any(|pattern| pattern.shape() == *shape));
        self.fingerprints.has_overflowed &= !self.patterns.is_empty();
    }

    /// Returns the stored form. Concatenating two of them gives their union.
    pub(crate) fn words(&self) -> impl Iterator<Item = u32> {
        let mut rows = Vec::new();
        if !self.wildcards.is_empty() && self.fingerprints.are_stored() {
            let sorted: Vec<u32> = self.fingerprints.usage.keys().copied().collect();
            let mut header = [END; WORDS];
            (header[1], header[2]) = (sorted.len().div_ceil(WORDS - 1) as u32, self.patterns.len() as u32);
            rows.push(header);
            for values in sorted.chunks(WORDS - 1) {
                let mut row = [values[values.len() - 1]; WORDS];
                row[0] = END;
                row[1..=values.len()].copy_from_slice(values);
                rows.push(row);
            }
        }
        rows.into_iter().chain(self.patterns.keys().map(|pattern| pattern.0)).flatten()
    }

    fn widened(&self, pattern: Pattern) -> Pattern {
        let wildcards = self.wildcards.get(&pattern.shape()).copied().unwrap_or_default();
        Pattern(std::array::from_fn(
            |position| if wildcards & (1 << position) == 0 { pattern.0[position] } else { ANY },
        ))
    }

    /// Returns `None` if each shape has only one pattern.
    fn most_varied_level(&self) -> Option<(Shape, usize)> {
        let mut names = BTreeMap::<_, BTreeSet<u32>>::new();
        for pattern in self.patterns.keys() {
            for (position, word) in pattern.0.into_iter().enumerate() {
                names.entry((pattern.shape(), position)).or_default().insert(word);
            }
        }
        let (level, most) = names.into_iter().max_by_key(|(_, names)| names.len())?;
        (most.len() > 1).then_some(level)
    }
}

impl Fingerprints {
    fn insert(&mut self, filter: Pattern, is_new: bool) {
        if self.has_overflowed {
            return;
        }
        let count = self.usage.len();
        self.usage.entry(filter.fingerprint()).or_default().filters += 1;
        self.additions += usize::from(is_new && self.usage.len() > count);
        if self.usage.len() > SUMMARY_FINGERPRINTS_MAX.count() {
            (self.usage, self.has_overflowed) = (BTreeMap::new(), true);
        }
    }

    fn remove(&mut self, filter: Pattern, lingers: bool) {
        let fingerprint = filter.fingerprint();
        let Some(usage) = self.usage.get_mut(&fingerprint) else { return };
        (usage.filters, usage.is_recent) = (usage.filters - 1, lingers);
        if usage.filters == 0 && !lingers {
            self.usage.remove(&fingerprint);
        }
    }

    fn prune(&mut self) {
        self.usage.retain(|_, usage| usage.age());
        self.earlier_additions = std::mem::take(&mut self.additions);
    }

    fn are_stored(&self) -> bool {
        !self.has_overflowed && self.additions.max(self.earlier_additions) <= SUMMARY_ADDITIONS_MAX.count()
    }
}

impl Usage {
    /// Starts the next interval, and returns whether the entry stays.
    fn age(&mut self) -> bool {
        std::mem::take(&mut self.is_recent) || self.filters > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn covers(summary: &Summary, vhost: &str, topic: &str) -> bool {
        Pattern::new(vhost, topic).is_covered_by(&summary.words().collect::<Vec<_>>())
    }

    #[test]
    fn patterns_are_stable_across_versions() {
        assert_eq!(Pattern::new("/", "a/+/#").0, [0x8c81_f862, 0xb89b_1813, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Pattern::new("/", "a/+/#").fingerprint(), 0x8889_ce5c);
    }

    fn commands(device: usize) -> Pattern {
        Pattern::new("/", &format!("devices/{device}/commands"))
    }

    #[test]
    fn fingerprints_rule_out_topics_that_only_resemble_the_filters() {
        let (mut summary, mut shared) = (Summary::default(), Summary::default());
        (0..2_000).for_each(|device| summary.insert(commands(device), false));
        for filter in ["site/a/power", "alerts/+/fire"] {
            summary.insert(Pattern::new("/", filter), true);
        }
        shared.insert(Pattern::new("/", "jobs"), true);
        for (first, second) in [(&summary, &shared), (&shared, &summary)] {
            let words: Vec<_> = first.words().chain(second.words()).collect();
            let is_covered = |topic| Pattern::new("/", topic).is_covered_by(&words);
            assert!((0..4_000).all(|device| commands(device).is_covered_by(&words) == (device < 2_000)));
            assert!(["site/a/power", "alerts/7/fire", "jobs"].into_iter().all(is_covered));
            assert!(!is_covered("site/b/power") && !is_covered("site/7/power"));
            // A release without fingerprints matches all rows as patterns.
            let matches = |topic: Pattern| words.as_chunks().0.iter().any(|row| topic.matches(row));
            assert!(matches(commands(7)) && !matches(Pattern::new("/", "other")));
        }
    }

    #[test]
    fn fingerprints_are_omitted_while_filters_are_too_many_or_too_new() {
        let mut summary = Summary::default();
        let is_exact = |summary: &Summary| !covers(summary, "/", "devices/other/commands");
        (0..SUMMARY_ADDITIONS_MAX.count()).for_each(|device| summary.insert(commands(device), true));
        assert!(is_exact(&summary));
        summary.insert(commands(10_000), true);
        let words: Vec<_> = summary.words().collect();
        summary.prune();
        summary.insert(commands(10_001), true);
        assert!(!is_exact(&summary) && summary.words().eq(words));
        summary.prune();
        assert!(is_exact(&summary) && covers(&summary, "/", "devices/10001/commands"));
        (0..SUMMARY_FINGERPRINTS_MAX.count()).for_each(|device| summary.insert(commands(device), false));
        assert_eq!(summary.words().count(), WORDS);
    }

    #[test]
    fn fleet_becomes_one_pattern_until_it_leaves() {
        let mut summary = Summary::default();
        let fleet = || (0..1_000).map(|device| Pattern::new("/", &format!("devices/{device}/commands")));
        fleet().chain([Pattern::new("/", "alerts/#")]).for_each(|filter| summary.insert(filter, true));
        assert_eq!(summary.patterns.len(), 2);
        assert!(!covers(&summary, "/", "devices/7/state") && !covers(&summary, "other", "alerts"));
        fleet().for_each(|filter| summary.remove(filter, true));
        summary.prune();
        assert!(covers(&summary, "/", "devices/7/commands"));
        summary.prune();
        summary.insert(commands(8), true);
        assert!(covers(&summary, "/", "alerts") && !covers(&summary, "/", "devices/7/commands"));
    }

    #[test]
    fn random_filters_stay_covered_by_a_bounded_summary() {
        let seed = fastrand::u64(..);
        let (mut random, mut summary) = (fastrand::Rng::with_seed(seed), Summary::default());
        let mut present = Vec::new();
        for round in 0..2_000 {
            let levels: Vec<_> =
                (0..random.usize(1..12)).map(|_| ["a", "b", "c", "", "+"][random.usize(..5)]).collect();
            let (path, vhost) = (levels.join("/"), random.u8(..20).to_string());
            let (rest, tail) = [("", ""), ("/#", ""), ("/#", "/x/y")][random.usize(..3)];
            let filter = Pattern::new(&vhost, &format!("{path}{rest}"));
            summary.insert(filter, random.bool());
            if round % 100 == 0 {
                summary.prune();
            }
            present.push((filter, vhost, path.replace('+', "x") + tail));
            while present.len() > 1 + round % 200 {
                summary.remove(present.swap_remove(random.usize(..present.len())).0, random.bool());
            }
            let (_, vhost, topic) = &present[random.usize(..present.len())];
            assert!(covers(&summary, vhost, topic), "seed {seed}");
            assert!(summary.patterns.len() <= SUMMARY_PATTERNS_MAX.count(), "seed {seed}");
        }
    }
}
