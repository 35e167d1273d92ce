//! Runs the consecutive transactions of one thread (KIP-98).
//!
//! A partition is added to the transaction before its first batch is sent ([`Transaction::add`]), and all
//! batches are acknowledged before the transaction ends ([`Transaction::end`]). Retriable errors and
//! coordinator changes are retried until the retry timeout expires. Requests use the versions that predate
//! KIP-890, which have the same effect and which every broker since 0.11 supports.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use reactor::Instant;
use wire::kafka::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::{ErrorCode, Request, Str};
use wire_client::brokers::coordinator_address;

use crate::client::{ClientError, ConnectConfig, Connection};
use crate::limits::{CONCURRENT_TRANSACTIONS_BACKOFF, RETRY_BACKOFF};
use crate::random::Rng;

/// Name of the latency of an `EndTxn` request that commits.
pub(crate) const COMMIT: &str = "commit";
/// Name of the latency of an `EndTxn` request that aborts.
pub(crate) const ABORT: &str = "abort";

/// The highest `InitProducerId` version before KIP-890. The next three constants are the same limit for their
/// APIs.
const INIT_PRODUCER_ID_VERSION_MAX: i16 = 4;
const ADD_PARTITIONS_VERSION_MAX: i16 = 3;
const END_TXN_VERSION_MAX: i16 = 4;
pub(crate) const PRODUCE_VERSION_MAX: i16 = 11;

/// The `FindCoordinator` key type for transactional IDs.
const KEY_TYPE_TRANSACTION: i8 = 1;

/// The record count or duration after which a transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionLimit {
    Records(u64),
    Time(Duration),
}

/// Settings of a transactional producer.
#[derive(Clone, Debug)]
pub(crate) struct TransactionPlan {
    pub(crate) prefix: String,
    pub(crate) limit: TransactionLimit,
    /// The fraction of transactions to abort.
    pub(crate) abort_fraction: f64,
    pub(crate) timeout_ms: i32,
    pub(crate) seed: u64,
}

/// How a transaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Committed,
    Aborted,
}

/// A transactional producer and its current transaction.
pub(crate) struct Transaction {
    connect_config: ConnectConfig,
    retry_timeout: Duration,
    id: Str,
    topic: Str,
    plan: TransactionPlan,
    coordinator: RefCell<Option<Rc<Connection>>>,
    producer: Cell<(i64, i16)>,
    /// The partitions added to the open transaction.
    added: RefCell<BTreeSet<i32>>,
    /// The number of records in the open transaction, the first of which was queued at `started`.
    records: Cell<u64>,
    started: Cell<Instant>,
    rng: RefCell<Rng>,
}

impl Transaction {
    /// Initializes the producer of thread `thread`, which fences any earlier producer with the same
    /// transactional ID.
    pub(crate) async fn open(
        connect_config: &ConnectConfig,
        retry_timeout: Duration,
        topic: &Str,
        thread: usize,
        plan: TransactionPlan,
    ) -> Result<Rc<Self>, ClientError> {
        let transaction = Rc::new(Self {
            connect_config: connect_config.clone(),
            retry_timeout,
            id: format!("{}{thread}", plan.prefix).into(),
            topic: topic.clone(),
            rng: RefCell::new(Rng::stream(plan.seed, &[3, thread as u64])),
            plan,
            coordinator: RefCell::default(),
            producer: Cell::new((-1, -1)),
            added: RefCell::default(),
            records: Cell::new(0),
            started: Cell::new(reactor::now()),
        });
        let request = InitProducerIdRequest {
            transactional_id: Some(transaction.id.clone()),
            transaction_timeout_ms: transaction.plan.timeout_ms,
            ..InitProducerIdRequest::default()
        };
        let context = "cannot get a producer ID for";
        let response = transaction
            .call_coordinator(context, INIT_PRODUCER_ID_VERSION_MAX, &request, |reply| reply.error_code)
            .await?;
        transaction.producer.set((response.producer_id, response.producer_epoch));
        Ok(transaction)
    }

    /// Returns the producer ID and epoch.
    pub(crate) fn producer(&self) -> (i64, i16) {
        self.producer.get()
    }

    /// Returns the transactional ID.
    pub(crate) fn id(&self) -> &Str {
        &self.id
    }

    /// Counts one more record in the open transaction.
    pub(crate) fn count_record(&self, now: Instant) {
        if self.records.get() == 0 {
            self.started.set(now);
        }
        self.records.set(self.records.get() + 1);
    }

    /// Returns whether the transaction must end before another record is queued.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        let records = self.records.get();
        match self.plan.limit {
            TransactionLimit::Records(max_records) => records >= max_records,
            TransactionLimit::Time(max_duration) => {
                records > 0 && now.since(self.started.get()) >= max_duration
            }
        }
    }

    /// Returns when the transaction reaches its time limit, or `None` if it is empty or limited by record
    /// count.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        match self.plan.limit {
            TransactionLimit::Time(max_duration) if !self.is_empty() => {
                Some(self.started.get() + max_duration)
            }
            _ => None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.get() == 0
    }

    /// Adds those of `partitions` that are not yet in the transaction.
    pub(crate) async fn add(&self, partitions: impl Iterator<Item = i32>) -> Result<(), ClientError> {
        let partitions: Vec<i32> = {
            let added = self.added.borrow();
            partitions.filter(|partition| !added.contains(partition)).collect()
        };
        if partitions.is_empty() {
            return Ok(());
        }
        let (id, epoch) = self.producer.get();
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: self.id.clone(),
            v3_and_below_producer_id: id,
            v3_and_below_producer_epoch: epoch,
            v3_and_below_topics: vec![AddPartitionsToTxnTopic {
                name: self.topic.clone(),
                partitions: partitions.clone(),
            }],
            ..AddPartitionsToTxnRequest::default()
        };
        self.call_coordinator(
            "cannot add partitions to the transaction of",
            ADD_PARTITIONS_VERSION_MAX,
            &request,
            |response| {
                let topics = response.results_by_topic_v3_and_below.iter();
                let mut codes = topics
                    .flat_map(|topic| &topic.results_by_partition)
                    .map(|result| result.partition_error_code)
                    // This code only means that another partition failed.
                    .filter(|code| *code != ErrorCode::OperationNotAttempted.code());
                codes.find(|code| *code != 0).unwrap_or(0)
            },
        )
        .await?;
        self.added.borrow_mut().extend(partitions);
        Ok(())
    }

    /// Commits the transaction, or aborts it with probability `abort_fraction`, and starts the next one.
    pub(crate) async fn end(&self) -> Result<Outcome, ClientError> {
        let aborts = self.rng.borrow_mut().unit() < self.plan.abort_fraction;
        self.end_as(if aborts { Outcome::Aborted } else { Outcome::Committed }).await
    }

    /// Ends the transaction with `outcome` and starts the next one.
    pub(crate) async fn end_as(&self, outcome: Outcome) -> Result<Outcome, ClientError> {
        self.records.set(0);
        if self.added.borrow().is_empty() {
            // No partition was added, so the coordinator has no transaction to end.
            return Ok(outcome);
        }
        let (id, epoch) = self.producer.get();
        let request = EndTxnRequest {
            transactional_id: self.id.clone(),
            producer_id: id,
            producer_epoch: epoch,
            committed: outcome == Outcome::Committed,
        };
        self.call_coordinator("cannot end the transaction of", END_TXN_VERSION_MAX, &request, |response| {
            response.error_code
        })
        .await?;
        self.added.borrow_mut().clear();
        Ok(outcome)
    }

    /// Sends `request` to the coordinator, retrying until it succeeds, fails permanently or the retry timeout
    /// expires. `code` extracts the error code from a response.
    async fn call_coordinator<R: Request>(
        &self,
        context: &str,
        max_version: i16,
        request: &R,
        code: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response, ClientError> {
        let started = reactor::now();
        loop {
            let error = match self.attempt(max_version, request).await {
                Ok(response) => match code(&response) {
                    0 => return Ok(response),
                    code => ClientError::broker(format!("{context} {}", self.id.as_str()), code, None),
                },
                Err(error) => error,
            };
            let concurrent = matches!(&error, ClientError::Broker { code, .. }
                if *code == ErrorCode::ConcurrentTransactions.code());
            if !(concurrent || error.is_retriable()) || started.elapsed() >= self.retry_timeout {
                return Err(error);
            }
            if concurrent {
                // The previous transaction's markers are still being written.
                reactor::sleep(CONCURRENT_TRANSACTIONS_BACKOFF).await;
            } else {
                self.coordinator.borrow_mut().take();
                reactor::sleep(RETRY_BACKOFF).await;
            }
        }
    }

    async fn attempt<R: Request>(&self, max_version: i16, request: &R) -> Result<R::Response, ClientError> {
        let cached = self.coordinator.borrow().clone();
        let connection = match cached {
            Some(connection) => connection,
            None => self.connect_to_coordinator().await?,
        };
        connection.call_with_max_version(max_version, self.connect_config.timeout, request).await
    }

    /// Finds the transaction coordinator and connects to it.
    async fn connect_to_coordinator(&self) -> Result<Rc<Connection>, ClientError> {
        let bootstrap =
            Connection::open(&self.connect_config.bootstrap, &self.connect_config.security).await?;
        if bootstrap.version::<AddPartitionsToTxnRequest>().is_err()
            || bootstrap.version::<EndTxnRequest>().is_err()
        {
            let context = format!("{} does not support transactions", bootstrap.address());
            return Err(ClientError::Usage(context));
        }
        let is_v4_or_later = bootstrap.version::<FindCoordinatorRequest>()? >= 4;
        let request = FindCoordinatorRequest {
            key: if is_v4_or_later { Str::default() } else { self.id.clone() },
            key_type: KEY_TYPE_TRANSACTION,
            coordinator_keys: if is_v4_or_later { vec![self.id.clone()] } else { Vec::new() },
        };
        let response = bootstrap.call_with_timeout(self.connect_config.timeout, &request).await?;
        let address = coordinator_address(&response).map_err(|code| {
            ClientError::broker(format!("cannot find the coordinator of {}", self.id.as_str()), code, None)
        })?;
        let connection = Rc::new(Connection::open(&address, &self.connect_config.security).await?);
        *self.coordinator.borrow_mut() = Some(connection.clone());
        Ok(connection)
    }
}
