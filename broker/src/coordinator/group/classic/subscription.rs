//! The topics a consumer subscribes to, read from the metadata it joins with.
//!
//! Only the part that every version of the consumer protocol begins with: an int16 version, then the topics' names.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use wire::kafka::Str;

use crate::coordinator::limits;

/// The protocol type of consumers; the metadata of other types is not looked at.
pub(crate) const CONSUMER: &str = "consumer";

/// Names of topics, in hardly more memory than members named them in: a set of short ones would take twenty times that.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Topics {
    /// One behind the other, in order.
    names: Box<str>,
    /// Where each begins.
    starts: Box<[u32]>,
}

impl Topics {
    pub(crate) fn named(names: &[Str]) -> Topics {
        Topics::of(&names.iter().map(Str::as_str).collect())
    }

    pub(crate) fn of(all: &BTreeSet<&str>) -> Topics {
        let starts = all.iter().scan(0, |at, name| Some(std::mem::replace(at, *at + name.len() as u32)));
        Topics { starts: starts.collect(), names: all.iter().copied().collect() }
    }

    pub(crate) fn contains(&self, topic: &str) -> bool {
        let mut among = 0..self.starts.len();
        while !among.is_empty() {
            let middle = usize::midpoint(among.start, among.end);
            let end = self.starts.get(middle + 1).map_or(self.names.len(), |end| *end as usize);
            match self.names[self.starts[middle] as usize..end].cmp(topic) {
                Ordering::Less => among.start = middle + 1,
                Ordering::Equal => return true,
                Ordering::Greater => among.end = middle,
            }
        }
        false
    }

    pub(crate) fn count(&self) -> usize {
        self.starts.len()
    }

    /// In order.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let ends = self.starts.iter().skip(1).map(|end| *end as usize).chain([self.names.len()]);
        self.starts.iter().zip(ends).map(|(start, end)| &self.names[*start as usize..end])
    }

    pub(crate) fn to_list(&self) -> Vec<Str> {
        self.names().map(Str::from).collect()
    }

    /// Of memory.
    pub(crate) fn bytes(&self) -> usize {
        self.names.len() + size_of_val(&*self.starts)
    }
}

/// The topics in the metadata of all members; `None` when any is of another kind, or they are too many to be read in one go.
pub(crate) fn read<'a>(members: impl Iterator<Item = &'a [u8]>) -> Option<Topics> {
    let (mut all, mut left) = (BTreeSet::new(), limits::SUBSCRIBED_TOPICS_MAX);
    let mut before: Option<&[u8]> = None;
    for metadata in members {
        let mut rest = metadata.get(2..)?;
        let topics = rest;
        if before.is_some_and(|before| topics.starts_with(before)) {
            continue;
        }
        let count = usize::try_from(i32::from_be_bytes(*take(&mut rest)?)).unwrap_or(0);
        left = left.checked_sub(count)?;
        for _ in 0..count {
            let len = usize::try_from(i16::from_be_bytes(*take(&mut rest)?)).ok()?;
            let (topic, behind) = rest.split_at_checked(len)?;
            all.insert(std::str::from_utf8(topic).ok()?);
            rest = behind;
        }
        before = Some(&topics[..topics.len() - rest.len()]);
    }
    Some(Topics::of(&all))
}

fn take<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    let (taken, behind) = rest.split_first_chunk()?;
    *rest = behind;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(members: &[&[u8]]) -> Option<Box<str>> {
        read(members.iter().copied()).map(|topics| topics.names)
    }

    #[test]
    fn topics_are_read_whatever_follows_them() {
        let one = b"\0\x03\0\0\0\x02\0\x01a\0\x02bc\0\0\0\x00trailing";
        assert_eq!(topics(&[one]).as_deref(), Some("abc"));
        assert_eq!(topics(&[one, b"\0\0\0\0\0\x01\0\x01d", one]).as_deref(), Some("abcd"));
    }

    #[test]
    fn of_too_many_names_nothing_is_known_unless_members_say_the_same() {
        let naming = |name: u8| {
            let count = limits::SUBSCRIBED_TOPICS_MAX;
            [&[0, 0][..], &(count as i32).to_be_bytes(), &[0, 1, name].repeat(count)].concat()
        };
        assert_eq!(topics(&[&naming(b'a'), &naming(b'a')]).as_deref(), Some("a"));
        assert_eq!(topics(&[&naming(b'a'), &naming(b'b')]), None);
    }

    #[test]
    fn topics_are_found_among_others_and_take_little_more_than_their_names() {
        let all = ["", "a", "ab", "b", "orders", "ü"];
        for count in 0..=all.len() {
            let topics = Topics::of(&all[..count].iter().copied().collect());
            for (index, name) in all.into_iter().enumerate() {
                assert_eq!(topics.contains(name), index < count, "{name:?} among {count}");
            }
            assert!(!topics.contains("aab") && !topics.contains("order"));
            assert_eq!(topics.bytes(), all[..count].concat().len() + 4 * count);
        }
    }

    #[test]
    fn of_metadata_of_another_kind_nothing_is_known() {
        assert_eq!(topics(&[b""]), None);
        assert_eq!(topics(&[b"\0\0\0\0\0\x09\0\x01a"]), None);
    }
}
