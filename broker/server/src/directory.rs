//! Finds the shards that may have a client with a certain name, so that a search for it wakes no others.
//!
//! The shards of a node share a table with one bit for each shard and each hash of a name. A shard sets its bit while
//! it has such a name, so any shard can search its node without a call. A collision only adds a shard, which then finds
//! no client.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use broker_config::ids::ShardId;

use crate::limits::DIRECTORY_ROWS;
use crate::node_wide::NodeWide;

/// The table that the shards of one node share. It allocates nothing before the first listing.
#[derive(Default)]
struct Table(OnceLock<Box<[AtomicU64]>>);

/// One shard's access to the directory of its node.
pub struct Directory {
    table: Arc<Table>,
    words_per_row: usize,
    shard: ShardId,
    /// The number of this shard's listings in each row that has any.
    counts: RefCell<BTreeMap<usize, usize>>,
}

/// Keeps a name in the directory until it is dropped.
pub struct Listing {
    directory: Rc<Directory>,
    row: usize,
}

impl Directory {
    /// Opens the directory of a node with `shards` shards, for one of them.
    pub fn new(node: &NodeWide, shards: u32, shard: ShardId) -> Rc<Self> {
        let words_per_row = shards.div_ceil(u64::BITS) as usize;
        Rc::new(Self { table: node.get(), words_per_row, shard, counts: RefCell::default() })
    }

    /// Records that this shard has a client with a name.
    pub fn list(self: &Rc<Self>, name: &str) -> Listing {
        let row = row_of(name);
        *self.counts.borrow_mut().entry(row).or_default() += 1;
        let (word, bit) = self.own_bit(row);
        word.fetch_or(bit, Ordering::Release);
        Listing { directory: Rc::clone(self), row }
    }

    /// Returns the shards of this node that may have a client with any of the names.
    pub fn find(&self, names: &[String]) -> Vec<u32> {
        let (Some(words), width) = (self.table.0.get(), self.words_per_row) else {
            return Vec::new();
        };
        let mut shards = BTreeSet::new();
        for name in names {
            for (word, index) in words[row_of(name) * width..][..width].iter().zip(0..) {
                let bits = word.load(Ordering::Acquire);
                shards.extend(
                    (0..u64::BITS).filter(|bit| bits & (1 << bit) != 0).map(|bit| index * u64::BITS + bit),
                );
            }
        }
        shards.into_iter().collect()
    }

    fn own_bit(&self, row: usize) -> (&AtomicU64, u64) {
        let words_per_row = self.words_per_row;
        let words = self
            .table
            .0
            .get_or_init(|| (0..DIRECTORY_ROWS * words_per_row).map(|_| AtomicU64::new(0)).collect());
        (&words[row * words_per_row + (self.shard.0 / u64::BITS) as usize], 1 << (self.shard.0 % u64::BITS))
    }
}

impl Drop for Listing {
    fn drop(&mut self) {
        let mut counts = self.directory.counts.borrow_mut();
        let count = counts.entry(self.row).or_default();
        *count -= 1;
        if *count == 0 {
            counts.remove(&self.row);
            let (word, bit) = self.directory.own_bit(self.row);
            word.fetch_and(!bit, Ordering::Release);
        }
    }
}

fn row_of(name: &str) -> usize {
    wire::checksum::crc32c(name.as_bytes()) as usize % DIRECTORY_ROWS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_shard_finds_the_shards_with_a_name_until_their_last_listing_ends() {
        let node = NodeWide::default();
        let [first, middle, last] = [0, 64, 191].map(|shard| Directory::new(&node, 192, ShardId(shard)));
        let find = |names: &[&str]| first.find(&names.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert!(find(&["orders"]).is_empty() && first.table.0.get().is_none());

        let (one, another) = (middle.list("orders"), middle.list("orders"));
        let _others = (last.list("orders"), first.list("payments"));
        assert_eq!(find(&["orders"]), [64, 191]);
        assert_eq!(find(&["orders", "payments", "refunds"]), [0, 64, 191]);
        drop(one);
        assert_eq!(find(&["orders"]), [64, 191]);
        drop(another);
        assert_eq!(find(&["orders"]), [191]);
        assert!(middle.counts.borrow().is_empty());
    }
}
