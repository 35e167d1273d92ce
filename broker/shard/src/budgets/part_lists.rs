//! Accounts for the memory of the part lists that reads return.
//!
//! Records are not copied into a fetch response. The response holds a list of parts instead, one for each
//! in-memory batch. For tiny batches the list is nearly as large as the data, and thousands of responses can
//! be in flight. A list that exceeds the per-connection allowance is therefore charged to the shard that read
//! it, until its last part is sent or dropped on any shard.
//!
//! Tasks never wait for this memory. A client that has used its share of the pool gets fewer batches, and
//! receives the rest with its next fetch.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use async_channel::{Receiver, Sender};
use bytes::Bytes;
use reactor::resource::{ClientKey, MemoryPool, Reservation};
use storage::ReadPart;

/// Charges part lists to a shard's `responses` pool.
pub struct PartLists {
    pool: Rc<MemoryPool>,
    /// The reservations of the charged lists, by ID. They cannot travel to other shards with the lists.
    charged: RefCell<BTreeMap<u64, Reservation>>,
    next_id: Cell<u64>,
    /// Returns IDs from any shard. Each message corresponds to an outstanding charge, so the pool's limit
    /// bounds the channel.
    release_tx: Sender<u64>,
    release_rx: Receiver<u64>,
}

/// The prefix of a part list that is kept even if the pool is full.
#[derive(Debug, Clone, Copy)]
pub struct MinimumRead {
    /// The number of parts that need no charge. Must be at least 1.
    pub parts: usize,
    /// The number of leading bytes that must stay together, because a consumer needs one whole batch to make
    /// progress.
    pub bytes: usize,
}

/// The last in-memory part of a list. Dropping it releases the charge for the whole list.
struct ChargedPart {
    bytes: Bytes,
    id: u64,
    release_tx: Sender<u64>,
}

impl PartLists {
    /// Creates an empty set of lists that are charged to `pool`.
    pub fn new(pool: Rc<MemoryPool>) -> PartLists {
        let (release_tx, release_rx) = async_channel::unbounded();
        PartLists { pool, charged: RefCell::default(), next_id: Cell::new(0), release_tx, release_rx }
    }

    /// Charges `parts` to `reader`, truncating the list as far as needed to fit. Returns the number of record
    /// bytes removed.
    pub fn charge_or_truncate(
        &self,
        reader: ClientKey,
        parts: &mut Vec<ReadPart>,
        minimum: MinimumRead,
    ) -> usize {
        assert!(minimum.parts > 0, "a reader must be able to make progress");
        if parts.len() <= minimum.parts {
            return 0;
        }
        self.apply_releases();
        let uncharged = minimum.parts.max(parts_covering(parts, minimum.bytes));
        let (mut count, mut reservation) = (parts.len(), None);
        while count > uncharged {
            reservation = self.pool.try_reserve(reader, size_of_val(&parts[..count]));
            if reservation.is_some() {
                break;
            }
            count = uncharged.max(count / 2);
        }
        let truncated_bytes = parts.drain(count..).map(|part| part.len()).sum();
        parts.shrink_to_fit();
        if let Some(reservation) = reservation {
            self.hold_until_dropped(reservation, parts);
        }
        truncated_bytes
    }

    /// Returns `bytes` in a form that holds `reservation` until it is dropped, on any shard.
    pub fn attach(&self, reservation: Reservation, bytes: Bytes) -> Bytes {
        let id = self.next_id.replace(self.next_id.get() + 1);
        self.charged.borrow_mut().insert(id, reservation);
        Bytes::from_owner(ChargedPart { bytes, id, release_tx: self.release_tx.clone() })
    }

    /// Releases the reservations of the lists that have been dropped.
    pub fn apply_releases(&self) {
        while let Ok(id) = self.release_rx.try_recv() {
            self.charged.borrow_mut().remove(&id);
        }
    }

    fn hold_until_dropped(&self, reservation: Reservation, parts: &mut [ReadPart]) {
        let last = parts.iter_mut().rfind(|part| matches!(part, ReadPart::Memory(_)));
        if let Some(ReadPart::Memory(bytes)) = last {
            *bytes = self.attach(reservation, std::mem::take(bytes));
        }
    }
}

/// Returns how many leading parts are needed to cover `bytes` bytes.
fn parts_covering(parts: &[ReadPart], bytes: usize) -> usize {
    let starts =
        parts.iter().scan(0, |position, part| Some(std::mem::replace(position, *position + part.len())));
    starts.take_while(|start| *start < bytes).count()
}

impl AsRef<[u8]> for ChargedPart {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for ChargedPart {
    fn drop(&mut self) {
        // The send fails only if the owning shard has stopped, and then its pool no longer matters.
        let _ = self.release_tx.try_send(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMUM: MinimumRead = MinimumRead { parts: 2, bytes: 0 };

    /// Charges a list of 100 parts of 10 bytes each, and returns the parts that were kept.
    fn read(lists: &PartLists, address: u64, minimum: MinimumRead) -> Vec<ReadPart> {
        let mut parts = vec![ReadPart::Memory(Bytes::from_static(&[7; 10])); 100];
        let truncated_bytes = lists.charge_or_truncate(ClientKey::new([address; 3]), &mut parts, minimum);
        assert_eq!(parts.iter().map(ReadPart::len).sum::<usize>() + truncated_bytes, 1000);
        parts
    }

    #[test]
    fn lists_are_truncated_only_for_the_client_over_its_share() {
        let lists = PartLists::new(MemoryPool::new(1000 * size_of::<ReadPart>()));
        let backlog: Vec<_> = (0..50).map(|_| read(&lists, 1, MINIMUM)).collect();
        assert_eq!((backlog[0].len(), backlog[49].capacity()), (100, MINIMUM.parts));
        assert_eq!(read(&lists, 2, MINIMUM).len(), 100);
        lists.apply_releases();
        assert_eq!(lists.pool.used(), lists.pool.limit() / 2);
        std::thread::spawn(move || drop(backlog)).join().unwrap();
        lists.apply_releases();
        assert_eq!(lists.pool.used(), 0);
    }

    #[test]
    fn first_batch_is_kept_when_pool_is_full() {
        let lists = PartLists::new(MemoryPool::new(0));
        for (bytes, parts) in [(1, 2), (50, 5), (51, 6), (1000, 100)] {
            assert_eq!(read(&lists, 1, MinimumRead { bytes, ..MINIMUM }).len(), parts);
        }
    }
}
