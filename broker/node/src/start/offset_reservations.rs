//! The per-shard task that keeps the partitions of memory topics from running out of offsets.

use std::rc::Rc;

use broker_controller::command::Mode;
use broker_controller::commands::memory_topics::ReserveOffsets;
use broker_server::context::Context;

use crate::limits::OFFSET_RESERVATION_INTERVAL;

/// Requests a new leader epoch for each memory log that needs one, until the control plane stops.
pub(super) async fn run(context: Rc<Context>) {
    loop {
        let logs = context.shard.store.next_logs_low_on_offsets().await;
        let commands: Vec<_> = logs.into_iter().map(|(log, epoch)| ReserveOffsets { log, epoch }).collect();
        // If an individual command fails, the next append reports its log again.
        if context.control.propose(commands, Mode::Apply).await.is_err() {
            return;
        }
        reactor::sleep(OFFSET_RESERVATION_INTERVAL).await;
    }
}
