//! Runs the timers of a coordinator, follows the metadata, and sends its relays.

use std::pin::pin;

use broker_config::ids::NodeId;
use broker_metadata::access::Incarnation;
use futures_util::future::{Either, select};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tracing::warn;

use super::SessionCoordinator;
use crate::limits::{TICK_INTERVAL, TICKS_PER_REVIEW};
use crate::protocol::{PartitionSet, Relay, Request, Response, SessionId};
use crate::state::State;

impl SessionCoordinator {
    pub(super) async fn run_ticks(&self) -> Option<()> {
        loop {
            for _ in 0..TICKS_PER_REVIEW {
                reactor::tick(TICK_INTERVAL).await;
                self.step(|state| self.tick(state)).await?;
                while !self.step(State::expire).await? {}
                self.check_space();
            }
            self.report_overflow();
            self.reclaim_disk();
        }
    }

    /// Ends the sessions of each virtual host as soon as it is deleted, so that a new one with its name starts empty.
    /// Also frees the sessions of deleted users, which no client can resume.
    pub(super) async fn follow_deletions(&self) -> Option<()> {
        let shard = &self.log.shard;
        let mut reviewed = Incarnation::FIRST;
        loop {
            let image = shard.image();
            // A session that is retired by its deletion needs a second one.
            for _ in 0..2 {
                let orphans = self.state.borrow().orphans(|vhost| image.messaging().vhost(vhost).is_some());
                for key in orphans {
                    self.step(|state| state.delete(&key)).await?;
                }
            }
            let mut next = (reviewed != image.latest_incarnation()).then(SessionId::default);
            while let Some(from) = next {
                next = self.step(|state| state.end_sessions_of_deleted_users(from)).await?;
            }
            reviewed = image.latest_incarnation();
            shard.wait_for_image(image.version() + 1).await;
        }
    }

    /// Keeps one batch of relays in flight in each lane that has any.
    pub(super) async fn run_relays(&self) -> Option<()> {
        let (mut batches, mut sending) = (FuturesUnordered::new(), PartitionSet::EMPTY);
        loop {
            let busy = self.state.borrow().active_lanes();
            batches.extend((busy - sending).iter().map(|target| self.send_relays(target)));
            sending |= busy;
            let new_lane = self.wait_until(move |state| !(state.busy_lanes() - sending).is_empty());
            if sending.is_empty() {
                new_lane.await?;
                continue;
            }
            match select(batches.next(), pin!(new_lane)).await {
                Either::Left((finished, _)) => sending.remove(finished??),
                Either::Right((is_serving, _)) => is_serving?,
            }
        }
    }

    /// Sends the next batch of a lane, and removes it once its receiver has committed it. Returns `target`.
    ///
    /// A receiver that is short of room gets an empty batch on each tick, until it reports that it has room again.
    async fn send_relays(&self, target: i32) -> Option<i32> {
        if self.state.borrow().backlog.shortages.contains_key(&target) {
            let _ =
                reactor::timeout(TICK_INTERVAL, self.wait_until(|state| state.busy_lanes().contains(target)))
                    .await;
        }
        let relays = self.state.borrow().next_relays(target);
        self.commit().await?;
        let request = || Request::Relay { source: self.log.partition.id.index, relays: relays.clone() };
        let response = self.mqtt.call_coordinator(target, request).await;
        self.step(|state| {
            // Announcements go to all partitions, so they must not make publishers wait for an unrelated one.
            let is_affected = state.backlog.shortages.contains_key(&target)
                || relays.iter().any(|(_, relay)| !matches!(relay, Relay::Member(..) | Relay::Join(..)));
            match response {
                Some(Response::Relayed(Some(shortage))) if is_affected => {
                    state.backlog.shortages.insert(target, shortage)
                }
                _ => state.backlog.shortages.remove(&target),
            };
            if let Some((last, _)) = relays.last().filter(|_| response.is_some()) {
                state.finish_relays(target, *last);
            }
        })
        .await?;
        self.changed.notify_all();
        Some(target)
    }

    fn tick(&self, state: &mut State) {
        let image = self.log.shard.image();
        state.tick(|node| NodeId(node) == image.local_node() || image.is_live(NodeId(node)));
        if !state.busy_lanes().is_empty() {
            // Commands may be waiting for a lane that now counts as stalled.
            self.changed.notify_all();
        }
        state.sweep();
        state.journal.flush();
    }

    fn report_overflow(&self) {
        if let Some(key) = self.state.borrow_mut().backlog.newly_near_limit.take() {
            let (vhost, client_id) = (&key.vhost, &key.client_id);
            warn!(?vhost, ?client_id, "the backlog of an MQTT session is near its limit");
        }
        if let Some(key) = self.state.borrow_mut().overflowed.take() {
            let (vhost, client_id) = (&key.vhost, &key.client_id);
            warn!(?vhost, ?client_id, "dropped messages of an MQTT session whose backlog is too large");
        }
    }
}
