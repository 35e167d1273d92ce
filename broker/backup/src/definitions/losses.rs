//! Lists the messages that a change can delete: the findings of [`message_loss`], and the messages of MQTT clients and
//! temporary queues, which cannot be protected.

use broker_controller::command::CommandContext;
use broker_controller::message_loss::{self, DELETED, Holder, Loss, Search};
use broker_messaging::temporary::Snapshot;
use broker_metadata::access::AccessRecord;
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::queue::QueueSettings;
use broker_metadata::records::Record;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::topic_name::{MQTT_RETAINED_TOPIC, MQTT_SESSIONS_TOPIC};
use broker_operations::backup::Losses;

use crate::limits::EXAMPLES_MAX;

/// Returns what can lose messages if `records` turn the context's image into `after`.
pub(super) fn find(
    context: &mut CommandContext<'_>,
    after: &MetadataImage,
    records: &[Record],
    temporary: &Snapshot,
) -> Losses {
    let (before, mut losses) = (context.image, Losses::default());
    let mut add = |holder: &dyn std::fmt::Display, cause: &str| {
        losses.count += 1;
        if losses.examples.len() < EXAMPLES_MAX {
            losses.examples.push(format!("{holder}: {cause}"));
        }
    };
    let selects = |_: Holder<'_>| true;
    let search = Search::run(before, context.config, records, &selects);
    context.work += search.work;
    for &Loss { holder, cause } in &search.losses {
        let owner =
            if let Holder::Topic(it) = holder { before.messaging().owner_of_topic(&it.id) } else { None };
        add(&owner.map_or(holder, |queue| Holder::Queue(queue)), cause);
    }
    let has_sessions = before.has_topic(MQTT_SESSIONS_TOPIC);
    if has_sessions
        && session_limits(after).into_iter().zip(session_limits(before)).any(|(new, old)| new < old)
    {
        add(&"MQTT sessions", "they get a lower limit");
    }
    for record in records {
        if let Record::Access(record) = record
            && let AccessRecord::Deleted { user, .. } = &**record
            && has_sessions
        {
            add(&format!("the MQTT sessions of user '{user}'"), "they are deleted");
        }
        let Record::Messaging(record) = record else { continue };
        match &**record {
            MessagingRecord::RemoveNamespace { name }
                if has_sessions
                    || before.has_topic(MQTT_RETAINED_TOPIC)
                    || temporary.queues(name).next().is_some() =>
            {
                add(&format!("the MQTT clients and temporary queues of vhost '{name}'"), DELETED);
            }
            MessagingRecord::Policy { vhost, .. } | MessagingRecord::RemovePolicy { vhost, .. } => {
                for queue in temporary.queues(vhost) {
                    context.work += 1;
                    let [old, new] = [before, after].map(|image| {
                        let vhost = image.messaging().vhost(vhost)?;
                        Some(QueueSettings::of_valid(vhost, &queue.name, queue.kind, &queue.arguments, false))
                    });
                    if let Some(cause) =
                        old.zip(new).and_then(|(old, new)| message_loss::of_queue(&old, &new))
                    {
                        add(&Holder::Queue(queue), cause);
                    }
                }
            }
            _ => {}
        }
    }
    losses
}

/// Returns the limits on the expiry, the messages and the bytes of an MQTT session.
fn session_limits(image: &MetadataImage) -> [i64; 3] {
    let mqtt = &image.running().mqtt;
    let sizes = [Some(mqtt.session_queued_messages_max), mqtt.session_queued_bytes_max];
    let [count, bytes] = sizes.map(|limit| limit.filter(|limit| *limit > 0));
    [mqtt.session_expiry_max_s.map(i64::from), count, bytes].map(|limit| limit.unwrap_or(i64::MAX))
}
