//! Limits how many large responses a shard builds concurrently.
//!
//! A response is large if it lists all resources of some type, or if its request names very many. The
//! intermediate data is many times the size of the encoded response, so such responses are built one at a
//! time. Clients are queued fairly ([`FairSemaphore`]), weighted by how long their earlier responses took.
//! Medium-sized responses have a separate queue, so a request for a hundred items never waits behind one for
//! a million.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use reactor::resource::ClientKey;
use reactor::resource::HoldClass;
use reactor::resource::{FairPermit, FairSemaphore};

use crate::limits;

/// Grants permits to build large responses, one at a time in each of two size classes.
pub struct LargeResponseLimiter {
    medium: Rc<FairSemaphore>,
    large: Rc<FairSemaphore>,
    /// The client addresses that currently hold an [`OverflowPermit`].
    overflow_addresses: RefCell<BTreeSet<usize>>,
}

/// Allows one response to queue without being charged to a memory account, because it is too large or because
/// its client has used up its share.
pub struct OverflowPermit<'a> {
    limiter: &'a LargeResponseLimiter,
    address: usize,
}

impl Drop for OverflowPermit<'_> {
    fn drop(&mut self) {
        self.limiter.overflow_addresses.borrow_mut().remove(&self.address);
    }
}

impl Default for LargeResponseLimiter {
    fn default() -> LargeResponseLimiter {
        LargeResponseLimiter {
            medium: FairSemaphore::new(1),
            large: FairSemaphore::new(1),
            overflow_addresses: RefCell::default(),
        }
    }
}

impl LargeResponseLimiter {
    /// Takes the single overflow permit of the client's address. Returns `None` if the permit is already in
    /// use.
    pub fn try_overflow(&self, origin: ClientKey) -> Option<OverflowPermit<'_>> {
        let address = origin.client_buckets().1;
        self.overflow_addresses
            .borrow_mut()
            .insert(address)
            .then(|| OverflowPermit { limiter: self, address })
    }

    /// Waits for a permit to build a response with about `item_count` items.
    pub async fn acquire(&self, origin: ClientKey, item_count: usize, keeps: HoldClass) -> FairPermit {
        let semaphore =
            if item_count > limits::MEDIUM_RESPONSE_ITEMS_MAX { &self.large } else { &self.medium };
        // Estimate one microsecond per item.
        semaphore.acquire_holding(origin, Duration::from_micros(item_count as u64), keeps).await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    fn client(number: u64) -> ClientKey {
        ClientKey::new([number, number, 1])
    }

    #[test]
    fn each_address_has_one_overflow_permit() {
        let limiter = LargeResponseLimiter::default();
        let first = limiter.try_overflow(client(1));
        assert!(first.is_some() && limiter.try_overflow(client(2)).is_none());
        assert!(limiter.try_overflow(ClientKey::new([1, 1, 2])).is_some());
        drop(first);
        assert!(limiter.try_overflow(client(2)).is_some());
    }

    #[test]
    fn permits_are_fair_and_medium_responses_bypass_large_ones() {
        let (limiter, many) = (LargeResponseLimiter::default(), limits::MEDIUM_RESPONSE_ITEMS_MAX + 1);
        let first = limiter.acquire(client(1), many, HoldClass(0)).now_or_never().unwrap();
        let mut heavy: Vec<_> =
            (0..5).map(|_| Box::pin(limiter.acquire(client(1), many, HoldClass(0)))).collect();
        assert!(heavy.iter_mut().all(|waiter| waiter.as_mut().now_or_never().is_none()));
        let mut other = pin!(limiter.acquire(client(2), many, HoldClass(0)));
        assert!(other.as_mut().now_or_never().is_none());
        assert!(
            limiter.acquire(client(1), 100, HoldClass(0)).now_or_never().is_some(),
            "a medium response must not wait"
        );
        drop(first);
        assert!(heavy.iter_mut().all(|waiter| waiter.as_mut().now_or_never().is_none()));
        assert!(
            other.now_or_never().is_some(),
            "the second client must be served before the first client's five queued requests"
        );
        assert_eq!(heavy.iter_mut().filter_map(|waiter| waiter.as_mut().now_or_never()).count(), 5);
    }
}
