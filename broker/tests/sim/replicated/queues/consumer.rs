//! Share consumers that accept, release, reject, renew and ignore records, and that stall and crash.
//!
//! Each consumer follows the leader of one partition, and also consumes the other partitions that its node
//! leads. It ignores its assignment, as the protocol allows, so that every partition has competing consumers.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join};
use reactor::{Instant, sleep};
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;
use wire::kafka::share_acknowledge::ShareAcknowledgeRequest;
use wire::kafka::share_fetch::{
    AcknowledgementBatch, ForgottenTopic, PartitionData, ShareFetchRequest, SharePartition, ShareTopic,
};
use wire::kafka::share_group_heartbeat::ShareGroupHeartbeatRequest;
use wire::kafka::{ErrorCode, Request, Str, Uuid};

use super::super::clients::{RoutingClient, TOPIC};
use super::super::inspect::partition_id;
use super::history::{Acknowledgement, Call, Delivery, Outcome, RecordId, number_of};
use super::owners::OwnerId;
use super::{POLL_INTERVAL, Workload, until};
use crate::client::Client;
use crate::workload::consumer::concat_records;
use crate::workload::pause;

const CONSUMERS_PER_PARTITION: usize = 2;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a response. It outlasts most pauses, so that deposed leaders get to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The broker counts locks in whole milliseconds.
const LOCK_ROUNDING: Duration = Duration::from_millis(2);
/// One in this many records is released by every consumer, until the faults are healed.
const RECORDS_PER_POISON: usize = 23;

struct Consumer {
    workload: Rc<Workload>,
    group: usize,
    router: RoutingClient,
    /// The number in the member ID, or `None` once the consumer has left.
    member: Rc<Cell<Option<u32>>>,
}

/// A share session, which lives on one connection.
struct Session {
    connection: Client,
    topic_id: Uuid,
    epoch: i32,
    partitions: BTreeSet<i32>,
    /// The partitions that have failed, and that the next fetch removes.
    forgotten: Vec<i32>,
    held: BTreeMap<Position, HeldRecord>,
}

/// A partition and an offset.
type Position = (i32, i64);

/// A record that the session has received and, as far as the consumer knows, not finished.
struct HeldRecord {
    /// The index of the delivery in the history.
    delivery: usize,
    /// The next acknowledgement and its time, or `None` if the consumer leaves the record to its lock.
    next: Option<(Outcome, Instant)>,
}

/// Why a session ended.
enum SessionEnd {
    /// Every request was answered, so the member can open another session.
    Answered,
    /// A request may still arrive. The consumer continues as a new member, which that request cannot affect.
    Abandoned,
}

/// Returns the consumers of all groups. They stop when the queues have drained.
pub(super) fn all(workload: &Rc<Workload>) -> Vec<LocalBoxFuture<'static, ()>> {
    let mut all = Vec::new();
    for (group, settings) in workload.plan.groups.iter().enumerate() {
        for index in 0..workload.plan.partitions as usize * CONSUMERS_PER_PARTITION {
            let partition = (index / CONSUMERS_PER_PARTITION) as i32;
            let router = workload.client(partition, &format!("{}-{index}", settings.name));
            let consumer = Consumer { workload: Rc::clone(workload), group, router, member: Rc::default() };
            all.push(consumer.run().boxed_local());
        }
    }
    all
}

/// Sends one heartbeat. Returns the member's new epoch, or `None` if the request failed.
pub(super) async fn heartbeat(
    client: &mut RoutingClient,
    group: &str,
    member: u32,
    epoch: i32,
) -> Option<i32> {
    let request = ShareGroupHeartbeatRequest {
        group_id: group.to_owned().into(),
        member_id: member_id(member),
        member_epoch: epoch,
        rack_id: None,
        subscribed_topic_names: (epoch == 0).then(|| vec![TOPIC.into()]),
    };
    client.route_to_coordinator(0, group).await?;
    let (mut connection, _) = client.route.take()?;
    let response = reactor::timeout(HEARTBEAT_INTERVAL, connection.call(1, &request)).await.ok()?.ok()?;
    if response.error_code != 0 {
        return None;
    }
    client.route = Some((connection, 0));
    Some(response.member_epoch)
}

/// Keeps the current member of a consumer in its group, until the consumer leaves.
pub(in super::super) async fn keep_membership(
    mut client: RoutingClient,
    group: &str,
    current: Rc<Cell<Option<u32>>>,
) {
    while let Some(member) = current.get() {
        let mut epoch = 0;
        while current.get() == Some(member) {
            epoch = heartbeat(&mut client, group, member, epoch).await.unwrap_or(0);
            let interval = if epoch == 0 { POLL_INTERVAL } else { HEARTBEAT_INTERVAL };
            let _ = reactor::timeout(interval, until(|| current.get() != Some(member))).await;
        }
        heartbeat(&mut client, group, member, -1).await;
    }
}

pub(in super::super) fn member_id(member: u32) -> Str {
    format!("member-{member}").into()
}

impl Consumer {
    async fn run(mut self) {
        let workload = Rc::clone(&self.workload);
        while !workload.history.borrow().is_finished {
            if self.must_leave() {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            workload.history.borrow_mut().groups[self.group].active_consumers += 1;
            self.become_new_member();
            let client = workload.client(0, &format!("heartbeats-{}", self.router.random.next()));
            join(keep_membership(client, self.name(), Rc::clone(&self.member)), self.consume()).await;
            workload.history.borrow_mut().groups[self.group].active_consumers -= 1;
        }
    }

    fn name(&self) -> &'static str {
        self.workload.plan.groups[self.group].name
    }

    fn must_leave(&self) -> bool {
        let history = self.workload.history.borrow();
        history.is_finished || history.groups[self.group].is_suspended
    }

    fn become_new_member(&self) {
        let members = &mut self.workload.history.borrow_mut().groups[self.group].members;
        self.member.set(Some(*members));
        *members += 1;
    }

    fn one_in(&self, times: u64) -> bool {
        !self.workload.is_draining() && self.router.random.one_in(times)
    }

    async fn consume(&mut self) {
        while !self.must_leave() {
            self.router.route().await;
            let Some((connection, _)) = self.router.route.take() else { continue };
            let Some(partition) = partition_id(TOPIC, 0) else { continue };
            let mut session = Session {
                connection,
                topic_id: partition.topic,
                epoch: 0,
                partitions: (0..self.workload.plan.partitions).collect(),
                forgotten: Vec::new(),
                held: BTreeMap::new(),
            };
            if let Err(SessionEnd::Abandoned) = self.run_session(&mut session).await {
                self.become_new_member();
            }
            pause(&self.router.random, 200_000).await;
        }
        self.member.set(None);
    }

    async fn run_session(&self, session: &mut Session) -> Result<(), SessionEnd> {
        self.fetch(session, Vec::new()).await?;
        while session.partitions.contains(&self.router.partition) && !self.must_leave() && !self.one_in(150) {
            pause(&self.router.random, if self.one_in(60) { 2_500_000 } else { 30_000 }).await;
            if self.one_in(150) {
                self.workload.count("consumer crashes", 1);
                return Err(SessionEnd::Abandoned);
            }
            let due = session.take_due();
            let renews = due.iter().any(|(_, outcome)| *outcome == Outcome::Renew);
            if renews || (!due.is_empty() && self.router.random.one_in(2)) {
                self.acknowledge(session, due).await?;
            } else {
                self.fetch(session, due).await?;
            }
        }
        session.epoch = -1;
        let mut due = session.take_due();
        due.retain(|(_, outcome)| *outcome != Outcome::Renew);
        self.acknowledge(session, due).await
    }

    async fn fetch(&self, session: &mut Session, due: Vec<(Position, Outcome)>) -> Result<(), SessionEnd> {
        let random = &self.router.random;
        let is_busy = session.held.values().any(|held| held.next.is_some());
        let forgotten = std::mem::take(&mut session.forgotten);
        let forgotten = ForgottenTopic { topic_id: session.topic_id, partitions: forgotten };
        let request = ShareFetchRequest {
            group_id: Some(self.name().into()),
            member_id: self.member.get().map(member_id),
            share_session_epoch: session.epoch,
            max_wait_ms: if is_busy { 80 } else { 500 },
            min_bytes: 1,
            max_bytes: *random.pick(&[300, 1 << 20]),
            max_records: *random.pick(&[1, 4, 50]),
            batch_size: 50,
            share_acquire_mode: random.below(2) as i8,
            is_renew_ack: false,
            topics: session.topics(&due),
            forgotten_topics_data: Some(forgotten)
                .filter(|all| !all.partitions.is_empty())
                .into_iter()
                .collect(),
        };
        let (response, calls) = self.call(session, &request).await;
        let results = response.iter().flat_map(|all| &all.responses).flat_map(|topic| &topic.partitions);
        let codes = results.clone().map(|result| (result.partition_index, result.acknowledge_error_code));
        self.record_acknowledgements(session, &due, &calls, &codes.collect());
        self.advance(session, &calls, response.as_ref().map(|response| response.error_code))?;
        for result in results {
            if result.error_code != 0 {
                self.workload.shared.notice_error(ShareFetchRequest::API_KEY, result.error_code);
                self.check_expected(result.error_code);
                session.partitions.remove(&result.partition_index);
                session.forgotten.push(result.partition_index);
                session.held.retain(|(partition, _), _| *partition != result.partition_index);
            } else if !result.acquired_records.is_empty() {
                self.record_deliveries(session, result, &calls[&result.partition_index]);
            }
        }
        Ok(())
    }

    async fn acknowledge(
        &self,
        session: &mut Session,
        due: Vec<(Position, Outcome)>,
    ) -> Result<(), SessionEnd> {
        let request = ShareAcknowledgeRequest {
            group_id: Some(self.name().into()),
            member_id: self.member.get().map(member_id),
            share_session_epoch: session.epoch,
            is_renew_ack: due.iter().any(|(_, outcome)| *outcome == Outcome::Renew),
            topics: session.topics(&due),
        };
        let (response, calls) = self.call(session, &request).await;
        let results = response.iter().flat_map(|all| &all.responses).flat_map(|topic| &topic.partitions);
        let codes = results.map(|result| (result.partition_index, result.error_code));
        self.record_acknowledgements(session, &due, &calls, &codes.collect());
        self.advance(session, &calls, response.map(|response| response.error_code))
    }

    /// Sends a request. Returns its response, and for each partition the owners that can have served it.
    async fn call<R: Request>(
        &self,
        session: &mut Session,
        request: &R,
    ) -> (Option<R::Response>, BTreeMap<i32, Call>) {
        let (history, node, sent) = (&self.workload.history, session.connection.address, reactor::now());
        let before =
            |index: &i32| (*index, history.borrow_mut().owners.before_request(node, self.name(), *index));
        let before: Vec<_> = session.partitions.iter().map(before).collect();
        let response = reactor::timeout(RESPONSE_TIMEOUT, session.connection.call(2, request)).await;
        self.workload.shared.notice_response::<R>(sent, matches!(response, Ok(Ok(_))));
        let call = |(index, first)| {
            let last = history.borrow_mut().owners.after_response(node, self.name(), index);
            let owners = if self.workload.plan.is_fault_free {
                OwnerId::default()..=OwnerId::default()
            } else {
                first..=last
            };
            (index, Call { sent, received: reactor::now(), owners })
        };
        (response.ok().and_then(Result::ok), before.into_iter().map(call).collect())
    }

    /// Advances the session after a response with the top-level error `code`, or ends it.
    fn advance(
        &self,
        session: &mut Session,
        calls: &BTreeMap<i32, Call>,
        code: Option<i16>,
    ) -> Result<(), SessionEnd> {
        self.check_expected(code.ok_or(SessionEnd::Abandoned)?);
        if code != Some(0) {
            self.workload.shared.notice(format_args!("a share session has ended with {code:?}"));
            return Err(SessionEnd::Answered);
        }
        session.epoch += 1;
        let (mut history, settings) =
            (self.workload.history.borrow_mut(), &self.workload.plan.groups[self.group]);
        let deliveries = history.groups[self.group].deliveries();
        session.held.retain(|(partition, _), held| {
            let delivery = &mut deliveries[held.delivery];
            delivery.session_alive_at = calls[partition].sent;
            // The life of the session matters to a delivery until its lock and its backoff have ended.
            let last = delivery.acknowledgements.last().map_or(&delivery.call, |last| &last.call);
            let ends_at = last.received + settings.lock + settings.backoff_after(delivery.count);
            held.next.is_some() || delivery.session_alive_at < ends_at
        });
        Ok(())
    }

    /// Fails the run on an error that a correct client does not recover from.
    fn check_expected(&self, code: i16) {
        let code = ErrorCode::from_code(code).unwrap();
        if code.is_error() && !code.is_retriable() {
            self.workload.fail(&format!("a share consumer received {code:?}"));
        }
    }

    /// Records the acknowledgements of a request, given the error code of each partition in its response.
    fn record_acknowledgements(
        &self,
        session: &mut Session,
        due: &[(Position, Outcome)],
        calls: &BTreeMap<i32, Call>,
        codes: &BTreeMap<i32, i16>,
    ) {
        let mut history = self.workload.history.borrow_mut();
        let deliveries = history.groups[self.group].deliveries();
        // One expired lock fails all acknowledgements for its partition.
        let may_have_expired = |(position, _): &&(Position, Outcome)| {
            deliveries[session.held[position].delivery].call.sent + self.lock()
                <= reactor::now() + LOCK_ROUNDING
        };
        let late: BTreeSet<i32> =
            due.iter().filter(may_have_expired).map(|(position, _)| position.0).collect();
        for (position, outcome) in due.iter().copied() {
            let (code, held) = (codes.get(&position.0).copied(), session.held.get_mut(&position).unwrap());
            tracing::info!(group = self.name(), ?position, ?outcome, code, "acknowledged");
            if code == Some(ErrorCode::InvalidRecordState.code()) {
                if !late.contains(&position.0) {
                    self.workload.shared.notice(format_args!("the lock of {position:?} was lost"));
                }
                self.workload.count("acknowledgements refused", 1);
                continue;
            }
            self.workload.shared.notice_error(ShareAcknowledgeRequest::API_KEY, code.unwrap_or(0));
            self.check_expected(code.unwrap_or(0));
            let (call, is_confirmed) = (calls[&position.0].clone(), code == Some(0));
            deliveries[held.delivery].acknowledgements.push(Acknowledgement { outcome, call, is_confirmed });
            match outcome {
                Outcome::Renew if is_confirmed => {
                    self.workload.count("renewals confirmed", 1);
                    held.next = Some((Outcome::Accept, reactor::now() + self.lock() * 2 / 3));
                }
                Outcome::Accept if is_confirmed => self.workload.count("accepts confirmed", 1),
                _ => {}
            }
        }
    }

    fn record_deliveries(&self, session: &mut Session, result: &PartitionData, call: &Call) {
        let batches = Batches::new(concat_records(&result.records)).map(Result::unwrap);
        let mut numbers = BTreeMap::new();
        for batch in batches.filter(|batch| !batch.header.attributes.is_control()) {
            batch.header.verify_crc(&batch.bytes).unwrap();
            let records = Records::new(&batch, usize::MAX).unwrap().map(Result::unwrap);
            numbers.extend(records.map(|record| (record.offset, number_of(&record).unwrap())));
        }
        let partition = result.partition_index;
        for acquired in &result.acquired_records {
            for offset in acquired.first_offset..=acquired.last_offset {
                let Some(&number) = numbers.get(&offset) else {
                    self.workload.fail(&format!("the response lacks the acquired record at offset {offset}"));
                };
                let (record, count) = (RecordId { partition, offset, number }, acquired.delivery_count);
                tracing::info!(group = self.name(), ?record, count, ?call, "delivered");
                self.workload.count("redeliveries", (count > 1).into());
                let next = self.decide(number).map(|(outcome, delay)| (outcome, reactor::now() + delay));
                let mut history = self.workload.history.borrow_mut();
                let deliveries = history.groups[self.group].deliveries();
                session.held.insert((partition, offset), HeldRecord { delivery: deliveries.len(), next });
                deliveries.push(Delivery {
                    record,
                    count,
                    call: call.clone(),
                    session_alive_at: call.sent,
                    acknowledgements: Vec::new(),
                });
            }
        }
    }

    /// Decides how to acknowledge a record and after how long, or returns `None` to let its lock expire.
    fn decide(&self, number: usize) -> Option<(Outcome, Duration)> {
        match self.router.random.below(40) {
            _ if self.workload.is_draining() => Some((Outcome::Accept, Duration::ZERO)),
            0 => None,
            _ if (number + 1).is_multiple_of(RECORDS_PER_POISON) => Some((Outcome::Release, Duration::ZERO)),
            1..5 => Some((Outcome::Release, Duration::ZERO)),
            5..9 => Some((Outcome::Reject, Duration::ZERO)),
            9 => Some((Outcome::Renew, self.lock() / 2)),
            // This races with the expiry of the lock.
            10 => Some((Outcome::Accept, self.lock() * 9 / 10)),
            _ => Some((Outcome::Accept, Duration::ZERO)),
        }
    }

    fn lock(&self) -> Duration {
        self.workload.plan.groups[self.group].lock
    }
}

impl Session {
    /// Returns the acknowledgements whose time has come, in ascending order.
    fn take_due(&mut self) -> Vec<(Position, Outcome)> {
        let take = |(position, held): (&Position, &mut HeldRecord)| {
            Some((*position, held.next.take_if(|(_, at)| *at <= reactor::now())?.0))
        };
        self.held.iter_mut().filter_map(take).collect()
    }

    /// Returns the partitions of a request: all when it opens the session, and else those with acknowledgements.
    fn topics(&self, due: &[(Position, Outcome)]) -> Vec<ShareTopic> {
        let mut partitions = Vec::new();
        for &partition_index in &self.partitions {
            let mut batches: Vec<AcknowledgementBatch> = Vec::new();
            for &((_, offset), outcome) in due.iter().filter(|((index, _), _)| *index == partition_index) {
                match batches.last_mut().filter(|last| last.last_offset + 1 == offset) {
                    Some(last) => {
                        last.last_offset = offset;
                        last.acknowledge_types.push(outcome as i8);
                    }
                    None => batches.push(AcknowledgementBatch {
                        first_offset: offset,
                        last_offset: offset,
                        acknowledge_types: vec![outcome as i8],
                    }),
                }
            }
            if self.epoch == 0 || !batches.is_empty() {
                partitions.push(SharePartition { partition_index, acknowledgement_batches: batches });
            }
        }
        if partitions.is_empty() {
            Vec::new()
        } else {
            vec![ShareTopic { topic_id: self.topic_id, partitions }]
        }
    }
}
