//! Keeps the shards of a stopping node in step, because each may still need the partitions and coordinators of others.
//!
//! Each step has a channel that carries no messages. Every shard holds one of its senders until it has finished the
//! step, so the channel closes once all have. A step thus costs one wake-up per shard, and no calls between shards.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use async_channel::{Receiver, Sender};

/// A step of a shutdown that all shards finish before any continues. Every shard must pass each step that any does.
#[derive(Debug, Clone, Copy)]
pub enum ShutdownStep {
    /// The AMQP, MQTT and STOMP connections have received their confirms and committed their acknowledgements.
    CloseGateway,
    /// The RocketMQ connections have finished their sends and stored their offsets.
    CloseRocketMq,
    /// The queues have stopped forwarding messages, and have committed their progress.
    StopForwards,
    /// The queues have removed this node from their rosters.
    LeaveRosters,
    /// The leaderships have been handed over, as far as that was possible.
    HandOver,
    /// The listeners are closed.
    CloseListeners,
    /// The producers whose batches are forwarded have disconnected.
    DismissProducers,
    /// All remaining requests have completed.
    FinishRequests,
}

const STEPS: usize = ShutdownStep::FinishRequests as usize + 1;

/// One shard's part in the barriers of a shutdown. Each clone is a further participant, until it is dropped.
#[derive(Clone)]
pub struct ShutdownBarrier([Step; STEPS]);

#[derive(Clone)]
struct Step {
    unfinished: RefCell<Option<Sender<Infallible>>>,
    all_finished: Receiver<Infallible>,
}

impl Default for ShutdownBarrier {
    fn default() -> Self {
        Self(std::array::from_fn(|_| {
            let (sender, all_finished) = async_channel::bounded(1);
            Step { unfinished: RefCell::new(Some(sender)), all_finished }
        }))
    }
}

impl ShutdownBarrier {
    /// Runs this shard's `work` for a step, and then waits until all shards have finished theirs.
    ///
    /// Returns `false` if both together take longer than `timeout`. Unfinished work is then canceled, and the other
    /// shards no longer wait for it.
    pub async fn pass(&self, step: ShutdownStep, timeout: Duration, work: impl Future<Output = ()>) -> bool {
        let step = &self.0[step as usize];
        let unfinished = step.unfinished.take();
        let passed = async move {
            work.await;
            drop(unfinished);
            let Err(_closed) = step.all_finished.recv().await;
        };
        reactor::timeout(timeout, passed).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use futures_util::future::join;

    use super::ShutdownStep::{CloseGateway, StopForwards};
    use super::*;
    use crate::join::join_all;

    const SHORT: Duration = Duration::from_millis(10);
    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn no_shard_continues_before_all_have_finished() {
        let test = || async {
            let (shards, finished) = (vec![ShutdownBarrier::default(); 192], Cell::new(0));
            let work = async |index: usize| {
                reactor::sleep(Duration::from_micros(50 * index as u64)).await;
                finished.update(|count| count + 1);
            };
            let pass = async |index: usize| {
                assert!(shards[index].pass(CloseGateway, LONG, work(index)).await);
                assert_eq!(finished.get(), shards.len());
            };
            join_all((0..shards.len()).map(pass)).await;
            assert!(!shards[0].pass(StopForwards, SHORT, ready(())).await, "each step has its own barrier");
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn shard_that_gives_up_or_exits_is_not_awaited() {
        let test = || async {
            let waiting = ShutdownBarrier::default();
            let stuck = waiting.clone();
            let giving_up = stuck.pass(CloseGateway, SHORT, pending());
            assert_eq!(join(waiting.pass(CloseGateway, LONG, ready(())), giving_up).await, (true, false));
            drop(stuck);
            assert!(waiting.pass(StopForwards, LONG, ready(())).await);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
