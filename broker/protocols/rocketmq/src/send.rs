//! Serves the sends of producers: single messages, batches, delayed messages and half messages.

use std::fmt::{self, Display};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_ledger::Charge;
use broker_metadata::client_quotas::Quota;
use broker_metadata::image::Topic;
use broker_metadata::view::{Operation, TopicRef};
use broker_server::append::NAMESPACE_FULL;
use broker_server::context::Context;
use broker_server::namespaces::{self, Subject};
use broker_shard::codec_yield::CodecYield;
use bytes::Bytes;
use reactor::YieldBudget;
use wire::kafka::Str;
use wire_rocketmq::property::{PGROUP, REPLY_TO_CLIENT, UNIQ_KEY};
use wire_rocketmq::response_code::SERVICE_NOT_AVAILABLE;
use wire_rocketmq::{Compression, DecodeError, Fields, Locator, Message, Schedule, SendHeader, names};

use crate::calls::{Calls, Claim, Queue};
use crate::client::Client;
use crate::draft::{self, Draft, illegal};
use crate::groups::Groups;
use crate::limits::{SEND_OVERHEAD_BYTES, STEPS_PER_YIELD, USUAL_BODY_BYTES_MAX};
use crate::outbox::Outboxes;
use crate::request::{Failure, Outcome, Request, Response};
use crate::transactions::recall::RecallHandle;
use crate::{access, retry, topics};

/// The send path of one gateway.
pub(crate) struct Sends {
    outboxes: Outboxes,
    data_calls: Rc<Calls>,
    group_calls: Rc<Calls>,
    groups: Rc<Groups>,
}

impl Sends {
    pub(crate) fn new(
        context: &Rc<Context>,
        data_calls: &Rc<Calls>,
        group_calls: &Rc<Calls>,
        groups: &Rc<Groups>,
    ) -> Rc<Self> {
        Rc::new(Self {
            outboxes: Outboxes::new(context, data_calls),
            data_calls: Rc::clone(data_calls),
            group_calls: Rc::clone(group_calls),
            groups: Rc::clone(groups),
        })
    }

    /// Serves `SEND_MESSAGE`, `SEND_MESSAGE_V2` and `SEND_BATCH_MESSAGE`.
    ///
    /// Returns the client's throttle time once the order of the messages is fixed, so that the connection can read its
    /// next request. The response follows when they are stored.
    pub(crate) async fn stage(&self, request: Request) -> Duration {
        let (responder, client) = (request.responder(), Rc::clone(&request.client));
        let (draft, fields, recall) = match self.prepare(request).await {
            Ok(prepared) => prepared,
            Err(failure) => {
                responder.send(Err(failure));
                return Duration::ZERO;
            }
        };
        let bytes = draft.records.size();
        let (queue, count, store_host) = (draft.queue, draft.records.record_count(), client.store_host());
        let respond = move |result: Outcome<i64>| {
            responder.send(result.map(|offset| {
                let fields = match recall {
                    Some(recall) => fields.with("recallHandle", recall.at(queue.index, offset)),
                    None => fields,
                };
                let fields = fields.with("msgId", message_ids(queue, offset, count, store_host));
                Response::with_fields(fields.with("queueId", queue.index).with("queueOffset", offset))
            }));
        };
        draft.submit(&client, &self.outboxes, respond).await;
        client.charge_quota(Quota::ProducerByteRate, queue, bytes).await
    }

    /// Serves `CONSUMER_SEND_MSG_BACK`.
    pub(crate) async fn send_back(&self, request: &Request) -> Outcome<Response> {
        retry::send_back(&self.data_calls, &self.outboxes, request).await
    }

    /// Authorizes and converts a send. Also returns the parts of the response that do not depend on its offset.
    async fn prepare(
        &self,
        Request { client, command, permit }: Request,
    ) -> Outcome<(Draft, Fields, Option<RecallHandle>)> {
        let header = SendHeader::parse(&command)?;
        // The frame and its records exist side by side until this function returns.
        let bytes = 2 * (command.body.len() + command.fields.heap_bytes()) + SEND_OVERHEAD_BYTES;
        let memory = draft::reserve(&client, bytes).await?;
        drop(permit);

        let mut topic = topics::ensure_topic(&client, header.topic, header.default_queue_count).await?;
        let retry_group = names::retry_group(header.topic);
        let mut is_dead_letter = false;
        // The rare paths are boxed to keep the future of every connection small.
        if let Some(group) = retry_group
            && let Some(dead_letters) =
                Box::pin(retry::divert(&self.group_calls, &client, group, &header)).await?
        {
            (topic, is_dead_letter) = (dead_letters, true);
        }
        let is_full = if is_dead_letter { namespaces::is_reserve_full } else { namespaces::is_full };
        if is_full(client.context(), Subject::Topic(TopicRef::Name(&topic.name))) {
            return Err(Failure::new(SERVICE_NOT_AVAILABLE, NAMESPACE_FULL.message));
        }
        let compression = header.compression().map_err(illegal)?;
        let decompressed = match compression {
            Some(codec) => {
                Box::pin(decompress(&client, &topic, codec, &command.body, header.is_batch)).await?
            }
            None => None,
        };
        let body = decompressed.as_ref().map_or(&command.body, |(body, _)| body).clone();

        // A client that has no route for a retry topic yet assumes the default number of queues.
        let index = if retry_group.is_some() { 0 } else { header.queue };
        let of_group = topic.config.rocketmq_group.is_some().then(|| Arc::clone(&topic));
        let mut draft =
            Draft::new(topic, index, body.len() + body.len() / 16 + SEND_OVERHEAD_BYTES / 2, memory)?;
        // The consumer commits past a retried message, so its copy must be durable.
        draft.may_ack_early = retry_group.is_none();
        let (mut fields, mut budget) = (Fields::for_send_response(), YieldBudget::every(STEPS_PER_YIELD));
        let mut recall = None;
        let reply_to = header.requester().and_then(|id| self.groups.requesters.address_request(&client, id));
        for message in header.messages(body, born_host(&client)) {
            let mut message = message.map_err(illegal)?;
            if let Some(topic) = &of_group {
                access::copied_message(&client, topic, Operation::Write, &message)?;
            }
            if is_dead_letter {
                message.clear_schedule();
            } else if retry_group.is_some() {
                message.clear_transaction();
            }
            if !message.properties.iter().any(|(name, _)| name == UNIQ_KEY) {
                let (high, low) = (reactor::random_u64(), reactor::random_u64());
                message.properties.set(UNIQ_KEY, format_args!("{high:016X}{low:016X}"));
            }
            if let Some(address) = &reply_to {
                message.properties.set(REPLY_TO_CLIENT, address);
            }
            let schedule =
                message.schedule(&client.context().config.rocketmq.delay_levels.0).map_err(illegal)?;
            if !header.is_batch {
                fields = fields.with("transactionId", message.properties.get(UNIQ_KEY).unwrap_or_default());
            } else if schedule != Schedule::Now {
                return Err(illegal("a batch cannot have delayed or transactional messages"));
            }
            if schedule == Schedule::Half {
                self.register_sender(&client, &mut message)?;
            } else if retry_group.is_none() {
                recall = RecallHandle::new(&client, header.topic, &message, schedule, draft.now_ms);
            }
            // The size limit applies to the body as it was sent.
            let is_too_large = || decompressed.is_none() || !draft.has_room_for(&message);
            if compression.is_some() && !header.is_batch && is_too_large() {
                (message.compression, message.body) = (compression, command.body.clone());
            }
            draft.push(&message, schedule)?;
            budget.step().await;
        }
        if header.is_batch
            && let Some(batch_id) = header.property(UNIQ_KEY)
        {
            fields = fields.with("transactionId", batch_id);
        }
        Ok((draft, fields, recall))
    }

    /// Makes the sender of a half message eligible for its check-backs, even before its first heartbeat.
    fn register_sender(&self, client: &Rc<Client>, message: &mut Message) -> Outcome<()> {
        message.sender = client.session().principal.user().map(Str::from);
        self.groups.add_producer(client, message.properties.get(PGROUP).unwrap_or_default(), Claim::Send)
    }
}

/// Decompresses a body, and returns it with the memory for it and for its records. Stops and returns `None` once it
/// exceeds the topic's limit. A batch then fails, because it cannot be split.
async fn decompress(
    client: &Client,
    topic: &Topic,
    compression: Compression,
    body: &[u8],
    is_batch: bool,
) -> Outcome<Option<(Bytes, Charge)>> {
    // The size is unknown, and most bodies are far below the topic's limit.
    let bytes_max = draft::bytes_max(topic);
    let mut limit = USUAL_BODY_BYTES_MAX.max(8 * body.len()).min(bytes_max);
    loop {
        let memory = draft::reserve(client, 2 * limit).await?;
        match compression.decompress(body, limit, &mut CodecYield::default()).await {
            Ok(body) => return Ok(Some((body, memory))),
            Err(DecodeError::TooLarge { .. }) if limit < bytes_max => limit = bytes_max,
            Err(DecodeError::TooLarge { .. }) if is_batch => return Err(draft::too_large(topic)),
            Err(DecodeError::TooLarge { .. }) => return Ok(None),
            Err(error) => return Err(illegal(error)),
        }
    }
}

/// Returns the client's address. Messages are delivered with IPv4 hosts, so any other becomes `0.0.0.0`.
fn born_host(client: &Client) -> SocketAddrV4 {
    let address = client.peer().address();
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => SocketAddrV4::new(ip, address.port()),
        IpAddr::V6(_) => SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, address.port()),
    }
}

/// Returns the offset message IDs of `count` consecutive records, separated by commas.
fn message_ids(queue: Queue, first: i64, count: i32, store_host: SocketAddrV4) -> impl Display {
    fmt::from_fn(move |formatter| {
        (first..first + i64::from(count)).try_for_each(|offset| {
            let id = Locator::new(queue.id().topic, queue.index, offset).message_id(store_host);
            write!(formatter, "{}{id}", if offset == first { "" } else { "," })
        })
    })
}
