//! Large requests for changes of metadata: of each client one at a time is at work.
//!
//! They wait for the control thread, where clients take turns, and hold the memory meanwhile that they were taken apart into. Many
//! of one client would hold all of it, and so keep those of others from getting there.

use std::cell::RefCell;
use std::collections::BTreeMap;

use reactor::sync::{Permit, Semaphore};
use storage::Origin;

/// See the module.
#[derive(Default)]
pub struct LargeChanges {
    /// By the client's number in its [`Origin`], of which there are about a thousand.
    clients: RefCell<BTreeMap<usize, Semaphore>>,
}

impl LargeChanges {
    /// Waits until no other of the same client is at work, as long as the result is kept.
    pub async fn begin(&self, origin: Origin) -> Permit {
        let (client, _) = origin.client();
        let one = self.clients.borrow_mut().entry(client).or_insert_with(|| Semaphore::new(1)).acquire(1);
        one.await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn one_of_each_client_is_at_work() {
        let (changes, [one, other]) = (LargeChanges::default(), [1, 2].map(|who| Origin::new([who, who, 1])));
        let first = changes.begin(one).now_or_never().unwrap();
        assert!(changes.begin(one).now_or_never().is_none());
        assert!(changes.begin(other).now_or_never().is_some());
        drop(first);
        assert!(changes.begin(one).now_or_never().is_some());
    }
}
