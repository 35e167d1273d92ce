//! Parses the subscribed topics from the metadata that a consumer sends in `JoinGroup`.
//!
//! Only the prefix common to all versions of the consumer protocol is read: an `int16` version followed by
//! the topic names.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use wire::kafka::Str;

use crate::limits;

/// The protocol type of consumers. The metadata of other protocol types is opaque.
pub(crate) const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

/// A compact, sorted set of topic names.
///
/// It takes little more memory than the encoded names. A tree of short strings would take twenty times as
/// much.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TopicSet {
    /// The names, sorted and concatenated.
    names: Box<str>,
    /// The byte offset of each name in `names`.
    starts: Box<[u32]>,
}

impl TopicSet {
    pub(crate) fn from_names(names: &[Str]) -> TopicSet {
        TopicSet::from_set(&names.iter().map(Str::as_str).collect())
    }

    pub(crate) fn from_set(names: &BTreeSet<&str>) -> TopicSet {
        let starts = names.iter().scan(0, |at, name| Some(std::mem::replace(at, *at + name.len() as u32)));
        TopicSet { starts: starts.collect(), names: names.iter().copied().collect() }
    }

    pub(crate) fn contains(&self, topic: &str) -> bool {
        let mut range = 0..self.starts.len();
        while !range.is_empty() {
            let middle = usize::midpoint(range.start, range.end);
            let end = self.starts.get(middle + 1).map_or(self.names.len(), |end| *end as usize);
            match self.names[self.starts[middle] as usize..end].cmp(topic) {
                Ordering::Less => range.start = middle + 1,
                Ordering::Equal => return true,
                Ordering::Greater => range.end = middle,
            }
        }
        false
    }

    pub(crate) fn count(&self) -> usize {
        self.starts.len()
    }

    /// Returns the names in sorted order.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let ends = self.starts.iter().skip(1).map(|end| *end as usize).chain([self.names.len()]);
        self.starts.iter().zip(ends).map(|(start, end)| &self.names[*start as usize..end])
    }

    pub(crate) fn to_list(&self) -> Vec<Str> {
        self.names().map(Str::from).collect()
    }

    /// Returns the heap size of the set, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.names.len() + size_of_val(&*self.starts)
    }
}

/// Returns the union of the topics in the members' metadata.
///
/// Returns `None` if any metadata is not a consumer subscription, or if there are too many topics to parse in
/// one step.
pub(crate) fn parse_topics<'a>(members: impl Iterator<Item = &'a [u8]>) -> Option<TopicSet> {
    let (mut names, mut remaining) = (BTreeSet::new(), limits::SUBSCRIBED_TOPICS_MAX);
    let mut previous: Option<&[u8]> = None;
    for metadata in members {
        let mut rest = metadata.get(2..)?;
        let topics = rest;
        if previous.is_some_and(|previous| topics.starts_with(previous)) {
            continue;
        }
        let count = usize::try_from(i32::from_be_bytes(*take(&mut rest)?)).unwrap_or(0);
        remaining = remaining.checked_sub(count)?;
        for _ in 0..count {
            let len = usize::try_from(i16::from_be_bytes(*take(&mut rest)?)).ok()?;
            let (topic, tail) = rest.split_at_checked(len)?;
            names.insert(std::str::from_utf8(topic).ok()?);
            rest = tail;
        }
        previous = Some(&topics[..topics.len() - rest.len()]);
    }
    Some(TopicSet::from_set(&names))
}

fn take<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    let (taken, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(members: &[&[u8]]) -> Option<Box<str>> {
        parse_topics(members.iter().copied()).map(|topics| topics.names)
    }

    #[test]
    fn parse_ignores_trailing_fields() {
        let one = b"\0\x03\0\0\0\x02\0\x01a\0\x02bc\0\0\0\x00trailing";
        assert_eq!(topics(&[one]).as_deref(), Some("abc"));
        assert_eq!(topics(&[one, b"\0\0\0\0\0\x01\0\x01d", one]).as_deref(), Some("abcd"));
    }

    #[test]
    fn topic_limit_counts_identical_subscriptions_once() {
        let subscription = |name: u8| {
            let count = limits::SUBSCRIBED_TOPICS_MAX;
            [&[0, 0][..], &(count as i32).to_be_bytes(), &[0, 1, name].repeat(count)].concat()
        };
        assert_eq!(topics(&[&subscription(b'a'), &subscription(b'a')]).as_deref(), Some("a"));
        assert_eq!(topics(&[&subscription(b'a'), &subscription(b'b')]), None);
    }

    #[test]
    fn topic_set_finds_names_and_is_compact() {
        let all = ["", "a", "ab", "b", "orders", "ü"];
        for count in 0..=all.len() {
            let topics = TopicSet::from_set(&all[..count].iter().copied().collect());
            for (index, name) in all.into_iter().enumerate() {
                assert_eq!(topics.contains(name), index < count, "{name:?} among {count}");
            }
            assert!(!topics.contains("aab") && !topics.contains("order"));
            assert_eq!(topics.bytes(), all[..count].concat().len() + 4 * count);
        }
    }

    #[test]
    fn malformed_metadata_yields_unknown_subscription() {
        assert_eq!(topics(&[b""]), None);
        assert_eq!(topics(&[b"\0\0\0\0\0\x09\0\x01a"]), None);
    }
}
