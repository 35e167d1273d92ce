//! The messages that the queues of a partition share, and the totals of those queues.

use std::cell::Cell;
use std::collections::{BTreeMap, btree_map};
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::host::backlog::Bounds;

use super::records::{MessageId, StoredBody};
use crate::Publication;
use crate::limits::{ITEM_BYTES, PAGE_REF_BYTES};

/// The messages to which at least one resident entry refers.
#[derive(Default)]
pub(super) struct Messages {
    pub(super) by_id: BTreeMap<MessageId, Message>,
    pub(super) next_id: MessageId,
    /// The number of resident entries in all queues.
    pub(super) entries: usize,
    pub(super) entries_in_flight: usize,
    pub(super) paged_entries: usize,
    pub(super) pages: usize,
    /// The number of messages in `by_id` whose body is [`Body::Stored`].
    pub(super) stored: usize,
    /// The total size of the items that queues have stopped referring to. A shared body counts for each queue.
    pub(super) released_bytes: u64,
    pub(super) by_vhost: BTreeMap<String, Rc<VhostBacklog>>,
    /// Whether `by_vhost` has gained an entry since the size rule was last applied.
    pub(super) has_new_vhosts: bool,
    content_bytes: usize,
}

#[derive(Default)]
pub(super) struct Message {
    pub(super) body: Body,
    references: usize,
}

/// The content of a message.
#[derive(Default)]
pub(super) enum Body {
    /// Its record has yet to be applied, or was in a corrupt part of the log.
    #[default]
    Missing,
    Resident(Arc<Publication>),
    Stored(StoredBody),
}

/// The totals of the queues of one virtual host.
#[derive(Default)]
pub(super) struct VhostBacklog {
    pub(super) entries: Cell<usize>,
    /// The size of the queued messages, most of which can be on disk.
    pub(super) live_bytes: Cell<usize>,
    pub(super) pages: Cell<usize>,
    /// The limits of each queue by the size rule, if that applies.
    pub(super) bounds: Cell<Option<Bounds>>,
}

impl Body {
    pub(super) fn is_expired(&self, now_ms: i64) -> bool {
        match self {
            Self::Missing => false,
            Self::Resident(publication) => publication.is_expired(now_ms),
            Self::Stored(stored) => stored.expires_at_ms <= now_ms,
        }
    }

    pub(super) fn stored(&self) -> Option<StoredBody> {
        if let Self::Stored(stored) = self { Some(*stored) } else { None }
    }
}

impl Messages {
    /// Returns the body of the message of a resident entry.
    pub(super) fn body(&self, id: MessageId) -> &Body {
        &self.by_id[&id].body
    }

    pub(super) fn vhost(&mut self, name: &str) -> Rc<VhostBacklog> {
        self.has_new_vhosts |= !self.by_vhost.contains_key(name);
        Rc::clone(self.by_vhost.entry(name.to_owned()).or_default())
    }

    /// Sets the content of a message, if a queue refers to it.
    pub(super) fn fill(&mut self, id: MessageId, publication: &Arc<Publication>) {
        // A replay ignores the entries of sessions that the snapshot has not reached, but their IDs stay in use.
        self.reserve_id(id);
        if let Some(Message { body: body @ Body::Missing, .. }) = self.by_id.get_mut(&id) {
            *body = Body::Resident(Arc::clone(publication));
            self.content_bytes += publication.bytes();
        }
    }

    /// Replaces the content of a message by its location, if a queue refers to it.
    pub(super) fn store(&mut self, id: MessageId, stored: StoredBody) {
        if let Some(message) = self.by_id.get_mut(&id) {
            let old = std::mem::replace(&mut message.body, Body::Stored(stored));
            self.stored += 1;
            self.forget(&old);
        }
    }

    /// Returns the estimated memory of the resident entries and their messages.
    pub(super) fn resident_bytes(&self) -> usize {
        self.content_bytes + (self.entries + self.stored) * ITEM_BYTES
    }

    /// Returns the estimated memory of the references to pages.
    pub(super) fn index_bytes(&self) -> usize {
        self.pages * PAGE_REF_BYTES
    }

    pub(super) fn bytes(&self) -> usize {
        self.resident_bytes() + self.index_bytes()
    }

    pub(super) fn add_reference(&mut self, id: MessageId) {
        self.by_id.entry(id).or_default().references += 1;
        self.reserve_id(id);
        self.entries += 1;
    }

    /// Returns whether the body of the message is stored.
    pub(super) fn remove_reference(&mut self, id: MessageId) -> bool {
        let btree_map::Entry::Occupied(mut message) = self.by_id.entry(id) else {
            unreachable!("a message exists while an entry refers to it")
        };
        let is_stored = message.get().body.stored().is_some();
        self.entries -= 1;
        message.get_mut().references -= 1;
        if message.get().references == 0 {
            let body = message.remove().body;
            self.forget(&body);
        }
        is_stored
    }

    /// Checks the reference counts against the messages of all resident entries, in linear time.
    pub(super) fn check_invariants(&self, entries: impl Iterator<Item = MessageId>) {
        let mut references = BTreeMap::<MessageId, usize>::new();
        for id in entries {
            *references.entry(id).or_default() += 1;
        }
        assert_eq!(self.entries, references.values().sum::<usize>(), "each entry is counted once");
        let kept = self.by_id.iter().map(|(id, message)| (*id, message.references));
        assert!(kept.eq(references), "a message is kept for exactly the entries that refer to it");
    }

    fn reserve_id(&mut self, id: MessageId) {
        self.next_id = self.next_id.max(MessageId(id.0 + 1));
    }

    fn forget(&mut self, body: &Body) {
        match body {
            Body::Missing => {}
            Body::Resident(publication) => self.content_bytes -= publication.bytes(),
            Body::Stored(_) => self.stored -= 1,
        }
    }
}

impl VhostBacklog {
    pub(super) fn add(&self, entries: usize, bytes: usize) {
        self.entries.update(|total| total + entries);
        self.live_bytes.update(|total| total + bytes);
    }

    pub(super) fn remove(&self, entries: usize, bytes: usize) {
        self.entries.update(|total| total - entries);
        self.live_bytes.update(|total| total - bytes);
    }
}
