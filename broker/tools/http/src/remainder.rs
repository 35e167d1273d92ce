//! The part of a large batch that did not fit into a page, kept for the caller's next page.
//!
//! A broker returns whole batches, so without this, each page would fetch, check and skip thousands of records.
//! A remainder only saves that work: before it is used, the leaders confirm that the caller may read it and that it
//! has not been trimmed. They are asked by topic ID, which a recreated topic does not share. They cannot confirm the
//! records of a compacted topic or of a view, so those have no remainders. Nor does one outlast an election, which
//! may truncate the log.

use broker_client::fetch::BatchRecords;
use tokio::time::Instant;
use wire::kafka::{Str, Uuid};

use crate::access::Caller;
use crate::client::Topic;
use crate::cursor::Cursor;
use crate::limits::{METADATA_LIFETIME, REMAINDER_BYTES, REMAINDER_LIFETIME, REMAINDERS_MAX};
use crate::pool::Pool;

/// The remainders of all callers.
#[derive(Default)]
pub(crate) struct Remainders {
    pub(crate) batches: Pool<NextPage, Remainder, REMAINDERS_MAX>,
    /// The recent metadata of their topics by caller and name, which saves a round trip.
    pub(crate) topics: Pool<(Caller, Str), Topic, REMAINDERS_MAX>,
}

/// The request that a remainder continues.
#[derive(PartialEq)]
pub(crate) struct NextPage {
    pub(crate) caller: Caller,
    pub(crate) topic: Uuid,
    pub(crate) elections: i64,
    pub(crate) read_committed: bool,
    pub(crate) cursor: Cursor,
}

pub(crate) struct Remainder {
    pub(crate) batch: OpenBatch,
    /// The end offset of each partition at the time of the previous page.
    pub(crate) ends: Cursor,
}

/// A batch whose records are being read.
pub(crate) struct OpenBatch {
    pub(crate) records: BatchRecords,
    /// The offset that follows the batch.
    pub(crate) next_offset: i64,
    /// Set when the batch is first kept.
    pub(crate) expires_at: Option<Instant>,
}

impl Remainder {
    /// Keeps the remainder for `next`, if its size is worth that.
    pub(crate) fn keep(mut self, remainders: &Remainders, next: NextPage, topic: &Topic) {
        let (unread, expires_at) = (&mut self.batch.records.unread, &mut self.batch.expires_at);
        if expires_at.is_none() && REMAINDER_BYTES.contains(&unread.unread_bytes()) {
            unread.detach();
            *expires_at = Some(Instant::now() + REMAINDER_LIFETIME);
        }
        if let Some(expires_at) = self.batch.expires_at {
            let key = (next.caller.clone(), topic.name.clone());
            remainders.topics.put(key, topic.clone(), topic.requested_at + METADATA_LIFETIME);
            remainders.batches.put(next, self, expires_at);
        }
    }
}
