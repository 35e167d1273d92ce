//! Saves the wake-up for a response that only permits the caller's next request.

use std::pin::Pin;
use std::time::Duration;

use futures_util::FutureExt as _;

/// The longest time for which a response stays unread.
const UNREAD_TIME_MAX: Duration = Duration::from_millis(25);

/// Starts a call, but looks for its response only once `needed` has completed, or at the next tick. A response that has
/// arrived by then has not woken this shard.
///
/// The call must go to a [sibling](crate::context::Context::is_sibling). Any other may stall until it is polled again.
pub async fn unhurried<F: Future>(mut call: Pin<&mut F>, needed: impl Future<Output = ()>) -> F::Output {
    if let Some(response) = call.as_mut().now_or_never() {
        return response;
    }
    let _ = reactor::timeout(reactor::until_tick(UNREAD_TIME_MAX), needed).await;
    call.await
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake, Waker};

    use futures_channel::oneshot;

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn response_wakes_nobody_and_is_read_even_if_it_is_never_needed() {
        let test = || async {
            let (wakes, (sender, receiver)) = (Arc::new(Wakes::default()), oneshot::channel());
            let (waker, receiver) = (Waker::from(Arc::clone(&wakes)), pin!(receiver));
            let mut call = pin!(unhurried(receiver, pending()));
            assert!(call.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            sender.send(7).unwrap();
            assert_eq!(wakes.0.load(Ordering::Relaxed), 0);
            assert_eq!(call.await, Ok(7));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
