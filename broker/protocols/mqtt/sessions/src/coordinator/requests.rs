//! Serves the requests of gateways, other coordinators and administrators. Each is cancel safe.

use super::SessionCoordinator;
use crate::limits::POLL_WAIT;
use crate::protocol::{ChannelId, Command, CommandBatch, Relay, Request, Response};
use crate::{Qos, SessionKey};

impl SessionCoordinator {
    /// Serves a request. Returns `None` if the caller must repeat it, possibly to another coordinator.
    pub(crate) async fn serve(&self, request: Request) -> Option<Response> {
        if self.log.is_loading() {
            self.log.changed.notified().await;
        }
        self.log.check_serving().ok()?;
        match request {
            Request::Submit { batch, first_epoch } => self.submit(&batch, first_epoch).await,
            Request::Poll { gateway, position } => self.poll(gateway, position).await,
            Request::Relay { source, relays } => self.accept(source, &relays).await,
            Request::List { vhost, client_id, after } => {
                let is_wanted = |key: &SessionKey| {
                    vhost.as_ref().is_none_or(|vhost| *vhost == key.vhost)
                        && client_id.as_ref().is_none_or(|client_id| *client_id == key.client_id)
                };
                let (sessions, next) = self.step(|state| state.list(after.as_ref(), is_wanted)).await?;
                Some(Response::Sessions { sessions, next })
            }
            Request::Delete(key) => {
                let existed = self.step(|state| state.delete(&key)).await?;
                self.commit().await?;
                Some(Response::Deleted { existed })
            }
        }
    }

    async fn submit(&self, batch: &CommandBatch, first_epoch: Option<i32>) -> Option<Response> {
        self.state.borrow_mut().heard_from(batch.gateway);
        let (follows_failover, writes_before) =
            (first_epoch != Some(self.log.epoch.0), self.started_writes.get());
        let replies = loop {
            self.wait_until(|state| !state.is_congested()).await?;
            if let Some(replies) = self.step(|state| state.submit(batch, follows_failover)).await? {
                break replies;
            }
        };
        self.commit().await?;
        // Without a commit, a deposed leader could confirm a publication that a subscriber of its successor misses.
        let is_confirmed = |command: &Command| matches!(command, Command::Publish(publication) if publication.qos > Qos::AtMostOnce);
        if self.committed_writes.get() <= writes_before && batch.commands.iter().any(is_confirmed) {
            self.log.confirm_leadership().await.ok()?;
        }
        self.wait_until(|state| state.has_relayed_for(batch.gateway)).await?;
        Some(Response::Replies(replies))
    }

    async fn poll(&self, gateway: ChannelId, position: Option<u64>) -> Option<Response> {
        self.state.borrow_mut().heard_from(gateway);
        let position = self.step(|state| state.open_stream(gateway, position, reactor::random_u64())).await?;
        let _ = reactor::timeout(POLL_WAIT, self.wait_until(|state| state.has_notices(gateway))).await;
        let (position, notices) = self.state.borrow_mut().take_notices(gateway, position)?;
        // The stream may no longer be congested.
        self.changed.notify_all();
        self.commit().await?;
        Some(Response::Notices { position, notices })
    }

    async fn accept(&self, source: i32, relays: &[(u64, Relay)]) -> Option<Response> {
        loop {
            self.wait_until(|state| !state.is_congested()).await?;
            if self.step(|state| state.accept(source, relays)).await? {
                return self.commit().await.map(|()| Response::Relayed);
            }
        }
    }
}
