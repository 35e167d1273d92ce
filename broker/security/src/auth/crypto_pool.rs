//! Runs signature operations and password hashing on background threads.
//!
//! These take up to milliseconds, and unauthenticated clients can trigger them. Each shard runs only a few at
//! a time and queues them fairly by client address, so a flood of authentications mostly delays its own
//! source.

use std::io;
use std::rc::Rc;

use broker_config::ids::ShardId;
use futures_channel::oneshot;
use reactor::resource::ClientKey;
use reactor::resource::FairSemaphore;
use reactor::{BlockingThread, Priority};

use crate::limits::{CRYPTO_JOBS_PER_SHARD, CRYPTO_QUEUE_MAX, SHARDS_PER_CRYPTO_THREAD};

/// The threads for client authentication. Each starts on first use. They suffice for 512 shards.
static CLIENT_THREADS: [BlockingThread; 128] = [const { BlockingThread::new("auth", CRYPTO_QUEUE_MAX) }; 128];
static INTER_NODE_THREAD: BlockingThread = BlockingThread::new("peer-auth", CRYPTO_QUEUE_MAX);

/// A reactor's handle to its crypto thread.
pub struct CryptoPool {
    thread: &'static BlockingThread,
    permits: Rc<FairSemaphore>,
}

impl CryptoPool {
    /// Creates the handle for a shard's clients.
    pub fn for_shard(shard: ShardId) -> Self {
        let thread = &CLIENT_THREADS[shard.index() / SHARDS_PER_CRYPTO_THREAD % CLIENT_THREADS.len()];
        Self { thread, permits: FairSemaphore::new(CRYPTO_JOBS_PER_SHARD) }
    }

    /// Creates the handle for the cluster reactor, which authenticates other nodes.
    pub fn for_cluster() -> Self {
        Self { thread: &INTER_NODE_THREAD, permits: FairSemaphore::new(CRYPTO_JOBS_PER_SHARD) }
    }

    /// Runs `work` on the crypto thread, queued on behalf of the current task's client.
    ///
    /// # Errors
    /// Fails if the thread is unavailable.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let (permit, thread) = (self.permits.acquire(ClientKey::current()).await, self.thread);
        let (done, outcome) = oneshot::channel();
        // The job keeps running if the caller is canceled, so a separate task holds the permit until it
        // finishes.
        let call = async move {
            let _ = done.send(thread.call(move || Ok(work())).await);
            drop(permit);
        };
        reactor::spawn_with_context(reactor::scheduling_context(), Priority::Latency, "crypto-job", call)
            .detach();
        outcome.await.map_err(io::Error::other)?
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn threads_grow_with_the_shards_of_a_large_node() {
        let thread_of = |shard| std::ptr::from_ref(CryptoPool::for_shard(ShardId(shard)).thread);
        let threads: BTreeSet<_> = (0..384).map(thread_of).collect();
        assert_eq!(threads.len(), 384 / SHARDS_PER_CRYPTO_THREAD);
    }
}
