//! Batches the requests of this shard's leaders to the controller. A leader has at most one waiting request.

use std::rc::Rc;

use broker_controller::command::Mode;
use broker_controller::commands::alter_partitions::{AlterPartitions, LeaderRequest};
use storage::types::LogId;

use crate::ReplicaManager;
use crate::limits::PARTITIONS_PER_CHANGE;

impl ReplicaManager {
    pub(crate) fn request_from_controller(&self, log: LogId, request: LeaderRequest) {
        self.controller_requests.borrow_mut().insert(log, request);
        self.controller_wakeup.notify_one();
    }
}

/// Forwards the leaders' requests to the control thread, batching all that have accumulated.
pub(crate) async fn forward_requests(manager: Rc<ReplicaManager>) {
    loop {
        let requests: Vec<_> = std::iter::from_fn(|| manager.controller_requests.borrow_mut().pop_first())
            .take(PARTITIONS_PER_CHANGE.count())
            .collect();
        if requests.is_empty() {
            manager.controller_wakeup.notified().await;
        } else if manager.control.propose(vec![AlterPartitions(requests)], Mode::Apply).await.is_err() {
            return;
        }
    }
}
