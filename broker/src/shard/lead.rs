//! What a partition that has followers knows of them while it leads. `streams/` says it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use reactor::sync::Notify;
use storage::types::{LogId, Offset};

use crate::ids::NodeId;

/// Logs of a shard of which followers are to get something: a batch, or another start.
#[derive(Default)]
pub struct Grown {
    /// Since they were taken last.
    pub logs: RefCell<BTreeSet<LogId>>,
    /// There is one more.
    pub news: Notify,
}

/// Logs of a shard in which a read has found damage.
pub type Damaged = RefCell<BTreeSet<LogId>>;

/// Of one leadership.
pub struct Lead {
    /// Where it tells of its log.
    pub grown: Rc<Grown>,
    /// What becomes of appends.
    pub appends: Cell<Appends>,
    /// Its log has records that were deleted under the leader before, for a moment: nobody is served.
    pub is_hidden: Cell<bool>,
    /// Its mark is committed. Until then its high watermark may be below what was shown before.
    pub is_settled: Cell<bool>,
    /// Its node is cut off from enough members for an election. Clients are sent away, but for records that are committed.
    pub is_in_doubt: Cell<bool>,
    /// Whether it is worth waiting for the followers.
    pub followers: Cell<Followers>,
    /// Enough replicas start here or later.
    pub start: Cell<Offset>,
    /// How often it was wanted to know that no other leads.
    pub doubts: Cell<u64>,
    /// After so many of those, enough replicas have said that they follow this one: no election can have been held without one of them.
    pub confirmed: Cell<u64>,
    /// Nobody waits for so many any more.
    pub overdue: Cell<u64>,
    /// The last that was waited for took long.
    pub was_late: Cell<bool>,
    /// The nodes of members that miss less than a second.
    pub close_behind: RefCell<Vec<NodeId>>,
    /// When it began, no other replica had ever been in sync.
    pub was_only_copy: bool,
    /// Consumers were sent to followers, which are to hear of the high watermark at once.
    pub has_sent_readers: Cell<bool>,
}

impl Lead {
    /// Whether a consumer is to read on that node.
    pub fn sends_reader_to(&self, node: NodeId) -> bool {
        let sends = self.close_behind.borrow().contains(&node);
        self.has_sent_readers.set(self.has_sent_readers.get() || sends);
        sends
    }
}

/// See [`Lead::appends`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Appends {
    /// They are staged.
    Taken,
    /// They wait: for the mark, or for a successor to have all before them.
    Held,
    /// The mark cannot be written.
    Refused,
}

/// See [`Lead::followers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Followers {
    /// It is.
    Enough,
    /// Fewer members of the in-sync set are live than `min.insync.replicas`.
    TooFew,
    /// They have confirmed nothing for long. Perhaps another leads, and this node does not hear of it.
    Silent,
}
