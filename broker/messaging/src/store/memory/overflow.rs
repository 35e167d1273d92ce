//! Moves the messages of a shard's temporary queues to disk when their memory is full.
//!
//! The queue with the most memory goes first. Its overflow may not exceed `amqp.temporary.overflow.bytes`, nor the
//! bound of the [size rule](crate::host::backlog). A queue at its bound is evicted once its memory is needed.
//!
//! One task runs while the memory is full, and another while there are files.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_ledger::{Budget, Pool};
use broker_server::context::Context;
use broker_server::survey::{SURVEY_SHARD, Survey};
use broker_server::{rpc, yielding};

use super::MemoryStore;
use super::eviction::Cause;
use super::files::ShardFiles;
use crate::consume::endpoint;
use crate::host::backlog::{Space, disk_space, quota_space};
use crate::limits::{
    OVERFLOW_CHECK_INTERVAL, OVERFLOW_FILE_BYTES, OVERFLOW_WRITE_TIMEOUT, STORE_MAINTENANCE_PAUSE,
    TEMPORARY_MEMORY_BYTES_MAX,
};
use crate::shared_body::SharedBodies;
use crate::{Messaging, temporary};

/// The size of the overflow files in bytes, for each shard of the cluster and each of its virtual hosts.
type ClusterOverflow = Arc<Vec<(ShardAddress, String, u64)>>;

/// The state that the temporary queues of one shard share.
pub(crate) struct TemporaryStores {
    pub(super) bodies: SharedBodies,
    pub(super) files: Rc<ShardFiles>,
    /// The stores, by the number that [`Self::register`] has returned.
    pub(super) stores: RefCell<BTreeMap<u64, Weak<MemoryStore>>>,
    /// The latest [`Self::overflow_by_vhost`] of the other shards in the cluster, if a quota applies.
    elsewhere: RefCell<Vec<(String, u64)>>,
    survey: Survey<ClusterOverflow>,
    is_freeing_memory: Cell<bool>,
    is_maintaining_files: Cell<bool>,
}

impl TemporaryStores {
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            bodies: SharedBodies::default(),
            files: Rc::new(ShardFiles::new(context)),
            stores: RefCell::default(),
            elsewhere: RefCell::default(),
            survey: Survey::default(),
            is_freeing_memory: Cell::new(false),
            is_maintaining_files: Cell::new(false),
        }
    }

    /// Returns the size of this shard's overflow files in bytes, by virtual host.
    pub(crate) fn overflow_by_vhost(&self) -> Vec<(String, u64)> {
        self.files.bytes_by_vhost.borrow().iter().map(|(vhost, bytes)| (vhost.to_string(), *bytes)).collect()
    }

    /// Returns the size in bytes of the overflow files of the selected virtual hosts, on all shards of the cluster.
    pub(crate) fn cluster_overflow(&self, is_selected: impl Fn(&str) -> bool) -> u64 {
        let (here, elsewhere) = (self.files.bytes_by_vhost.borrow(), self.elsewhere.borrow());
        (here.iter().map(|(vhost, bytes)| (vhost.as_str(), *bytes)))
            .chain(elsewhere.iter().map(|(vhost, bytes)| (vhost.as_str(), *bytes)))
            .filter_map(|(vhost, bytes)| is_selected(vhost).then_some(bytes))
            .sum()
    }

    /// Returns the shard's data directory.
    pub(crate) fn data_dir(&self) -> &std::path::Path {
        &self.files.data_dir
    }

    pub(super) fn register(&self, store: &Weak<MemoryStore>) -> u64 {
        let mut stores = self.stores.borrow_mut();
        let number = stores.last_key_value().map_or(0, |(last, _)| last + 1);
        stores.insert(number, Weak::clone(store));
        number
    }

    fn all(&self) -> Vec<Rc<MemoryStore>> {
        self.stores.borrow().values().filter_map(Weak::upgrade).collect()
    }
}

/// Starts to move messages to disk if the memory is full.
pub(super) fn free_memory_if_full(messaging: &Rc<Messaging>) {
    let pool = messaging.pool(Budget::MessagingTemporary);
    if pool.used() >= memory_limit(pool) && !messaging.temporary_stores.is_freeing_memory.replace(true) {
        endpoint::spawn("overflow-write", free_memory(Rc::clone(messaging))).detach();
    }
}

/// Starts the task that removes unused overflow files and watches the free space, if there are any files.
pub(crate) fn start_file_maintenance(messaging: &Rc<Messaging>) {
    let shared = &messaging.temporary_stores;
    messaging.stats.overflow_bytes.set(shared.files.bytes());
    if !shared.files.is_empty() && !shared.is_maintaining_files.replace(true) {
        endpoint::spawn("overflow-files", maintain_files(Rc::clone(messaging))).detach();
    }
}

fn memory_limit(pool: &Pool) -> usize {
    pool.limit().min(TEMPORARY_MEMORY_BYTES_MAX.count())
}

async fn free_memory(messaging: Rc<Messaging>) {
    let pool = messaging.pool(Budget::MessagingTemporary);
    loop {
        let is_exhausted = !run_round(&messaging, pool).await;
        if pool.has_room() {
            break;
        }
        if is_exhausted {
            // The memory belongs to batches that are on their way into a queue.
            reactor::sleep(STORE_MAINTENANCE_PAUSE).await;
        }
    }
    messaging.temporary_stores.is_freeing_memory.set(false);
}

/// Moves a quarter of the memory limit to disk, or less if that much is free by then. Returns `false` if it has run
/// out of messages that can move.
///
/// Queues of equal size take turns block by block, because a shared body is freed only when all have written it.
async fn run_round(messaging: &Rc<Messaging>, pool: &Pool) -> bool {
    let (stores, limit) = (messaging.temporary_stores.all(), memory_limit(pool));
    let sizes = stores.iter().map(|store| store.list.borrow().contents.message_bytes());
    let mut largest = BinaryHeap::from(yielding::collect(sizes.zip(0_usize..)).await);
    let (mut moved_bytes, mut rejections, mut disk_failure) = (0, BTreeMap::new(), None);
    while let Some((bytes @ 1.., index)) = largest.pop() {
        match move_block(&stores[index], disk_failure.as_ref()).await {
            Ok(0) => {}
            Ok(block_bytes) => {
                moved_bytes += block_bytes;
                largest.push((bytes.saturating_sub(block_bytes), index));
            }
            Err(cause) => {
                if matches!(cause, Cause::WriteFailed(_)) {
                    disk_failure = Some(cause.clone());
                }
                rejections.insert(index, cause);
            }
        }
        reactor::yield_if_needed().await;
        if moved_bytes >= limit / 4 || pool.used() <= limit / 4 * 3 {
            return true;
        }
    }
    evict_for_memory(pool, &stores, rejections).await;
    false
}

/// Writes one block of a store or, failing that, drops its cache. Returns the memory that it no longer refers to.
async fn move_block(store: &MemoryStore, disk_failure: Option<&Cause>) -> Result<usize, Cause> {
    let written = match disk_failure {
        Some(cause) => Err(cause.clone()),
        None => write_block(store).await,
    };
    if matches!(written, Ok(1..)) {
        return written;
    }
    let cached_bytes = store.update(|list| list.contents.clear_cache());
    if cached_bytes > 0 { Ok(cached_bytes) } else { written }
}

async fn write_block(store: &MemoryStore) -> Result<usize, Cause> {
    let Some((offsets, block)) = store.list.borrow().contents.next_block() else { return Ok(0) };
    check_bounds(store, block.len() as u64)?;
    let timeout = store.messaging.context.shard.disk_timeout(OVERFLOW_WRITE_TIMEOUT);
    let written = reactor::timeout(timeout, store.files.write(block)).await;
    start_file_maintenance(&store.messaging);
    let written = written.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let extent = written.map_err(|error| Cause::WriteFailed(error.to_string()))?;
    Ok(store.update(|list| list.contents.add_block(offsets, extent)))
}

/// Evicts the queues with the most memory that cannot move to disk, while such memory fills more than half of the pool.
async fn evict_for_memory(pool: &Pool, stores: &[Rc<MemoryStore>], mut rejections: BTreeMap<usize, Cause>) {
    let immovable = stores.iter().enumerate().map(|(index, store)| {
        let list = store.list.borrow();
        let rejected_bytes = if rejections.contains_key(&index) { list.contents.message_bytes() } else { 0 };
        (list.index_bytes() + rejected_bytes, index)
    });
    let mut largest = BinaryHeap::from(yielding::collect(immovable).await);
    let mut total_bytes: usize = largest.iter().map(|(bytes, _)| bytes).sum();
    while total_bytes > pool.limit() / 2
        && pool.used() > pool.limit() / 4 * 3
        && let Some((bytes, index)) = largest.pop()
    {
        stores[index].evict(rejections.remove(&index).unwrap_or(Cause::Memory));
        total_bytes -= bytes;
        reactor::yield_if_needed().await;
    }
}

/// Checks that the overflow of a store may grow by `block_bytes`.
fn check_bounds(store: &MemoryStore, block_bytes: u64) -> Result<(), Cause> {
    let (messaging, bytes) = (&store.messaging, store.files.bytes() + block_bytes);
    let bytes_max = messaging.context.config.amqp.temporary_overflow_bytes;
    let exceeds_rest = |space: Space| bytes > space.free_bytes.saturating_sub(block_bytes);
    if bytes > bytes_max {
        Err(Cause::Limit(bytes_max))
    } else if quota_space(messaging, &store.queue.borrow().vhost).is_some_and(exceeds_rest) {
        Err(Cause::Quota)
    } else if exceeds_rest(disk_space(messaging).map_err(|error| Cause::WriteFailed(error.to_string()))?) {
        Err(Cause::DiskSpace)
    } else {
        Ok(())
    }
}

async fn maintain_files(messaging: Rc<Messaging>) {
    let shared = &messaging.temporary_stores;
    while !shared.files.is_empty() {
        shared.files.remove_unused(&messaging.context).await;
        messaging.stats.overflow_bytes.set(shared.files.bytes());
        if !evict_for_disk_space(&messaging) {
            let elsewhere = measure_other_shards(&messaging).await;
            shared.elsewhere.replace(elsewhere);
            reactor::sleep(OVERFLOW_CHECK_INTERVAL).await;
        }
    }
    shared.elsewhere.take();
    shared.is_maintaining_files.set(false);
}

/// Evicts the queue with the largest overflow if other data has taken half of the space that it had to leave free.
/// Returns whether it did.
fn evict_for_disk_space(messaging: &Messaging) -> bool {
    let shared = &messaging.temporary_stores;
    let Ok(bytes_max) = disk_space(messaging).map(|space| space.free_bytes.saturating_mul(2)) else {
        return false;
    };
    // Freeing a single file would not help any publisher.
    if shared.files.bytes() <= bytes_max.max(OVERFLOW_FILE_BYTES) {
        return false;
    }
    let excessive =
        shared.all().into_iter().filter(|store| !store.is_evicted.get() && store.files.bytes() > bytes_max);
    excessive.max_by_key(|store| store.files.bytes()).inspect(|store| store.evict(Cause::DiskSpace)).is_some()
}

/// Returns the overflow of the other shards, if a virtual host with overflow on this one has a storage quota.
async fn measure_other_shards(messaging: &Messaging) -> Vec<(String, u64)> {
    let (context, files) = (&messaging.context, &messaging.temporary_stores.files);
    if files.bytes_by_vhost.borrow().keys().all(|vhost| quota_space(messaging, vhost).is_none()) {
        return Vec::new();
    }
    let ask = |first: Rc<Messaging>| async move {
        first.temporary_stores.survey.answer(OVERFLOW_CHECK_INTERVAL / 2, measure_cluster(&first)).await
    };
    let sizes = messaging.on_shard(SURVEY_SHARD, ask).await.unwrap_or_default();
    let mut totals = BTreeMap::<&str, u64>::new();
    for (_, vhost, bytes) in sizes.iter().filter(|(shard, ..)| *shard != context.address()) {
        *totals.entry(vhost).or_default() += bytes;
    }
    totals.into_iter().map(|(vhost, bytes)| (vhost.to_owned(), bytes)).collect()
}

/// A shard that does not respond keeps its last sizes until its node is fenced, so that its silence frees no quota.
async fn measure_cluster(messaging: &Messaging) -> ClusterOverflow {
    let (context, previous) =
        (&messaging.context, messaging.temporary_stores.survey.latest().unwrap_or_default());
    let requests =
        rpc::live_shards(context).into_iter().map(|to| (to, temporary::Request::Overflow)).collect();
    let mut sizes = Vec::new();
    for (shard, response) in rpc::gather(context, requests, OVERFLOW_CHECK_INTERVAL).await {
        if let Some(temporary::Response::Overflow(more)) = response {
            sizes.extend(more.into_iter().map(|(vhost, bytes)| (shard, vhost, bytes)));
        } else {
            sizes.extend(previous.iter().filter(|(from, ..)| *from == shard).cloned());
        }
    }
    Arc::new(sizes)
}
