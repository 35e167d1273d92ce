//! Keeps one copy of a large message on a shard, however many of its clients receive it.
//!
//! A fleet that downloads a firmware image subscribes or resumes at different times, so each client's copy arrives
//! separately, from the retained store or from its coordinator.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{self, Rc};
use std::sync::{self, Arc};

use broker_ledger::Ledger;

use super::inbox::SharedPublication;
use crate::limits::SMALL_MESSAGE_BYTES_MAX;
use crate::{Publication, Qos};

/// The latest large message of each topic that a shard has in memory, by [`Publication::topic_hash`].
#[derive(Default)]
pub(crate) struct LargeMessages {
    by_topic: RefCell<BTreeMap<u64, Known>>,
    /// The size of `by_topic` after the freed messages were last removed from it.
    live: Cell<usize>,
}

#[derive(Default)]
struct Known {
    publication: sync::Weak<Publication>,
    in_inboxes: rc::Weak<SharedPublication>,
}

impl LargeMessages {
    /// Replaces a publication by an equal one that is already in memory, if there is one.
    pub(crate) fn deduplicate(&self, publication: &mut Arc<Publication>) {
        if !is_worth_sharing(publication) {
            return;
        }
        let mut by_topic = self.by_topic.borrow_mut();
        if by_topic.len() > 2 * self.live.get() {
            by_topic.retain(|_, known| known.publication.strong_count() > 0);
            self.live.set(by_topic.len());
        }
        let known = by_topic.entry(publication.topic_hash()).or_default();
        match known.publication.upgrade() {
            Some(equal) if equal == *publication => *publication = equal,
            _ => *known = Known { publication: Arc::downgrade(publication), ..Known::default() },
        }
    }

    /// Charges the inboxes for a publication, unless they already have it.
    pub(super) fn share(&self, mut publication: Arc<Publication>, ledger: &Ledger) -> Rc<SharedPublication> {
        if !is_worth_sharing(&publication) {
            return SharedPublication::new(publication, ledger);
        }
        self.deduplicate(&mut publication);
        let mut by_topic = self.by_topic.borrow_mut();
        let known = by_topic.entry(publication.topic_hash()).or_default();
        let shared =
            known.in_inboxes.upgrade().unwrap_or_else(|| SharedPublication::new(publication, ledger));
        known.in_inboxes = Rc::downgrade(&shared);
        shared
    }
}

fn is_worth_sharing(publication: &Publication) -> bool {
    (publication.retain || publication.qos > Qos::AtMostOnce) && publication.bytes() > SMALL_MESSAGE_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use broker_config::memory::MemoryScale;
    use broker_ledger::Budget;

    use super::*;

    #[test]
    fn only_equal_retained_messages_share_their_memory() {
        let (copies, ledger) = (LargeMessages::default(), Ledger::new(MemoryScale::STANDARD));
        let image = |byte| {
            Arc::new(Publication {
                retain: true,
                payload: vec![byte; 10_000].into(),
                ..Publication::default()
            })
        };
        let held = [1, 1, 1, 2, 2].map(|byte| copies.share(image(byte), &ledger));
        assert_eq!(ledger.pool(Budget::MqttInboxes).used(), 2 * image(1).bytes());
        drop(held);
        assert_eq!(ledger.pool(Budget::MqttInboxes).used(), 0);
    }
}
