//! Makes a rule or a forwarder wait for the MQTT subscribers that are behind with its messages.
//!
//! A coordinator stores such a message for every session that keeps acknowledging, even beyond the session's limit. In
//! return, the sender asks after a few hundred messages whether it must wait. It then has nothing in flight, so the wait
//! does not delay a handover.

use std::cell::Cell;

use broker_metadata::messaging::queue::QueueDefinition;

use super::sender::Sender;
use crate::limits::{BACKLOG_CHECK_MESSAGES, BACKLOG_CHECK_UNIT_BYTES, BACKLOG_POLL_INTERVAL};
use crate::mqtt;

/// The number of messages that were sent to MQTT subscribers since the last check of their backlogs.
#[derive(Default)]
pub(super) struct Pace(Cell<usize>);

impl Pace {
    /// Counts messages that have a total size of `bytes`.
    pub(super) fn count(&self, messages: usize, bytes: usize) {
        self.0.update(|count| count + messages.max(bytes / BACKLOG_CHECK_UNIT_BYTES));
    }

    /// Marks the messages of `sender` as those of `source`. If a check is due, waits for the subscribers of one
    /// coordinator or of all, or until `has_ended` returns `true`.
    pub(super) async fn wait(
        &self,
        sender: &Sender,
        source: &QueueDefinition,
        coordinator: Option<i32>,
        has_ended: impl Fn() -> bool,
    ) {
        let forward = mqtt::ForwardId(u128::from_le_bytes(source.id.0) as u64);
        sender.confirms.forward.set(Some(forward));
        if self.0.get() < BACKLOG_CHECK_MESSAGES {
            return;
        }
        while let Some(subscribers) = mqtt::subscribers(&sender.messaging)
            && subscribers.are_behind(forward, coordinator).await
            && !has_ended()
        {
            reactor::sleep(BACKLOG_POLL_INTERVAL).await;
        }
        self.0.set(0);
    }
}
