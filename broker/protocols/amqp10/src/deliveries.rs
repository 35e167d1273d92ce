//! Connects the [`Unsettled`] deliveries of a session to its inbox and to its client.

use std::rc::Rc;

use broker_messaging::consume::{DeliverySink, Inbox, Receipt, Settlement};
use broker_messaging::stats::Event;
use broker_messaging::transaction::Settlements;
use wire_amqp10::{Disposition, Map, Outcome, Performative, Role};

use crate::peer::Closing;
use crate::transport::Transport;
use crate::unsettled::{Effects, LinkState, Retired, Unsettled};

/// The inbox of a session, and the deliveries that the client has not settled.
pub(crate) type Deliveries = Unsettled<SessionEffects>;

/// The ways from a session to its queues and to its client.
pub(crate) struct SessionEffects {
    transport: Rc<Transport>,
    inbox: Rc<Inbox>,
}

impl Deliveries {
    pub(crate) fn new(transport: &Rc<Transport>, sink: Rc<dyn DeliverySink>) -> Rc<Self> {
        let peer = &transport.peer;
        let inbox = Rc::new(Inbox::new(&peer.messaging, &peer.client, transport.channel, sink));
        Rc::new(Self::with_effects(SessionEffects { transport: Rc::clone(transport), inbox }))
    }

    pub(crate) fn inbox(&self) -> &Rc<Inbox> {
        &self.effects.inbox
    }

    /// Returns `false` if a delivery is known to be back in its queue.
    pub(crate) fn is_held(&self, retired: &Retired<Receipt>) -> bool {
        self.inbox().is_held(retired.receipt)
    }

    /// Returns the settlements of outcomes, once the hosts have their annotations.
    pub(crate) async fn prepare_commit(&self, retired: &[Retired<Receipt>]) -> Settlements<'_> {
        let mut annotated = retired.iter().filter_map(|it| Some((it.receipt, it.annotations()?))).peekable();
        if annotated.peek().is_some() {
            annotated.for_each(|(receipt, annotations)| self.inbox().annotate(receipt, annotations));
            Box::pin(self.inbox().synchronize()).await;
        }
        (self.inbox(), retired.iter().map(|it| (it.receipt, it.settlement)).collect())
    }

    /// Settles deliveries whose messages have been passed to their queues, as in [`Self::finish_commit`].
    pub(crate) fn finish_all(&self, retired: Vec<Retired<Receipt>>, is_committed: bool) {
        let acknowledged =
            retired.iter().filter(|it| is_committed && it.settlement == Settlement::Acknowledge);
        self.effects.count_acknowledged(acknowledged.count() as u64);
        for retired in retired {
            self.finish_commit(retired, is_committed);
        }
    }

    /// Undoes outcomes as in [`Self::restore`], and waits until the hosts have requeued the messages.
    pub(crate) async fn roll_back(&self, retired: Vec<Retired<Receipt>>) {
        for retired in retired {
            self.restore(retired);
        }
        self.inbox().synchronize().await;
    }

    /// Commits the outcomes of a link in the receiver settle mode `second`. Returns after [`Self::remove_link`].
    pub(crate) async fn confirm(&self, link: &LinkState<Receipt>) {
        while let Some(batch) = link.next_unconfirmed().await {
            let (inbox, settlements) = Box::pin(self.prepare_commit(&batch)).await;
            let is_committed = Box::pin(inbox.settle_and_commit(&settlements)).await;
            self.finish_all(batch, is_committed);
        }
    }

    /// Ends the session's consumers, requeues all of its deliveries, and waits until that is committed. Its links must
    /// have finished.
    pub(crate) async fn close(&self) {
        self.return_abandoned(self.is_ended_by_client());
        assert!(self.is_empty(), "no link or delivery outlives its session");
        self.inbox().close().await;
    }

    /// Returns whether the client has ended the session or closed its connection.
    pub(crate) fn is_ended_by_client(&self) -> bool {
        let transport = &self.effects.transport;
        matches!(transport.closing(), Some(Closing::Requested)) || transport.peer.is_closed_by_client()
    }
}

impl Effects for SessionEffects {
    type Receipt = Receipt;

    fn settle(&self, receipt: Receipt, settlement: Settlement) {
        self.inbox.settle(receipt, settlement);
    }

    fn annotate(&self, receipt: Receipt, annotations: &Map) {
        self.inbox.annotate(receipt, annotations);
    }

    fn dispose(&self, id: u32, outcome: Outcome) {
        self.transport.dispose(Role::Sender, id, outcome.into());
    }

    fn dispose_range(&self, disposition: &Disposition) {
        let settled = Disposition { role: Role::Sender, settled: true, state: None, ..disposition.clone() };
        self.transport.put(&Performative::Disposition(settled));
    }

    fn count_acknowledged(&self, count: u64) {
        self.transport.record(Event::Acknowledge, count);
    }

    fn set_unsettled(&self, count: usize) {
        self.transport.info.unacknowledged.set(count as u64);
    }
}
