//! What a handler gives back: a response frame whose records were never copied into it.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use reactor::sync::Permit;
pub use storage::ReadPart as Part;
use storage::fair_turns::FairTurn;
use storage::{Origin, ReadPlace};
use wire::kafka::header::RequestHeader;
use wire::kafka::{ApiKey, Encoded, Message, frame};

use super::cluster::settings_left::SettingsLeft;
use super::{Context, Incoming, Refusal};
use crate::ids::ShardId;
use crate::limits;
use crate::metrics::ErrorCounts;
use crate::shard::PartitionId;
use crate::shard::budgets::memory::Held;
use crate::shard::turn::Turn;

/// Records of one partition in an answer.
#[derive(Debug, Clone, Default)]
pub struct Records {
    /// In order.
    pub parts: Vec<Part>,
    /// Where they come from, if they can be read there again.
    pub home: Option<Home>,
}

/// Where records lie, for ever or until they are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Home {
    /// The owner.
    pub shard: ShardId,
    /// The partition.
    pub partition: PartitionId,
    /// The place in its log.
    pub at: ReadPlace,
    /// Who reads them.
    pub reader: Origin,
}

/// Bytes of an answer that are records.
#[derive(Debug, Clone)]
pub struct Span {
    /// In the frame.
    pub range: Range<u64>,
    /// Where the first of them lies.
    pub home: Home,
}

/// Where a fetch is charged with what it keeps of each partition, until its answer is sent or counted as unread.
pub enum Kept {
    /// Among those who may wait.
    Parked(Held),
    /// As work, for there was no room among those.
    Work(FairTurn),
}

/// One whole response frame, length prefix included.
#[derive(Default)]
pub struct Response {
    /// In the order in which they go out.
    pub parts: Vec<Part>,
    /// Which of the bytes are records that can be read again, in order.
    pub records: Vec<Span>,
    bytes: usize,
    /// The error codes in it.
    pub errors: ErrorCounts,
    /// For how long the client is held back once it has the answer (KIP-219).
    pub throttle: Duration,
    /// Of a long answer, until it is sent or counted as unread.
    pub made: Option<Permit>,
    /// Of a fetch.
    pub kept: Option<Kept>,
    /// What is made while the client takes the parts before it.
    pub later: Option<Box<SettingsLeft>>,
}

impl Response {
    /// Encodes `body` as the answer to `header`. `external` holds, by id, the parts that stand for
    /// [`Records::External`](wire::kafka::Records::External) in the body.
    pub fn encode<M: Message>(
        key: ApiKey,
        header: &RequestHeader,
        body: &M,
        external: &mut [Records],
    ) -> Response {
        let encoded = frame::response(key, header.api_version, header.correlation_id, body);
        let mut errors = ErrorCounts::default();
        body.error_codes(&mut |code| errors.note(code));
        Response { errors, ..Response::of(encoded, external) }
    }

    /// [`Self::encode`] for bodies with very many elements, which are freed: others of the shard run in between.
    pub async fn encode_paced<M: Message>(
        key: ApiKey,
        header: &RequestHeader,
        body: M,
        external: &mut [Records],
    ) -> Response {
        let RequestHeader { api_version, correlation_id, .. } = header;
        let mut turn = Turn::default();
        let encoded = frame::response_paced(key, *api_version, *correlation_id, &body, &mut turn).await;
        let mut errors = ErrorCounts::default();
        let mut found = |code| errors.note(code);
        let response = if encoded.head.len() > limits::ENCODE_STEP_BYTES {
            // In a box: it would else be part of every connection.
            Box::pin(body.dissolve(&mut found, &mut turn)).await;
            Box::pin(Response::of_paced(encoded, external)).await
        } else {
            body.error_codes(&mut found);
            Response::of(encoded, external)
        };
        Response { errors, ..response }
    }

    fn of(encoded: Encoded, external: &mut [Records]) -> Response {
        let mut response = Response::with_room_for(external);
        for part in encoded.parts() {
            response.add(part, external);
        }
        response
    }

    /// The same of thousands of partitions: their lists are megabytes that the kernel has yet to give.
    async fn of_paced(encoded: Encoded, external: &mut [Records]) -> Response {
        let mut response = Response::with_room_for(external);
        response.records.reserve_exact(external.iter().filter(|records| records.home.is_some()).count());
        let mut pace = reactor::Pace::every(limits::PARTITIONS_STEP);
        for part in encoded.parts() {
            response.add(part, external);
            pace.step().await;
        }
        response
    }

    fn with_room_for(external: &[Records]) -> Response {
        let count = 1 + external.iter().map(|records| records.parts.len() + 1).sum::<usize>();
        Response { parts: Vec::with_capacity(count), ..Response::default() }
    }

    /// Bytes of the frame's own, or the length and the number of records that lie outside.
    fn add(&mut self, part: Result<Bytes, (usize, usize)>, external: &mut [Records]) {
        match part {
            Ok(own) => {
                self.bytes += own.len();
                self.parts.push(Part::Memory(own));
            }
            Err((len, id)) => {
                let own = std::mem::take(&mut external[id]);
                let promised = own.parts.iter().map(Part::len).sum::<usize>();
                assert_eq!(len, promised, "the promised length is what is sent");
                if let Some(home) = own.home {
                    self.records.push(Span { range: self.bytes as u64..(self.bytes + len) as u64, home });
                }
                self.bytes += len;
                self.parts.extend(own.parts);
            }
        }
    }

    /// A frame of `bytes`, of which `parts` are made and `later` makes the others.
    pub fn begun(
        parts: Vec<Bytes>,
        bytes: usize,
        errors: ErrorCounts,
        later: Option<Box<SettingsLeft>>,
    ) -> Response {
        let parts = parts.into_iter().map(Part::Memory).collect();
        Response { parts, bytes, errors, later, ..Response::default() }
    }

    /// How many bytes the frame has.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The answer to `request` when its handler has a body and no records.
pub fn answer<M: Message>(request: &Incoming, body: &M) -> Result<Response, Refusal> {
    Ok(Response::encode(request.key, &request.header, body, &mut []))
}

/// [`answer_paced`] for what may be much longer than its request. Who calls it has the turn of long answers
/// ([`Shard::long_answers`](crate::shard::shard::Shard::long_answers)), and so nobody makes another one before there is
/// [room](crate::shard::budgets::made_answers) for this one among those that are being sent.
pub async fn answer_long<M: Message>(
    context: &Context,
    request: &Incoming,
    body: M,
) -> Result<Response, Refusal> {
    let mut response = answer_paced(request, body).await?;
    if response.bytes() > limits::ANSWER_SHORT_BYTES {
        response.made = Some(context.shard.made_answers.hold(response.bytes()).await);
    }
    Ok(response)
}

/// [`answer`] for bodies with very many elements: others of the shard run in between.
pub async fn answer_paced<M: Message>(request: &Incoming, body: M) -> Result<Response, Refusal> {
    Ok(Response::encode_paced(request.key, &request.header, body, &mut []).await)
}
