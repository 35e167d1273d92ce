//! Verifies the `user_id` in the AMQP properties that a Kafka producer writes to a queue's own topic.
//!
//! AMQP consumers rely on that property, so the rule is that of AMQP publishers. Other topics accept any, including
//! the topics of `x-source` queues, because redrives and applications copy records there with their headers.

use broker_metadata::access::{Action, Actor, Role};
use broker_metadata::messaging::queue::QueueStorage;
use broker_metadata::session::Session;
use broker_metadata::view::AccessError;
use broker_shard::batch_codec::{DecodedBatch, RECORDS_PER_YIELD};
use reactor::YieldBudget;
use wire::amqp::properties::Properties;
use wire::kafka::record_batch::{Batch, BatchError};
use wire::kafka::reserved_headers::AMQP_PROPERTIES;
use wire::kafka::{ErrorCode, Uuid};
use wire_amqp10::Sections;

use crate::context::Context;

/// The error for a batch that [`is_forged`].
pub(super) const FORGED: AccessError = AccessError {
    code: ErrorCode::PolicyViolation,
    message: "The header amqp has the user_id of another user. Remove it, or give this user the tag impersonator.",
};

/// Returns whether a batch for `topic` claims a user as whom the client may not publish, or cannot be checked.
pub(super) async fn is_forged(context: &Context, session: &Session, topic: &Uuid, batch: &Batch) -> bool {
    let Some(user) = session.principal.user() else { return false };
    let (actor, impersonate) = (Actor::of(session), Action::Manage(Role::Impersonator));
    let is_verified = context.shard.with_image(|image| {
        image.acls().are_enforced()
            && image
                .messaging()
                .queues_of_topic(topic)
                .any(|queue| queue.storage == QueueStorage::Topic(*topic))
            && !image.allows(actor, impersonate)
    });
    is_verified
        && claims_other_user(context, user, batch).await.unwrap_or(true)
        && context.shard.image().authorize(actor, impersonate).is_err()
}

async fn claims_other_user(context: &Context, user: &str, batch: &Batch) -> Result<bool, BatchError> {
    let names_other_user = |encoded: &[u8]| {
        let properties = Properties::parse(encoded).unwrap_or_default();
        // AMQP 1.0 consumers receive the envelope instead of the properties.
        let original =
            properties.envelope.and_then(|envelope| Sections::of_envelope(envelope).ok()?.0.user_id());
        [properties.user_id, original].into_iter().flatten().any(|claimed| claimed != user.as_bytes())
    };
    let decoded = DecodedBatch::new(&context.shard.store, batch).await?;
    let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
    for record in decoded.records() {
        // As for the queue, only the first such header counts.
        let found = record?.headers().find(|(name, _)| *name == AMQP_PROPERTIES.as_bytes());
        if found.and_then(|(_, value)| value).is_some_and(names_other_user) {
            return Ok(true);
        }
        budget.step().await;
    }
    Ok(false)
}
