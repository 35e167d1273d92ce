//! Covers any number of topic filters with a few patterns, which are small and stable enough for the metadata.
//!
//! Each filter begins as a pattern of its own. Once there are too many, the level with the most distinct names becomes
//! a wildcard in all patterns of the same shape. A fleet's `devices/ID/commands` thus becomes `devices/+/commands`,
//! which further devices do not change. The encoding of a [`Pattern`] is a stored format.

use std::collections::{BTreeMap, BTreeSet};

use siphasher::sip::SipHasher13;

use crate::limits::SUMMARY_PATTERNS_MAX;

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

/// A hashed topic filter or topic name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pattern([u32; WORDS]);

/// The patterns that cover a changing multiset of filters.
#[derive(Default)]
pub(crate) struct Summary {
    patterns: BTreeMap<Pattern, Usage>,
    /// The positions that have become wildcards in each shape, as bits.
    wildcards: BTreeMap<Shape, u16>,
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
        words.chunks(WORDS).any(|pattern| {
            let mut pairs = pattern.iter().zip(self.0).take_while(|(word, _)| **word != REST);
            pairs.all(|(word, name)| *word == name || (*word == ANY && name != END))
        })
    }

    fn shape(&self) -> Shape {
        let length = self.0.iter().take_while(|word| **word >= ANY).count();
        (length, self.0[length])
    }
}

impl Summary {
    pub(crate) fn insert(&mut self, filter: Pattern) {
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
        let pattern = self.widened(filter);
        let Some(usage) = self.patterns.get_mut(&pattern) else { unreachable!("the filter was counted") };
        (usage.filters, usage.is_recent) = (usage.filters - 1, lingers);
        if usage.filters == 0 && !lingers {
            self.prune();
        }
    }

    /// Removes the patterns that have had no filter since the previous call.
    pub(crate) fn prune(&mut self) {
        self.patterns.retain(|_, usage| std::mem::take(&mut usage.is_recent) || usage.filters > 0);
        self.wildcards.retain(|shape, _| self.patterns.keys().any(|pattern| pattern.shape() == *shape));
    }

    /// Returns the stored form. Concatenating two of them gives their union.
    pub(crate) fn words(&self) -> impl Iterator<Item = u32> {
        self.patterns.keys().flat_map(|pattern| pattern.0)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn covers(summary: &Summary, vhost: &str, topic: &str) -> bool {
        Pattern::new(vhost, topic).is_covered_by(&summary.words().collect::<Vec<_>>())
    }

    #[test]
    fn patterns_are_stable_across_versions() {
        assert_eq!(Pattern::new("/", "a/+/#").0, [0x8c81_f862, 0xb89b_1813, 2, 1, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn fleet_becomes_one_pattern_until_it_leaves() {
        let mut summary = Summary::default();
        let fleet = || (0..1_000).map(|device| Pattern::new("/", &format!("devices/{device}/commands")));
        fleet().chain([Pattern::new("/", "alerts/#")]).for_each(|filter| summary.insert(filter));
        assert_eq!(summary.patterns.len(), 2);
        assert!(!covers(&summary, "/", "devices/7/state") && !covers(&summary, "other", "alerts"));
        fleet().for_each(|filter| summary.remove(filter, true));
        summary.prune();
        assert!(covers(&summary, "/", "devices/7/commands"));
        summary.prune();
        summary.insert(Pattern::new("/", "devices/8/commands"));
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
            summary.insert(filter);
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
