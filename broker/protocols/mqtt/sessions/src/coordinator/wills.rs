//! Publishes the wills that are due. MQTT subscribers receive a will once. After a failover, a bound AMQP queue can
//! receive it twice.
//!
//! No client repeats a will, so the coordinator logs a copy for each durable queue, rule and the retained store, and
//! repeats it until it is stored. Subscribers and the client's next connection do not wait for a stalled destination.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::auth::{Client, User};
use broker_messaging::publish::Publisher;
use broker_messaging::publish::copies::{self, CopyResult, CopyTarget};
use broker_messaging::publish::fences::Stamp;
use broker_metadata::access::VhostAction;
use broker_metrics::discards::{Reason, Resource};
use broker_server::join::join_all;
use futures_channel::oneshot;
use tracing::warn;
use wire::amqp::Exception;

use super::SessionCoordinator;
use crate::limits::{STALL_TIMEOUT, TICK_INTERVAL, WILL_ORDER_WAIT_MAX, WILL_RETRY_DELAY, WILLS_PER_ROUND};
use crate::protocol::{Owner, PartitionSet};
use crate::state::records::{Destination, DueWill, WillCopy};
use crate::{Mqtt, Publication, mapping, retained};

impl SessionCoordinator {
    pub(super) async fn run_wills(&self) -> Option<()> {
        // The previous leader may have sent copies of these wills, which can still arrive.
        let mut inherited: BTreeSet<_> = self.state.borrow().due_wills(0).map(|(number, _)| number).collect();
        let (mut from, mut has_skipped) = (0, false);
        loop {
            self.wait_until(|state| state.has_due_wills() && !self.is_leaving()).await?;
            let round = self.handover.begin_will_round();
            let mut wills: Vec<_> = self.state.borrow().due_wills(from).take(WILLS_PER_ROUND).collect();
            from = wills.last().map_or(0, |(last, _)| last + 1);
            if wills.is_empty() && std::mem::take(&mut has_skipped) {
                reactor::sleep(TICK_INTERVAL).await;
            }
            self.step(|state| {
                // A will for a full lane stays due, which delays only its own client.
                let count = wills.len();
                wills.retain(|(_, due)| state.has_relay_room(self.targets_of(due)));
                has_skipped |= wills.len() < count;
                for (_, due) in wills.iter().filter(|(number, _)| inherited.contains(number)) {
                    state.revoke_client(due.client_hash());
                }
            })
            .await?;
            join_all(
                wills.iter().map(|(number, due)| self.publish_will(*number, due, inherited.remove(number))),
            )
            .await;
            drop(round);
            self.changed.notify_all();
        }
    }

    /// Returns whether new wills are left to the next leader, because this one might publish them only in part.
    fn is_leaving(&self) -> bool {
        self.mqtt.messaging.is_shutting_down() || self.handover.is_paused()
    }

    /// Starts a task for each destination that has copies.
    pub(super) async fn run_will_lanes(self: &Rc<Self>) -> Option<()> {
        loop {
            self.wait_until(|state| !state.will_copies.unstarted.is_empty()).await?;
            for destination in std::mem::take(&mut self.state.borrow_mut().will_copies.unstarted) {
                let coordinator = Rc::clone(self);
                crate::spawn(
                    "mqtt-coordinator",
                    async move { _ = coordinator.run_will_lane(&destination).await },
                );
            }
        }
    }

    /// Waits until the next leader cannot repeat the copies that are finished, so that their clients may publish again.
    pub(super) async fn commit_will_removals(&self) -> Option<()> {
        let writes = self.state.borrow().will_copies.removed_by_write;
        self.wait_until(|_| self.committed_writes.get() >= writes).await
    }

    async fn publish_will(&self, number: u64, due: &DueWill, is_inherited: bool) -> Option<()> {
        let (DueWill { owner, will }, client) = (due, due.client_hash());
        let stamp = self.state.borrow().stamp(client);
        self.commit().await?;
        let expires_at_ms =
            will.message_expiry_s.map(|expiry_s| reactor::wall_clock_ms() + 1_000 * i64::from(expiry_s));
        let publication = Arc::new(Publication { expires_at_ms, ..will.publication.clone() });
        let (publisher, targets) = match route(&self.mqtt, owner, &publication, stamp).await {
            Ok(routed) => routed,
            Err(exception) => {
                self.discard_will(&publication, Reason::ForwardRefused, &exception.reason);
                return self.step(|state| state.finish_will(number, None, PartitionSet::EMPTY)).await;
            }
        };
        let retained =
            || Destination::Retained { vhost: publication.origin.vhost.clone(), user: owner.name.clone() };
        let is_retained = publication.retain && !mapping::is_temporary(&publication.topic);
        let destinations = targets.into_iter().map(Destination::Queue).chain(is_retained.then(retained));
        let copies = destinations.map(|destination| WillCopy {
            owner: owner.clone(),
            publication: Arc::clone(&publication),
            destination,
        });
        join_all(copies.map(|copy| self.start_copy(copy, is_inherited))).await;
        let is_late = reactor::timeout(STALL_TIMEOUT, publisher.flush()).await.is_err();
        self.mqtt.counters.wills.add(1);
        self.step(|state| {
            // An attempt without a result can still arrive.
            if is_late || !state.will_copies.topics_of(client).is_empty() {
                state.revoke_client(client);
            }
            state.finish_will(number, Some(publication), self.targets_of(due));
        })
        .await
    }

    /// Logs a copy, and waits until it is stored or its destination has stalled.
    async fn start_copy(&self, copy: WillCopy, is_inherited: bool) -> Option<()> {
        let is_logged = is_inherited && self.state.borrow().will_copies.ends_with(&copy);
        if !is_logged && self.step(|state| state.add_will_copy(copy.clone())).await? {
            self.discard_will(
                &copy.publication,
                Reason::LengthLimit,
                "a later will of its client has replaced it",
            );
        }
        let wait_max = match copy.destination {
            Destination::Queue(_) => STALL_TIMEOUT,
            // A new subscriber could miss both the live message and a retained one that follows it.
            Destination::Retained { .. } => WILL_ORDER_WAIT_MAX,
        };
        let client = copy.client_hash();
        let settled = self.wait_until(|state| !state.will_copies.is_in_transit(client, &copy.destination));
        if reactor::timeout(wait_max, settled).await.is_err() {
            self.state.borrow_mut().will_copies.set_stalled(&copy.destination);
        }
        Some(())
    }

    async fn run_will_lane(&self, destination: &Destination) -> Option<()> {
        loop {
            // The wills that have been started wait for their copies.
            self.wait_until(|_| !self.is_leaving() || self.handover.has_will_rounds()).await?;
            let in_flight = self.handover.begin_will_round();
            let round = self.step(|state| state.will_copies.next_round(destination)).await??;
            let results = join_all(round.iter().map(|(number, copy)| self.attempt_copy(*number, copy))).await;
            drop(in_flight);
            self.changed.notify_all();
            if results.contains(&None) {
                self.state.borrow_mut().will_copies.set_stalled(destination);
                reactor::sleep(WILL_RETRY_DELAY).await;
            }
        }
    }

    /// Sends a copy and removes it. Returns `None` if it must be repeated.
    async fn attempt_copy(&self, number: u64, copy: &WillCopy) -> Option<()> {
        let stamp = self.state.borrow().stamp(copy.client_hash());
        self.commit().await?;
        let loss = match send_copy(&self.mqtt, copy, stamp).await {
            CopyResult::Stored => None,
            CopyResult::Deleted => Some((Reason::Deleted, "a destination was deleted while it waited")),
            CopyResult::Invalid if !self.state.borrow().is_revoked(&stamp) => {
                Some((Reason::ForwardRefused, "a destination has rejected it as invalid"))
            }
            _ if copy.publication.is_expired(reactor::wall_clock_ms()) => {
                Some((Reason::Expired, "it has expired while it waited for a destination"))
            }
            _ => return None,
        };
        self.step(|state| {
            if state.remove_will_copy(number) {
                state.will_copies.removed_by_write = self.started_writes.get() + 1;
                if let Some((reason, cause)) = loss {
                    self.discard_will(&copy.publication, reason, cause);
                }
            }
        })
        .await
    }

    fn discard_will(&self, publication: &Publication, reason: Reason, cause: &str) {
        let (vhost, client_id) = (&publication.origin.vhost, &publication.origin.client_id);
        self.log.shard.discards.count(reason, Resource::mqtt(vhost), 1);
        if self.log.shard.log_limiter.allows() {
            warn!(?vhost, ?client_id, ?cause, "failed to publish the will of an MQTT client");
        }
    }

    fn targets_of(&self, due: &DueWill) -> PartitionSet {
        self.mqtt
            .targets(&due.will.publication.origin.vhost, &due.will.publication.topic)
            .receivers(Some(self.log.partition.id.index))
    }
}

/// Checks the current permissions of the owner, and sends a will to temporary queues. Returns its other targets.
async fn route(
    mqtt: &Mqtt,
    owner: &Owner,
    publication: &Publication,
    stamp: Stamp,
) -> Result<(Publisher, Vec<CopyTarget>), Exception> {
    let messaging = &mqtt.messaging;
    let user = User::of_absent_client(messaging, &owner.name, owner.address, owner.is_superuser)
        .with_client_id(messaging, &publication.origin.client_id);
    let client = Client::open(messaging, user, &publication.origin.vhost, None)?;
    client.mqtt_client_id.get_or_init(|| publication.origin.client_id.clone());
    let publisher = Publisher::for_copies(messaging, &client);
    publisher.ready().await;
    client.check_still_allowed(messaging)?;
    client.authorize(messaging, VhostAction::MqttPublish(&publication.topic))?;
    let mut message = mapping::to_message(publication);
    let routes = publisher.route(&mut message)?;
    mapping::fit_routing_key(&mut message);
    let routes = routes.without_failing(messaging, &message, false);
    publisher.set_stamp(stamp);
    let (temporary, targets) = copies::split(&routes, &message);
    publisher.send(&temporary, &message);
    Ok((publisher, targets))
}

async fn send_copy(mqtt: &Rc<Mqtt>, copy: &WillCopy, stamp: Stamp) -> CopyResult {
    let (publication, vhost) = (&copy.publication, &copy.publication.origin.vhost);
    if let Destination::Queue(target) = copy.destination {
        let message = mapping::to_message(publication);
        copies::send(&mqtt.messaging, vhost, target, message, mapping::fit_routing_key, stamp).await
    } else if retained::check_size(mqtt, publication).is_err() {
        CopyResult::Invalid
    } else if retain(mqtt, publication, &copy.owner.name, stamp).await {
        CopyResult::Stored
    } else if mqtt.messaging.context.shard.image().messaging().vhost(vhost).is_none() {
        CopyResult::Deleted
    } else {
        CopyResult::Failed
    }
}

async fn retain(mqtt: &Rc<Mqtt>, publication: &Arc<Publication>, user: &str, stamp: Stamp) -> bool {
    let (sender, receiver) = oneshot::channel();
    retained::store(
        mqtt,
        Arc::clone(publication),
        user,
        Some(Arc::new(stamp)),
        Box::new(move |is_stored| _ = sender.send(is_stored)),
    );
    receiver.await.unwrap_or(false)
}
