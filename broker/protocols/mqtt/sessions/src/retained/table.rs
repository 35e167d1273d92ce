//! The retained messages in memory, sorted by virtual host and topic.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use broker_ledger::{Budget, Ledger, Tally};
use wire_mqtt::topic::matches;

use super::Page;
use super::limits::{MESSAGES_PER_STEP, PAGE_BYTES};
use crate::Publication;

/// The last retained message of every topic.
#[derive(Default)]
pub(super) struct Table {
    vhosts: BTreeMap<String, Topics>,
    pub(super) messages: usize,
    /// The number of messages that have an expiry time.
    pub(super) expiring_messages: usize,
    pub(super) bytes: usize,
}

struct Topics {
    messages: BTreeMap<String, Arc<Publication>>,
    /// The namespace is the owner, because a stored message does not name its user.
    memory: Tally,
}

impl Table {
    /// Stores a message, or deletes its topic if the payload is empty.
    pub(super) fn apply(&mut self, publication: &Arc<Publication>, ledger: &Ledger) {
        let (vhost, topic) = (&publication.origin.vhost, &publication.topic);
        let topics = self.vhosts.entry(vhost.clone()).or_insert_with(|| Topics {
            messages: BTreeMap::new(),
            memory: ledger.namespace_owner(vhost).tally(Budget::MqttRetained, 0),
        });
        if let Some(previous) = topics.messages.remove(topic) {
            topics.memory.resize(topics.memory.bytes() - entry_bytes(&previous));
            self.bytes -= entry_bytes(&previous);
            self.messages -= 1;
            self.expiring_messages -= usize::from(previous.expires_at_ms.is_some());
        }
        if !publication.payload.is_empty() {
            topics.messages.insert(topic.clone(), Arc::clone(publication));
            topics.memory.resize(topics.memory.bytes() + entry_bytes(publication));
            self.bytes += entry_bytes(publication);
            self.messages += 1;
            self.expiring_messages += usize::from(publication.expires_at_ms.is_some());
        } else if topics.messages.is_empty() {
            self.vhosts.remove(vhost);
        }
        assert!(self.expiring_messages <= self.messages, "only stored messages expire");
        assert_eq!(
            self.messages == 0,
            self.vhosts.is_empty(),
            "a virtual host is listed while it has messages"
        );
    }

    /// Returns for each publication whether it fits if the accepted ones are applied in order.
    ///
    /// A virtual host may use half of the part of `bytes_max` that other virtual hosts do not use, so that no tenant
    /// starves another, and at most `quota_bytes(vhost)`. A change that needs no additional memory always fits.
    pub(super) fn admit(
        &self,
        publications: &[Arc<Publication>],
        bytes_max: usize,
        quota_bytes: impl Fn(&str) -> usize,
    ) -> Vec<bool> {
        let (mut total_bytes, mut vhost_sizes, mut entry_sizes) =
            (self.bytes, BTreeMap::new(), BTreeMap::new());
        let mut results = Vec::with_capacity(publications.len());
        for publication in publications {
            let (vhost, topic) = (&publication.origin.vhost, &publication.topic);
            let topics = self.vhosts.get(vhost);
            let stored = topics.and_then(|topics| topics.messages.get(topic));
            let vhost_bytes =
                vhost_sizes.entry(vhost).or_insert(topics.map_or(0, |topics| topics.memory.bytes()));
            let old_bytes =
                entry_sizes.entry((vhost, topic)).or_insert(stored.map_or(0, |it| entry_bytes(it)));
            let (new_bytes, other_bytes) = (entry_bytes(publication), total_bytes - *vhost_bytes);
            let needed_bytes = *vhost_bytes - *old_bytes + new_bytes;
            let fits = new_bytes <= *old_bytes
                || needed_bytes <= quota_bytes(vhost).min(bytes_max.saturating_sub(other_bytes) / 2);
            if fits {
                (total_bytes, *vhost_bytes, *old_bytes) =
                    (other_bytes + needed_bytes, needed_bytes, new_bytes);
            }
            results.push(fits);
        }
        results
    }

    /// Examines the next topics after `after`, and returns the unexpired matches, of which there may be none.
    ///
    /// Only topics that start with the levels before the filter's first wildcard are examined.
    pub(super) fn scan(&self, vhost: &str, filter: &str, after: Option<&str>, now_ms: i64) -> Page {
        let (mut page, mut page_bytes) = (Page::default(), 0);
        let Some(Topics { messages, .. }) = self.vhosts.get(vhost) else { return page };
        // The filter `a/#` also matches `a`, which sorts before all topics with the prefix `a/`.
        let exact =
            messages.get_key_value(filter.strip_suffix("/#").unwrap_or(filter)).filter(|_| after.is_none());
        let prefixed = filter.split_once(['+', '#']).into_iter().flat_map(|(prefix, _)| {
            let start = after.filter(|after| *after >= prefix).map_or(Included(prefix), Excluded);
            messages
                .range::<str, _>((start, Unbounded))
                .take_while(move |(topic, _)| topic.starts_with(prefix))
        });
        for (examined, (topic, publication)) in (1..).zip(exact.into_iter().chain(prefixed)) {
            if matches(filter, topic) && !publication.is_expired(now_ms) {
                page.publications.push(Arc::clone(publication));
                page_bytes += publication.bytes();
            }
            if examined == MESSAGES_PER_STEP || page_bytes >= PAGE_BYTES {
                page.next = Some(topic.clone());
                break;
            }
        }
        page
    }

    /// Returns about a page of the messages that follow `cursor` in all virtual hosts, and advances the cursor.
    pub(super) fn next_chunk(&self, cursor: &mut Option<Arc<Publication>>) -> Vec<Arc<Publication>> {
        let (vhost, topic) = cursor.as_ref().map_or(("", ""), |last| (&*last.origin.vhost, &*last.topic));
        let following =
            self.vhosts.range::<str, _>((Included(vhost), Unbounded)).flat_map(|(name, topics)| {
                let start = if name == vhost { Excluded(topic) } else { Unbounded };
                topics.messages.range::<str, _>((start, Unbounded))
            });
        let (mut chunk, mut chunk_bytes) = (Vec::new(), 0);
        for (_, publication) in following {
            chunk_bytes += publication.bytes();
            if chunk_bytes > PAGE_BYTES && !chunk.is_empty() {
                break;
            }
            chunk.push(Arc::clone(publication));
        }
        *cursor = chunk.last().cloned();
        chunk
    }

    /// Returns the names of the virtual hosts that have messages.
    pub(super) fn vhosts(&self) -> impl Iterator<Item = &str> {
        self.vhosts.keys().map(String::as_str)
    }
}

/// Returns the change that deletes a retained message.
pub(crate) fn deletion_of(publication: &Publication) -> Arc<Publication> {
    let (origin, topic) = (Arc::clone(&publication.origin), publication.topic.clone());
    Arc::new(Publication { origin, topic, ..Publication::default() })
}

/// Returns the memory that a topic occupies after a change, including the copy of its name in the key.
fn entry_bytes(publication: &Publication) -> usize {
    if publication.payload.is_empty() { 0 } else { publication.bytes() + publication.topic.len() }
}

#[cfg(test)]
mod tests {
    use broker_config::memory::MemoryScale;

    use super::*;
    use crate::SessionKey;

    fn message(vhost: &str, topic: &str, payload_bytes: usize) -> Arc<Publication> {
        Arc::new(Publication {
            origin: Arc::new(SessionKey { vhost: vhost.to_owned(), client_id: String::new() }),
            topic: topic.to_owned(),
            payload: vec![0; payload_bytes].into(),
            ..Publication::default()
        })
    }

    #[test]
    fn pages_contain_each_match_once_wherever_they_end() {
        let topics = ["$a/b", "/", "/a", "a", "a.b", "a/", "a/b", "a/b/c", "ab", "b/b"];
        for payload_bytes in [1, PAGE_BYTES] {
            let (mut table, ledger) = (Table::default(), Ledger::new(MemoryScale::STANDARD));
            for topic in topics {
                table.apply(&message("/", topic, payload_bytes), &ledger);
                table.apply(&message("other", topic, 1), &ledger);
            }
            for filter in ["#", "+", "/#", "a", "a/#", "a/+", "+/b", "+/b/#", "$a/#", "a//#", "c/#"] {
                let first = table.scan("/", filter, None, 0);
                let next = |page: &Page| Some(table.scan("/", filter, Some(page.next.as_ref()?), 0));
                let found = std::iter::successors(Some(first), next).flat_map(|page| page.publications);
                let expected: Vec<_> = topics.into_iter().filter(|topic| matches(filter, topic)).collect();
                assert_eq!(found.map(|it| it.topic.clone()).collect::<Vec<_>>(), expected, "{filter}");
            }
            let mut cursor = None;
            while let chunk @ [_, ..] = &table.next_chunk(&mut cursor)[..] {
                for publication in chunk {
                    table.apply(&deletion_of(publication), &ledger);
                }
            }
            assert_eq!((table.messages, table.bytes, table.vhosts().count()), (0, 0, 0));
        }
    }

    #[test]
    fn full_virtual_host_can_replace_and_delete_and_leaves_room_for_others() {
        let (mut table, ledger) = (Table::default(), Ledger::new(MemoryScale::STANDARD));
        table.apply(&message("a", "1", 40_000), &ledger);
        assert_eq!(ledger.namespace_owner("a").held(Budget::MqttRetained), table.bytes);
        let changes = [
            message("a", "2", 20_000),
            message("b", "1", 25_000),
            message("a", "1", 40_000),
            message("a", "1", 0),
            message("a", "2", 20_000),
            message("a", "3", 20_000),
        ];
        assert_eq!(table.admit(&changes, 100_000, |_| usize::MAX), [false, true, true, true, true, false]);
        assert_eq!(table.admit(&changes, 100_000, |_| 1_000), [false, false, true, true, false, false]);
    }
}
