//! The unsettled deliveries of a session, and their dispositions (section 2.6.12).
//!
//! A delivery is *retired* once it has an outcome. Usually that settles it at once. In a transaction, and in the receiver
//! settle mode `second`, it waits for a commit instead, and can outlive its link.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

use broker_messaging::consume::{DeliverySink, Inbox, Receipt, Settlement};
use broker_messaging::stats::Event;
use reactor::sync::Notify;
use wire_amqp10::{Disposition, Outcome, Performative, Role};

use crate::outcomes::{self, FAILED, Release};
use crate::peer::Closing;
use crate::transport::Transport;

/// The inbox of a session, and the deliveries that the client has not settled.
pub(crate) struct Deliveries {
    transport: Rc<Transport>,
    inbox: Rc<Inbox>,
    /// The consuming links, by handle.
    links: RefCell<BTreeMap<u32, Rc<LinkState>>>,
    /// By delivery ID. The inbox limits their number.
    unsettled: RefCell<BTreeMap<u32, Unsettled>>,
    /// Whether the end of a link has ever returned a delivery to its queue.
    has_returned: Cell<bool>,
}

/// The way in which the deliveries of one link are settled.
pub(crate) struct Policy {
    pub(crate) release: Release,
    pub(crate) default_outcome: Outcome,
    /// Whether the receiver settle mode is `second`. The broker then settles a delivery once its removal is committed.
    pub(crate) confirms: bool,
}

/// The settlement state of a consuming link.
pub(crate) struct LinkState {
    policy: Policy,
    /// The deliveries for the next commit of [`Deliveries::confirm`].
    unconfirmed: RefCell<Vec<Retired>>,
    is_ended: Cell<bool>,
    changed: Notify,
}

/// A delivery whose outcome has not taken effect yet.
pub(crate) struct Retired {
    id: u32,
    receipt: Receipt,
    outcome: Outcome,
    settlement: Settlement,
}

struct Unsettled {
    link: Rc<LinkState>,
    receipt: Receipt,
    /// Whether a [`Retired`] is responsible for the receipt.
    is_retired: bool,
}

impl Deliveries {
    pub(crate) fn new(transport: &Rc<Transport>, sink: Rc<dyn DeliverySink>) -> Rc<Self> {
        let peer = &transport.peer;
        Rc::new(Self {
            transport: Rc::clone(transport),
            inbox: Rc::new(Inbox::new(&peer.messaging, &peer.client, transport.channel, sink)),
            links: RefCell::default(),
            unsettled: RefCell::default(),
            has_returned: Cell::new(false),
        })
    }

    pub(crate) fn inbox(&self) -> &Rc<Inbox> {
        &self.inbox
    }

    /// Registers a consuming link, whose task must then run [`Self::confirm`].
    pub(crate) fn add_link(&self, handle: u32, policy: Policy) -> Rc<LinkState> {
        let (unconfirmed, is_ended, changed) = (RefCell::default(), Cell::new(false), Notify::new());
        let link = Rc::new(LinkState { policy, unconfirmed, is_ended, changed });
        self.links.borrow_mut().insert(handle, Rc::clone(&link));
        link
    }

    /// Ends a link. Its unsettled deliveries stay until [`Self::return_unsettled`] or [`Self::close`].
    pub(crate) fn remove_link(&self, handle: u32) {
        if let Some(link) = self.links.borrow_mut().remove(&handle) {
            link.is_ended.set(true);
            link.changed.notify_all();
        }
    }

    /// Returns whether a link reads a stream.
    pub(crate) fn is_stream(&self, handle: u32) -> bool {
        self.links.borrow().get(&handle).is_some_and(|link| link.policy.release == Release::Ignored)
    }

    /// Records that a delivery has started. A settled one is acknowledged at once.
    pub(crate) fn sent(&self, handle: u32, id: u32, receipt: Receipt, is_settled: bool) {
        if is_settled {
            return self.inbox.settle(receipt, Settlement::Acknowledge);
        }
        let Some(link) = self.links.borrow().get(&handle).cloned() else {
            return self.inbox.settle(receipt, Settlement::Requeue);
        };
        let replaced = self.unsettled.borrow_mut().insert(id, Unsettled { link, receipt, is_retired: false });
        // The IDs have wrapped around, so the client can no longer name the earlier delivery.
        if let Some(Unsettled { receipt, is_retired: false, .. }) = replaced {
            self.inbox.settle(receipt, Settlement::Requeue);
        }
        self.update_statistics();
    }

    /// Applies a disposition that is not part of a transaction.
    pub(crate) fn settle(&self, disposition: &Disposition) {
        let mut acknowledged = 0;
        let is_known = self.retire_each(disposition, &mut |link, retired| {
            let removes_message = matches!(retired.settlement, Settlement::Acknowledge | Settlement::Reject);
            if link.policy.confirms && removes_message && !disposition.settled && !link.is_ended.get() {
                link.unconfirmed.borrow_mut().push(retired);
                link.changed.notify_all();
                return false;
            }
            acknowledged += u64::from(retired.settlement == Settlement::Acknowledge);
            self.inbox.settle(retired.receipt, retired.settlement);
            if !disposition.settled {
                self.transport.dispose(Role::Sender, retired.id, retired.outcome.into());
            }
            true
        });
        self.transport.record(Event::Acknowledge, acknowledged);
        // Browsed messages and management responses are not tracked, but their receiver may wait for their settlement.
        if !is_known && !disposition.settled && outcome_of(disposition).is_some() {
            let settled =
                Disposition { role: Role::Sender, settled: true, state: None, ..disposition.clone() };
            self.transport.put(&Performative::Disposition(settled));
        }
    }

    /// Returns the deliveries to which a transactional disposition gives an outcome. Each must reach [`Self::commit`],
    /// [`Self::roll_back`] or [`Self::requeue`]. Returns `None` if they seem to have ended with their link.
    pub(crate) fn retire(&self, disposition: &Disposition) -> Option<Vec<Retired>> {
        let mut all = Vec::new();
        let is_known = self.retire_each(disposition, &mut |_, retired| {
            all.push(retired);
            false
        });
        (is_known || !self.has_returned.get()).then_some(all)
    }

    /// Returns `false` if a delivery is known to be back in its queue.
    pub(crate) fn is_held(&self, retired: &Retired) -> bool {
        self.inbox.is_held(retired.receipt)
    }

    /// Applies outcomes, and waits until they are committed. Returns `false` if any message may be redelivered.
    pub(crate) async fn commit(&self, retired: &[Retired]) -> bool {
        let settlements: Vec<_> = retired.iter().map(|it| (it.receipt, it.settlement)).collect();
        let acknowledged = retired.iter().filter(|it| it.settlement == Settlement::Acknowledge).count();
        self.transport.record(Event::Acknowledge, acknowledged as u64);
        let is_committed = self.inbox.settle_and_commit(&settlements).await;
        for Retired { id, outcome, .. } in retired {
            self.settle_for_client(*id, if is_committed { outcome } else { &FAILED });
        }
        is_committed
    }

    /// Undoes outcomes, and waits until the hosts have requeued the messages. A delivery that the client has not settled
    /// stays with its link instead (section 4.4.4.2).
    pub(crate) async fn roll_back(&self, retired: Vec<Retired>) {
        for Retired { id, receipt, .. } in retired {
            match self.unsettled.borrow_mut().get_mut(&id) {
                Some(unsettled) => unsettled.is_retired = false,
                None => self.inbox.settle(receipt, Settlement::Requeue),
            }
        }
        self.inbox.synchronize().await;
    }

    /// Returns a message to its queue in spite of its outcome.
    pub(crate) fn requeue(&self, retired: &Retired) {
        self.inbox.settle(retired.receipt, Settlement::Requeue);
        self.settle_for_client(retired.id, &FAILED);
    }

    /// Commits the outcomes of a link in the receiver settle mode `second`. Returns after [`Self::remove_link`].
    pub(crate) async fn confirm(&self, link: &LinkState) {
        loop {
            let batch = link.unconfirmed.take();
            if !batch.is_empty() {
                Box::pin(self.commit(&batch)).await;
            } else if link.is_ended.get() {
                return;
            } else {
                link.changed.notified().await;
            }
        }
    }

    /// Returns the unsettled deliveries of all removed links to their queues. `is_orderly` means that the client has
    /// asked for the end.
    pub(crate) fn return_unsettled(&self, is_orderly: bool) {
        // Qpid JMS first settles each message that its application has seen, and abandons only its prefetched ones.
        // Counting those would let one `JmsTemplate.receive` after another take a whole queue to its delivery limit.
        let are_unseen = is_orderly && self.transport.peer.is_qpid_jms;
        let outcome = if are_unseen { Outcome::Released } else { FAILED };
        self.unsettled.borrow_mut().retain(|_, Unsettled { link, receipt, is_retired }| {
            if link.is_ended.get() && !*is_retired {
                self.inbox.settle(*receipt, link.policy.release.settlement_of(&outcome));
                self.has_returned.set(true);
            }
            !link.is_ended.get()
        });
        self.update_statistics();
    }

    /// Ends the session's consumers, requeues all of its deliveries, and waits until that is committed.
    pub(crate) async fn close(&self) {
        self.return_unsettled(self.is_ended_by_client());
        self.inbox.close().await;
    }

    /// Returns whether the client has ended the session or closed its connection.
    pub(crate) fn is_ended_by_client(&self) -> bool {
        matches!(self.transport.closing(), Some(Closing::Requested))
            || self.transport.peer.is_closed_by_client()
    }

    /// Retires the deliveries of a disposition. `each` returns whether it has settled the delivery. Returns whether the
    /// disposition names any unsettled delivery. The cost does not depend on the width of its range.
    fn retire_each(
        &self,
        disposition: &Disposition,
        each: &mut dyn FnMut(&LinkState, Retired) -> bool,
    ) -> bool {
        let (outcome, mut is_known) = (outcome_of(disposition), false);
        let mut visit = |id: &u32, Unsettled { link, receipt, is_retired }: &mut Unsettled| {
            is_known = true;
            let outcome = outcome.or(disposition.settled.then_some(&link.policy.default_outcome));
            let Some(outcome) = outcome.filter(|_| !*is_retired) else { return disposition.settled };
            *is_retired = true;
            let settlement = link.policy.release.settlement_of(outcome);
            let retired =
                Retired { id: *id, receipt: *receipt, outcome: outcomes::detached(outcome), settlement };
            each(link, retired) || disposition.settled
        };
        for ids in id_ranges(disposition.first, disposition.last.unwrap_or(disposition.first)) {
            self.unsettled.borrow_mut().extract_if(ids, &mut visit).for_each(drop);
        }
        self.update_statistics();
        is_known
    }

    /// Settles a retired delivery, unless the client has done so or its link has ended.
    fn settle_for_client(&self, id: u32, outcome: &Outcome) {
        if self.unsettled.borrow_mut().remove(&id).is_some() {
            self.transport.dispose(Role::Sender, id, outcome.clone().into());
            self.update_statistics();
        }
    }

    fn update_statistics(&self) {
        self.transport.info.unacknowledged.set(self.unsettled.borrow().len() as u64);
    }
}

fn outcome_of(disposition: &Disposition) -> Option<&Outcome> {
    disposition.state.as_ref()?.outcome.as_ref()
}

/// Returns the serial numbers (RFC 1982) from `first` to `last`, in order. A reversed range is empty.
fn id_ranges(first: u32, last: u32) -> impl Iterator<Item = RangeInclusive<u32>> {
    let ranges = if first <= last {
        [Some(first..=last), None]
    } else if last.wrapping_sub(first).cast_signed() > 0 {
        [Some(first..=u32::MAX), Some(0..=last)]
    } else {
        [None, None]
    };
    ranges.into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::id_ranges;

    #[test]
    fn disposition_wraps_around_but_never_backwards() {
        let ids = |first, last| id_ranges(first, last).flatten().take(9).collect::<Vec<_>>();
        assert_eq!(ids(3, 5), [3, 4, 5]);
        assert_eq!(ids(u32::MAX - 1, 1), [u32::MAX - 1, u32::MAX, 0, 1]);
        assert!(ids(5, 3).is_empty());
    }
}
