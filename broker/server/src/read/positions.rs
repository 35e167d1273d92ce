//! The offsets at which a connection's consumers fetch. They tell the lag monitor how far a consumer has come
//! in a partition for which it has committed nothing.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_shard::PartitionId;
use reactor::Instant;
use reactor::resource::{ClientKey, MemoryPool, Reservation, SizeClass};

use crate::limits::{
    FETCH_PAUSE_MAX, FETCH_POSITION_BYTES, FETCH_POSITIONS_MAX, FETCH_POSITIONS_UNCHARGED,
    FETCH_SAMPLE_INTERVAL, LISTED_CLIENT_ID_CHARS_MAX,
};

/// The fetch positions of one connection, by reader. A reader is a Kafka client ID or a RocketMQ group.
pub struct FetchPositions {
    readers: RefCell<BTreeMap<Box<str>, BTreeMap<PartitionId, FetchPosition>>>,
    count: Cell<usize>,
    memory: Rc<MemoryPool>,
    charge: RefCell<Option<Reservation>>,
    /// Whether the connection has reached its limit, or was refused memory. It then records no further partitions.
    is_full: Cell<bool>,
    next_sample: Cell<Instant>,
}

/// How one reader has moved through one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FetchPosition {
    /// The offset at which the reader started.
    pub(crate) first: i64,
    /// The offset of the last fetch that advanced the reader.
    previous: i64,
    latest: i64,
    /// The offset to which the reader was last seen to seek, or else `first`.
    pub(crate) sought: i64,
    /// Whether the latest fetch may have returned records.
    has_records: bool,
    active_until: Instant,
}

impl FetchPositions {
    /// Creates an empty set. Beyond [`FETCH_POSITIONS_UNCHARGED`], its positions are charged to `memory`.
    pub(crate) fn new(memory: Rc<MemoryPool>) -> FetchPositions {
        FetchPositions {
            readers: RefCell::default(),
            count: Cell::new(0),
            memory,
            charge: RefCell::new(None),
            is_full: Cell::new(false),
            next_sample: Cell::default(),
        }
    }

    /// Records fetches, each with its offset and whether it may have returned records. Each may wait for `timeout`. New
    /// partitions are charged to `client`.
    pub fn record(
        &self,
        client: ClientKey,
        reader: &str,
        fetches: impl Iterator<Item = (PartitionId, i64, bool)>,
        timeout: Duration,
    ) {
        let mut fetches = fetches.take(FETCH_POSITIONS_MAX).peekable();
        if fetches.peek().is_none() {
            return;
        }
        let (mut readers, reader) = (self.readers.borrow_mut(), reader_name(reader));
        if !readers.contains_key(reader) && !self.is_full.get() {
            readers.insert(reader.into(), BTreeMap::new());
        }
        let Some(positions) = readers.get_mut(reader) else { return };
        let active_until = reactor::now() + timeout + FETCH_PAUSE_MAX;
        for (id, offset, has_records) in fetches {
            let new = FetchPosition { has_records, active_until, ..FetchPosition::at(offset) };
            if let Some(known) = positions.get_mut(&id) {
                let previous = if offset == known.latest { known.previous } else { known.latest };
                let is_seek = offset < known.latest || (offset > known.latest && !known.has_records);
                let sought = if is_seek { offset } else { known.sought };
                *known = FetchPosition { first: known.first, previous, sought, ..new };
            } else if self.try_add(client) {
                positions.insert(id, new);
            }
        }
    }

    /// Returns whether it is time to also record the partitions that have returned no records.
    pub(super) fn take_sample(&self) -> bool {
        let is_due = reactor::now() >= self.next_sample.get();
        if is_due {
            self.next_sample.set(reactor::now() + FETCH_SAMPLE_INTERVAL);
        }
        is_due
    }

    pub(crate) fn readers(&self) -> Vec<Box<str>> {
        self.readers.borrow().keys().cloned().collect()
    }

    /// Returns the position of one of the [`Self::readers`]. If there was no room to record it, the reader is assumed to
    /// be at the end.
    pub(crate) fn get(&self, reader: &str, id: PartitionId) -> Option<FetchPosition> {
        let at_end = self.is_full.get().then(|| FetchPosition::at(i64::MAX));
        let known = self.readers.borrow().get(reader)?.get(&id).copied();
        // A fetch of more partitions than the limit does not refresh all of them.
        known.filter(|it| at_end.is_none() || it.is_active()).or(at_end)
    }

    /// Counts and charges one more position, and returns whether there was room for it.
    fn try_add(&self, client: ClientKey) -> bool {
        if self.is_full.get() {
            return false;
        }
        let count = self.count.get() + 1;
        let has_room = count <= FETCH_POSITIONS_UNCHARGED
            || self
                .charge
                .borrow_mut()
                .get_or_insert_with(|| self.memory.empty_reservation(client, SizeClass::Small))
                .try_resize(count * FETCH_POSITION_BYTES);
        if has_room {
            self.count.set(count);
        }
        self.is_full.set(!has_room || count >= FETCH_POSITIONS_MAX);
        has_room
    }
}

impl FetchPosition {
    /// Returns the position of an inactive reader that has not moved.
    fn at(first: i64) -> Self {
        let active_until = Instant::default();
        Self { first, previous: first, latest: first, sought: first, has_records: false, active_until }
    }

    /// Returns whether the reader is still fetching.
    pub(crate) fn is_active(self) -> bool {
        reactor::now() < self.active_until
    }

    /// Estimates the offset up to which a reader that never commits has processed the records. A client fetches ahead
    /// while its application works, so a reader that has stopped fetching has not finished its last records.
    pub(crate) fn processed(self) -> i64 {
        if self.is_active() { self.latest } else { self.previous }
    }
}

/// Shortens a name to the part that identifies a reader.
pub(crate) fn reader_name(name: &str) -> &str {
    if name.len() <= LISTED_CLIENT_ID_CHARS_MAX {
        return name;
    }
    name.char_indices().nth(LISTED_CLIENT_ID_CHARS_MAX).map_or(name, |(end, _)| &name[..end])
}

#[cfg(test)]
mod tests {
    use wire::kafka::Uuid;

    use super::*;

    const CLIENT: ClientKey = ClientKey::UNKNOWN;

    fn id(index: i32) -> PartitionId {
        PartitionId { topic: Uuid([1; 16]), index }
    }

    #[test]
    fn reader_that_stops_fetching_has_not_processed_its_last_records() {
        let run = || async {
            let positions = FetchPositions::new(MemoryPool::new(8 << 20));
            positions.record(
                CLIENT,
                "app",
                [5, 10, 20, 20].map(|offset| (id(0), offset, true)).into_iter(),
                Duration::ZERO,
            );
            let position = positions.get("app", id(0)).unwrap();
            assert_eq!((position.first, position.processed()), (5, 20));
            assert_eq!(FetchPosition { active_until: reactor::now(), ..position }.processed(), 10);
            assert_eq!((positions.get("app", id(1)), positions.get("other", id(0))), (None, None));
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn offset_that_moves_without_records_or_backwards_is_a_seek() {
        let run = || async {
            let positions = FetchPositions::new(MemoryPool::new(8 << 20));
            let fetch = |(offset, has_records)| {
                positions.record(CLIENT, "app", [(id(0), offset, has_records)].into_iter(), Duration::ZERO);
                positions.get("app", id(0)).unwrap().sought
            };
            let fetches = [(5, true), (10, false), (20, false), (20, true), (30, true), (2, true)];
            assert_eq!(fetches.map(fetch), [5, 5, 20, 20, 20, 2]);
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn partitions_beyond_the_limit_have_no_lag() {
        let run = || async {
            let positions = FetchPositions::new(MemoryPool::new(8 << 20));
            positions.record(CLIENT, "app", (0..5_000).map(|index| (id(index), 7, true)), Duration::ZERO);
            let first = |index| positions.get("app", id(index)).unwrap().first;
            assert_eq!((positions.count.get(), first(0), first(4_999)), (FETCH_POSITIONS_MAX, 7, i64::MAX));
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn connections_of_a_shard_share_the_memory_for_positions() {
        let run = || async {
            let memory = MemoryPool::new(100 * FETCH_POSITION_BYTES);
            let connect = || {
                let positions = FetchPositions::new(memory.clone());
                positions.record(CLIENT, "app", (0..100).map(|index| (id(index), 7, true)), Duration::ZERO);
                positions
            };
            let (first, second) = (connect(), connect());
            assert_eq!((first.count.get(), second.count.get()), (100, FETCH_POSITIONS_UNCHARGED));
            assert_eq!(second.get("app", id(99)).unwrap().first, i64::MAX);
            drop(first);
            assert_eq!(connect().count.get(), 100);
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
