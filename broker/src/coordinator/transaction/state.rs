//! One transactional id, and what each request makes of it. Pure.

use std::collections::{BTreeMap, BTreeSet};

use reactor::planted::{Planted, planted};
use wire::kafka::marker::Outcome;
use wire::kafka::{ErrorCode, Str};

use super::limits::{ID_BYTES, PARTITION_BYTES, TOPIC_BYTES, TRANSACTION_BYTES_MAX};
use crate::shard::transactions::{Protocol, Writer};

/// No producer gets this epoch: it is for the last markers of a producer id. At a thousand transactions a second that is after 33 s.
const EPOCH_SPENT: reactor::Knob = reactor::Knob::new("EPOCH_SPENT", i16::MAX as u64, 2..6);

/// Indexes by name of their topic.
pub type Partitions = BTreeMap<Str, BTreeSet<i32>>;

/// How far the newest transaction is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// This incarnation has had none.
    Empty,
    /// It takes partitions and records.
    Ongoing,
    /// It is decided, and markers are being written.
    Prepared(Outcome),
    /// All are committed.
    Complete(Outcome),
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// Whose requests count; while it is prepared, whose the markers are.
    pub writer: Writer,
    /// What the same client was before, as long as it may not have heard of the change.
    pub former: Option<Writer>,
    /// Takes over when it is complete.
    pub next_id: Option<i64>,
    /// See there.
    pub status: Status,
    /// Until it is complete.
    pub partitions: Partitions,
    /// As the client has spoken last.
    pub protocol: Protocol,
    /// From its first partition on.
    pub timeout_ms: i32,
    /// Milliseconds since 1970; -1 while it is empty.
    pub began_ms: i64,
    /// The same of the last change.
    pub changed_ms: i64,
}

/// What is asked of a coordinator.
#[derive(Debug, Clone)]
pub enum Ask {
    /// `InitProducerId` with a time-out in ms, perhaps of who wants to go on (KIP-360).
    Init(i32, Option<Writer>),
    /// These are to be in the transaction, which begins with the first.
    Add(Writer, Partitions, Protocol),
    /// Are they?
    Verify(Writer, Partitions),
    /// `EndTxn`.
    End(Writer, Outcome, Protocol),
    /// Its time is over.
    TimeOut,
    /// Its markers are committed.
    Complete,
}

/// What comes of it, unless it is refused. `CONCURRENT_TRANSACTIONS` says that it is to be asked again when the markers are written.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// It is so already.
    Stays,
    /// This is written, and answered when it is committed.
    Becomes(Transaction),
    /// This is written, and it is asked again.
    FirstBecomes(Transaction),
}

/// What a decision cannot know by itself.
#[derive(Debug, Clone, Copy)]
pub struct Given {
    /// Milliseconds since 1970.
    pub now_ms: i64,
    /// A producer id that nobody has.
    pub fresh_id: i64,
}

impl Status {
    /// By Kafka's numbers, with its names.
    pub const ALL: [(Status, &str); 6] = [
        (Self::Empty, "Empty"),
        (Self::Ongoing, "Ongoing"),
        (Self::Prepared(Outcome::Commit), "PrepareCommit"),
        (Self::Prepared(Outcome::Abort), "PrepareAbort"),
        (Self::Complete(Outcome::Commit), "CompleteCommit"),
        (Self::Complete(Outcome::Abort), "CompleteAbort"),
    ];

    /// Its place there.
    pub fn number(self) -> usize {
        Self::ALL.iter().take_while(|(status, _)| *status != self).count()
    }

    /// Whether partitions may wait for a marker.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Ongoing | Self::Prepared(_))
    }

    fn has_ended(self, outcome: Outcome) -> bool {
        self == Self::Prepared(outcome) || self == Self::Complete(outcome)
    }
}

/// Decides for an id that is `known`, or not.
pub fn decide(known: Option<&Transaction>, ask: &Ask, given: Given) -> Result<Step, ErrorCode> {
    match (known, ask) {
        (None, Ask::Init(timeout_ms, former)) => Ok(Step::Becomes(Transaction::empty(
            Writer { id: given.fresh_id, epoch: 0 },
            *former,
            *timeout_ms,
            given,
        ))),
        (None, _) => Err(ErrorCode::InvalidProducerIdMapping),
        (Some(known), Ask::Init(timeout_ms, expected)) => known.init(*timeout_ms, *expected, given),
        (Some(known), Ask::Add(writer, partitions, protocol)) => {
            known.add(*writer, partitions, *protocol, given)
        }
        (Some(known), Ask::Verify(writer, partitions)) => {
            known.check(*writer)?;
            if known.has(partitions) { Ok(Step::Stays) } else { Err(ErrorCode::TransactionAbortable) }
        }
        (Some(known), Ask::End(writer, outcome, protocol)) => known.end(*writer, *outcome, *protocol, given),
        (Some(known), Ask::TimeOut) if known.status == Status::Ongoing => {
            Ok(Step::Becomes(known.prepared(Outcome::Abort, given).raised(given)))
        }
        (Some(known @ Transaction { status: Status::Prepared(outcome), .. }), Ask::Complete) => {
            Ok(Step::Becomes(Transaction {
                writer: known.client(),
                next_id: None,
                status: Status::Complete(*outcome),
                partitions: Partitions::new(),
                changed_ms: given.now_ms,
                ..*known
            }))
        }
        (Some(_), Ask::TimeOut | Ask::Complete) => Ok(Step::Stays),
    }
}

impl Transaction {
    /// What its client is told to be.
    pub fn client(&self) -> Writer {
        self.next_id.map_or(self.writer, |id| Writer { id, epoch: 0 })
    }

    /// Its memory, without the text of its id.
    pub fn bytes(&self) -> usize {
        ID_BYTES
            + self
                .partitions
                .iter()
                .map(|(name, all)| TOPIC_BYTES + name.len() + all.len() * PARTITION_BYTES)
                .sum::<usize>()
    }

    fn empty(writer: Writer, former: Option<Writer>, timeout_ms: i32, given: Given) -> Self {
        let (status, partitions, protocol) = (Status::Empty, Partitions::new(), Protocol::First);
        Self {
            writer,
            former,
            next_id: None,
            status,
            partitions,
            protocol,
            timeout_ms,
            began_ms: -1,
            changed_ms: given.now_ms,
        }
    }

    fn init(&self, timeout_ms: i32, expected: Option<Writer>, given: Given) -> Result<Step, ErrorCode> {
        let is_behind = expected.is_some() && expected == self.former;
        if !is_behind && expected.is_some_and(|expected| expected != self.client()) {
            return Err(ErrorCode::ProducerFenced);
        }
        match self.status {
            Status::Prepared(_) => Err(ErrorCode::ConcurrentTransactions),
            // Who is replaced must not find out the new epoch.
            Status::Ongoing => Ok(Step::FirstBecomes(Self {
                former: expected,
                ..self.prepared(Outcome::Abort, given).raised(given)
            })),
            _ if is_behind => Ok(Step::Stays),
            Status::Empty | Status::Complete(_) => Ok(Step::Becomes(Self::empty(
                self.clone().raised(given).client(),
                expected,
                timeout_ms,
                given,
            ))),
        }
    }

    fn add(
        &self,
        writer: Writer,
        partitions: &Partitions,
        protocol: Protocol,
        given: Given,
    ) -> Result<Step, ErrorCode> {
        self.check(writer)?;
        let began_ms = match self.status {
            Status::Prepared(_) => return Err(ErrorCode::ConcurrentTransactions),
            Status::Ongoing if self.has(partitions) => return Ok(Step::Stays),
            Status::Ongoing => self.began_ms,
            Status::Empty | Status::Complete(_) => given.now_ms,
        };
        let mut next = Self {
            former: None,
            status: Status::Ongoing,
            protocol,
            began_ms,
            changed_ms: given.now_ms,
            ..self.clone()
        };
        for (topic, indexes) in partitions {
            next.partitions.entry(topic.clone()).or_default().extend(indexes);
        }
        if next.bytes() > TRANSACTION_BYTES_MAX {
            Err(ErrorCode::PolicyViolation)
        } else {
            Ok(Step::Becomes(next))
        }
    }

    fn end(
        &self,
        writer: Writer,
        outcome: Outcome,
        protocol: Protocol,
        given: Given,
    ) -> Result<Step, ErrorCode> {
        // Who resumes a commit in another process may ask again in either protocol.
        if Some(writer) == self.former && self.status != Status::Empty {
            return match (self.status.has_ended(outcome), protocol, outcome) {
                (true, Protocol::Second, _) | (true, _, Outcome::Commit) => Ok(Step::Stays),
                (_, Protocol::Second, _) => Err(ErrorCode::InvalidTxnState),
                (_, Protocol::First, _) => Err(ErrorCode::ProducerFenced),
            };
        }
        self.check(writer)?;
        let prepared = || Self { protocol, ..self.prepared(outcome, given) };
        match (self.status, protocol, outcome) {
            (Status::Ongoing, Protocol::First, _) => Ok(Step::Becomes(prepared())),
            (status, Protocol::First, _) if status.has_ended(outcome) => Ok(Step::Stays),
            (Status::Prepared(_), Protocol::Second, _) => Err(ErrorCode::ConcurrentTransactions),
            // Its client cannot know whether a batch is on its way that would begin one.
            (Status::Ongoing, Protocol::Second, _) | (_, Protocol::Second, Outcome::Abort) => {
                Ok(Step::Becomes(prepared().raised(given)))
            }
            _ => Err(ErrorCode::InvalidTxnState),
        }
    }

    fn check(&self, writer: Writer) -> Result<(), ErrorCode> {
        if writer == self.client() {
            Ok(())
        } else if [self.writer, self.client()].iter().chain(&self.former).any(|known| known.id == writer.id) {
            Err(ErrorCode::ProducerFenced)
        } else {
            Err(ErrorCode::InvalidProducerIdMapping)
        }
    }

    fn has(&self, partitions: &Partitions) -> bool {
        self.status == Status::Ongoing
            && partitions
                .iter()
                .all(|(topic, some)| self.partitions.get(topic).is_some_and(|all| some.is_subset(all)))
    }

    fn prepared(&self, outcome: Outcome, given: Given) -> Self {
        let began_ms = if self.status == Status::Ongoing { self.began_ms } else { given.now_ms };
        Self { status: Status::Prepared(outcome), began_ms, changed_ms: given.now_ms, ..self.clone() }
    }

    /// In the next epoch.
    fn raised(self, given: Given) -> Self {
        let writer = Writer { epoch: self.writer.epoch.saturating_add(1), ..self.writer };
        let next_id = if planted(Planted::EpochWraps) { writer.id } else { given.fresh_id };
        Self {
            writer,
            former: Some(self.writer),
            next_id: (writer.epoch >= EPOCH_SPENT.get() as i16).then_some(next_id),
            ..self
        }
    }
}
