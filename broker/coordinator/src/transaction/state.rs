//! The state machine of one transactional ID. It performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use broker_shard::transactions::{TxnProducer, TxnProtocol};
use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::marker::TransactionResult;
use wire::kafka::{ErrorCode, Str};

use super::limits::{ID_BYTES, PARTITION_BYTES, TOPIC_BYTES, TRANSACTION_BYTES_MAX};

/// The epoch at which a producer ID is exhausted. It is used only for the ID's final markers, never by a
/// producer.
///
/// At 1,000 transactions per second, it is reached after 33 seconds.
const EXHAUSTED_EPOCH: reactor::Knob = reactor::Knob::new("EPOCH_SPENT", i16::MAX as u64, 2..6);

/// The partitions of a transaction: partition indexes by topic name.
pub type Partitions = BTreeMap<Str, BTreeSet<i32>>;

/// The status of a transactional ID's latest transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// No transaction has started since `InitProducerId`.
    Empty,
    /// The transaction is open and accepts partitions and records.
    Ongoing,
    /// The outcome is decided, and markers are being written.
    Prepared(TransactionResult),
    /// All markers are committed.
    Complete(TransactionResult),
}

/// The state of one transactional ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// The current producer ID and epoch. While the transaction is prepared, its markers carry these.
    pub writer: TxnProducer,
    /// The same client's previous producer ID and epoch, kept while it may have missed the change.
    pub previous: Option<TxnProducer>,
    /// The producer ID that replaces an exhausted one when the transaction completes.
    pub next_producer_id: Option<i64>,
    /// The status of the latest transaction.
    pub status: Status,
    /// The partitions in the transaction. Cleared when it completes.
    pub partitions: Partitions,
    /// The transaction protocol version that the client used last.
    pub protocol: TxnProtocol,
    /// The transaction timeout, counted from when the first partition is added.
    pub timeout_ms: i32,
    /// When the transaction started, in milliseconds since the Unix epoch. -1 while the status is `Empty`.
    pub start_ms: i64,
    /// When the state last changed, in milliseconds since the Unix epoch.
    pub last_update_ms: i64,
}

/// An input to the transaction state machine.
#[derive(Debug, Clone)]
pub enum TxnRequest {
    /// `InitProducerId`, with the timeout in milliseconds and the current ID and epoch of a resuming producer
    /// (KIP-360).
    Init(i32, Option<TxnProducer>),
    /// Adds partitions to the transaction, starting one if necessary.
    Add(TxnProducer, Partitions, TxnProtocol),
    /// Verifies that the partitions are part of the ongoing transaction (KIP-890).
    Verify(TxnProducer, Partitions),
    /// `EndTxn`: commits or aborts the transaction.
    End(TxnProducer, TransactionResult, TxnProtocol),
    /// The transaction has timed out.
    TimeOut,
    /// All markers of the prepared transaction are committed.
    Complete,
}

/// The outcome of an accepted request.
#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    /// The state already satisfies the request.
    Unchanged,
    /// Write this state, and respond once it is committed.
    Transition(Transaction),
    /// Write this state, and then retry the request.
    TransitionAndRetry(Transaction),
}

/// The external inputs to a decision.
#[derive(Debug, Clone, Copy)]
pub struct DecisionContext {
    /// The current time, in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// An unused producer ID.
    pub new_producer_id: i64,
}

impl Status {
    /// Each status with Kafka's name for it, indexed by Kafka's numeric code.
    pub const ALL: [(Status, &str); 6] = [
        (Self::Empty, "Empty"),
        (Self::Ongoing, "Ongoing"),
        (Self::Prepared(TransactionResult::Commit), "PrepareCommit"),
        (Self::Prepared(TransactionResult::Abort), "PrepareAbort"),
        (Self::Complete(TransactionResult::Commit), "CompleteCommit"),
        (Self::Complete(TransactionResult::Abort), "CompleteAbort"),
    ];

    /// Returns Kafka's numeric code, which is also the index in [`Self::ALL`].
    pub fn code(self) -> usize {
        Self::ALL.iter().take_while(|(status, _)| *status != self).count()
    }

    /// Returns whether partitions may still be waiting for a marker.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Ongoing | Self::Prepared(_))
    }

    fn has_ended(self, outcome: TransactionResult) -> bool {
        self == Self::Prepared(outcome) || self == Self::Complete(outcome)
    }
}

/// Decides how `request` changes a transactional ID. `current` is `None` if the ID is unknown.
///
/// # Errors
///
/// Returns the error code for the client. `CONCURRENT_TRANSACTIONS` means that the request should be retried
/// once the markers are written.
pub fn decide(
    current: Option<&Transaction>,
    request: &TxnRequest,
    context: DecisionContext,
) -> Result<Decision, ErrorCode> {
    match (current, request) {
        (None, TxnRequest::Init(timeout_ms, previous)) => Ok(Decision::Transition(Transaction::empty(
            TxnProducer { id: context.new_producer_id, epoch: 0 },
            *previous,
            *timeout_ms,
            context,
        ))),
        (None, _) => Err(ErrorCode::InvalidProducerIdMapping),
        (Some(current), TxnRequest::Init(timeout_ms, expected)) => {
            current.init(*timeout_ms, *expected, context)
        }
        (Some(current), TxnRequest::Add(writer, partitions, protocol)) => {
            current.add(*writer, partitions, *protocol, context)
        }
        (Some(current), TxnRequest::Verify(writer, partitions)) => {
            current.check_producer(*writer)?;
            if current.contains_all(partitions) {
                Ok(Decision::Unchanged)
            } else {
                Err(ErrorCode::TransactionAbortable)
            }
        }
        (Some(current), TxnRequest::End(writer, outcome, protocol)) => {
            current.end(*writer, *outcome, *protocol, context)
        }
        (Some(current), TxnRequest::TimeOut) if current.status == Status::Ongoing => {
            Ok(Decision::Transition(current.prepared(TransactionResult::Abort, context).bump_epoch(context)))
        }
        (Some(current @ Transaction { status: Status::Prepared(outcome), .. }), TxnRequest::Complete) => {
            Ok(Decision::Transition(Transaction {
                writer: current.client_producer(),
                next_producer_id: None,
                status: Status::Complete(*outcome),
                partitions: Partitions::new(),
                last_update_ms: context.now_ms,
                ..*current
            }))
        }
        (Some(_), TxnRequest::TimeOut | TxnRequest::Complete) => Ok(Decision::Unchanged),
    }
}

impl Transaction {
    /// Returns the producer ID and epoch that the client must use.
    pub fn client_producer(&self) -> TxnProducer {
        self.next_producer_id.map_or(self.writer, |id| TxnProducer { id, epoch: 0 })
    }

    /// Returns the estimated memory of the state, excluding the transactional ID.
    pub fn bytes(&self) -> usize {
        ID_BYTES
            + self
                .partitions
                .iter()
                .map(|(name, indexes)| TOPIC_BYTES + name.len() + indexes.len() * PARTITION_BYTES)
                .sum::<usize>()
    }

    fn empty(
        writer: TxnProducer,
        previous: Option<TxnProducer>,
        timeout_ms: i32,
        context: DecisionContext,
    ) -> Self {
        let (status, partitions, protocol) = (Status::Empty, Partitions::new(), TxnProtocol::V1);
        Self {
            writer,
            previous,
            next_producer_id: None,
            status,
            partitions,
            protocol,
            timeout_ms,
            start_ms: -1,
            last_update_ms: context.now_ms,
        }
    }

    fn init(
        &self,
        timeout_ms: i32,
        expected: Option<TxnProducer>,
        context: DecisionContext,
    ) -> Result<Decision, ErrorCode> {
        let is_retry = expected.is_some() && expected == self.previous;
        if !is_retry && expected.is_some_and(|expected| expected != self.client_producer()) {
            return Err(ErrorCode::ProducerFenced);
        }
        match self.status {
            Status::Prepared(_) => Err(ErrorCode::ConcurrentTransactions),
            // A fenced producer must not be able to learn the new epoch.
            Status::Ongoing => Ok(Decision::TransitionAndRetry(Self {
                previous: expected,
                ..self.prepared(TransactionResult::Abort, context).bump_epoch(context)
            })),
            _ if is_retry => Ok(Decision::Unchanged),
            Status::Empty | Status::Complete(_) => Ok(Decision::Transition(Self::empty(
                self.clone().bump_epoch(context).client_producer(),
                expected,
                timeout_ms,
                context,
            ))),
        }
    }

    fn add(
        &self,
        writer: TxnProducer,
        partitions: &Partitions,
        protocol: TxnProtocol,
        context: DecisionContext,
    ) -> Result<Decision, ErrorCode> {
        self.check_producer(writer)?;
        let start_ms = match self.status {
            Status::Prepared(_) => return Err(ErrorCode::ConcurrentTransactions),
            Status::Ongoing if self.contains_all(partitions) => return Ok(Decision::Unchanged),
            Status::Ongoing => self.start_ms,
            Status::Empty | Status::Complete(_) => context.now_ms,
        };
        let mut next = Self {
            previous: None,
            status: Status::Ongoing,
            protocol,
            start_ms,
            last_update_ms: context.now_ms,
            ..self.clone()
        };
        for (topic, indexes) in partitions {
            next.partitions.entry(topic.clone()).or_default().extend(indexes);
        }
        if next.bytes() > TRANSACTION_BYTES_MAX {
            Err(ErrorCode::PolicyViolation)
        } else {
            Ok(Decision::Transition(next))
        }
    }

    fn end(
        &self,
        writer: TxnProducer,
        outcome: TransactionResult,
        protocol: TxnProtocol,
        context: DecisionContext,
    ) -> Result<Decision, ErrorCode> {
        // A client that resumes a commit from another process may retry with either protocol version.
        if Some(writer) == self.previous && self.status != Status::Empty {
            return match (self.status.has_ended(outcome), protocol, outcome) {
                (true, TxnProtocol::V2, _) | (true, _, TransactionResult::Commit) => Ok(Decision::Unchanged),
                (_, TxnProtocol::V2, _) => Err(ErrorCode::InvalidTxnState),
                (_, TxnProtocol::V1, _) => Err(ErrorCode::ProducerFenced),
            };
        }
        self.check_producer(writer)?;
        let prepared = || Self { protocol, ..self.prepared(outcome, context) };
        match (self.status, protocol, outcome) {
            (Status::Ongoing, TxnProtocol::V1, _) => Ok(Decision::Transition(prepared())),
            (status, TxnProtocol::V1, _) if status.has_ended(outcome) => Ok(Decision::Unchanged),
            (Status::Prepared(_), TxnProtocol::V2, _) => Err(ErrorCode::ConcurrentTransactions),
            // Bump the epoch even without an open transaction: an in-flight batch could still start one.
            (Status::Ongoing, TxnProtocol::V2, _) | (_, TxnProtocol::V2, TransactionResult::Abort) => {
                Ok(Decision::Transition(prepared().bump_epoch(context)))
            }
            _ => Err(ErrorCode::InvalidTxnState),
        }
    }

    fn check_producer(&self, writer: TxnProducer) -> Result<(), ErrorCode> {
        if writer == self.client_producer() {
            Ok(())
        } else if [self.writer, self.client_producer()]
            .iter()
            .chain(&self.previous)
            .any(|candidate| candidate.id == writer.id)
        {
            Err(ErrorCode::ProducerFenced)
        } else {
            Err(ErrorCode::InvalidProducerIdMapping)
        }
    }

    fn contains_all(&self, partitions: &Partitions) -> bool {
        self.status == Status::Ongoing
            && partitions.iter().all(|(topic, requested)| {
                self.partitions.get(topic).is_some_and(|added| requested.is_subset(added))
            })
    }

    fn prepared(&self, outcome: TransactionResult, context: DecisionContext) -> Self {
        let start_ms = if self.status == Status::Ongoing { self.start_ms } else { context.now_ms };
        Self { status: Status::Prepared(outcome), start_ms, last_update_ms: context.now_ms, ..self.clone() }
    }

    /// Returns the state with the epoch bumped, and with a new producer ID prepared if the epoch is
    /// exhausted.
    fn bump_epoch(self, context: DecisionContext) -> Self {
        let writer = TxnProducer { epoch: self.writer.epoch.saturating_add(1), ..self.writer };
        let next_id = if is_injected(InjectedBug::EpochWraps) { writer.id } else { context.new_producer_id };
        Self {
            writer,
            previous: Some(self.writer),
            next_producer_id: (writer.epoch >= EXHAUSTED_EPOCH.get() as i16).then_some(next_id),
            ..self
        }
    }
}
