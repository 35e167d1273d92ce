//! Decides which commands of the console and the admin API run, and which wait.
//!
//! A command takes three permits in turn, each from a first-come, first-served semaphore: that of its *lane*, that of
//! its IP address, and that of the node. A lane holds one login's requests for one kind of resource. Each level has
//! fewer permits than the next, so slow or numerous requests leave room for other lanes and addresses.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::limits::{
    CONSOLE_ADDRESS_CALLS_MAX, CONSOLE_CALLS_MAX, CONSOLE_LANE_CALLS_MAX, CONSOLE_LANE_REQUESTS_MAX,
    CONSOLE_PERMIT_TIMEOUT,
};

/// The right to run one command.
pub(crate) type Permit = [OwnedSemaphorePermit; 3];

/// The semaphores of the node, and of the addresses and lanes that have requests.
#[derive(Debug)]
pub(crate) struct Permits {
    node: Arc<Semaphore>,
    /// The keys are hashes, because a lane is identified by credentials.
    in_use: Mutex<HashMap<u64, Weak<Semaphore>>>,
    hasher: RandomState,
}

impl Permits {
    pub(crate) fn new() -> Self {
        let node = Arc::new(Semaphore::new(CONSOLE_CALLS_MAX));
        Self { node, in_use: Mutex::default(), hasher: RandomState::new() }
    }

    /// Waits for a permit. Returns `None` if the lane is full, or after [`CONSOLE_PERMIT_TIMEOUT`].
    pub(crate) async fn acquire(&self, from: IpAddr, lane: impl Hash) -> Option<Permit> {
        let lane = self.semaphore(self.hasher.hash_one((from, lane)), CONSOLE_LANE_CALLS_MAX);
        // Every waiting or running request holds one reference.
        if Arc::strong_count(&lane) > CONSOLE_LANE_REQUESTS_MAX {
            return None;
        }
        let address = self.semaphore(self.hasher.hash_one(from), CONSOLE_ADDRESS_CALLS_MAX);
        let acquiring = async {
            Some([
                lane.acquire_owned().await.ok()?,
                address.acquire_owned().await.ok()?,
                Arc::clone(&self.node).acquire_owned().await.ok()?,
            ])
        };
        timeout(CONSOLE_PERMIT_TIMEOUT, acquiring).await.ok()?
    }

    fn semaphore(&self, key: u64, permits: usize) -> Arc<Semaphore> {
        let mut in_use = self.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        in_use.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            in_use.retain(|_, semaphore| semaphore.strong_count() > 0);
            let semaphore = Arc::new(Semaphore::new(permits));
            in_use.insert(key, Arc::downgrade(&semaphore));
            semaphore
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Returns the permits that a lane gets without waiting.
    fn take_all(permits: &Permits, host: u8, lane: &str) -> Vec<Permit> {
        std::iter::from_fn(|| permits.acquire([10, 0, 0, host].into(), lane).now_or_never()?).collect()
    }

    #[test]
    fn busy_lane_leaves_permits_for_other_lanes_and_addresses() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (_context, permits) = (runtime.enter(), Permits::new());
        let lanes = [(1, "redrives"), (1, "topics"), (1, "groups"), (2, "redrives"), (3, "topics")];
        let held = lanes.map(|(host, lane)| take_all(&permits, host, lane));
        assert_eq!(held.each_ref().map(Vec::len), [4, 2, 0, 2, 0]);
        drop(held);
        assert_eq!(take_all(&permits, 3, "topics").len(), 4);
    }

    #[test]
    fn full_lane_rejects_only_its_own_requests() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (_context, permits) = (runtime.enter(), Permits::new());
        let acquire = |lane: &'static str| Box::pin(permits.acquire([10, 0, 0, 1].into(), lane));
        let running = take_all(&permits, 1, "topics");
        let mut waiting: Vec<_> =
            (running.len()..CONSOLE_LANE_REQUESTS_MAX).map(|_| acquire("topics")).collect();
        assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));
        assert!(matches!(acquire("topics").now_or_never(), Some(None)));
        assert!(matches!(acquire("groups").now_or_never(), Some(Some(_))));
    }
}
