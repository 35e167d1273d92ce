//! Publishes the wills that are due. MQTT subscribers receive a will once. After a failover, a bound AMQP queue can
//! receive it twice.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::auth::{Client, User};
use broker_messaging::publish::{ConfirmSink, Publisher};
use broker_metrics::discards::{Reason, Resource};
use broker_server::join::join_all;
use futures_channel::oneshot;
use tracing::warn;
use wire::amqp::Exception;

use super::SessionCoordinator;
use crate::limits::WILLS_PER_ROUND;
use crate::protocol::Owner;
use crate::state::records::DueWill;
use crate::{Mqtt, Publication, mapping, retained};

/// Records whether a bound queue has failed to store a will.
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
        loop {
            // A node that is stopping leaves its wills to the next leader, rather than publish them in part.
            self.wait_until(|state| state.has_due_wills() && !self.mqtt.messaging.is_shutting_down()).await?;
            let wills: Vec<_> = self.state.borrow().due_wills().take(WILLS_PER_ROUND).collect();
            self.commit().await?;
            join_all(wills.iter().map(|(number, due)| async move {
                let publication = store_copies(&self.mqtt, due).await;
                self.step(|state| state.finish_will(*number, publication)).await
            }))
            .await;
        }
    }
}

/// Sends a will to queues and to the retained store. Returns the message for MQTT subscribers, or `None` if the user may
/// no longer publish it.
async fn store_copies(mqtt: &Rc<Mqtt>, DueWill { owner, will }: &DueWill) -> Option<Arc<Publication>> {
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
    let confirmation = Rc::<Confirmation>::default();
    let publisher = match send_to_queues(mqtt, owner, &publication, Rc::clone(&confirmation)).await {
        Ok(publisher) => publisher,
        Err(exception) => {
            report(&exception.reason);
            return None;
        }
    };
    if publication.retain && !retain(mqtt, &publication).await {
        report("it could not be stored as a retained message");
    }
    publisher.flush().await;
    if confirmation.has_failed.get() {
        report("a bound queue did not store it");
    }
    mqtt.counters.wills.add(1);
    Some(publication)
}

/// Checks the current permissions of the owner, and sends a will to the queues that are bound to its topic.
async fn send_to_queues(
    mqtt: &Mqtt,
    owner: &Owner,
    publication: &Publication,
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
    publisher.send(&routes, &message);
    Ok(publisher)
}

async fn retain(mqtt: &Rc<Mqtt>, publication: &Arc<Publication>) -> bool {
    let (sender, receiver) = oneshot::channel();
    retained::store(mqtt, Arc::clone(publication), Box::new(move |is_stored| _ = sender.send(is_stored)));
    receiver.await.unwrap_or(false)
}
