//! Finds the gateways that may have a requester or a producer, so that replies and check-backs wake no others.
//!
//! The shards of a node share a table with one bit for each shard and each hash of a name, which is a reply address or
//! a producer group. A shard sets its bit while it has such a name, so any shard can answer for its node without a
//! call. A collision only adds a gateway, which then finds no client.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_metadata::version::NODE_WIDE_CALLS;
use broker_server::context::Context;
use broker_server::rpc;

use crate::calls::Locate;
use crate::limits::DIRECTORY_ROWS;

/// The table that the shards of one node share. It allocates nothing before the node's first RocketMQ client.
#[derive(Clone)]
pub struct ClientDirectory {
    words_per_row: usize,
    words: Arc<OnceLock<Box<[AtomicU64]>>>,
}

/// One shard's access to the [`ClientDirectory`].
pub(crate) struct Directory {
    table: ClientDirectory,
    shard: ShardId,
    /// The number of this shard's listings in each row that has any.
    counts: RefCell<BTreeMap<usize, usize>>,
}

/// Keeps a name in the directory until it is dropped.
pub(crate) struct Listing {
    directory: Rc<Directory>,
    row: usize,
}

impl ClientDirectory {
    /// Creates the table for a node with this number of shards.
    pub fn new(shards: u32) -> Self {
        Self { words_per_row: shards.div_ceil(u64::BITS) as usize, words: Arc::default() }
    }
}

impl Directory {
    pub(crate) fn new(table: ClientDirectory, shard: ShardId) -> Rc<Self> {
        Rc::new(Self { table, shard, counts: RefCell::default() })
    }

    /// Records that this shard has a client with a name.
    pub(crate) fn list(self: &Rc<Self>, name: &str) -> Listing {
        let row = row_of(name);
        *self.counts.borrow_mut().entry(row).or_default() += 1;
        let (word, bit) = self.own_bit(row);
        word.fetch_or(bit, Ordering::Release);
        Listing { directory: Rc::clone(self), row }
    }

    /// Returns the shards of this node that may have a client with any of the names.
    pub(crate) fn find(&self, names: &[String]) -> Vec<u32> {
        let (Some(words), width) = (self.table.words.get(), self.table.words_per_row) else {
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
        let ClientDirectory { words_per_row, words } = &self.table;
        let words =
            words.get_or_init(|| (0..DIRECTORY_ROWS * words_per_row).map(|_| AtomicU64::new(0)).collect());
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

/// Returns the gateways of a node that may have a client with any of the names, or none if that node does
/// not respond. Until the cluster version allows the question, these are all gateways of another node.
pub(crate) async fn locate(context: &Rc<Context>, node: NodeId, names: Vec<String>) -> Vec<ShardAddress> {
    let local = context.address();
    let asked = if node == local.node {
        local
    } else {
        let image = context.shard.image();
        let shards = image.node(node).map_or(0, |node| node.shards);
        if !NODE_WIDE_CALLS.is_open(&image) {
            return (0..shards).map(|shard| ShardAddress::new(node, ShardId(shard))).collect();
        }
        // Any shard can answer, so the callers spread over all.
        ShardAddress::new(node, ShardId(local.shard.0 % shards.max(1)))
    };
    let shards = rpc::call(context, asked, Locate(names)).await.and_then(Result::ok).unwrap_or_default();
    shards.into_iter().map(|shard| ShardAddress::new(node, ShardId(shard))).collect()
}

fn row_of(name: &str) -> usize {
    wire::checksum::crc32c(name.as_bytes()) as usize % DIRECTORY_ROWS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_shard_finds_the_shards_with_a_name_until_their_last_listing_ends() {
        let table = ClientDirectory::new(192);
        let [first, middle, last] = [0, 64, 191].map(|shard| Directory::new(table.clone(), ShardId(shard)));
        let find = |names: &[&str]| first.find(&names.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert!(find(&["orders"]).is_empty() && table.words.get().is_none());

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
