//! `ListOffsets`: earliest, latest, largest timestamp, and first record at or after a time.

use std::cell::Cell;
use std::collections::HashSet;
use std::pin::pin;
use std::rc::Rc;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::{Instant, Pace};
use storage::Origin;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopic, ListOffsetsTopicResponse,
};
use wire::kafka::{Str, Uuid};

use super::fan_out;
use super::partitions::{Named, known, on_partition};
use crate::handlers::response::{Response, answer_paced};
use crate::handlers::{Context, Incoming, Parked, Refusal, paced};
use crate::limits;
use crate::metadata::view::{AskedPartition, Operation, TopicRef};
use crate::shard::partition::{Edge, Found, Isolation, OffsetQuery, Partition};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// The first version whose answer has an epoch.
const EPOCH_FROM: i16 = 4;
/// The first whose clients know `OFFSET_NOT_AVAILABLE` (KIP-207).
const NOT_AVAILABLE_FROM: i16 = 5;

/// Answers a `ListOffsets` request. One that searches by time gives up what it holds as a request: that may take long.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut Incoming,
    mut body: ListOffsetsRequest,
) -> Result<Response, Refusal> {
    let version = request.header.api_version;
    let isolation = Isolation::from_wire(body.isolation_level);
    let by_time = |asked: &ListOffsetsPartition| query(asked.timestamp, version).is_ok_and(is_search);
    let searches = body.topics.iter().flat_map(|topic| &topic.partitions).any(by_time);
    if searches && request.is_large() {
        paced::each(&mut body.topics, |topic| topic.name = topic.name.detached()).await;
    }
    let (topics, repeated) = repeated(&body.topics).await;
    if !searches {
        let topics = edges(context, request, &topics, &repeated, isolation).await;
        return answer_paced(request, ListOffsetsResponse { topics, ..Default::default() }).await;
    }
    let partitions: usize = body.topics.iter().map(|topic| topic.partitions.len()).sum();
    let parked = request.park_for_disk(context, body.topics.len() + partitions);
    let patience =
        if matches!(parked, Parked::Yes(_)) { limits::SEARCH_MAX } else { limits::SEARCH_MAX_SHORT };
    let until = Cell::new(reactor::now() + patience);
    let asked =
        &Asked { context, request, reader: request.origin(context), topics, repeated, until, isolation };
    let mut topics = Vec::with_capacity(body.topics.len());
    for (number, topic) in &asked.topics {
        let partitions =
            fan_out::each(context, request, topic.partitions.iter().collect(), |partition| async move {
                let is_repeated = asked.repeated.contains(&(*number, partition.partition_index));
                let found = if is_repeated {
                    Err(ErrorCode::InvalidRequest)
                } else {
                    asked.look_up(&topic.name, partition).await
                };
                response(partition.partition_index, found, version)
            });
        topics.push(ListOffsetsTopicResponse { name: topic.name.clone(), partitions: partitions.await });
        reactor::give_way().await;
    }
    answer_paced(request, ListOffsetsResponse { topics, ..Default::default() }).await
}

/// The topics with their numbers, and the partitions that are named more than once. Kafka looks into none of them.
async fn repeated(topics: &[ListOffsetsTopic]) -> (Vec<(u32, &ListOffsetsTopic)>, HashSet<(u32, i32)>) {
    let partitions = topics.iter().map(|topic| topic.partitions.len()).sum();
    let mut named = Named::new(topics.len(), partitions);
    let (mut numbered, mut repeated) = (Vec::with_capacity(topics.len()), HashSet::new());
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for topic in topics {
        let number = named.topic(&topic.name, Uuid::ZERO);
        numbered.push((number, topic));
        for partition in &topic.partitions {
            let partition = (number, partition.partition_index);
            if named.place(partition, 0).is_some() {
                repeated.insert(partition);
            }
            pace.step().await;
        }
        pace.step().await;
    }
    (numbered, repeated)
}

/// Answers a request for which no records are gone through.
async fn edges(
    context: &Rc<Context>,
    request: &Incoming,
    topics: &[(u32, &ListOffsetsTopic)],
    repeated: &HashSet<(u32, i32)>,
    isolation: Isolation,
) -> Vec<ListOffsetsTopicResponse> {
    let version = request.header.api_version;
    let place = |number: u32, topic: &Str, asked: &ListOffsetsPartition| {
        let index = asked.partition_index;
        if repeated.contains(&(number, index)) {
            return Err(ErrorCode::InvalidRequest);
        }
        let OffsetQuery::Edge(edge) = query(asked.timestamp, version)? else {
            return Err(ErrorCode::UnknownServerError);
        };
        let wanted = AskedPartition { topic: TopicRef::Name(topic), index, operation: Operation::Describe };
        let target = context.resolve(&request.session, wanted).map_err(|elsewhere| elsewhere.code)?;
        Ok((target, (asked.current_leader_epoch, edge, isolation)))
    };
    let asked = topics.iter().flat_map(|(number, topic)| {
        topic.partitions.iter().map(move |partition| place(*number, &topic.name, partition))
    });
    let look = |partition: &Partition, (epoch, edge, isolation): (i32, Edge, Isolation)| {
        partition.check_epoch(epoch)?;
        partition.edge(edge, isolation)
    };
    let mut found = known(context, asked, look).await.into_iter();
    let mut answers = Vec::with_capacity(topics.len());
    for (_, topic) in topics {
        let partitions = topic.partitions.iter().zip(&mut found);
        let partitions = partitions.map(|(asked, found)| response(asked.partition_index, found, version));
        let partitions = paced::collect(partitions).await;
        answers.push(ListOffsetsTopicResponse { name: topic.name.clone(), partitions });
    }
    answers
}

/// What all partitions of a request have in common.
struct Asked<'a> {
    context: &'a Rc<Context>,
    request: &'a Incoming,
    reader: Origin,
    isolation: Isolation,
    /// With their numbers.
    topics: Vec<(u32, &'a ListOffsetsTopic)>,
    /// By number of the topic.
    repeated: HashSet<(u32, i32)>,
    /// When records are no longer searched for.
    until: Cell<Instant>,
}

impl Asked<'_> {
    async fn look_up(&self, topic: &Str, asked: &ListOffsetsPartition) -> Result<Found, ErrorCode> {
        let (index, epoch, reader) = (asked.partition_index, asked.current_leader_epoch, self.reader);
        let query = query(asked.timestamp, self.request.header.api_version)?;
        if is_search(query) && reactor::now() >= self.until.get() {
            return Err(ErrorCode::RequestTimedOut);
        }
        let wanted = AskedPartition { topic: TopicRef::Name(topic), index, operation: Operation::Describe };
        // When this is given up, the owner of the partition ends its search.
        let (_waits, has_left) = oneshot::channel::<()>();
        let (session, isolation) = (&self.request.session, self.isolation);
        let found = pin!(on_partition(self.context, session, wanted, move |partition| async move {
            partition.check_epoch(epoch)?;
            match select(pin!(partition.find(query, isolation, reader)), has_left).await {
                Either::Left((found, _)) => found,
                Either::Right(_) => Err(ErrorCode::NetworkException),
            }
        }));
        if !is_search(query) {
            return found.await;
        }
        match select(found, pin!(self.over())).await {
            Either::Left((found, _)) => found,
            Either::Right(_) => Err(ErrorCode::RequestTimedOut),
        }
    }

    /// Waits until records are no longer searched for.
    async fn over(&self) {
        let left = self.until.get().since(reactor::now());
        if reactor::timeout(left, self.request.peer.presence.left()).await.is_ok() {
            // Who closed only his own side may still read what takes no time to find.
            let soon = reactor::now() + limits::SEARCH_MAX_SHORT;
            self.until.set(self.until.get().min(soon));
            reactor::sleep_until(self.until.get()).await;
        }
    }
}

/// Whether records are gone through for the answer.
fn is_search(query: OffsetQuery) -> bool {
    !matches!(query, OffsetQuery::Edge(_))
}

/// Special timestamps came one by one; a version that lacks one says so.
fn query(timestamp: i64, version: i16) -> Result<OffsetQuery, ErrorCode> {
    match timestamp {
        LATEST => Ok(OffsetQuery::Edge(Edge::Latest)),
        EARLIEST => Ok(OffsetQuery::Edge(Edge::Earliest)),
        MAX_TIMESTAMP if version >= 7 => Ok(OffsetQuery::MaxTimestamp),
        EARLIEST_LOCAL if version >= 8 => Ok(OffsetQuery::Edge(Edge::Earliest)),
        LATEST_TIERED if version >= 9 => Ok(OffsetQuery::Edge(Edge::Nothing)),
        EARLIEST_PENDING_UPLOAD if version >= 11 => Ok(OffsetQuery::Edge(Edge::Nothing)),
        time if time >= 0 => Ok(OffsetQuery::AtOrAfter(time)),
        _ => Err(ErrorCode::UnsupportedVersion),
    }
}

fn response(
    partition_index: i32,
    found: Result<Found, ErrorCode>,
    version: i16,
) -> ListOffsetsPartitionResponse {
    let (error_code, found) = match found {
        Ok(found) => (0, found),
        Err(ErrorCode::OffsetNotAvailable) if version < NOT_AVAILABLE_FROM => {
            (ErrorCode::LeaderNotAvailable.code(), Found::NOTHING)
        }
        Err(code) => (code.code(), Found::NOTHING),
    };
    ListOffsetsPartitionResponse {
        partition_index,
        error_code,
        timestamp: found.timestamp,
        offset: found.offset,
        leader_epoch: if version >= EPOCH_FROM { found.leader_epoch } else { -1 },
    }
}
