//! Waits for many futures at once, with little code per caller.

use std::pin::Pin;

use futures_util::future::{LocalBoxFuture, maybe_done};

type ErasedFuture<'a> = Pin<&'a mut (dyn Future<Output = ()> + 'a)>;

/// Runs futures concurrently, and returns their outputs in order. The iterator is consumed at the first poll.
///
/// [`futures_util::future::join_all`] compiles a scheduler for each type of future. This function shares one, at the
/// cost of an allocation per future, so use the original for produce, fetch and acknowledgement paths.
pub async fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    // These loops compile to much less code than `collect`.
    let (mut slots, mut outputs) = (Vec::new(), Vec::new());
    for future in futures {
        slots.push(Box::pin(maybe_done(future)));
    }
    let mut erased = Vec::<ErasedFuture<'_>>::with_capacity(slots.len());
    for slot in &mut slots {
        erased.push(slot.as_mut());
    }
    join_erased(erased).await;
    for slot in &mut slots {
        let Some(output) = slot.as_mut().take_output() else { unreachable!("every future has completed") };
        outputs.push(output);
    }
    outputs
}

#[inline(never)]
fn join_erased(futures: Vec<ErasedFuture<'_>>) -> LocalBoxFuture<'_, Vec<()>> {
    Box::pin(futures_util::future::join_all(futures))
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use futures_channel::oneshot;

    #[test]
    fn outputs_keep_their_order_when_futures_complete_in_reverse() {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let mut joined = std::pin::pin!(super::join_all(receivers));
        let mut context = Context::from_waker(Waker::noop());
        for (index, sender) in senders.into_iter().enumerate().rev() {
            assert!(joined.as_mut().poll(&mut context).is_pending());
            sender.send(index).unwrap();
        }
        assert_eq!(joined.poll(&mut context), Poll::Ready(vec![Ok(0), Ok(1), Ok(2)]));
    }
}
