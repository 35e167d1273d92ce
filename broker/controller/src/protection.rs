//! Rejects the metadata changes that can delete messages of a protected topic, queue or group.
//!
//! The records of every command pass [`check`], so no protocol needs a check of its own.

use broker_config::BrokerConfig;
use broker_metadata::access::audit::{self, Subject};
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::records::Record;
use broker_metadata::session::Session;
use broker_metadata::view::Resource;
use wire::kafka::{ErrorCode, Uuid};

use crate::command::CommandError;
use crate::message_loss::{DELETED, EXPIRES, Holder, Loss, Search};

/// Checks the records of one command against the image that they are about to change, and adds the cost to `work`.
///
/// # Errors
/// Fails with `POLICY_VIOLATION` if something that stays protected can lose messages, and audits that for `session`.
pub fn check(
    image: &MetadataImage,
    config: &BrokerConfig,
    session: &Session,
    records: &[Record],
    work: &mut u64,
) -> Result<(), CommandError> {
    let selects = |holder: Holder<'_>| is_protected(image, holder);
    let search = Search::run(image, config, records, &selects);
    *work += search.work;
    for &Loss { holder, cause } in &search.losses {
        if cause == DELETED {
            return Err(refuse(image, session, holder, "be deleted"));
        }
        // A mirror takes its retention from its source.
        let is_exempt =
            cause == EXPIRES || matches!(holder, Holder::Topic(topic) if topic.config.is_mirror());
        if !is_exempt && search.after().is_some_and(|after| is_protected(after, holder)) {
            return Err(refuse(
                image,
                session,
                holder,
                &format!("get a change that can delete messages ({cause})"),
            ));
        }
    }
    Ok(())
}

/// Fails if an AMQP queue must not be deleted or purged. `action` follows the word "cannot" in the error.
pub fn check_queue(
    image: &MetadataImage,
    session: &Session,
    queue: &QueueDefinition,
    action: &str,
) -> Result<(), CommandError> {
    if image.keeps_queue(queue) { Err(refuse(image, session, Holder::Queue(queue), action)) } else { Ok(()) }
}

fn is_protected(image: &MetadataImage, holder: Holder<'_>) -> bool {
    match holder {
        Holder::Topic(topic) => image.topic_by_id(&topic.id).is_some_and(|it| image.is_topic_protected(it)),
        Holder::Queue(queue) => image.keeps_queue(queue),
        Holder::Group(group) => {
            image.is_group_protected(group)
                || image.topics_of_group(group).iter().any(|id| image.is_backlog_protected(group, &Uuid(*id)))
        }
    }
}

/// Audits a refusal, and returns its error.
fn refuse(image: &MetadataImage, session: &Session, holder: Holder<'_>, action: &str) -> CommandError {
    let topic = match holder {
        Holder::Topic(topic) => {
            audit::protected(session, Resource::Topic, &topic.name);
            Some(topic.id)
        }
        Holder::Queue(queue) => {
            audit::protected(session, Subject::Queue, &audit::qualified(&queue.vhost, &queue.name));
            queue.topic().filter(|id| image.messaging().owner_of_topic(id).is_some())
        }
        Holder::Group(group) => {
            audit::protected(session, Resource::Group, group);
            None
        }
    };
    let (topic_hint, queue_hint) = ("`corelane topic unprotect`", "`corelane queue unprotect`");
    let reader = topic.and_then(|id| image.protected_reader(&id));
    let by_reader = reader.map(|group| format!("is read by the protected group '{group}'"));
    let (reason, hint) = match (holder, &by_reader) {
        (Holder::Topic(topic), _) if topic.config.is_protected => ("is protected", topic_hint),
        (_, Some(reason)) => (reason.as_str(), queue_hint),
        (Holder::Topic(_), None) => ("has a protected queue", queue_hint),
        (Holder::Queue(queue), None) if !queue.is_delay_queue && image.is_queue_protected(queue) => {
            ("is protected", queue_hint)
        }
        (Holder::Group(group), None) if image.is_group_protected(group) => ("is protected", queue_hint),
        (Holder::Queue(_) | Holder::Group(_), None) => ("has its messages in a protected topic", topic_hint),
    };
    let text = format!("{holder} {reason}, so it cannot {action}; run {hint} first");
    CommandError::new(ErrorCode::PolicyViolation, text)
}
