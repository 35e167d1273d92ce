//! Serves the requests of gateways, other coordinators and administrators. Each is cancel safe.

use broker_messaging::mqtt::ForwardId;

use super::SessionCoordinator;
use crate::Qos;
use crate::limits::POLL_WAIT;
use crate::protocol::{
    Barrier, Command, CommandBatch, Outstanding, Poll, Relay, Request, Response, RoomQuery, RoomReport,
    SessionName, Submitted,
};
use crate::state::{FoundSession, SessionQuery};

impl SessionCoordinator {
    /// Serves a request. Returns `None` if the caller must repeat it, possibly to another coordinator.
    pub(crate) async fn serve(&self, request: Request) -> Option<Response> {
        if self.log.is_loading() {
            self.log.changed.notified().await;
        }
        self.log.check_serving().ok()?;
        match request {
            Request::Submit { batch, first_epoch } => self.submit(&batch, first_epoch).await,
            Request::Poll(poll) => self.poll(*poll).await,
            Request::ReadPayload(read) => self.read_payload(&read).await,
            Request::HasRoom(query) => self.report_room(&query).await,
            Request::IsAwaited(forward) => {
                Some(Response::IsAwaited(self.state.borrow().is_awaited(ForwardId(forward))))
            }
            Request::WaitingWills(client) => {
                let topics = self.state.borrow().will_copies.topics_of(client);
                self.commit_will_removals().await.map(|()| Response::WaitingWills(topics))
            }
            Request::Relay { source, relays } => self.accept(source, &relays).await,
            Request::Await { min_epoch, .. } if self.log.epoch.0 < min_epoch => None,
            Request::Await { barrier, .. } => self.pass(barrier).await.map(|()| Response::Passed),
            Request::List(listing) => {
                let (sessions, next) = self.step(|state| state.list(&listing)).await?;
                Some(Response::Sessions { sessions, next })
            }
            Request::Delete(name) => self.delete(&name).await,
        }
    }

    /// Searches the next sessions, and returns the name to continue after. Returns `None` unless it is serving.
    pub(crate) async fn search(
        &self,
        query: &SessionQuery<'_>,
        after: Option<&SessionName>,
    ) -> Option<(Vec<FoundSession>, Option<SessionName>)> {
        self.log.check_serving().ok()?;
        self.step(|state| state.search(query, after)).await
    }

    async fn report_room(&self, RoomQuery { vhost, topics }: &RoomQuery) -> Option<Response> {
        let mut are_stored = Vec::with_capacity(topics.len());
        for topic in topics {
            are_stored.push(self.state.borrow().stores_topic(vhost, topic));
            reactor::yield_if_needed().await;
        }
        let has_room = self.step(|state| state.has_room(vhost)).await?;
        Some(Response::HasRoom(Box::new(RoomReport { has_room, are_stored })))
    }

    async fn delete(&self, name: &SessionName) -> Option<Response> {
        let existed = self.step(|state| state.delete(name)).await?;
        self.commit().await?;
        Some(Response::Deleted { existed })
    }

    async fn pass(&self, barrier: Barrier) -> Option<()> {
        match barrier {
            Barrier::Routes => self.confirm_routes().await,
            Barrier::GroupRoutes => {
                let end = self.state.borrow().relay_end();
                self.wait_until(|state| state.has_announced(end)).await?;
                self.confirm_routes().await
            }
            Barrier::Lane(target) => {
                let end = self.state.borrow().relay_end();
                self.wait_until(|state| state.has_relayed_to(target, end)).await
            }
        }
    }

    /// Commits a batch, and responds with its replies and the stamps of its new connections.
    async fn submit(&self, batch: &CommandBatch, first_epoch: i32) -> Option<Response> {
        self.state.borrow_mut().heard_from(batch.gateway);
        let writes_before = self.started_writes.get();
        let replies = loop {
            self.wait_for_disk().await?;
            self.wait_until(|state| {
                !state.is_congested() && !state.waits_for_relays() && !state.awaits_spill()
            })
            .await?;
            if let Some(Some(replies)) =
                self.step_unless_paused(|state| state.submit(batch, first_epoch)).await?
            {
                break replies;
            }
        };
        self.count_intake();
        let stamps = self.state.borrow().stamps_for(batch);
        self.commit().await?;
        // Without a commit, a deposed leader could confirm a publication that a subscriber of its successor misses.
        let is_confirmed = |command: &Command| {
            command.publication().is_some_and(|publication| publication.qos > Qos::AtMostOnce)
        };
        if self.committed_writes.get() <= writes_before && batch.commands.iter().any(is_confirmed) {
            self.log.confirm_leadership().await.ok()?;
        }
        let topics_of = |client| self.state.borrow().will_copies.topics_of(client);
        let mut waiting_wills: Vec<_> =
            stamps.iter().map(|(id, stamp)| (*id, topics_of(stamp.client))).collect();
        waiting_wills.retain(|(_, topics)| !topics.is_empty());
        if !stamps.is_empty() {
            self.commit_will_removals().await?;
        }
        let busy_lanes = self.state.borrow().busy_lanes();
        let has_unconfirmed_routes = self.has_unconfirmed_routes();
        let outstanding = Outstanding { epoch: self.log.epoch.0, busy_lanes, has_unconfirmed_routes };
        Some(Response::Submitted(Box::new(Submitted { replies, outstanding, stamps, waiting_wills })))
    }

    async fn poll(&self, Poll { gateway, position, room }: Poll) -> Option<Response> {
        self.state.borrow_mut().heard_from(gateway);
        self.state.borrow_mut().set_room(gateway, room);
        let position = self.step(|state| state.open_stream(gateway, position, reactor::random_u64())).await?;
        self.state.borrow_mut().announce_generation(gateway);
        if self.handover.is_paused() {
            self.changed.notify_all();
        }
        let _ = reactor::timeout(POLL_WAIT, self.wait_until(|state| state.has_notices(gateway))).await;
        let was_congested = self.state.borrow().is_congested();
        let (position, notices) = self.state.borrow_mut().take_notices(gateway, position)?;
        // Commands and the pager may wait for room in the stream. An ordinary delivery wakes no background task.
        if was_congested || notices.is_empty() || self.state.borrow().needs_fetch() {
            self.changed.notify_all();
        }
        self.commit().await?;
        Some(Response::Notices { position, notices })
    }

    async fn accept(&self, source: i32, relays: &[(u64, Relay)]) -> Option<Response> {
        let mut is_applied = relays.is_empty();
        while !is_applied {
            self.wait_for_disk().await?;
            self.wait_until(|state| !state.is_congested() && !state.delays_relays(source, relays)).await?;
            is_applied = self.step_unless_paused(|state| state.accept(source, relays)).await? == Some(true);
        }
        self.commit().await?;
        Some(Response::Relayed(self.state.borrow().shortage()))
    }
}
