//! Collects metrics from every shard without blocking on one that is stuck.

use std::time::{Duration, Instant};

use async_channel::Sender;
use broker_metrics::activity::ClusterReport;
use broker_metrics::{ShardSnapshot, SnapshotRequest};
use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// The latest known state of one shard.
#[derive(Debug, Clone)]
pub(crate) struct ShardView {
    pub(crate) index: usize,
    /// Whether the shard responded to this scrape. If not, `last` is from an earlier one.
    pub(crate) responded: bool,
    /// The number of scrapes that the shard did not respond to in time.
    pub(crate) timeouts: u64,
    /// The time since the shard last responded, or since it was first scraped.
    pub(crate) unresponsive_for: Duration,
    /// The shard's most recent snapshot.
    pub(crate) last: ShardSnapshot,
}

/// Returns the node's view of the cluster, unless it has none yet or the shard that maintains it is stuck.
pub(crate) fn cluster_report(shards: &[ShardView]) -> Option<&ClusterReport> {
    shards.iter().filter(|shard| shard.responded).find_map(|shard| shard.last.cluster.as_deref())
}

/// Scrapes the shards and caches their last snapshots.
#[derive(Debug)]
pub(crate) struct Observer {
    shards: Vec<Sender<SnapshotRequest>>,
    response_timeout: Duration,
    /// Locked during a scrape, so that concurrent scrapes queue here instead of piling up at a shard.
    cached: Mutex<Vec<CachedShard>>,
}

#[derive(Debug, Default)]
struct CachedShard {
    last: ShardSnapshot,
    last_response: Option<Instant>,
    timeouts: u64,
}

impl Observer {
    pub(crate) fn new(shards: Vec<Sender<SnapshotRequest>>, response_timeout: Duration) -> Self {
        let cached = shards.iter().map(|_| CachedShard::default()).collect();
        Self { shards, response_timeout, cached: Mutex::new(cached) }
    }

    /// Scrapes all shards concurrently, with a timeout.
    pub(crate) async fn observe(&self) -> Vec<ShardView> {
        let mut cached = self.cached.lock().await;
        let responses = join_all(self.shards.iter().map(|shard| self.scrape(shard))).await;
        let now = Instant::now();
        let views = cached.iter_mut().zip(responses).enumerate().map(|(index, (cached, response))| {
            let responded = response.is_some();
            match response {
                Some(snapshot) => {
                    cached.last = *snapshot;
                    cached.last_response = Some(now);
                }
                None => cached.timeouts += 1,
            }
            ShardView {
                index,
                responded,
                timeouts: cached.timeouts,
                unresponsive_for: now.duration_since(*cached.last_response.get_or_insert(now)),
                last: cached.last.clone(),
            }
        });
        views.collect()
    }

    async fn scrape(&self, shard: &Sender<SnapshotRequest>) -> Option<Box<ShardSnapshot>> {
        let (sender, receiver) = async_channel::bounded(1);
        let exchange = async {
            // The queue may still hold the request of a scrape that timed out.
            shard.send(sender).await.ok()?;
            receiver.recv().await.ok()
        };
        timeout(self.response_timeout, exchange).await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
    }

    #[test]
    fn stuck_shard_is_reported_without_blocking_the_scrape() {
        let (healthy, requests) = async_channel::bounded::<SnapshotRequest>(1);
        let (stuck, unread) = async_channel::bounded::<SnapshotRequest>(1);
        run(async {
            tokio::spawn(async move {
                while let Ok(reply) = requests.recv().await {
                    let snapshot = ShardSnapshot { partitions: 7, ..ShardSnapshot::default() };
                    let _ = reply.try_send(Box::new(snapshot));
                }
            });
            let observer = Observer::new(vec![healthy, stuck], Duration::from_millis(20));
            for round in 1..=3 {
                let views = observer.observe().await;
                assert!(views[0].responded && views[0].last.partitions == 7);
                assert!(!views[1].responded && views[1].timeouts == round);
            }
            assert_eq!(unread.len(), 1, "requests do not pile up");
            // The shard wakes up. Its response to the queued request is discarded, and the next one counts.
            tokio::spawn(async move {
                while let Ok(reply) = unread.recv().await {
                    let _ = reply.try_send(Box::default());
                }
            });
            assert!(observer.observe().await[1].responded);
        });
    }
}
