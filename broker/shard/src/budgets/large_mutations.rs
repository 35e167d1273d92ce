//! Limits each client to one large metadata mutation request at a time.
//!
//! These requests hold their working memory while they wait in the control thread's fair queue. Without this
//! limit, one client could hold all of that memory and keep other clients' requests from reaching the queue.

use std::cell::RefCell;
use std::collections::BTreeMap;

use reactor::resource::ClientKey;
use reactor::sync::{Permit, Semaphore};

/// Grants each client one permit for a large metadata mutation.
#[derive(Default)]
pub struct LargeMutationLimiter {
    /// One semaphore per client, keyed by the client hash of its [`ClientKey`], which has about a thousand
    /// possible values.
    clients: RefCell<BTreeMap<usize, Semaphore>>,
}

impl LargeMutationLimiter {
    /// Waits until the client has no other large mutation in progress. The permit is released on drop.
    pub async fn acquire(&self, origin: ClientKey) -> Permit {
        let (client, _) = origin.client_buckets();
        let permit = self.clients.borrow_mut().entry(client).or_insert_with(|| Semaphore::new(1)).acquire(1);
        permit.await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn each_client_runs_one_mutation_at_a_time() {
        let (limiter, [client, other]) =
            (LargeMutationLimiter::default(), [1, 2].map(|id| ClientKey::new([id, id, 1])));
        let first = limiter.acquire(client).now_or_never().unwrap();
        assert!(limiter.acquire(client).now_or_never().is_none());
        assert!(limiter.acquire(other).now_or_never().is_some());
        drop(first);
        assert!(limiter.acquire(client).now_or_never().is_some());
    }
}
