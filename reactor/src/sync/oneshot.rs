//! A channel for sending a single value between tasks on one reactor.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

struct Channel<T> {
    value: Option<T>,
    waker: Option<Waker>,
    sender_dropped: bool,
    receiver_dropped: bool,
}

/// The error returned when the sender is dropped without sending a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("channel closed")]
pub struct Closed;

/// The sending half of a [`oneshot`] channel.
pub struct Sender<T>(Rc<RefCell<Channel<T>>>);

/// The receiving half of a [`oneshot`] channel. Await it to get the value.
#[must_use = "futures do nothing unless awaited"]
pub struct Receiver<T>(Rc<RefCell<Channel<T>>>);

/// Creates a channel for a single value.
pub fn oneshot<T>() -> (Sender<T>, Receiver<T>) {
    let channel = Channel { value: None, waker: None, sender_dropped: false, receiver_dropped: false };
    let channel = Rc::new(RefCell::new(channel));
    (Sender(channel.clone()), Receiver(channel))
}

impl<T> Sender<T> {
    /// Sends `value`, or returns it as the error if the receiver was dropped.
    pub fn send(self, value: T) -> Result<(), T> {
        let mut channel = self.0.borrow_mut();
        if channel.receiver_dropped {
            return Err(value);
        }
        channel.value = Some(value);
        Ok(())
    }

    /// Returns `true` if the receiver was dropped.
    pub fn is_closed(&self) -> bool {
        self.0.borrow().receiver_dropped
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let waker = {
            let mut channel = self.0.borrow_mut();
            channel.sender_dropped = true;
            channel.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Future for Receiver<T> {
    type Output = Result<T, Closed>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut channel = self.0.borrow_mut();
        if let Some(value) = channel.value.take() {
            return Poll::Ready(Ok(value));
        }
        if channel.sender_dropped {
            return Poll::Ready(Err(Closed));
        }
        channel.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let value = {
            let mut channel = self.0.borrow_mut();
            channel.receiver_dropped = true;
            channel.waker = None;
            channel.value.take()
        };
        drop(value);
    }
}
