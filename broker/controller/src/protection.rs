//! Rejects the metadata changes that can delete messages of a protected topic, queue or group.
//!
//! The records of every command pass [`check`], so no protocol needs a check of its own.

use broker_config::BrokerConfig;
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::records::Record;
use wire::kafka::ErrorCode;

use crate::command::CommandError;
use crate::message_loss::{DELETED, EXPIRES, Holder, Loss, Search};

/// Checks the records of one command against the image that they are about to change, and adds the cost to `work`.
///
/// # Errors
/// Fails with `POLICY_VIOLATION` if something that stays protected can lose messages.
pub fn check(
    image: &MetadataImage,
    config: &BrokerConfig,
    records: &[Record],
    work: &mut u64,
) -> Result<(), CommandError> {
    let selects = |holder: Holder<'_>| is_protected(image, holder);
    let search = Search::run(image, config, records, &selects);
    *work += search.work;
    for &Loss { holder, cause } in &search.losses {
        if cause == DELETED {
            return Err(error(image, holder, "be deleted"));
        }
        // A mirror takes its retention from its source.
        let is_exempt =
            cause == EXPIRES || matches!(holder, Holder::Topic(topic) if topic.config.is_mirror());
        if !is_exempt && search.after().is_some_and(|after| is_protected(after, holder)) {
            return Err(error(image, holder, &format!("get a change that can delete messages ({cause})")));
        }
    }
    Ok(())
}

/// Fails if an AMQP queue must not be deleted or purged. `action` follows the word "cannot" in the error.
pub fn check_queue(image: &MetadataImage, queue: &QueueDefinition, action: &str) -> Result<(), CommandError> {
    if image.keeps_queue(queue) { Err(error(image, Holder::Queue(queue), action)) } else { Ok(()) }
}

fn is_protected(image: &MetadataImage, holder: Holder<'_>) -> bool {
    match holder {
        Holder::Topic(topic) => image.topic_by_id(&topic.id).is_some_and(|it| image.is_topic_protected(it)),
        Holder::Queue(queue) => image.keeps_queue(queue),
        Holder::Group(group) => image.is_group_protected(group),
    }
}

fn error(image: &MetadataImage, holder: Holder<'_>, action: &str) -> CommandError {
    let (topic_hint, queue_hint) = ("`corelane topic unprotect`", "`corelane queue unprotect`");
    let (reason, hint) = match holder {
        Holder::Topic(topic) if topic.config.is_protected => ("is protected", topic_hint),
        Holder::Topic(_) => ("has a protected queue", queue_hint),
        Holder::Queue(queue) if queue.is_delay_queue || !image.is_queue_protected(queue) => {
            ("has its messages in a protected topic", topic_hint)
        }
        Holder::Queue(_) | Holder::Group(_) => ("is protected", queue_hint),
    };
    let text = format!("{holder} {reason}, so it cannot {action}; run {hint} first");
    CommandError::new(ErrorCode::PolicyViolation, text)
}
