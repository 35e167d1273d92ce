//! Notifies the waiting pulls and pops of a gateway that a queue has messages.
//!
//! A long poll waits on its gateway, so it occupies no call slot. The leader keeps one watch for each queue and
//! gateway, and sends a single [`Wake`] when that watch ends. A wake can be lost, so pulls also poll.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_config::ids::ShardAddress;
use broker_ledger::Budget;
use broker_server::context::Context;
use broker_server::rpc;
use broker_shard::partition::Partition;
use reactor::Priority;
use reactor::resource::ClientKey;
use reactor::sync::Notify;
use storage::Watch;

use crate::calls::{Queue, Wake, Watched};
use crate::limits::{PULL_POLL_INTERVAL, PULL_WAIT_MAX, WATCH_BYTES};

/// The leader's side: the gateways that wait for the queues of this shard.
pub(crate) struct Watches {
    context: Rc<Context>,
    watched: RefCell<BTreeSet<(Watched, ShardAddress)>>,
    /// The queues for the next wake of each gateway to which a call is in flight.
    unsent: RefCell<BTreeMap<ShardAddress, BTreeSet<Watched>>>,
}

/// The gateway's side: the queues that have pulls in progress.
#[derive(Default)]
pub(crate) struct Waiters(RefCell<BTreeMap<Queue, Rc<Signal>>>);

/// The registration of one pull. Create it before calling the leader, whose wake can overtake its response.
pub(crate) struct Waiter<'a> {
    waiters: &'a Waiters,
    queue: Queue,
    signal: Rc<Signal>,
    earlier_wakes: u64,
}

#[derive(Default)]
struct Signal {
    wakes: Cell<u64>,
    notify: Notify,
}

impl Watches {
    pub(crate) fn new(context: &Rc<Context>) -> Rc<Self> {
        Rc::new(Self { context: Rc::clone(context), watched: RefCell::default(), unsent: RefCell::default() })
    }

    /// Wakes `gateway` when the last stable offset or the leadership of `partition` changes, or the watch expires.
    /// Does nothing if the client with `key` is short of memory.
    pub(crate) fn add(
        self: &Rc<Self>,
        queue: Queue,
        partition: Rc<Partition>,
        gateway: ShardAddress,
        key: ClientKey,
    ) {
        self.add_with(Watched { queue, pop_group: None }, gateway, key, || {
            let watch = Watch::new(1);
            partition.watch(&watch, 0);
            let state = move || (partition.log.last_stable_offset(), partition.leadership());
            let known = state();
            async move {
                while state() == known {
                    watch.grown().await;
                }
            }
        });
    }

    /// Like [`Self::add`], but waits for the future that `changed` returns. It is not called if the watch exists.
    pub(crate) fn add_with<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        watched: Watched,
        gateway: ShardAddress,
        key: ClientKey,
        changed: impl FnOnce() -> F,
    ) {
        // Watches must leave room for the client's commits and subscriptions.
        let pool = self.context.shard.ledger.pool(Budget::MessagingConsumers);
        let Some(mut memory) = pool.memory().try_reserve(key, WATCH_BYTES + pool.limit() / 16) else {
            return;
        };
        memory.force_resize(WATCH_BYTES + 2 * watched.pop_group.as_ref().map_or(0, String::len));
        let entry = (watched, gateway);
        if !self.watched.borrow_mut().insert(entry.clone()) {
            return;
        }
        let (watches, changed) = (Rc::clone(self), changed());
        let task = async move {
            let _ = reactor::timeout(PULL_WAIT_MAX, changed).await;
            watches.watched.borrow_mut().remove(&entry);
            // Boxed to keep an idle watch small.
            Box::pin(watches.wake(entry.0, gateway)).await;
            drop(memory);
        };
        reactor::spawn(Priority::Latency, "rocketmq-watch", task).detach();
    }

    async fn wake(&self, queue: Watched, gateway: ShardAddress) {
        if let Some(unsent) = self.unsent.borrow_mut().get_mut(&gateway) {
            unsent.insert(queue);
            return;
        }
        let mut queues = vec![queue];
        while !queues.is_empty() {
            self.unsent.borrow_mut().insert(gateway, BTreeSet::new());
            let _ =
                reactor::timeout(PULL_POLL_INTERVAL, rpc::call(&self.context, gateway, Wake(queues))).await;
            queues = self.unsent.borrow_mut().remove(&gateway).into_iter().flatten().collect();
        }
    }
}

impl Waiters {
    pub(crate) fn register(&self, queue: Queue) -> Waiter<'_> {
        let signal = Rc::clone(self.0.borrow_mut().entry(queue).or_default());
        Waiter { waiters: self, queue, earlier_wakes: signal.wakes.get(), signal }
    }

    pub(crate) fn wake(&self, queues: impl IntoIterator<Item = Queue>) {
        let signals = self.0.borrow();
        for signal in queues.into_iter().filter_map(|queue| signals.get(&queue)) {
            signal.wakes.update(|wakes| wakes + 1);
            signal.notify.notify_all();
        }
    }
}

impl Waiter<'_> {
    /// Waits until a wake has arrived since the registration.
    pub(crate) async fn woken(&self) {
        while self.signal.wakes.get() == self.earlier_wakes {
            self.signal.notify.notified().await;
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        // The map holds the other reference.
        if Rc::strong_count(&self.signal) == 2 {
            self.waiters.0.borrow_mut().remove(&self.queue);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn wake_before_the_wait_reaches_only_earlier_registrations() {
        let (waiters, queue) = (Waiters::default(), Queue { topic: [1; 16], index: 0 });
        let earlier = waiters.register(queue);
        drop(waiters.register(queue));
        waiters.wake([queue]);
        let later = waiters.register(queue);
        assert_eq!((earlier.woken().now_or_never(), later.woken().now_or_never()), (Some(()), None));
        drop((earlier, later));
        assert!(waiters.0.borrow().is_empty());
    }
}
