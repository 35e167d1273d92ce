//! Runs the timers of a coordinator, follows the metadata, and sends its relays.

use broker_config::ids::NodeId;
use broker_server::join::join_all;
use tracing::warn;

use super::SessionCoordinator;
use crate::limits::{LOG_SIZE_FACTOR_MAX, TICK_INTERVAL, TICKS_PER_REVIEW};
use crate::protocol::{Relay, Request};
use crate::state::State;

impl SessionCoordinator {
    pub(super) async fn run_ticks(&self) -> Option<()> {
        loop {
            for _ in 0..TICKS_PER_REVIEW {
                reactor::sleep(TICK_INTERVAL).await;
                self.step(|state| self.tick(state)).await?;
                while !self.step(State::expire).await? {}
            }
            self.report_overflow();
            self.reclaim_disk();
        }
    }

    /// Ends the sessions of each virtual host as soon as it is deleted, so that a new one with its name starts empty.
    pub(super) async fn follow_vhosts(&self) -> Option<()> {
        let shard = &self.log.shard;
        loop {
            let image = shard.image();
            let orphans = self.state.borrow().orphans(|vhost| image.messaging().vhost(vhost).is_some());
            for key in orphans {
                self.step(|state| state.delete(&key)).await?;
            }
            shard.wait_for_image(image.version() + 1).await;
        }
    }

    /// Sends one batch of relays at a time, each to all its receivers in parallel.
    pub(super) async fn run_relays(&self) -> Option<()> {
        let count = self.mqtt.partition_count();
        loop {
            self.wait_until(State::has_relays).await?;
            let relays = self.state.borrow().next_relays();
            self.commit().await?;
            join_all((0..count).map(|index| {
                self.send_relays(
                    index,
                    relays.iter().filter(|(_, relay)| relay.is_for(index, count)).cloned().collect(),
                )
            }))
            .await;
            let (last, _) = relays.last()?;
            self.step(|state| state.finish_relays(*last)).await?;
            self.changed.notify_all();
        }
    }

    async fn send_relays(&self, index: i32, relays: Vec<(u64, Relay)>) {
        let request = || Request::Relay { source: self.log.partition.id.index, relays: relays.clone() };
        while !relays.is_empty() && self.mqtt.call_coordinator(index, request).await.is_none() {}
    }

    fn tick(&self, state: &mut State) {
        let image = self.log.shard.image();
        state.tick(|node| NodeId(node) == image.local_node() || image.is_live(NodeId(node)));
        state.sweep();
        state.journal.flush();
    }

    fn report_overflow(&self) {
        if let Some(key) = self.state.borrow_mut().overflowed.take() {
            let (vhost, client_id) = (&key.vhost, &key.client_id);
            warn!(?vhost, ?client_id, "dropped messages of an MQTT session whose backlog is too large");
        }
    }

    /// Makes a snapshot due if the log is far larger than the state, as it is after a backlog has been delivered.
    fn reclaim_disk(&self) {
        let threshold = self.log.snapshot_threshold();
        if self.log.partition.log.size_bytes() > LOG_SIZE_FACTOR_MAX * threshold as u64 {
            self.account(threshold);
        }
    }
}
