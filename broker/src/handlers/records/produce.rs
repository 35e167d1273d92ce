//! Produce: checks batches on the connection's shard, stages them on their owners, answers when they are durable.
//!
//! The check (CRC, records, timestamps) runs where the connection is, so that it spreads over the cores. Batches
//! of partitions of this shard are staged at once; the others go out as one call per owner, on a lane that keeps
//! their order. What is left is a [`ProduceReply`] that waits for commits. It holds few request bytes, but for what lies between
//! the shards: the request stays charged here for that ([`between`]). What a producer with `acks=0` sends
//! to another shard leaves such a reply too, until it is staged; nothing is sent for it.

mod between;
mod in_order;
mod lane;
mod refused;
mod reply;

use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use reactor::{Pace, Priority};
use storage::{Origin, Weight};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::header::RequestHeader;
use wire::kafka::produce::ProduceRequest;
use wire::kafka::{Str, Uuid};

use crate::config::store::RecordValidation;
use crate::handlers::brokers::Elsewhere;
use crate::handlers::request::decode;
use crate::handlers::transactions::admission::Admitted;
use crate::handlers::{Context, Incoming, Refusal, throttle};
use crate::ids::ShardId;
use crate::limits;
use crate::metadata::client_quotas::Quota;
use crate::metadata::view::{AskedPartition, Operation, TopicRef};
use crate::shard::budgets::long_checks::{Crowded, Need, RequestChecks};
use crate::shard::budgets::recent_bytes::Sender;
use crate::shard::error_codes::AppendError;
use crate::shard::partition::{Appended, Partition};
use crate::shard::refused_batches::{Numbered, Stream, TooLarge};
use crate::shard::shard::Target;
use crate::shard::validate::{self, Checked, Depth, FoundIn, Rejection};
use crate::shard::{Acks, PartitionId};
use between::{Between, RemoteCall};
use in_order::Sent;
pub use lane::{ProduceCall, serve_lane};
use refused::PartitionError;
pub use reply::ProduceReply;
use storage::fair_turns::FairTurn;

/// What one other shard is to append, and the room that it takes here for batches that have grown.
#[derive(Default)]
struct Deferred {
    appends: Vec<(PartitionId, Checked)>,
    grown: Vec<FairTurn>,
}

/// What became of one batch, when it is known for good.
type AppendOutcome = Result<Outcome, Failed>;

/// An append that failed, and what its answer says of the log.
#[derive(Debug, Clone)]
struct Failed {
    error: AppendError,
    log_start_offset: i64,
}

/// An append that is durable.
#[derive(Debug, Clone, Copy)]
struct Outcome {
    base_offset: i64,
    append_time_ms: i64,
    log_start_offset: i64,
}

/// Where the result of one partition of the request comes from.
enum Slot {
    Known(Result<Outcome, PartitionError>),
    Local { partition: Rc<Partition>, appended: Appended },
    Remote { call: usize, index: usize },
}

/// The partitions of one topic of the request, by index, in order.
struct TopicSlots {
    name: Str,
    topic_id: Uuid,
    slots: Vec<(i32, Slot)>,
}

/// Checks and stages every batch of the request. Also for how long its client is held back. Without a reply, the client wants
/// no answer.
pub async fn begin(
    context: &Rc<Context>,
    request: &mut Incoming,
) -> Result<(Option<ProduceReply>, Duration), Refusal> {
    let version = request.header.api_version;
    let bytes = request.body.left();
    // There is room for few such frames.
    let _awaited = (request.frame_bytes > limits::FRAME_LARGE_BYTES).then(reactor::awaited);
    let body: ProduceRequest = decode(context, request).await?;
    let acks = Acks::from_wire(body.acks);
    let mut staging = Staging::new(context, acks, request);
    if let Some(id) = &body.transactional_id {
        request.peer.is_of_producer.set(true);
        // In a box: it would else be part of every connection.
        staging.admitted = Box::pin(Admitted::of(context, request, id, &body)).await;
    }
    let mut topics = Vec::with_capacity(body.topic_data.len());
    let is_large = request.is_large();
    let mut kept_bytes = body.topic_data.len() * size_of::<TopicSlots>();
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for topic in body.topic_data {
        let mut slots = Vec::with_capacity(topic.partition_data.len());
        for data in topic.partition_data {
            let named =
                if version >= 13 { TopicRef::Id(topic.topic_id) } else { TopicRef::Name(&topic.name) };
            let asked = AskedPartition { topic: named, index: data.index, operation: Operation::Write };
            let target = context.resolve(&request.session, asked);
            let slot = staging.stage((asked, target), data.records, version).await;
            kept_bytes += size_of::<(i32, Slot)>() + slot.kept_bytes();
            slots.push((data.index, slot));
            staging.long.give_way(|| request.keeps_others_waiting());
            pace.step().await;
        }
        kept_bytes += topic.name.len();
        // A slice of it would keep all of the frame.
        let name = if is_large { topic.name.detached() } else { topic.name };
        topics.push(TopicSlots { name, topic_id: topic.topic_id, slots });
        pace.step().await;
    }
    staging.send().await;
    let (calls, origin) = (staging.calls, staging.origin);
    let throttle = throttle::charge(context, Quota::ProducerByteRate, request, bytes).await;
    if acks == Some(Acks::None) && calls.is_empty() {
        return answer_nothing(&topics).map(|()| (None, throttle));
    }
    let arrived = request.arrived;
    let (header, charge) = (std::mem::take(&mut request.header), std::mem::take(&mut request.charge));
    let header = RequestHeader { client_id: None, ..header };
    let between = Between::new(calls, charge, request.work.take());
    let (has_slices, awaited) = (!is_large, (0, 0));
    let reply = ProduceReply {
        acks,
        header,
        arrived,
        throttle,
        topics,
        has_slices,
        kept_bytes,
        origin,
        awaited,
        between,
    };
    Ok((Some(reply), throttle))
}

fn answer_nothing(topics: &[TopicSlots]) -> Result<(), Refusal> {
    let failed =
        topics.iter().flat_map(|topic| &topic.slots).any(|(_, slot)| matches!(slot, Slot::Known(Err(_))));
    // Closing is how Kafka tells a client that waits for no answer to look at its metadata again.
    if failed { Err(Refusal::UnacknowledgedAppendFailed) } else { Ok(()) }
}

/// One request's appends, by owner.
struct Staging<'a> {
    context: &'a Rc<Context>,
    acks: Option<Acks>,
    origin: Origin,
    connection: u64,
    too_large: TooLarge,
    weight: Weight,
    sender: Option<Rc<Sender>>,
    remote: Vec<(ShardId, Deferred)>,
    /// Their bytes.
    remote_bytes: usize,
    /// What was sent already.
    calls: Vec<RemoteCall>,
    /// Refused records that may still be named.
    records_named_left: usize,
    /// See [`Partition::settle`].
    gaps_left: usize,
    /// See [`limits::REFUSALS_ASKED_MAX`].
    asks_left: usize,
    is_awaited: bool,
    long: RequestChecks<'a>,
    admitted: Admitted,
}

impl<'a> Staging<'a> {
    fn new(context: &'a Rc<Context>, acks: Option<Acks>, request: &Incoming) -> Self {
        let origin = request.origin(context);
        let long = context.shard.long_checks.of(origin, request.frame_bytes, request.arrived);
        Staging {
            context,
            acks,
            origin,
            connection: request.peer.connection,
            too_large: TooLarge::by(request.session.software),
            weight: request.charge.weight,
            sender: request.charge.sender.clone(),
            remote: Vec::new(),
            remote_bytes: 0,
            calls: Vec::new(),
            records_named_left: limits::ERRORS_EXPLAINED_MAX,
            gaps_left: limits::GAPS_SETTLED_MAX,
            asks_left: limits::REFUSALS_ASKED_MAX,
            is_awaited: request.work.is_some() || request.frame_bytes > limits::FRAME_LARGE_BYTES,
            admitted: Admitted::default(),
            long,
        }
    }

    async fn stage(
        &mut self,
        (asked, target): (AskedPartition<'_>, Result<Target, Elsewhere>),
        records: Option<bytes::Bytes>,
        version: i16,
    ) -> Slot {
        let Some(acks) = self.acks else { return Slot::failed(ErrorCode::InvalidRequiredAcks.into()) };
        let numbered = records.as_deref().and_then(Numbered::peek);
        let refused = &self.context.shard.refused_batches;
        let from = (self.context.shard.index, self.connection);
        let origin = self.origin;
        let named = || (origin, Stream::named(asked, from));
        if let (Ok(target), Some(numbered)) = (&target, numbered)
            && !refused.is_empty()
            && refused.stops(named(), &numbered)
        {
            // The refused one may have gone to another node, which has led meanwhile.
            let may = match self.asks_left {
                0 => None,
                _ => Box::pin(in_order::may_follow(self.context, target, records.as_deref())).await,
            };
            self.asks_left = self.asks_left.saturating_sub(usize::from(may != Some(true)));
            match may {
                Some(true) => refused.forget(named(), numbered.producer),
                Some(false) => return Slot::failed(in_order::behind_refused(self.context).code().into()),
                None => return Slot::failed(ErrorCode::NotLeaderOrFollower.into()),
            }
        }
        let slot = match target {
            Ok(target) => self.stage_next(&target, records, (version, acks)).await,
            Err(elsewhere) => Slot::failed(elsewhere),
        };
        let Some(numbered) = numbered else { return slot };
        match &slot {
            // What a log has refused is noted there.
            Slot::Known(Err(error)) if !error.is_of_the_log() => {
                // The next of its producer would be asked about.
                self.asks_left = self.asks_left.saturating_sub(1);
                refused.note(named(), numbered, (error.code, self.too_large));
            }
            _ if !refused.is_empty() => refused.has_passed(named(), &numbered),
            _ => {}
        }
        slot
    }

    async fn stage_next(
        &mut self,
        target: &Target,
        records: Option<bytes::Bytes>,
        (version, acks): (i16, Acks),
    ) -> Slot {
        let depth = match self.context.config.store.record_validation {
            RecordValidation::Full => Depth::Records,
            RecordValidation::Header => Depth::Header,
        };
        let clocks = self.context.shard.store.ages().clocks();
        let has_codec = validate::has_codec(records.as_deref(), &target.config);
        let begun = has_codec.then(reactor::now);
        let checked = validate::check(records, &target.config, clocks, (version, depth), &self.long).await;
        self.long.spend(begun);
        let vetted = match checked {
            Ok(vetted) => vetted,
            Err(rejection) => return self.rejected(target, rejection).await,
        };
        let grows_by = vetted.grows_by();
        if let Some(sender) = self.sender.as_ref().filter(|_| grows_by > 0) {
            // Little that is sent may be much that others wait for.
            self.weight = self.weight.max(sender.weigh(grows_by));
        }
        // Until the batch is staged.
        let grown = match self.room_to_grow(grows_by, vetted.need()).await {
            Ok(grown) => grown,
            Err(crowded) => return self.rejected(target, validate::crowded(crowded)).await,
        };
        let begun = has_codec.then(reactor::now);
        let stored = vetted.stored(&self.long).await;
        self.long.spend(begun);
        let checked = match stored {
            Ok(checked) => checked,
            Err(rejection) => return self.rejected(target, rejection).await,
        };
        if let Err(code) = self.admitted.check(&checked.header, target.shard) {
            return Slot::failed(code.into());
        }
        if target.shard != self.context.shard.index {
            let slot = self.defer(target.shard, (target.id, checked), grown);
            if self.remote_bytes >= limits::PRODUCE_CALL_BYTES {
                self.send().await;
            }
            return slot;
        }
        let stream = Stream::to(target.id, (self.context.shard.index, self.connection));
        let Some(partition) = self.context.shard.partition(target.id) else {
            return Slot::failed(ErrorCode::NotLeaderOrFollower.into());
        };
        let (origin, too_large) = (self.origin, self.too_large);
        let weight = self.context.shard.store.weigh(origin, self.weight);
        let sent = Sent { stream, forgot: false, too_large, origin, weight, acks };
        match in_order::append(self.context, &partition, &checked, sent).await {
            Ok(appended) => {
                count_append(self.context, &checked, appended);
                Slot::Local { partition, appended }
            }
            Err(error) => {
                let error = partition.settle(error, &mut self.gaps_left).await;
                Slot::append_failed(&Failed::of(&partition, error))
            }
        }
    }

    /// Room for a batch that its topic compresses anew. What the request has for others, it gives to their owners before it waits.
    async fn room_to_grow(&mut self, bytes: usize, need: Need) -> Result<Option<FairTurn>, Crowded> {
        if bytes == 0 {
            return Ok(None);
        }
        if let Some(room) = self.long.room_to_grow_now(bytes, need) {
            return Ok(Some(room));
        }
        self.send().await;
        self.long.room_to_grow(bytes, need).await.map(Some)
    }

    /// A batch that is not sent to its owner. What Kafka finds in the records is answered with the owner's log start.
    async fn rejected(&mut self, target: &Target, mut rejection: Rejection) -> Slot {
        rejection.reason.name_records(self.records_named_left);
        self.records_named_left -= rejection.reason.records().len();
        let id = target.id;
        let log_start_offset = match rejection.found_in {
            FoundIn::Records if self.asks_left > 0 => {
                self.asks_left -= 1;
                let start = move |owner: Rc<Context>| async move {
                    owner.shard.partition(id).map_or(-1, |partition| partition.log_start_offset())
                };
                self.context.on_shard(target.shard, start).await.unwrap_or(-1)
            }
            FoundIn::Records | FoundIn::Request => -1,
        };
        Slot::Known(Err(PartitionError::rejected(rejection, log_start_offset)))
    }

    fn defer(&mut self, shard: ShardId, append: (PartitionId, Checked), grown: Option<FairTurn>) -> Slot {
        let known = self.remote.iter().position(|(owner, _)| *owner == shard);
        let call = known.unwrap_or_else(|| {
            self.remote.push((shard, Deferred::default()));
            self.remote.len() - 1
        });
        self.remote_bytes += append.1.bytes.len();
        let deferred = &mut self.remote[call].1;
        deferred.appends.push(append);
        deferred.grown.extend(grown);
        Slot::Remote { call: self.calls.len() + call, index: deferred.appends.len() - 1 }
    }

    async fn send(&mut self) {
        let Some(acks) = self.acks else { return };
        self.remote_bytes = 0;
        for (shard, Deferred { appends, grown }) in std::mem::take(&mut self.remote) {
            let (answer, answered) = oneshot::channel();
            let grown = (!grown.is_empty()).then(|| kept_until_staged(grown));
            let (storing, stored) = self.context.streams.is_some().then(oneshot::channel).unzip();
            let (connection, too_large) = (self.connection, self.too_large);
            let (origin, weight) = (self.origin, self.weight);
            let (from, forgot) =
                (self.context.shard.index, self.context.shard.refused_batches.has_forgotten(self.origin));
            let call = ProduceCall {
                is_awaited: self.is_awaited,
                from,
                connection,
                forgot,
                too_large,
                origin,
                weight,
                appends,
                acks,
                answer,
                grown,
                storing,
            };
            // A shard that is gone drops the sender, which the receiver shows.
            self.context.shard.metrics.hops.add(1);
            let _ = self.context.produce_lane.send(shard, call).await;
            self.calls.push(RemoteCall::new(answered, stored));
        }
    }
}

/// Gives room back when what this returns is dropped, on whatever shard.
fn kept_until_staged(grown: Vec<FairTurn>) -> oneshot::Sender<()> {
    let (staged, told) = oneshot::channel();
    let wait = async move {
        let _ = told.await;
        drop(grown);
    };
    reactor::spawn(Priority::Latency, "produce-grown", wait).detach();
    staged
}

impl Slot {
    fn failed(elsewhere: Elsewhere) -> Slot {
        Slot::Known(Err(elsewhere.into()))
    }

    fn append_failed(failed: &Failed) -> Slot {
        Slot::Known(Err(failed.into()))
    }

    /// Bytes that it keeps elsewhere.
    fn kept_bytes(&self) -> usize {
        match self {
            Slot::Known(Err(error)) => error.kept_bytes(),
            Slot::Remote { .. } => size_of::<lane::Staged>() + size_of::<AppendOutcome>(),
            Slot::Known(Ok(_)) | Slot::Local { .. } => 0,
        }
    }
}

impl Failed {
    /// The owner is not here (any more).
    const NOT_LEADER: Failed = Failed { error: AppendError::NotLeader, log_start_offset: -1 };

    fn of(partition: &Partition, error: AppendError) -> Failed {
        let log_start_offset =
            if error.is_verdict_on_the_batch() { partition.log_start_offset() } else { -1 };
        Failed { error, log_start_offset }
    }
}

/// Counts what a client appended; a retry of what the log has already adds nothing.
fn count_append(context: &Context, batch: &Checked, appended: Appended) {
    if !appended.is_repeated {
        let metrics = &context.shard.metrics;
        metrics.appended_batches.add(1);
        metrics.appended_records.add(batch.header.record_count.max(0) as u64);
        metrics.appended_bytes.add(batch.bytes.len() as u64);
    }
}

impl Outcome {
    async fn wait(partition: &Partition, appended: Appended) -> AppendOutcome {
        match partition.acknowledged(appended).await {
            Ok(()) => Ok(Outcome::of(partition, appended)),
            Err(error) => Err(Failed::of(partition, error)),
        }
    }

    fn of(partition: &Partition, appended: Appended) -> Outcome {
        Outcome {
            base_offset: appended.base_offset.0,
            append_time_ms: appended.append_time_ms,
            log_start_offset: partition.log_start_offset(),
        }
    }
}
