//! Copies the messages that a consumer has failed to process to its group's retry topic or dead-letter topic.

use std::sync::Arc;

use broker_config::group_config::rocketmq::GroupSettings;
use broker_metadata::client_quotas::Quota;
use broker_metadata::image::Topic;
use broker_metadata::topic_name::OFFSETS_TOPIC;
use broker_metadata::view::{Access, Operation, TopicRef};
use broker_server::append::NAMESPACE_FULL;
use broker_server::namespaces::{self, Subject};
use wire_rocketmq::names::{self, DLQ_PREFIX, RETRY_PREFIX};
use wire_rocketmq::property::{DELAY, ORIGIN_MESSAGE_ID, RETRY_TOPIC, UNIQ_KEY};
use wire_rocketmq::response_code::SERVICE_NOT_AVAILABLE;
use wire_rocketmq::{Locator, SendHeader, decode_stored};

use crate::calls::{self, Calls, GroupName, Members};
use crate::client::Client;
use crate::draft::{self, Draft};
use crate::find::{self, Hints};
use crate::limits::LOOKUP_OUTPUT_BYTES;
use crate::outbox::Outboxes;
use crate::request::{Failure, Outcome, Request, Response};
use crate::{access, topics};

/// The delay level of the first retry, 10 seconds by default. Each further retry takes the next level.
const FIRST_RETRY_LEVEL: i32 = 3;

/// Serves `CONSUMER_SEND_MSG_BACK`, and returns once the copy is committed.
pub(crate) async fn send_back(calls: &Calls, outboxes: &Outboxes, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&*request.client, &request.command.fields);
    let (group, locator) = (fields.required_text("group")?, Locator(fields.required("offset")?));
    let level = fields.optional::<i32>("delayLevel")?.unwrap_or(0);
    let stored_group = access::group(client, group, Access::Read)?;
    let retries_max = retries_max(client, &stored_group, fields.optional("maxReconsumeTimes")?);

    let hints = Hints { topic: fields.text("originTopic"), message_id: fields.text("originMsgId") };
    let lookup = client.reserve_output(LOOKUP_OUTPUT_BYTES).await?;
    let (source, found) = find::by_locator(calls, client, locator, hints, false).await?;
    access::confirm_origin(client, source, hints.topic)?;
    let mut message = decode_stored(found.encoded)?;
    let memory = draft::reserve(client, 2 * message.record_bytes_max()).await?;
    drop(lookup);
    // A message that came from elsewhere, such as another group's dead letter, can name a topic that this client may not
    // read. It could then not pull the copy.
    let is_retry = |topic: &Topic| topic.config.rocketmq_group.as_deref() == Some(stored_group.as_str());
    let source_topic = access::recheck(client, source, Operation::Fetch)?;
    let origin = message.properties.get(RETRY_TOPIC);
    if origin.is_none_or(|origin| !is_retry(&source_topic) && !access::may_read(client, origin)) {
        let source = access::recheck(client, source, Operation::Read)?;
        message.properties.set(RETRY_TOPIC, names::wire_topic(&source.name));
    }
    // A Kafka record has no unique key, so the consumer has seen its offset message ID instead.
    for name in [ORIGIN_MESSAGE_ID, UNIQ_KEY] {
        if message.properties.get(name).is_none() {
            message.properties.set(name, locator.message_id(client.store_host()));
        }
    }
    message.clear_schedule();
    let retries = message.reconsume_times.max(0);
    message.reconsume_times = retries.saturating_add(1);
    let prefix = if level < 0 || retries >= retries_max {
        DLQ_PREFIX
    } else {
        message
            .properties
            .set(DELAY, if level == 0 { retries.saturating_add(FIRST_RETRY_LEVEL) } else { level });
        RETRY_PREFIX
    };

    let topic = topics::ensure_topic(client, &[prefix, group].concat(), 1).await?;
    if namespaces::is_reserve_full(client.context(), Subject::Topic(TopicRef::Name(&topic.name))) {
        return Err(Failure::new(SERVICE_NOT_AVAILABLE, NAMESPACE_FULL.message));
    }
    let mut draft = Draft::new(topic, 0, message.record_bytes_max(), memory)?;
    draft.push(&message, message.schedule(&client.context().config.rocketmq.delay_levels.0)?)?;
    drop(message);
    let (queue, bytes) = (draft.queue, draft.records.size());
    let (result_tx, result_rx) = reactor::sync::oneshot();
    draft.submit(client, outboxes, move |result| drop(result_tx.send(result))).await;
    result_rx.await.map_err(|_| Failure::system("the broker is shutting down"))??;
    client.throttle(Quota::ProducerByteRate, queue, bytes).await;
    Ok(Response::default())
}

/// Returns the dead-letter topic of `group`, a wire name, if a direct send to its retry topic belongs there.
///
/// A concurrent consumer sends directly after a failed send-back. An orderly consumer, which holds locks, does so only
/// when it has given up, and not every version counts that last failure.
pub(crate) async fn divert(
    group_calls: &Calls,
    client: &Client,
    group: &str,
    header: &SendHeader<'_>,
) -> Outcome<Option<Arc<Topic>>> {
    let stored = names::stored_group(group)?.into_owned();
    if header.reconsume_times <= retries_max(client, &stored, header.reconsume_times_max) {
        // Until the first consumer has created the offsets topic, no group has a coordinator or a lock.
        if !client.context().shard.image().has_topic(OFFSETS_TOPIC) {
            return Ok(None);
        }
        let members =
            group_calls.leader(GroupName(stored.clone()), client.key(), Members(stored), calls::deadline());
        let (_, has_locks) = members.await?;
        if !has_locks {
            return Ok(None);
        }
    }
    topics::ensure_topic(client, &[DLQ_PREFIX, group].concat(), 1).await.map(Some)
}

/// Returns the number of retries before a dead letter. As in RocketMQ, a consumer's own limit overrides its group's.
fn retries_max(client: &Client, stored_group: &str, requested: Option<i32>) -> i32 {
    let image = client.context().shard.image();
    requested.unwrap_or_else(|| GroupSettings(image.group_overrides(stored_group)).retries_max())
}
