//! The retained messages in memory, sorted by virtual host and topic.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use broker_ledger::{Budget, Ledger, Tally};
use reactor::resource::{ClientKey, Share};
use rkyv::{Archive, Deserialize, Serialize};
use wire_mqtt::topic::matches;

use super::Page;
use super::limits::{MESSAGES_PER_STEP, PAGE_BYTES};
use crate::Publication;

/// The memory of an entry in [`Table::bytes_by_client`]. Every message is charged for one.
const CLIENT_ENTRY_BYTES: usize = 32;
/// The number of topics that a scan steps over before it searches the map, which costs about as much.
const STEPS_BEFORE_SEEK: usize = 4;

/// The last retained message of every topic.
#[derive(Default)]
pub(super) struct Table {
    vhosts: BTreeMap<String, Topics>,
    pub(super) messages: usize,
    /// The number of messages that have an expiry time.
    pub(super) expiring_messages: usize,
    pub(super) bytes: usize,
    /// The part of `bytes` that each [client](Message::client) holds. A ledger account for each device would be larger
    /// than most messages.
    bytes_by_client: BTreeMap<u64, usize>,
}

type Topics = BTreeMap<String, (Message, Tally)>;

/// A retained message, or the deletion of one if its payload is empty. The rkyv layout is a disk format.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(super) struct Message {
    pub(super) publication: Arc<Publication>,
    /// The publisher, against whose share the message counts.
    pub(super) user: String,
}

impl Message {
    pub(super) fn deletion(&self) -> Self {
        Self { publication: deletion_of(&self.publication), user: String::new() }
    }

    /// Returns a hash of the publisher's virtual host, user and client ID.
    fn client(&self) -> u64 {
        let origin = &self.publication.origin;
        BuildHasherDefault::<DefaultHasher>::default().hash_one((
            &origin.vhost,
            &self.user,
            &origin.client_id,
        ))
    }

    /// Returns the memory that the topic occupies after this change, including the copy of its name in the key.
    fn bytes(&self) -> usize {
        let Self { publication, user } = self;
        if publication.payload.is_empty() {
            return 0;
        }
        size_of::<(Self, Tally)>()
            + CLIENT_ENTRY_BYTES
            + publication.bytes()
            + publication.topic.len()
            + user.len()
    }
}

impl Table {
    /// Stores a message, or deletes its topic if the payload is empty. Returns the previous message of the topic.
    pub(super) fn apply(&mut self, message: &Message, ledger: &Ledger) -> Option<Message> {
        let publication = &message.publication;
        let (vhost, topic) = (&publication.origin.vhost, &publication.topic);
        let topics = self.vhosts.entry(vhost.clone()).or_default();
        let previous = topics.remove(topic).map(|(previous, _)| previous);
        if let Some(previous) = &previous {
            self.bytes -= previous.bytes();
            let client = previous.client();
            let remaining = self.bytes_by_client.remove(&client).unwrap_or(0) - previous.bytes();
            if remaining > 0 {
                self.bytes_by_client.insert(client, remaining);
            }
            self.messages -= 1;
            self.expiring_messages -= usize::from(previous.publication.expires_at_ms.is_some());
        }
        if !publication.payload.is_empty() {
            let owner = ledger.owner(vhost, &message.user, ClientKey::UNKNOWN);
            topics
                .insert(topic.clone(), (message.clone(), owner.tally(Budget::MqttRetained, message.bytes())));
            self.bytes += message.bytes();
            *self.bytes_by_client.entry(message.client()).or_default() += message.bytes();
            self.messages += 1;
            self.expiring_messages += usize::from(publication.expires_at_ms.is_some());
        } else if topics.is_empty() {
            self.vhosts.remove(vhost);
        }
        assert!(self.expiring_messages <= self.messages, "only stored messages expire");
        assert_eq!(
            self.messages == 0,
            self.vhosts.is_empty(),
            "a virtual host is listed while it has messages"
        );
        previous
    }

    /// Returns for each message whether it fits if the accepted ones are applied in order. It tries them, and then
    /// restores the table, which must not change before they are staged.
    ///
    /// A user may fill its [share](broker_ledger::Owner::room) of `bytes_max`, and each of its client IDs as much of that
    /// as it leaves free. A virtual host may hold at most `quota_bytes(vhost)`. A publication that is no larger than the
    /// one that it replaces always fits.
    pub(super) fn admit(
        &mut self,
        messages: &[Message],
        ledger: &Ledger,
        bytes_max: usize,
        quota_bytes: impl Fn(&str) -> usize,
    ) -> Vec<bool> {
        let (mut results, mut undo) = (Vec::with_capacity(messages.len()), Vec::new());
        for message in messages {
            let vhost = &message.publication.origin.vhost;
            let owner = ledger.owner(vhost, &message.user, ClientKey::UNKNOWN);
            let quota_room = quota_bytes(vhost).saturating_sub(owner.held_by_namespace(Budget::MqttRetained));
            let user_room = owner.room(Budget::MqttRetained, self.bytes, bytes_max);
            let client_bytes = self.bytes_by_client.get(&message.client()).copied().unwrap_or(0);
            let room = Share::HALF.room(client_bytes, user_room).min(quota_room);
            let fits = match self.vhosts.get(vhost).and_then(|topics| topics.get(&message.publication.topic))
            {
                Some((old, _)) => {
                    message.bytes() == 0 || message.publication.bytes() <= old.publication.bytes() + room
                }
                None => message.bytes() <= room,
            };
            if fits {
                undo.push(self.apply(message, ledger).unwrap_or_else(|| message.deletion()));
            }
            results.push(fits);
        }
        for message in undo.iter().rev() {
            self.apply(message, ledger);
        }
        results
    }

    /// Examines the next topics after `after`, and returns the unexpired matches, of which there may be none.
    ///
    /// It skips the subtrees that cannot match, so the work follows the matches and the distinct names at `+` levels.
    pub(super) fn scan(&self, vhost: &str, filter: &str, after: Option<&str>, now_ms: i64) -> Page {
        let (mut page, mut page_bytes) = (Page::default(), 0);
        let Some(messages) = self.vhosts.get(vhost) else { return page };
        let mut rest = messages.range::<str, _>((after.map_or(Unbounded, Excluded), Unbounded));
        let mut next = rest.next();
        for examined in 1.. {
            let Some((topic, (Message { publication, .. }, _))) = next else { break };
            let is_match = matches(filter, topic);
            if is_match && !publication.is_expired(now_ms) {
                page.publications.push(Arc::clone(publication));
                page_bytes += publication.bytes();
            }
            if examined == MESSAGES_PER_STEP || page_bytes >= PAGE_BYTES {
                page.next = Some(topic.clone());
                break;
            }
            next = match if is_match { Skip::Nothing } else { Skip::after(topic, filter) } {
                Skip::Nothing => rest.next(),
                Skip::To(start) => {
                    let near = rest.by_ref().take(STEPS_BEFORE_SEEK).find(|(topic, _)| **topic >= start);
                    near.or_else(|| {
                        rest = messages.range::<str, _>((Included(start.as_str()), Unbounded));
                        rest.next()
                    })
                }
                Skip::Rest => None,
            };
        }
        page
    }

    /// Returns about a page of the messages that follow `cursor` in all virtual hosts, and advances the cursor.
    pub(super) fn next_chunk(&self, cursor: &mut Option<Arc<Publication>>) -> Vec<Message> {
        let (vhost, topic) = cursor.as_ref().map_or(("", ""), |last| (&*last.origin.vhost, &*last.topic));
        let following =
            self.vhosts.range::<str, _>((Included(vhost), Unbounded)).flat_map(|(name, topics)| {
                let start = if name == vhost { Excluded(topic) } else { Unbounded };
                topics.range::<str, _>((start, Unbounded))
            });
        let (mut chunk, mut chunk_bytes) = (Vec::new(), 0);
        for (_, (message, _)) in following {
            chunk_bytes += message.bytes();
            if chunk_bytes > PAGE_BYTES && !chunk.is_empty() {
                break;
            }
            chunk.push(message.clone());
        }
        *cursor = chunk.last().map(|last| Arc::clone(&last.publication));
        chunk
    }

    /// Returns the names of the virtual hosts that have messages.
    pub(super) fn vhosts(&self) -> impl Iterator<Item = &str> {
        self.vhosts.keys().map(String::as_str)
    }
}

/// Which of the topics that follow a mismatch cannot match either.
enum Skip {
    Nothing,
    /// Those that sort before this text.
    To(String),
    Rest,
}

impl Skip {
    /// Decides by the first level at which `topic` differs from `filter`.
    fn after(topic: &str, filter: &str) -> Self {
        if topic.starts_with('$') && filter.starts_with(['+', '#']) {
            return Self::To("%".to_owned());
        }
        let mut start = 0;
        for expected in filter.split('/') {
            let Some((parent, rest)) = topic.split_at_checked(start) else { return Self::Nothing };
            let level = rest.split_once('/').map_or(rest, |(level, _)| level);
            if expected != "+" && expected != level {
                if rest < expected {
                    return Self::To([parent, expected].concat());
                }
                // Siblings such as `a.b` sort between `a` and its children.
                if rest.strip_prefix(expected).is_some_and(|suffix| suffix < "/") {
                    return Self::To([parent, expected, "/"].concat());
                }
                break;
            }
            start += level.len() + 1;
        }
        // No later topic below this parent matches, and `0` is the character after `/`.
        start.checked_sub(1).map_or(Self::Rest, |end| Self::To([&topic[..end], "0"].concat()))
    }
}

/// Returns the change that deletes a retained message.
pub(crate) fn deletion_of(publication: &Publication) -> Arc<Publication> {
    let (origin, topic) = (Arc::clone(&publication.origin), publication.topic.clone());
    Arc::new(Publication { origin, topic, ..Publication::default() })
}

#[cfg(test)]
mod tests {
    use broker_config::memory::MemoryScale;

    use super::*;
    use crate::SessionKey;

    fn message(vhost: &str, topic: &str, payload_bytes: usize) -> Message {
        let publication = Arc::new(Publication {
            origin: Arc::new(SessionKey { vhost: vhost.to_owned(), client_id: String::new() }),
            topic: topic.to_owned(),
            payload: vec![0; payload_bytes].into(),
            ..Publication::default()
        });
        Message { publication, user: String::new() }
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
                for stored in chunk {
                    table.apply(&stored.deletion(), &ledger);
                }
            }
            assert_eq!((table.messages, table.bytes, table.vhosts().count()), (0, 0, 0));
            assert!(table.bytes_by_client.is_empty());
        }
    }

    #[test]
    fn skipping_misses_no_match() {
        let paths = |levels: &[&str]| {
            let mut paths: Vec<String> = levels.iter().map(|level| (*level).to_owned()).collect();
            for parent in 0..levels.len() * (1 + levels.len()) {
                for level in levels {
                    paths.push(format!("{}/{level}", paths[parent]));
                }
            }
            paths.retain(|path| !path.is_empty());
            paths.sort();
            paths
        };
        let filters = paths(&["", "#", "$", "+", "a", "a."]);
        for stride in [1, 2, 5] {
            let (mut table, ledger) = (Table::default(), Ledger::new(MemoryScale::STANDARD));
            let topics: Vec<_> =
                paths(&["", "$", "%", "a", "a.", "a0", "é"]).into_iter().step_by(stride).collect();
            for topic in &topics {
                table.apply(&message("/", topic, 1), &ledger);
            }
            for filter in filters.iter().filter(|filter| wire_mqtt::topic::is_valid_filter(filter)) {
                let page = table.scan("/", filter, None, 0);
                let expected: Vec<_> = topics.iter().filter(|topic| matches(filter, topic)).collect();
                assert_eq!(
                    page.publications.iter().map(|it| &it.topic).collect::<Vec<_>>(),
                    expected,
                    "{filter}"
                );
            }
        }
    }

    #[test]
    fn few_matches_in_a_large_table_take_one_step() {
        let (mut table, ledger) = (Table::default(), Ledger::new(MemoryScale::STANDARD));
        for device in 0..10 * MESSAGES_PER_STEP {
            table.apply(&message("/", &format!("site/{}/device/{device}/state", device % 100), 1), &ledger);
        }
        for (filter, count) in
            [("site/+/device/7/state", 1), ("+/+/+/7/#", 1), ("site/+", 0), ("+/7/+/107/+", 1)]
        {
            let page = table.scan("/", filter, None, 0);
            assert_eq!((page.publications.len(), page.next), (count, None), "{filter}");
        }
    }

    #[test]
    fn full_client_can_replace_and_delete_and_leaves_room_for_others() {
        let (mut table, ledger) = (Table::default(), Ledger::new(MemoryScale::STANDARD));
        table.apply(&message("a", "1", 40_000), &ledger);
        assert_eq!(ledger.namespace_owner("a").held(Budget::MqttRetained), table.bytes);
        let changes = [
            message("a", "2", 20_000),
            message("b", "1", 5_000),
            Message { user: "other".to_owned(), ..message("a", "4", 5_000) },
            message("a", "1", 40_000),
            message("a", "1", 0),
            message("a", "2", 20_000),
            message("a", "3", 20_000),
        ];
        let bytes_before = table.bytes;
        assert_eq!(
            table.admit(&changes, &ledger, 110_000, |_| usize::MAX),
            [false, true, true, true, true, true, false]
        );
        assert_eq!(
            table.admit(&changes, &ledger, 110_000, |_| 1_000),
            [false, false, false, true, true, false, false]
        );
        assert_eq!((table.messages, table.bytes), (1, bytes_before));
    }
}
