//! One member's share session with one broker.
//!
//! A session has one request in flight. Each `ShareFetch` carries the acknowledgements for the records of the
//! previous one. `ShareAcknowledge` is used only for partitions that the member no longer fetches from this
//! broker, and to close the session. If a request fails as a whole, the session starts again on a new connection,
//! and the broker redelivers the records that it held.

use std::rc::Rc;
use std::time::Duration;

use reactor::Instant;
use wire::kafka::share_acknowledge::ShareAcknowledgeRequest;
use wire::kafka::share_fetch::{
    AcknowledgementBatch, ForgottenTopic, ShareFetchRequest, SharePartition, ShareTopic,
};
use wire::kafka::{ErrorCode, Request};

use super::consumers::{Consumers, Phase};
use super::ledger::{AcknowledgeResult, RoundTrip};
use super::member::Member;
use super::processor::{Acknowledgement, Acquired};
use crate::client::{ClientError, Connection};
use crate::limits::{QUEUE_POLL_INTERVAL, SHARE_FETCH_BYTES_MAX};

/// The session epoch that opens a session.
const OPEN_EPOCH: i32 = 0;
/// The session epoch that closes a session.
const CLOSE_EPOCH: i32 = -1;

/// A share session, which may be closed.
pub(super) struct Session {
    consumers: Rc<Consumers>,
    member: Rc<Member>,
    broker: i32,
    connection: Option<Rc<Connection>>,
    /// The session epoch of the next request.
    epoch: i32,
    /// The partitions in the broker's copy of the session.
    partitions: Vec<i32>,
    /// The latest leader epoch in which this broker is known to have led each partition, by partition index.
    leader_epochs: Vec<i32>,
    acquired: Acquired,
}

impl Session {
    pub(super) fn new(member: Rc<Member>, broker: i32) -> Self {
        let consumers = member.consumers.clone();
        Self {
            leader_epochs: vec![-1; consumers.topic.partitions.len()],
            consumers,
            member,
            broker,
            connection: None,
            epoch: OPEN_EPOCH,
            partitions: Vec::new(),
            acquired: Acquired::default(),
        }
    }

    /// Fetches, processes and acknowledges records until the consumers leave.
    pub(super) async fn run(mut self) -> Result<(), ClientError> {
        let (consumers, mut failing_since) = (self.consumers.clone(), None);
        while consumers.phase.get() != Phase::Leaving {
            if consumers.phase.get() == Phase::EndingHolds {
                consumers.processor.borrow_mut().end_holds(&mut self.acquired);
            }
            let wanted = self.wanted_partitions();
            let result = if self.acquired.pending.iter().any(|pending| !wanted.contains(&pending.partition)) {
                self.acknowledge().await
            } else if wanted.is_empty() {
                reactor::sleep(QUEUE_POLL_INTERVAL).await;
                Ok(())
            } else {
                self.fetch(wanted).await
            };
            match result {
                Ok(()) => failing_since = None,
                Err(error) => consumers.back_off(error, &mut failing_since).await?,
            }
        }
        if self.epoch != OPEN_EPOCH {
            self.epoch = CLOSE_EPOCH;
            // If this fails, closing the connection ends the session.
            let _ = self.acknowledge().await;
        }
        Ok(())
    }

    /// Returns the member's partitions that this broker leads, and notes their leader epochs.
    fn wanted_partitions(&mut self) -> Vec<i32> {
        let (leaders, mut wanted) =
            (self.consumers.leaders.borrow(), self.member.assignment.borrow().clone());
        wanted.retain(|partition| leaders[*partition as usize].leader == self.broker);
        for index in wanted.iter().map(|partition| *partition as usize) {
            self.leader_epochs[index] = leaders[index].leader_epoch;
        }
        wanted
    }

    /// Sends a `ShareFetch` for `wanted` with the pending acknowledgements, and processes the records.
    async fn fetch(&mut self, wanted: Vec<i32>) -> Result<(), ClientError> {
        let consumers = self.consumers.clone();
        let (settings, topic_id) = (&consumers.settings, consumers.topic.id);
        let mut forgotten = self.partitions.clone();
        forgotten.retain(|partition| !wanted.contains(partition));
        let mut topic = self.encode_pending();
        for &partition_index in wanted.iter().filter(|partition| !self.partitions.contains(partition)) {
            if topic.partitions.iter().all(|listed| listed.partition_index != partition_index) {
                topic.partitions.push(SharePartition { partition_index, ..SharePartition::default() });
            }
        }
        let is_ending_holds = consumers.phase.get() == Phase::EndingHolds && !self.acquired.held.is_empty();
        let request = ShareFetchRequest {
            group_id: Some(settings.group.clone()),
            member_id: Some(self.member.id.clone()),
            share_session_epoch: self.epoch,
            max_wait_ms: if is_ending_holds { 0 } else { settings.max_wait_ms },
            min_bytes: 1,
            max_bytes: SHARE_FETCH_BYTES_MAX,
            max_records: settings.max_records,
            batch_size: settings.max_records,
            share_acquire_mode: settings.is_record_limit.into(),
            is_renew_ack: false,
            topics: (!topic.partitions.is_empty()).then_some(topic).into_iter().collect(),
            forgotten_topics_data: Vec::from_iter(
                (!forgotten.is_empty()).then_some(ForgottenTopic { topic_id, partitions: forgotten }),
            ),
        };
        self.partitions = wanted;
        let (response, sent) = self.call(&request, |response| response.error_code).await?;
        let received = reactor::now();
        let partitions = || response.responses.iter().flat_map(|topic| &topic.partitions);
        let codes = partitions().map(|data| (data.partition_index, data.acknowledge_error_code));
        let mut result = self.settle(sent, &codes.collect::<Vec<_>>());
        for data in partitions() {
            if data.error_code != 0 {
                let context = format!("cannot fetch {}-{}", consumers.topic.name, data.partition_index);
                result = Err(ClientError::broker(context, data.error_code, data.error_message.as_deref()));
            } else if let Some(&leader_epoch) = self.leader_epochs.get(data.partition_index as usize) {
                let trip = RoundTrip { sent, received, leader_epoch };
                consumers.processor.borrow_mut().process(data, trip, &mut self.acquired)?;
            }
        }
        if !settings.process_time.is_zero() {
            reactor::sleep(settings.process_time * self.acquired.pending.len() as u32).await;
        }
        result
    }

    /// Sends the pending acknowledgements in a `ShareAcknowledge`.
    async fn acknowledge(&mut self) -> Result<(), ClientError> {
        let topic = self.encode_pending();
        let request = ShareAcknowledgeRequest {
            group_id: Some(self.consumers.settings.group.clone()),
            member_id: Some(self.member.id.clone()),
            share_session_epoch: self.epoch,
            is_renew_ack: false,
            topics: (!topic.partitions.is_empty()).then_some(topic).into_iter().collect(),
        };
        let (response, sent) = self.call(&request, |response| response.error_code).await?;
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        self.settle(sent, &partitions.map(|data| (data.partition_index, data.error_code)).collect::<Vec<_>>())
    }

    /// Sends a request with the pending acknowledgements. Returns the response and the time of sending, or resets
    /// the session if there is no response or its `error_code` is set.
    async fn call<R: Request>(
        &mut self,
        request: &R,
        error_code: impl Fn(&R::Response) -> i16,
    ) -> Result<(R::Response, Instant), ClientError> {
        let consumers = self.consumers.clone();
        let Consumers { cluster, settings, processor, tally, .. } = &*consumers;
        processor.borrow_mut().on_acknowledging(&self.acquired.pending);
        let connection = match self.connection.take() {
            Some(connection) => Ok(connection),
            None => cluster.connect_to(self.broker).await,
        };
        let sent = reactor::now();
        let timeout = settings.timeout + Duration::from_millis(settings.max_wait_ms as u64);
        let response = match connection {
            Ok(connection) => self.connection.insert(connection).call_with_timeout(timeout, request).await,
            Err(error) => Err(error),
        };
        let (error, result) = match response {
            Ok(response) if error_code(&response) == 0 => {
                tally.count_request();
                self.epoch = self.epoch.checked_add(1).unwrap_or(1);
                return Ok((response, sent));
            }
            Ok(response) => {
                let code = error_code(&response);
                (ClientError::broker(R::API_KEY.name(), code, None), acknowledge_result(code))
            }
            Err(error) => (error, AcknowledgeResult::Unknown),
        };
        self.report_pending(sent, |_| result);
        (self.connection, self.epoch) = (None, OPEN_EPOCH);
        self.partitions.clear();
        self.acquired.held.clear();
        Err(error)
    }

    /// Applies the error code of each partition to its pending acknowledgements, and returns the first error.
    /// An expired lock is not an error, because its record is delivered again.
    fn settle(&mut self, sent: Instant, codes: &[(i32, i16)]) -> Result<(), ClientError> {
        self.report_pending(sent, |partition| {
            let found = codes.iter().find(|(index, _)| *index == partition);
            found.map_or(AcknowledgeResult::Unknown, |(_, code)| acknowledge_result(*code))
        });
        match codes.iter().find(|(_, code)| ![0, ErrorCode::InvalidRecordState.code()].contains(code)) {
            Some((partition, code)) => {
                let context =
                    format!("cannot acknowledge records of {}-{partition}", self.consumers.topic.name);
                Err(ClientError::broker(context, *code, None))
            }
            None => Ok(()),
        }
    }

    /// Passes the result of each partition's pending acknowledgements to the processor, and removes them.
    fn report_pending(&mut self, sent: Instant, result: impl Fn(i32) -> AcknowledgeResult) {
        let (mut processor, received) = (self.consumers.processor.borrow_mut(), reactor::now());
        for same in self.acquired.pending.chunk_by(|a, b| a.partition == b.partition) {
            let partition = same[0].partition;
            let trip = RoundTrip { sent, received, leader_epoch: self.leader_epochs[partition as usize] };
            processor.on_acknowledged(same, result(partition), trip);
        }
        self.acquired.pending.clear();
    }

    /// Sorts the pending acknowledgements as the protocol requires, and merges them into ranges.
    fn encode_pending(&mut self) -> ShareTopic {
        let pending = &mut self.acquired.pending;
        pending.sort_unstable_by_key(|pending| (pending.partition, pending.offset));
        let to_batch = |run: &[Acknowledgement]| AcknowledgementBatch {
            first_offset: run[0].offset,
            last_offset: run[run.len() - 1].offset,
            acknowledge_types: vec![run[0].kind as i8],
        };
        let to_partition = |same: &[Acknowledgement]| SharePartition {
            partition_index: same[0].partition,
            acknowledgement_batches: same
                .chunk_by(|a, b| a.offset + 1 == b.offset && a.kind == b.kind)
                .map(to_batch)
                .collect(),
        };
        let partitions = pending.chunk_by(|a, b| a.partition == b.partition).map(to_partition).collect();
        ShareTopic { topic_id: self.consumers.topic.id, partitions }
    }
}

/// Returns what an error code says about acknowledgements. A leader that is deposed while it stores them returns
/// an error although they may take effect.
fn acknowledge_result(code: i16) -> AcknowledgeResult {
    match ErrorCode::from_code(code) {
        _ if code == 0 => AcknowledgeResult::Confirmed,
        Some(
            ErrorCode::InvalidRecordState
            | ErrorCode::ShareSessionNotFound
            | ErrorCode::InvalidShareSessionEpoch,
        ) => AcknowledgeResult::Refused,
        _ => AcknowledgeResult::Unknown,
    }
}
