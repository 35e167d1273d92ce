//! Lets the features of a partition finish their work before a planned leader change pauses its appends.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

use broker_shard::PartitionId;
use broker_shard::partition::Partition;
use futures_channel::oneshot;
use futures_util::future::{Either, LocalBoxFuture, select};
use reactor::Priority;

use crate::ReplicaManager;

/// Starts to prepare a partition for a planned leader change, or returns `None` if there is nothing to do.
///
/// The future must end within seconds, and be cancel-safe. Its result is dropped when the leadership ends or the
/// change is abandoned.
pub type HandoverHook = Box<dyn Fn(PartitionId) -> Option<LocalBoxFuture<'static, Box<dyn Any>>>>;

/// The preparation of one leadership.
#[derive(Default)]
pub(crate) struct Preparation(RefCell<Option<Task>>);

struct Task {
    is_finished: Rc<Cell<bool>>,
    /// Ends the task when it is dropped.
    _guard: oneshot::Sender<()>,
}

impl ReplicaManager {
    /// Sets the hook that prepares partitions for planned leader changes. Later calls are ignored.
    pub fn on_handover(self: &Rc<Self>, hook: HandoverHook) {
        self.handover_hook.get_or_init(|| (hook, Rc::downgrade(self)));
    }
}

impl Preparation {
    /// Starts the preparation unless it has been started, and returns whether it has finished.
    pub(crate) fn start(&self, manager: &ReplicaManager, partition: &Partition) -> bool {
        if self.is_started() {
            return !self.is_running();
        }
        let Some((hook, manager)) = manager.handover_hook.get() else { return true };
        let Some(preparing) = hook(partition.id) else { return true };
        let (is_finished, (guard, dropped)) = (Rc::new(Cell::new(false)), oneshot::channel());
        self.0.replace(Some(Task { is_finished: Rc::clone(&is_finished), _guard: guard }));
        let (manager, log) = (manager.clone(), partition.log.id());
        let task = async move {
            if let Either::Right((_prepared, dropped)) = select(dropped, preparing).await {
                is_finished.set(true);
                manager.upgrade().inspect(|manager| manager.check_now(log));
                let _ = dropped.await;
            }
        };
        reactor::spawn(Priority::Latency, "handover", task).detach();
        false
    }

    /// Lets the features of the partition continue.
    pub(crate) fn abandon(&self) {
        self.0.take();
    }

    pub(crate) fn is_started(&self) -> bool {
        self.0.borrow().is_some()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|task| !task.is_finished.get())
    }
}
