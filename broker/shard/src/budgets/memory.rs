//! The memory pools of a shard for which no task waits.
//!
//! Every byte that a client can make the shard hold is charged to a pool for its whole lifetime. A request is
//! first charged to one of the four [request pools](super::requests). What a client can keep for as long as
//! it likes is charged to one of the four pools here, in which each client has a [limit](MemoryPool::try_reserve).
//! When a client reaches it, its request completes at once instead of parking, its fetch returns fewer
//! batches, or it gets no fetch session.

use std::rc::Rc;

use broker_ledger::{Budget, Ledger};
use reactor::resource::{ClientKey, MemoryPool, Reservation};

use super::part_lists::PartLists;

/// The memory pools of a shard, except for the request pools.
pub struct ShardMemory {
    /// The state of requests that are waiting for a timeout, for the disk or for other clients.
    pub parked: Rc<MemoryPool>,
    /// The state of produce requests that are only waiting for followers.
    pub replicating: Rc<MemoryPool>,
    /// Fetch session state.
    pub sessions: Rc<MemoryPool>,
    responses: Rc<MemoryPool>,
    /// Charges the part lists of reads to the `responses` pool.
    pub reads: PartLists,
}

impl ShardMemory {
    /// Takes the pools from `ledger`.
    pub fn new(ledger: &Ledger) -> ShardMemory {
        let responses = ledger.pool(Budget::Responses).memory();
        ShardMemory {
            parked: ledger.pool(Budget::Parked).memory(),
            replicating: ledger.pool(Budget::Replicating).memory(),
            sessions: ledger.pool(Budget::Sessions).memory(),
            reads: PartLists::new(responses.clone()),
            responses,
        }
    }

    /// Returns the pool for responses that are built but not sent yet.
    pub fn responses(&self) -> &Rc<MemoryPool> {
        self.reads.apply_releases();
        &self.responses
    }

    /// Reserves memory in the `responses` pool for up to `bytes_max` bytes of copied records, and returns how many
    /// may be copied. That is fewer if the pool is short of memory. Up to `uncharged_bytes` need no reservation.
    pub fn reserve_copies(
        &self,
        client: ClientKey,
        mut bytes_max: usize,
        uncharged_bytes: usize,
    ) -> (usize, Option<Reservation>) {
        while bytes_max > uncharged_bytes {
            if let Some(reservation) = self.responses().try_reserve(client, bytes_max) {
                return (bytes_max, Some(reservation));
            }
            bytes_max /= 2;
        }
        (bytes_max, None)
    }
}
