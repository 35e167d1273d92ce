//! Publishes, gets and peeks at messages.

use std::cell::Cell;
use std::fmt::Write as _;
use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_messaging::auth::Client;
use broker_messaging::consume::{ConsumerId, Delivery, DeliverySink, Inbox, Settlement, Wanted};
use broker_messaging::host::StoredMessage;
use broker_messaging::publish::{ConfirmSink, Publisher};
use broker_messaging::stats::{ChannelInfo, Event};
use broker_messaging::{Message, declare, host};
use broker_metadata::client_quotas::Quota;
use broker_metrics::protocols::ClientProtocol;
use broker_server::namespaces::{self, Charges, Subject};
use bytes::Bytes;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use wire::amqp::ReplyCode;
use wire::amqp::method::QueueDeclare;
use wire::amqp::properties::{self, Properties};
use wire_client::amqp_json::properties_to_json;

use super::{Call, exchanges, queues};
use crate::document::{self, Object, missing, short_string};
use crate::limits;
use crate::response::{Failure, Response, Result};

const ALIVENESS_QUEUE: &str = "aliveness-test";

/// Records whether the only message of a publisher was stored.
#[derive(Default)]
struct Confirmation(Cell<bool>);

impl ConfirmSink for Confirmation {
    fn confirm(&self, _last: u64, is_stored: bool) {
        self.0.set(is_stored);
    }
}

/// The sink of an inbox that has no consumers.
pub(super) struct NoConsumers;

impl DeliverySink for NoConsumers {
    fn has_capacity(&self) -> bool {
        true
    }

    fn deliver(&self, _: ConsumerId, _: Delivery) {}

    fn canceled(&self, _: ConsumerId) {}

    fn failed(&self, _: Option<ConsumerId>, _: wire::amqp::Exception) {}
}

/// The way in which a response contains payloads.
struct PayloadFormat {
    is_always_base64: bool,
    bytes_max: usize,
}

pub(super) async fn publish(call: &Call<'_>, vhost: &str, exchange: &str) -> Result {
    let (client, exchange) = (call.client(vhost)?, exchanges::name_in_path(exchange));
    call.require_exchange(vhost, exchange)?;
    call.topology
        .exchange(vhost, exchange)
        .ok_or_else(|| Failure::new(404, "not_found", "exchange_not_found"))?;
    let members = document::members(call.request.text()?).await?;
    let mut body = Object::default();
    for key in ["routing_key", "properties", "payload", "payload_encoding"] {
        body.0.insert(key.to_owned(), document::parse_value(members.get(key).ok_or_else(|| missing(key))?)?);
    }
    let message = Message {
        exchange: Bytes::copy_from_slice(exchange.as_bytes()),
        routing_key: body.name("routing_key")?.as_bytes().clone(),
        properties: parse_properties(&body.object("properties")?)?,
        body: parse_payload(&body).await?,
        forwarded: None,
        duplicate_id: None,
    };
    let (bytes, bytes_max) = (message.body.len(), call.messaging.context.config.amqp.message_bytes_max);
    if bytes > bytes_max as usize {
        return Err(Failure::bad_request(format!(
            "message size {bytes} is larger than configured max size {bytes_max}"
        )));
    }
    Ok(Response::json(&json!({ "routed": send(call, &client, message).await? })))
}

pub(super) async fn get(call: &Call<'_>, vhost: &str, queue: &str) -> Result {
    queues::find(call, vhost, queue)?;
    let (client, body) = (call.client(vhost)?, call.body()?);
    let settlement = match body.required_text("ackmode")? {
        "ack_requeue_true" | "reject_requeue_true" => Settlement::Interrupt,
        "ack_requeue_false" => Settlement::Acknowledge,
        "reject_requeue_false" => Settlement::Reject,
        other => return Err(Failure::bad_request(format!("unknown ackmode '{other}'"))),
    };
    let count = body.integer("count")?.ok_or_else(|| missing("count"))?;
    let format = PayloadFormat::new(body.required_text("encoding")?, body.integer("truncate")?)?;
    let mut out = String::from("[");
    for (delivery, remaining) in take(call, &client, queue, count, settlement).await? {
        let state = format!(r#""redelivered":{},"message_count":{remaining}"#, delivery.is_redelivered);
        write_message(&mut out, &delivery.message, &state, &format).await;
    }
    Ok(Response::new(200, out + "]"))
}

/// Responds with the next ready messages of a queue, without changing their state. RabbitMQ lacks this endpoint.
pub(super) async fn peek(call: &Call<'_>, vhost: &str, queue: &str) -> Result {
    let client = call.client(vhost)?;
    let queue = client.readable_queue(call.messaging, queue)?;
    let parameter = |name: &str| (name.to_owned(), call.request.parameter(name).into());
    let query = Object(["count", "encoding", "truncate"].into_iter().map(parameter).collect());
    let format = PayloadFormat::new(query.text("encoding")?.unwrap_or("auto"), query.integer("truncate")?)?;
    let count = query.integer::<u64>("count")?.unwrap_or(1).min(limits::MESSAGES_MAX);
    let mut out = String::from("[");
    for StoredMessage { offset, is_redelivered, message } in
        host::peek(call.messaging, &queue, count as u32).await?
    {
        let record = record_name(offset, &message);
        let state = format!(r#""redelivered":{is_redelivered},"offset":{offset},"record":"{record}""#);
        write_message(&mut out, &message, &state, &format).await;
    }
    Ok(Response::new(200, out + "]"))
}

/// Returns the name `OFFSET@DIGEST` of a message. The digest tells it from others with the same offset, which may be in
/// another partition, or in an earlier queue with the same name.
pub(super) fn record_name(offset: i64, message: &Message) -> String {
    let mut digest = Sha256::new_with_prefix((message.body.len() as u64).to_be_bytes());
    digest.update(&message.routing_key);
    digest.update(message.properties().message_id.unwrap_or_default());
    digest.update(&message.body[..message.body.len().min(limits::CHUNK_BYTES)]);
    let digest = digest.finalize();
    format!("{offset}@{:08x}", u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]))
}

/// Declares a queue, publishes a message to it and gets one.
pub(super) async fn aliveness_test(call: &Call<'_>, vhost: &str) -> Result {
    let client = call.client(vhost)?;
    let request = QueueDeclare { queue: ALIVENESS_QUEUE.into(), ..QueueDeclare::default() };
    declare::declare_queue(call.messaging, &client, request).await?;
    let message = Message {
        routing_key: ALIVENESS_QUEUE.into(),
        properties: properties::NONE.into(),
        body: "test_message".into(),
        ..Message::default()
    };
    send(call, &client, message).await?;
    if take(call, &client, ALIVENESS_QUEUE, 1, Settlement::Acknowledge).await?.is_empty() {
        return Err(Failure::unavailable("the test message did not arrive"));
    }
    Ok(Response::json(&json!({ "status": "ok" })))
}

/// Publishes a message and waits until it is stored. Returns `false` if it is unroutable.
async fn send(call: &Call<'_>, client: &Rc<Client>, mut message: Message) -> Result<bool> {
    if namespaces::is_full(&call.messaging.context, Subject::Vhost(&client.vhost)) {
        return Err(Failure::bad_request(
            "Unable to publish message. The namespace exceeds its storage quota.",
        ));
    }
    let confirmation = Rc::new(Confirmation::default());
    let publisher = Publisher::new(call.messaging, client, confirmation.clone());
    let sending = async {
        publisher.ready().await;
        let routes = publisher.route(&mut message).map_err(|it| {
            // RabbitMQ reports even a missing permission as a bad request.
            if call.is_restricted && it.code == ReplyCode::AccessRefused {
                return Failure::from(it);
            }
            Failure::bad_request(format!("{} {it}", it.code as u16))
        })?;
        publisher.send(&routes, &message);
        record(call, Event::Publish);
        call.messaging.traffic(ClientProtocol::Amqp).count_published(1, message.bytes());
        if routes.is_empty() {
            routes.count_return();
        }
        publisher.flush().await;
        Ok::<_, Failure>(!routes.is_empty())
    };
    let timed_out = |_| Failure::unavailable("the message was not confirmed in time; it may still be stored");
    let is_routed = reactor::timeout(limits::PUBLISH_TIMEOUT, sending).await.map_err(timed_out)??;
    if is_routed && !confirmation.0.get() {
        record(call, Event::PublishFailed);
        return Err(Failure::bad_request("Unable to publish message. Check queue limits."));
    }
    record(call, if is_routed { Event::Confirm } else { Event::Return });
    Ok(is_routed)
}

/// Takes up to `count` messages and settles them. Returns each with the number of ready messages after it.
async fn take(
    call: &Call<'_>,
    client: &Rc<Client>,
    queue: &str,
    count: u64,
    settlement: Settlement,
) -> Result<Vec<(Delivery, u32)>> {
    let context = &call.messaging.context;
    let charge = |bytes| {
        Charges::of(context, Quota::ConsumerByteRate, Subject::Vhost(&client.vhost), bytes).apply(context)
    };
    // The request waits before it takes messages, because a client that gives up afterwards would lose them.
    let throttle = charge(0).await;
    if throttle > limits::GET_THROTTLE_MAX {
        return Err(Failure::unavailable("the namespace exceeds its consume rate; try again later"));
    } else if !throttle.is_zero() {
        reactor::sleep(throttle).await;
    }
    let inbox = Inbox::new(call.messaging, client, 0, Rc::new(NoConsumers));
    let (mut taken, mut bytes) = (Vec::new(), 0);
    let count = count.min(limits::MESSAGES_MAX) as usize;
    while taken.len() < count && bytes < limits::MESSAGES_BYTES_MAX {
        let (deliveries, ready) = inbox.take(queue, Wanted::Next((count - taken.len()) as u32)).await?;
        if deliveries.is_empty() {
            record(call, Event::GetEmpty);
            break;
        }
        for (later, mut delivery) in (0..deliveries.len() as u32).rev().zip(deliveries) {
            record(call, if settlement == Settlement::Acknowledge { Event::GetNoAck } else { Event::Get });
            delivery.message = delivery.message.detached();
            bytes += delivery.message.bytes();
            call.messaging.traffic(ClientProtocol::Amqp).count_delivered(delivery.message.bytes());
            taken.push((delivery, ready.saturating_add(later)));
        }
        reactor::yield_if_needed().await;
    }
    for receipt in taken.iter().filter_map(|(delivery, _)| delivery.receipt) {
        inbox.settle(receipt, settlement);
    }
    inbox.close().await;
    charge(bytes).await;
    Ok(taken)
}

/// Counts an event in the totals of the shard.
fn record(call: &Call<'_>, event: Event) {
    call.messaging.stats.record(&ChannelInfo::default(), event, 1);
}

async fn parse_payload(body: &Object) -> Result<Bytes> {
    let text = body.required_text("payload")?.as_bytes();
    match body.required_text("payload_encoding")? {
        "string" => Ok(Bytes::copy_from_slice(text)),
        "base64" => {
            let mut decoded = Vec::new();
            for chunk in text.chunks(limits::CHUNK_BYTES) {
                STANDARD
                    .decode_vec(chunk, &mut decoded)
                    .map_err(|_| Failure::bad_request("the payload is not valid Base64"))?;
                reactor::yield_if_needed().await;
            }
            Ok(decoded.into())
        }
        other => Err(Failure::bad_request(format!("unknown payload_encoding '{other}'"))),
    }
}

fn parse_properties(object: &Object) -> Result<Bytes> {
    let text = |key| -> Result<Option<&[u8]>> {
        object.text(key)?.map(|text| short_string(text).map(|_| text.as_bytes())).transpose()
    };
    let headers =
        object.get("headers").map(|_| object.table("headers")).transpose()?.map(|table| table.to_bytes());
    let mut encoded = Vec::new();
    let properties = Properties {
        content_type: text("content_type")?,
        content_encoding: text("content_encoding")?,
        headers: headers.as_deref(),
        delivery_mode: object.integer("delivery_mode")?,
        priority: object.integer("priority")?,
        correlation_id: text("correlation_id")?,
        reply_to: text("reply_to")?,
        expiration: text("expiration")?,
        message_id: text("message_id")?,
        timestamp: object.integer("timestamp")?,
        kind: text("type")?,
        user_id: text("user_id")?,
        app_id: text("app_id")?,
        cluster_id: text("cluster_id")?,
        envelope: None,
    };
    properties.encode(&mut encoded);
    Ok(encoded.into())
}

impl PayloadFormat {
    fn new(encoding: &str, truncate: Option<usize>) -> Result<Self> {
        if !["auto", "base64"].contains(&encoding) {
            return Err(Failure::bad_request(format!(
                "unknown encoding '{encoding}': expected auto or base64"
            )));
        }
        Ok(Self { is_always_base64: encoding == "base64", bytes_max: truncate.unwrap_or(usize::MAX) })
    }
}

/// Appends a message to an unfinished array. `state` is the JSON text of further members.
async fn write_message(out: &mut String, message: &Message, state: &str, format: &PayloadFormat) {
    let payload = &message.body[..message.body.len().min(format.bytes_max)];
    let text = std::str::from_utf8(payload).ok().filter(|_| !format.is_always_base64);
    let separator = if out.ends_with('[') { "" } else { "," };
    // Writing to a `String` cannot fail.
    let _ = write!(
        out,
        r#"{separator}{{{state},"exchange":{},"routing_key":{},"properties":{},"#,
        Value::from(message.exchange().as_str()),
        Value::from(message.routing_key().as_str()),
        Value::from(properties_to_json(&message.properties())),
    );
    let (bytes, encoding) = (message.body.len(), if text.is_some() { "string" } else { "base64" });
    let _ = write!(out, r#""payload_bytes":{bytes},"payload_encoding":"{encoding}","payload":""#);
    if let Some(mut rest) = text {
        while !rest.is_empty() {
            let end = (limits::CHUNK_BYTES..rest.len()).find(|index| rest.is_char_boundary(*index));
            let (chunk, after) = rest.split_at(end.unwrap_or(rest.len()));
            let quoted = Value::from(chunk).to_string();
            out.push_str(&quoted[1..quoted.len() - 1]);
            rest = after;
            reactor::yield_if_needed().await;
        }
    } else {
        for chunk in payload.chunks(limits::CHUNK_BYTES) {
            STANDARD.encode_string(chunk, out);
            reactor::yield_if_needed().await;
        }
    }
    out.push_str("\"}");
    reactor::yield_if_needed().await;
}
