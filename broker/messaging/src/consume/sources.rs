//! Finds the queues from which the settlements of a transaction remove messages.

use std::collections::BTreeMap;

use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::amqp::Exception;
use wire::kafka::Uuid;

use super::protocol::Settled;
use super::{Inbox, Receipt, Settlement};
use crate::topology::QueuePart;
use crate::transaction::protocol::SettledBy;
use crate::transaction::rejection;

impl Inbox {
    /// Adds the settlements that remove a message from a stored queue to `sources`. The others change nothing that
    /// outlives a crash.
    ///
    /// # Errors
    /// Fails if a message that is to be removed is known to be back in its queue.
    pub(crate) async fn add_sources(
        &self,
        settlements: &[(Receipt, Settlement)],
        sources: &mut BTreeMap<QueuePart, SettledBy>,
    ) -> Result<(), Exception> {
        let messaging = &self.channel.messaging;
        for &(receipt, settlement) in settlements.iter().filter(|(_, settlement)| settlement.is_final()) {
            reactor::yield_if_needed().await;
            if !self.is_held(receipt) && !is_injected(InjectedBug::CommitIgnoresLostAcks) {
                return Err(rejection("a received message has already returned to its queue"));
            }
            let (Receipt { subscription, offset }, topology) = (receipt, messaging.topology());
            let part =
                self.channel.state.borrow().subscriptions.get(&subscription).map(|it| it.attachment.part);
            let Some(part) = part.filter(|part| topology.is_resumable(*part)) else { continue };
            let queue = topology.queue_by_id(&Uuid(part.queue));
            if settlement == Settlement::Reject && queue.is_some_and(|queue| queue.settings.keeps_rejected) {
                continue;
            }
            let gateway = messaging.context.address();
            let runs =
                &mut sources.entry(part).or_insert_with(|| SettledBy { gateway, runs: Vec::new() }).runs;
            match runs.last_mut() {
                Some((id, last))
                    if (*id, last.offsets.end, last.settlement) == (subscription, offset, settlement) =>
                {
                    last.offsets.end += 1;
                }
                _ => runs.push((subscription, Settled { offsets: offset..offset + 1, settlement })),
            }
        }
        Ok(())
    }
}
