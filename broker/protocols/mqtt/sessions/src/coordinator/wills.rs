//! Publishes the wills that are due. MQTT subscribers receive a will once. After a failover, a bound AMQP queue can
//! receive it twice.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::auth::{Client, User};
use broker_messaging::publish::fences::Stamp;
use broker_messaging::publish::{ConfirmSink, Publisher};
use broker_metrics::discards::{Reason, Resource};
use broker_server::join::join_all;
use futures_channel::oneshot;
use tracing::warn;
use wire::amqp::Exception;

use super::SessionCoordinator;
use crate::limits::{TICK_INTERVAL, WILLS_PER_ROUND};
use crate::protocol::{Owner, PartitionSet};
use crate::state::records::DueWill;
use crate::{Mqtt, Publication, mapping, retained};

/// Records whether a bound queue or the retained store has failed to store a will.
#[derive(Default)]
struct Confirmation {
    has_failed: Cell<bool>,
}

impl ConfirmSink for Confirmation {
    fn confirm(&self, _last: u64, is_stored: bool) {
        self.has_failed.set(!is_stored);
    }
}

impl SessionCoordinator {
    pub(super) async fn run_wills(&self) -> Option<()> {
        // The previous leader may have sent copies of these wills, which can still arrive.
        let mut inherited: BTreeSet<_> = self.state.borrow().due_wills(0).map(|(number, _)| number).collect();
        let (mut from, mut has_skipped) = (0, false);
        loop {
            // A node that is stopping leaves its wills to the next leader, rather than publish them in part.
            self.wait_until(|state| state.has_due_wills() && !self.mqtt.messaging.is_shutting_down()).await?;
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
                for (_, due) in wills.iter().filter(|(number, _)| inherited.remove(number)) {
                    state.revoke_client(due.client_hash());
                }
            })
            .await?;
            join_all(wills.iter().map(|(number, due)| self.publish_will(*number, due))).await;
        }
    }

    async fn publish_will(&self, number: u64, due: &DueWill) -> Option<()> {
        let stamp = self.state.borrow().stamp(due.client_hash());
        self.commit().await?;
        let confirmation = Rc::<Confirmation>::default();
        let publication = store_copies(&self.mqtt, due, stamp, &confirmation).await;
        self.step(|state| {
            // A copy that has timed out can still arrive.
            if confirmation.has_failed.get() {
                state.revoke_client(due.client_hash());
            }
            state.finish_will(number, publication, self.targets_of(due));
        })
        .await
    }

    fn targets_of(&self, due: &DueWill) -> PartitionSet {
        self.mqtt
            .targets(&due.will.publication.origin.vhost, &due.will.publication.topic)
            .receivers(Some(self.log.partition.id.index))
    }
}

/// Sends a will to queues and to the retained store. Returns the message for MQTT subscribers, or `None` if the user may
/// no longer publish it.
async fn store_copies(
    mqtt: &Rc<Mqtt>,
    DueWill { owner, will }: &DueWill,
    stamp: Option<Stamp>,
    confirmation: &Rc<Confirmation>,
) -> Option<Arc<Publication>> {
    let expires_at_ms =
        will.message_expiry_s.map(|expiry_s| reactor::wall_clock_ms() + 1_000 * i64::from(expiry_s));
    let publication = Arc::new(Publication { expires_at_ms, ..will.publication.clone() });
    let report = |cause: &str| {
        let resource = Resource::mqtt(&publication.origin.vhost);
        mqtt.messaging.context.shard.discards.count(Reason::ForwardRefused, resource, 1);
        if mqtt.messaging.context.shard.log_limiter.allows() {
            let (vhost, client_id) = (&publication.origin.vhost, &publication.origin.client_id);
            warn!(?vhost, ?client_id, ?cause, "failed to publish the will of an MQTT client");
        }
    };
    let publisher = match send_to_queues(mqtt, owner, &publication, stamp, Rc::clone(confirmation)).await {
        Ok(publisher) => publisher,
        Err(exception) => {
            report(&exception.reason);
            return None;
        }
    };
    let has_retain_failed = publication.retain && !retain(mqtt, &publication, &owner.name, stamp).await;
    if has_retain_failed {
        report("it could not be stored as a retained message");
    }
    publisher.flush().await;
    if confirmation.has_failed.get() {
        report("a bound queue did not store it");
    }
    confirmation.has_failed.update(|has_failed| has_failed || has_retain_failed);
    mqtt.counters.wills.add(1);
    Some(publication)
}

/// Checks the current permissions of the owner, and sends a will to the queues that are bound to its topic.
async fn send_to_queues(
    mqtt: &Mqtt,
    owner: &Owner,
    publication: &Publication,
    stamp: Option<Stamp>,
    confirmation: Rc<Confirmation>,
) -> Result<Publisher, Exception> {
    let messaging = &mqtt.messaging;
    let user = User::of_absent_client(messaging, &owner.name, owner.address, owner.is_superuser);
    let client = Client::open(messaging, user, &publication.origin.vhost, None)?;
    client.mqtt_client_id.get_or_init(|| publication.origin.client_id.clone());
    let publisher = Publisher::new(messaging, &client, confirmation).without_mqtt();
    publisher.ready().await;
    let mut message = mapping::to_message(publication);
    let routes = publisher.route(&mut message)?;
    mapping::fit_routing_key(&mut message);
    routes.check_size(&message)?;
    publisher.set_stamp(stamp);
    publisher.send(&routes, &message);
    Ok(publisher)
}

async fn retain(mqtt: &Rc<Mqtt>, publication: &Arc<Publication>, user: &str, stamp: Option<Stamp>) -> bool {
    let (sender, receiver) = oneshot::channel();
    retained::store(
        mqtt,
        Arc::clone(publication),
        user,
        stamp.map(Arc::new),
        Box::new(move |is_stored| _ = sender.send(is_stored)),
    );
    receiver.await.unwrap_or(false)
}
