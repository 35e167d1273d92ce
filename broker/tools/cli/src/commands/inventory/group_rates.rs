//! Derives the rates of groups from two samples of their offsets, because a fetch does not name its group.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::json;

/// The offsets that belong to some nodes of a flow, at one time.
#[derive(Default)]
pub(super) struct Sample {
    at_ms: u64,
    /// The number and the sum of each node's offsets, by the hash of its ID, which can be long.
    totals: BTreeMap<u64, (u64, i64)>,
}

impl Sample {
    /// Adds up pairs of a node's ID and an offset.
    pub(super) fn new(at: SystemTime, offsets: impl Iterator<Item = (String, i64)>) -> Self {
        let mut totals = BTreeMap::<_, (u64, i64)>::new();
        for (id, offset) in offsets {
            let total = totals.entry(hash(&id)).or_default();
            *total = (total.0 + 1, total.1.wrapping_add(offset));
        }
        Self { at_ms: at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64, totals }
    }

    /// Parses the result of [`Self::encode`]. Any other text gives an empty sample.
    pub(super) fn decode(text: &str) -> Self {
        let (at_ms, totals) = serde_json::from_str(text).unwrap_or_default();
        Self { at_ms, totals }
    }

    pub(super) fn encode(&self) -> String {
        json!([self.at_ms, self.totals]).to_string()
    }

    /// Returns by how much a node's offsets have advanced per second. Returns `None` if offsets were added, removed or
    /// reset meanwhile.
    pub(super) fn rate_since(&self, earlier: &Self, id: &str) -> Option<f64> {
        let [before, after] = [earlier, self].map(|it| it.totals.get(&hash(id)).copied().unwrap_or_default());
        let (advance, elapsed_ms) = (after.1.wrapping_sub(before.1), self.at_ms.checked_sub(earlier.at_ms)?);
        (before.0 == after.0 && advance >= 0).then(|| advance as f64 * 1000.0 / elapsed_ms.max(1) as f64)
    }
}

fn hash(id: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_commit_and_reset_are_not_traffic() {
        let sample = |at_ms, offsets: &[i64]| Sample {
            at_ms,
            ..Sample::new(UNIX_EPOCH, offsets.iter().map(|offset| ("g".to_owned(), *offset)))
        };
        let earlier = Sample::decode(&sample(1_000, &[10, 20]).encode());
        assert_eq!(sample(3_000, &[20, 30]).rate_since(&earlier, "g"), Some(10.0));
        assert_eq!(sample(3_000, &[20, 30, 900]).rate_since(&earlier, "g"), None);
        assert_eq!(sample(3_000, &[0, 0]).rate_since(&earlier, "g"), None);
    }
}
