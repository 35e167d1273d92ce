//! Creates and deletes default dead-letter queues.

use std::rc::Rc;

use broker_controller::commands::messaging::VhostChange;
use broker_metadata::access::{QueueOperation, VhostAction};
use broker_metadata::messaging::arguments::{JMS, QUEUE_TYPE, Subject, precondition_failed};
use broker_metadata::messaging::declaration::QueueDeclaration;
use broker_metadata::messaging::jms;
use broker_metadata::messaging::queue::QueueDefinition;
use tracing::warn;
use wire::amqp::Value;
use wire::amqp::method::{QueueDeclare, QueueDeclareOk};
use wire::kafka::Str;

use super::{Result, commit, report_use};
use crate::auth::{Client, User};
use crate::{Messaging, changes, host};

/// Creates the default dead-letter queue of `source` on the broker's own authority, unless it exists or is not used.
/// A failure is logged, and the caller must try again.
pub(crate) async fn ensure(messaging: &Rc<Messaging>, source: &QueueDefinition) {
    let name = {
        let topology = messaging.topology();
        let name = topology.queue_by_id(&source.id).and_then(|current| current.dead_letter_queue());
        name.filter(|name| topology.queue(&source.vhost, name).is_none()).cloned()
    };
    if let Some(name) = name
        && let Err(error) = create(messaging, None, &source.vhost, name).await
        && messaging.context.shard.log_limiter.allows()
    {
        let (vhost, queue, cause) = (&source.vhost, &source.name, &error.reason);
        warn!(?vhost, ?queue, %cause, "failed to create a dead-letter queue");
    }
}

/// Serves a declaration of the default dead-letter queue of `source`, so that a consumer can wait for the first dead
/// letter.
pub(super) async fn declare(
    messaging: &Rc<Messaging>,
    client: &Client,
    source: &str,
    request: &QueueDeclare,
) -> Result<QueueDeclareOk> {
    let (vhost, name) = (&client.vhost, jms::dead_letter_queue_of(source));
    // The first dead letter would create the queue anyway, so its readers need no further permission.
    let is_expected =
        messaging.topology().queue(vhost, source).is_some_and(|it| it.dead_letter_queue().is_some())
            && client.allows(messaging, VhostAction::Queue(QueueOperation::Consume, &name));
    let exists = messaging.topology().queue(vhost, &name).is_some();
    if !is_expected {
        let operation = if exists { QueueOperation::Redeclare } else { QueueOperation::Create };
        client.authorize(messaging, VhostAction::Queue(operation, &name))?;
    }
    check_request(Subject::queue(vhost, &name), request)?;
    if exists {
        changes::barrier(messaging).await;
    } else {
        create(messaging, (!is_expected).then_some(&client.user), vhost, name.clone()).await?;
    }
    let queue = client.find_queue(messaging, &name)?;
    report_use(messaging, &queue, request.no_wait).await
}

/// Deletes the default dead-letter queue of a deleted queue, if it is known to have neither messages nor consumers.
pub(super) async fn delete_if_unused(messaging: &Rc<Messaging>, source: &QueueDefinition) {
    let name = jms::dead_letter_queue_of(&source.name);
    let Some(queue) = messaging.topology().queue(&source.vhost, &name).cloned() else { return };
    let Ok(status) = host::status(messaging, &queue, false).await else { return };
    let depth = status.depth;
    if depth.ready + depth.unacknowledged + depth.dead_letters_waiting == 0
        && status.consumers.is_empty()
        && messaging.topology().queue(&source.vhost, &source.name).is_none()
    {
        // After a failure, an empty queue remains.
        let _ = commit(messaging, None, &queue.vhost, VhostChange::DeleteQueue(queue.id)).await;
    }
}

async fn create(messaging: &Rc<Messaging>, user: Option<&User>, vhost: &str, name: Str) -> Result {
    let change = VhostChange::DeclareQueue(QueueDeclaration::of_dead_letter_queue(name));
    commit(messaging, user, vhost, change).await.map(drop)
}

/// Accepts only the properties with which a link or a subscription declares any queue.
fn check_request(queue: Subject<'_>, request: &QueueDeclare) -> Result {
    let is_implied = |(key, value): &(Str, Value)| match key.as_str() {
        QUEUE_TYPE => value.as_str() == Some("classic"),
        other => matches!(other, JMS | "x-max-priority"),
    };
    if request.durable
        && !request.exclusive
        && !request.auto_delete
        && request.arguments.0.iter().all(is_implied)
    {
        return Ok(());
    }
    Err(precondition_failed(format!(
        "{queue} is a dead-letter queue, which is durable and takes its settings only from a policy"
    )))
}
