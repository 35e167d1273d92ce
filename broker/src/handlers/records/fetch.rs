//! Fetch: long poll, at least one whole batch, records never copied into the answer.
//!
//! Each owner reads its partitions with what is left of the byte limit, in the order asked. When there is too little, the
//! owners wait for partitions to grow, until there is enough or `max_wait_ms` is over, and read again only those that have.
//! To read, to wait and to read again is one call to a shard that owns all, two to others.
//!
//! Who sends no more is answered, for he may have closed only his own side, but gets only what is read soon: most are gone.
//!
//! A request has given its frame back before anything is read, which may take as long as the disk does, also where it does not want
//! to wait for more, and keeps some hundred bytes of each partition. One for which there is no room for that is charged as work, which
//! it may have to wait for, and is answered soon, with what there is then.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, join_all, select};
use reactor::Pace;
use storage::Origin;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::fetch::{
    EpochEndOffset, FetchRequest, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch, NodeEndpoint,
    PartitionData,
};

use super::fetch_sessions::{FetchKey, FetchSessions, FetchSpec, Mode, Plan, same};
use super::racks::Rack;
use crate::handlers::brokers::{Broker, Elsewhere, Leader};
use crate::handlers::context::Presence;
use crate::handlers::response::{Home, Kept, Records, Response};
use crate::handlers::{Context, Incoming, Refusal, paced, throttle};
use crate::ids::ShardId;
use crate::limits;
use crate::metadata::client_quotas::Quota;
use crate::metadata::view::{AskedPartition, Denied, Operation, TopicRef};
use crate::shard::partition::{Isolation, Near, ReadOutcome, ReadSpec};
use crate::shard::reading::{Gathered, MayRead, Wanted};

/// The first versions whose answer names the leader of a partition, and where it listens.
const LEADERS_FROM: i16 = 12;
const ENDPOINTS_FROM: i16 = 16;

/// One partition of the request, resolved.
struct Item {
    target: Result<(ShardId, ReadSpec), Elsewhere>,
}

/// Answers a fetch request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: FetchRequest,
) -> Result<Response, Refusal> {
    let version = request.header.api_version;
    let connection = request.peer.connection;
    request.peer.is_of_producer.set(false);
    let plan = FetchSessions::plan(&context.fetch_sessions, &body, version, connection).await;
    let FetchRequest { max_wait_ms, min_bytes, max_bytes, isolation_level, .. } = body;
    let isolation = Isolation::from_wire(isolation_level);
    let rack = Rack::of(context, &body.rack_id);
    drop_request(body).await;
    let mut plan = match plan {
        Ok(plan) => plan,
        Err(code) => {
            let refused = FetchResponse { error_code: code.code(), ..Default::default() };
            return Ok(Response::encode(request.key, &request.header, &refused, &mut []));
        }
    };
    let owed = throttle::owed(context, Quota::ConsumerByteRate, request).await;
    if !owed.is_zero() {
        return Ok(held_back(context, request, plan, owed));
    }
    let Some(kept) = keep(context, request, &mut plan).await else {
        return Ok(held_back(context, request, plan, Duration::ZERO));
    };
    let (mut items, acls) = (Vec::with_capacity(plan.partitions.len()), context.shard.acl_edition());
    let (mut pace, reader) = (Pace::every(32), request.origin(context));
    for (key, spec) in &plan.partitions {
        items.push(resolve(context, (request, reader, rack.as_ref()), key, spec, isolation));
        pace.step().await;
    }
    let mut bytes_max = (max_bytes.max(0) as usize).min(context.config.network.fetch_max_bytes as usize);
    if let Some(allowed) = throttle::allowed(context, Quota::ConsumerByteRate, request) {
        // No answer takes more than a second of the quota, but for a batch that is larger.
        bytes_max = bytes_max.min(allowed.rate as usize);
    }
    let mut wanted = Wanted {
        bytes_min: (min_bytes.max(0) as usize).min(bytes_max),
        bytes_max,
        deadline: request.peer.deadline(Duration::from_millis(max_wait_ms.max(0) as u64)),
        old_until: None,
    };
    let refused = matches!(kept, Kept::Work(_));
    if refused {
        wanted.deadline = reactor::now();
        wanted.old_until = Some(wanted.deadline + limits::NOT_PARKED_READ_MAX);
    }
    let presence = &request.peer.presence;
    let read = {
        // Handed over by value it would lie in every connection twice.
        let reading = pin!(poll(context, presence, &items, wanted));
        presence.unless_left(limits::LEFT_READ_MAX, reading).await
    };
    let mut outcomes = if let Some(read) = read { read } else { unread(&items).await };
    if acls != context.shard.acl_edition() {
        Box::pin(withhold(context, request, &items, &mut outcomes)).await;
    }
    let bytes = outcomes.iter().map(|outcome| outcome.bytes).sum();
    let throttle = throttle::charge(context, Quota::ConsumerByteRate, request, bytes).await;
    let throttle = if refused && bytes == 0 { throttle.max(limits::NOT_PARKED_PAUSE) } else { throttle };
    let mut answer = answer(context, request, plan, (isolation, throttle), (&items, outcomes)).await;
    drop_in_steps(items).await;
    (answer.throttle, answer.kept) = (throttle, Some(kept));
    Ok(answer)
}

/// ACLs have changed while it waited: nobody gets records that have come after his right has gone.
async fn withhold(context: &Context, request: &Incoming, items: &[Item], outcomes: &mut [ReadOutcome]) {
    let image = context.shard.image();
    let view = image.seen_by(&request.session);
    paced::each(items.iter().zip(outcomes), |(item, outcome)| {
        if let Ok((_, spec)) = &item.target
            && let Err(denied) = view.find(TopicRef::Id(spec.id.topic), Operation::Read)
        {
            // One that was deleted meanwhile is asked for again.
            *outcome = if denied == Denied::TOPIC { ReadOutcome::failed(denied.code) } else { item.unread() };
        }
    })
    .await;
}

/// It may name tens of thousands of topics.
async fn drop_request(body: FetchRequest) {
    drop_in_steps(body.topics).await;
    drop_in_steps(body.forgotten_topics_data).await;
}

/// The answer to a client that has had more than its quota, perhaps over another connection: nothing, and for how long to wait (KIP-219).
fn held_back(context: &Context, request: &Incoming, mut plan: Plan, throttle: Duration) -> Response {
    let session_id = if let Mode::Incremental(id) = plan.mode { id } else { 0 };
    if let Some(session) = plan.session.take() {
        context.fetch_sessions.borrow_mut().take_back(session_id, session);
    }
    let throttle_time_ms = throttle::throttle_ms(throttle);
    let body = FetchResponse { throttle_time_ms, session_id, ..Default::default() };
    let mut answer = Response::encode(request.key, &request.header, &body, &mut []);
    answer.throttle = throttle;
    answer
}

/// Charges what a request keeps of its partitions. If there is room for it to wait it gives back all else that it holds. `None` when
/// the client has left meanwhile.
async fn keep(context: &Context, request: &mut Incoming, plan: &mut Plan) -> Option<Kept> {
    // Names may be long: those of topics, and the client's, by which its quota is asked for.
    let client_bytes = request.header.client_id.as_ref().map_or(0, |name| name.len());
    let names_bytes = if request.is_large() { plan.names_bytes() + client_bytes } else { 0 };
    let bytes = plan.partitions.len() * limits::PARKED_PARTITION_BYTES + names_bytes;
    if let Some(held) = request.park(context, bytes) {
        if request.is_large() {
            plan.detach();
        }
        return Some(Kept::Parked(held));
    }
    // A session may have many more partitions than its request names.
    if let Some(work) = request.work.take().filter(|_| bytes <= request.frame_bytes * limits::WORK_A_BYTE) {
        return Some(Kept::Work(work));
    }
    let work = context.shard.memory.work.begin(request.origin(context), bytes);
    request.in_turn(work).await.ok().map(Kept::Work)
}

fn resolve(
    context: &Context,
    (request, reader, rack): (&Incoming, Origin, Option<&Rack>),
    key: &FetchKey,
    spec: &FetchSpec,
    isolation: Isolation,
) -> Item {
    let by_id = request.header.api_version >= 13;
    let topic = if by_id { TopicRef::Id(key.topic_id) } else { TopicRef::Name(&key.name) };
    let asked = AskedPartition { topic, index: key.partition, operation: Operation::Read };
    let near = rack.and_then(|rack| rack.replica(context, &request.session, asked));
    let target = near.map_or_else(
        || context.resolve(&request.session, asked).map(|target| (target.id, target.shard, Near::None)),
        Ok,
    );
    let target = target.map(|(id, shard, near)| {
        let read = ReadSpec {
            isolation,
            id,
            near,
            from: spec.fetch_offset,
            current_leader_epoch: spec.current_leader_epoch,
            last_fetched_epoch: spec.last_fetched_epoch,
            bytes_max: spec.bytes_max.max(0) as usize,
            reader,
        };
        (shard, read)
    });
    Item { target }
}

/// Reads until there is enough. What only one shard owns is read and waited for there, by one call; else every owner
/// reads, and then each waits and tells what it reads of partitions that have grown.
async fn poll(
    context: &Rc<Context>,
    presence: &Presence,
    items: &[Item],
    wanted: Wanted,
) -> Vec<ReadOutcome> {
    let mut shares = shares(items).await;
    if let Some((shard, specs)) = sole_owner(items, &mut shares) {
        drop(shares);
        let _parked = context.shard.metrics.fetches_parked.enter();
        let (hurry, hurried) = oneshot::channel();
        let read = pin!(context.on_shard_while_wanted(shard, move |owner| async move {
            owner.shard.read_when(specs, wanted, hurried).await
        }));
        let outcomes = match select(read, pin!(presence.hurried())).await {
            Either::Left((outcomes, _)) => outcomes,
            Either::Right(((), read)) => {
                drop(hurry);
                read.await
            }
        };
        return if let Ok(outcomes) = outcomes { outcomes } else { unread(items).await };
    }
    let mut gathered = read_all(context, items, &shares, wanted).await;
    if items.is_empty() || gathered.suffices(&wanted) || reactor::now() >= wanted.deadline {
        return gathered.outcomes;
    }
    if !presence.is_hurried() {
        wait_for_more(context, (presence, shares), &mut gathered, wanted).await;
        if gathered.lacks_records() {
            let shares = self::shares(items).await;
            return read_all(context, items, &shares, wanted).await.outcomes;
        }
        trim(&mut gathered.outcomes, wanted.bytes_max).await;
    }
    gathered.outcomes
}

/// What one shard is asked for of a request: which of its items, and where to read.
#[derive(Default)]
struct Share {
    indexes: Vec<usize>,
    specs: Vec<ReadSpec>,
}

type Shares = BTreeMap<ShardId, Share>;

async fn shares(items: &[Item]) -> Shares {
    let mut shares = Shares::new();
    let mut pace = Pace::every(64);
    for (index, item) in items.iter().enumerate() {
        if let Ok((shard, spec)) = &item.target {
            let share = shares.entry(*shard).or_default();
            share.indexes.push(index);
            share.specs.push(*spec);
        }
        pace.step().await;
    }
    shares
}

/// The shard that owns all of the items, and what it is to read.
fn sole_owner(items: &[Item], shares: &mut Shares) -> Option<(ShardId, Vec<ReadSpec>)> {
    let mut all = shares.iter_mut().filter(|(_, share)| share.indexes.len() == items.len());
    all.next().map(|(shard, share)| (*shard, std::mem::take(&mut share.specs)))
}

/// What is said of items that were not read.
async fn unread(items: &[Item]) -> Vec<ReadOutcome> {
    let mut outcomes = Vec::with_capacity(items.len());
    for some in items.chunks(limits::FETCH_LISTED_A_STEP) {
        if !outcomes.is_empty() {
            reactor::give_way().await;
        }
        outcomes.extend(some.iter().map(Item::unread));
    }
    outcomes
}

/// Reads every item on its owner. What one owner cannot know of another's reads is trimmed here, in request order.
async fn read_all(context: &Rc<Context>, items: &[Item], shares: &Shares, wanted: Wanted) -> Gathered {
    let outcomes = RefCell::new(unread(items).await);
    let may = wanted.may();
    let reads = shares.iter().map(|(shard, share)| {
        let outcomes = &outcomes;
        async move {
            let specs = share.specs.clone();
            let read = context.on_shard_while_wanted(*shard, move |owner| async move {
                owner.shard.read_many(&specs, may).await
            });
            put(outcomes, &share.indexes, read.await.unwrap_or_default()).await;
        }
    });
    let mut all = pin!(join_all(reads));
    while reactor::timeout(limits::HELD_BESIDE_READ_MAX, all.as_mut()).await.is_err() {
        let mut pace = Pace::every(limits::PARTITIONS_STEP);
        for index in 0..items.len() {
            outcomes.borrow_mut()[index].let_go();
            pace.step().await;
        }
    }
    if outcomes.borrow().iter().any(ReadOutcome::lacks_records) {
        Box::pin(read_let_go(context, shares, &outcomes)).await;
    }
    let mut outcomes = outcomes.take();
    if shares.len() > 1 {
        trim(&mut outcomes, wanted.bytes_max).await;
    }
    Gathered::new(outcomes)
}

/// Puts what a shard has read where it belongs. Those of a shard that is gone stay as they are.
async fn put(outcomes: &RefCell<Vec<ReadOutcome>>, indexes: &[usize], read: Vec<ReadOutcome>) {
    let mut pace = Pace::every(64);
    for (index, outcome) in indexes.iter().zip(read) {
        outcomes.borrow_mut()[*index] = outcome;
        pace.step().await;
    }
}

/// Reads records again that were let go while other shards took long, if that itself does not.
async fn read_let_go(context: &Rc<Context>, shares: &Shares, outcomes: &RefCell<Vec<ReadOutcome>>) {
    let old_until = Some(reactor::now() + limits::HELD_BESIDE_READ_MAX);
    let reads = shares.iter().map(|(shard, share)| async move {
        let lacking = |index: &usize| outcomes.borrow()[*index].lacks_records();
        let (indexes, specs): (Vec<usize>, Vec<ReadSpec>) =
            share.indexes.iter().copied().zip(&share.specs).filter(|(index, _)| lacking(index)).unzip();
        let bytes = indexes.iter().map(|index| outcomes.borrow()[*index].bytes).sum();
        let may = MayRead { bytes, some: false, old_until };
        let read = context.on_shard_while_wanted(*shard, move |owner| async move {
            owner.shard.read_many(&specs, may).await
        });
        let failed = |_| vec![ReadOutcome::failed(ErrorCode::NotLeaderOrFollower); indexes.len()];
        put(outcomes, &indexes, read.await.unwrap_or_else(failed)).await;
    });
    join_all(reads).await;
}

/// Parks until there is enough, or the deadline, and takes what the owners have then.
async fn wait_for_more(
    context: &Rc<Context>,
    (presence, shares): (&Presence, Shares),
    gathered: &mut Gathered,
    wanted: Wanted,
) {
    // Few: an owner that finds the queue full tells everything that has grown meanwhile when there is room.
    let (news, more) = async_channel::bounded(shares.len().max(1));
    let may = gathered.left_for(std::iter::empty(), &wanted);
    let mut places: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
    let mut reporting = Vec::with_capacity(shares.len());
    for (shard, Share { indexes, specs }) in shares {
        let seen = indexes.iter().map(|index| gathered.outcomes[*index].high_watermark).collect();
        let news = news.clone();
        reporting.push(context.on_shard(shard, move |owner| async move {
            owner.shard.report_growth(specs, seen, may, news).await;
        }));
        places.insert(shard, indexes);
    }
    drop(news);
    let mut reporting = pin!(join_all(reporting));
    let mut hurried = pin!(presence.hurried());
    let _parked = context.shard.metrics.fetches_parked.enter();
    // News that is there is taken whatever the time: it may never end.
    while !gathered.suffices(&wanted) && reactor::now() < wanted.deadline {
        gathered.let_go().await;
        let next = pin!(more.recv());
        let reported = select(select(next, reporting.as_mut()), hurried.as_mut());
        // Without it the owners end: nobody listens any more.
        let reported = reactor::timeout(wanted.deadline.since(reactor::now()), reported).await;
        let Ok(Either::Left((Either::Left((Ok((shard, read)), _)), _))) = reported else { return };
        let Some(indexes) = places.get(&shard) else { return };
        for (place, outcome) in read {
            gathered.put(indexes[place as usize], outcome);
        }
    }
}

/// Keeps the total within `bytes_max`, except that the first partition with records keeps what it has.
async fn trim(outcomes: &mut [ReadOutcome], bytes_max: usize) {
    let (mut total, mut pace) = (0, Pace::every(limits::PARTITIONS_STEP));
    for outcome in outcomes {
        if total > 0 && total + outcome.bytes > bytes_max {
            // It may be the last that has a file open.
            outcome.leave_out();
            pace.step().await;
        }
        total += outcome.bytes;
    }
}

async fn answer(
    context: &Context,
    request: &Incoming,
    mut plan: Plan,
    (isolation, throttle): (Isolation, Duration),
    (items, outcomes): (&[Item], Vec<ReadOutcome>),
) -> Response {
    let version = request.header.api_version;
    let mut external: Vec<Records> = Vec::with_capacity(outcomes.len());
    let mut answers: Vec<PartitionData> = Vec::with_capacity(outcomes.len());
    let mut pace = Pace::every(64);
    for ((key, _), (item, outcome)) in plan.partitions.iter().zip(items.iter().zip(outcomes)) {
        answers.push(PartitionData {
            current_leader: current_leader(item.leader().filter(|_| version >= LEADERS_FROM)),
            preferred_read_replica: outcome
                .nearer
                .zip(item.target.as_ref().ok())
                .and_then(|(node, (_, spec))| {
                    context.shard.image().broker_of_replica((&spec.id.topic, spec.id.index), node)
                })
                .unwrap_or(-1),
            ..partition_data(key, (item, outcome), isolation, &mut external)
        });
        pace.step().await;
    }
    let sessions = &context.fetch_sessions;
    let session_id = match plan.mode {
        Mode::Sessionless => 0,
        Mode::New => {
            let client = (request.peer.connection, request.origin(context));
            FetchSessions::begin(sessions, &plan, &answers, version, client).await
        }
        Mode::Incremental(id) => id,
    };
    let mut session = plan.session.take();
    let mut responses: Vec<FetchableTopicResponse> = Vec::new();
    for ((key, _), data) in plan.partitions.iter().zip(answers) {
        pace.step().await;
        if session.as_mut().is_some_and(|session| !session.has_news(key, &data)) {
            continue;
        }
        match responses.last_mut() {
            Some(last) if same(&last.topic, &key.name) && last.topic_id == key.topic_id => {
                last.partitions.push(data);
            }
            _ => responses.push(FetchableTopicResponse {
                topic: key.name.clone(),
                topic_id: key.topic_id,
                partitions: vec![data],
            }),
        }
    }
    let node_endpoints = if version >= ENDPOINTS_FROM { endpoints(items) } else { Vec::new() };
    let throttle_time_ms = throttle::throttle_ms(throttle);
    let body =
        FetchResponse { throttle_time_ms, session_id, responses, node_endpoints, ..Default::default() };
    let response = Response::encode_paced(request.key, &request.header, body, &mut external).await;
    if let Some(session) = session {
        sessions.borrow_mut().take_back(session_id, session);
    }
    drop_in_steps(external).await;
    drop_in_steps(plan.partitions).await;
    response
}

/// Of thousands of partitions nothing is in a cache any more, and all lists together took milliseconds to drop.
async fn drop_in_steps<T>(mut list: Vec<T>) {
    while list.len() > limits::FETCH_LISTED_A_STEP {
        list.truncate(list.len() - limits::FETCH_LISTED_A_STEP);
        reactor::give_way().await;
    }
}

impl Item {
    fn unread(&self) -> ReadOutcome {
        ReadOutcome::failed(
            self.target.as_ref().map_or_else(|elsewhere| elsewhere.code, |_| ErrorCode::NotLeaderOrFollower),
        )
    }

    /// The partition's leader, if it is another broker.
    fn leader(&self) -> Option<&Leader> {
        self.target.as_ref().err()?.leader.as_deref()
    }
}

fn current_leader(leader: Option<&Leader>) -> LeaderIdAndEpoch {
    leader.map_or_else(LeaderIdAndEpoch::default, |leader| LeaderIdAndEpoch {
        leader_id: leader.broker.id,
        leader_epoch: leader.epoch,
    })
}

/// Where the leaders listen that the answer names, each once (KIP-951).
fn endpoints(items: &[Item]) -> Vec<NodeEndpoint> {
    let mut endpoints: Vec<NodeEndpoint> = Vec::new();
    for leader in items.iter().filter_map(Item::leader) {
        if endpoints.iter().all(|known| known.node_id != leader.broker.id) {
            let Broker { id, host, port, rack } = leader.broker.clone();
            endpoints.push(NodeEndpoint { node_id: id, host, port, rack });
        }
    }
    endpoints
}

fn partition_data(
    key: &FetchKey,
    (item, outcome): (&Item, ReadOutcome),
    isolation: Isolation,
    external: &mut Vec<Records>,
) -> PartitionData {
    let failed = outcome.error != ErrorCode::None;
    let diverging_epoch = outcome.diverging.map(|(epoch, end_offset)| EpochEndOffset { epoch, end_offset });
    let records = wire::kafka::Records::External { len: outcome.bytes, id: external.len() };
    let home = item.target.as_ref().ok().zip(outcome.at);
    let home =
        home.map(|((shard, spec), at)| Home { shard: *shard, partition: spec.id, at, reader: spec.reader });
    external.push(Records { parts: outcome.parts, home });
    PartitionData {
        partition_index: key.partition,
        error_code: outcome.error.code(),
        high_watermark: outcome.high_watermark,
        last_stable_offset: outcome.last_stable_offset,
        log_start_offset: outcome.log_start_offset,
        diverging_epoch: diverging_epoch.unwrap_or_default(),
        aborted_transactions: (failed || isolation == Isolation::Committed).then(|| outcome.aborted.into()),
        records,
        ..Default::default()
    }
}
