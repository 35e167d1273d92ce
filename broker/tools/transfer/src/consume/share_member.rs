//! `corelane consume --share-group`: a member of a share group (KIP-932).
//!
//! The member acknowledges a record only after it has been written to standard output, and before it fetches
//! more. It holds no records between fetches, so it can drop its share sessions and connections at any time.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use broker_client::cluster::{Cluster, IfMissing};
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_client::retry::{RETRY_TIMEOUT, RetryState};
use broker_client::router::RESPONSE_TIMEOUT;
use broker_client::share_group::{self, ShareGroup};
use broker_client::{consumer_group, fetch, interrupt, json_record, schemas};
use wire::kafka::fetch::PartitionData as FetchedPartition;
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::share_acknowledge::ShareAcknowledgeRequest;
use wire::kafka::share_fetch::{
    AcknowledgementBatch, PartitionData, ShareFetchRequest, SharePartition, ShareTopic,
};
use wire::kafka::share_group_heartbeat::{ShareGroupHeartbeatRequest, SharedPartitions};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::FETCH_WAIT;
use crate::args::{Acknowledgement, ConsumeArgs};
use crate::format::Format;

/// The maximum number of records to hold at once.
const FETCH_RECORDS_MAX: u64 = 500;
const FETCH_BYTES: i32 = 1 << 20;
/// The `ShareAcquireMode` in which the broker does not exceed the requested number of records (KIP-1206).
const RECORD_LIMIT_MODE: i8 = 1;
/// The heartbeat interval while the member has no partitions.
const ASSIGNMENT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long `--exit` waits without receiving a record before it fetches for the last time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The epoch with which a member leaves its group or closes a share session.
const FINAL_EPOCH: i32 = -1;
/// The acknowledgement type for an offset that has no record.
const GAP: i8 = 0;

/// Consumes as a member of a share group until the record count is reached or, with `--exit`, until no record is
/// available.
pub(crate) fn run(args: &ConsumeArgs, group: &str, format: Format) -> Result<(), CliError> {
    let mut cluster = Cluster::connect_with_timeout(RESPONSE_TIMEOUT)?;
    let topics = args.topics.iter().map(|name| cluster.topic(name, IfMissing::Fail));
    let topics = topics.collect::<Result<_, _>>()?;
    if !cluster.bootstrap().supports::<ShareFetchRequest>() {
        return Err(CliError::Failed("the broker does not support share groups".to_owned()));
    }
    if matches!(ShareGroup::find(&mut cluster, group), Ok(None)) {
        share_group::check_name_is_free(&mut cluster, group)?;
        consumer_group::note_similar(&mut cluster, group);
        note(&format!(
            "there is no share group {group} yet; a new one skips existing records, unless you set it up \
             with `corelane queue create` or share.auto.offset.reset"
        ));
    }
    let mut member = Member {
        args,
        format,
        cluster,
        topics,
        group: group.into(),
        id: Uuid(reactor::blocking::random_bytes()?).to_string().into(),
        epoch: 0,
        coordinator: None,
        next_heartbeat: Instant::now(),
        assignment: Vec::new(),
        session_epochs: BTreeMap::new(),
        remaining: args.count.filter(|count| *count > 0).unwrap_or(u64::MAX),
    };
    let outcome = member.consume();
    member.leave();
    outcome
}

struct Member<'a> {
    args: &'a ConsumeArgs,
    format: Format,
    cluster: Cluster,
    topics: Vec<MetadataResponseTopic>,
    group: Str,
    id: Str,
    /// The member epoch, or 0 if the member must join.
    epoch: i32,
    coordinator: Option<Connection>,
    next_heartbeat: Instant,
    assignment: Vec<SharedPartitions>,
    /// The epoch of the last request in the share session with each leader.
    session_epochs: BTreeMap<i32, i32>,
    /// The number of records still to print.
    remaining: u64,
}

impl Member<'_> {
    fn consume(&mut self) -> Result<(), CliError> {
        let mut retry = RetryState::new(self.args.exit.then_some(RETRY_TIMEOUT));
        let (mut idle_since, mut is_stale) = (Instant::now(), false);
        while self.remaining > 0 {
            interrupt::check()?;
            let before = self.remaining;
            let may_be_last = self.args.exit && idle_since.elapsed() >= IDLE_TIMEOUT;
            let refreshed = if is_stale { self.refresh() } else { Ok(()) };
            let joined = if may_be_last { self.check_joined() } else { Ok(()) };
            let outcome =
                refreshed.and_then(|()| self.heartbeat_if_due()).and_then(|()| self.poll()).and(joined);
            is_stale = outcome.is_err();
            match outcome {
                Ok(()) => retry.reset(),
                Err(error) if error.is_transient() => retry.back_off(error)?,
                Err(error) => return Err(error),
            }
            if self.remaining < before || self.assignment.is_empty() {
                idle_since = Instant::now();
            } else if may_be_last && !is_stale {
                break;
            }
        }
        Ok(())
    }

    /// Fails while a queue is being created or loaded, because fetches then return nothing although it may have
    /// records. Also makes a heartbeat due, which brings the partitions whose queues are new.
    fn check_joined(&mut self) -> Result<(), CliError> {
        let group = ShareGroup::find(&mut self.cluster, &self.group)?;
        self.next_heartbeat = Instant::now();
        let Some(group) = group else { return Ok(()) };
        // Kafka may omit a queue that is ready. Only Corelane reports the figures in `queue`.
        let lists_all = group.partitions().any(|(_, partition)| partition.queue.is_some());
        for topic in &self.topics {
            let name = topic.name.clone().unwrap_or_default();
            let queues = || group.partitions().filter(|(other, _)| **other == name);
            queues().try_for_each(|(_, partition)| group.check(&name, partition))?;
            if lists_all && queues().count() < topic.partitions.len() {
                let context =
                    || format!("share group {} has no queue on some partitions of {name}", group.id);
                return CliError::check(context, ErrorCode::CoordinatorLoadInProgress.code(), None);
            }
        }
        Ok(())
    }

    /// Reconnects and looks up the leaders again.
    fn refresh(&mut self) -> Result<(), CliError> {
        self.session_epochs.clear();
        self.cluster.reconnect()?;
        self.refresh_topics()
    }

    fn refresh_topics(&mut self) -> Result<(), CliError> {
        let names: Vec<_> = self.args.topics.iter().map(String::as_str).collect();
        self.topics = self.cluster.metadata(Some(&names), IfMissing::Fail)?.topics;
        self.topics.iter().try_for_each(|topic| {
            CliError::check(
                || format!("topic {}", topic.name.clone().unwrap_or_default()),
                topic.error_code,
                None,
            )
        })
    }

    fn heartbeat_if_due(&mut self) -> Result<(), CliError> {
        if Instant::now() < self.next_heartbeat {
            return Ok(());
        }
        // After an error, the coordinator is looked up again.
        let mut coordinator = match self.coordinator.take() {
            Some(coordinator) => coordinator,
            None => self.cluster.open_coordinator(&self.group)?,
        };
        let response = coordinator.call(&self.heartbeat(self.epoch))?;
        if let Some(ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch) =
            ErrorCode::from_code(response.error_code)
            && self.epoch != 0
        {
            self.epoch = 0;
            return self.heartbeat_if_due();
        }
        let context = || format!("cannot join share group {}", self.group);
        CliError::check(context, response.error_code, response.error_message.as_deref())?;
        (self.coordinator, self.epoch) = (Some(coordinator), response.member_epoch);
        if let Some(mut assignment) = response.assignment {
            assignment.topic_partitions.retain(|topic| !topic.partitions.is_empty());
            self.assignment = assignment.topic_partitions;
            self.session_epochs.clear();
            // The assignment may include new partitions.
            self.refresh_topics()?;
        }
        if !self.assignment.is_empty() {
            self.next_heartbeat =
                Instant::now() + Duration::from_millis(response.heartbeat_interval_ms.max(0) as u64);
        }
        Ok(())
    }

    fn heartbeat(&self, member_epoch: i32) -> ShareGroupHeartbeatRequest {
        let names = self.args.topics.iter().map(|name| name.as_str().into());
        ShareGroupHeartbeatRequest {
            group_id: self.group.clone(),
            member_id: self.id.clone(),
            member_epoch,
            rack_id: None,
            subscribed_topic_names: (member_epoch == 0).then(|| names.collect()),
        }
    }

    /// Fetches once from each leader. A transient error is returned only after the other leaders had their turn.
    fn poll(&mut self) -> Result<(), CliError> {
        let mut by_leader = BTreeMap::<i32, Vec<ShareTopic>>::new();
        for assigned in &self.assignment {
            let Some(topic) = self.topic(assigned.topic_id) else { continue };
            for &partition_index in &assigned.partitions {
                let partition = SharePartition { partition_index, acknowledgement_batches: Vec::new() };
                add_partition(
                    by_leader.entry(fetch::leader_of(topic, partition_index)).or_default(),
                    topic.topic_id,
                    partition,
                );
            }
        }
        let Some(wait) = FETCH_WAIT.checked_div(by_leader.len() as u32) else {
            std::thread::sleep(ASSIGNMENT_POLL_INTERVAL);
            return Ok(());
        };
        let mut outcome = Ok(());
        for (leader, topics) in by_leader {
            if self.remaining == 0 || interrupt::is_interrupted() {
                break;
            }
            match self.fetch_from(leader, topics, wait) {
                Err(error) if !error.is_transient() => return Err(error),
                fetched => outcome = outcome.and(fetched),
            }
        }
        outcome
    }

    /// Acquires records from one leader, prints them and acknowledges them.
    fn fetch_from(&mut self, leader: i32, topics: Vec<ShareTopic>, wait: Duration) -> Result<(), CliError> {
        let max_records = self.remaining.min(FETCH_RECORDS_MAX) as i32;
        let request = ShareFetchRequest {
            group_id: Some(self.group.clone()),
            member_id: Some(self.id.clone()),
            share_session_epoch: self.next_session_epoch(leader),
            max_wait_ms: wait.as_millis() as i32,
            min_bytes: 1,
            max_bytes: FETCH_BYTES,
            max_records,
            batch_size: max_records,
            share_acquire_mode: RECORD_LIMIT_MODE,
            topics,
            ..Default::default()
        };
        let response = self.cluster.connection_to(leader)?.call(&request)?;
        let context = || format!("cannot fetch for share group {}", self.group);
        CliError::check(context, response.error_code, response.error_message.as_deref())?;
        let (mut acknowledgements, mut printed, mut fetched) = (Vec::new(), Ok(()), Ok(()));
        for topic in response.responses {
            let name = self.topic(topic.topic_id).and_then(|topic| topic.name.clone()).unwrap_or_default();
            for data in topic.partitions {
                let partition_index = data.partition_index;
                let context = || format!("cannot fetch from partition {partition_index} of {name}");
                fetched =
                    fetched.and(CliError::check(context, data.error_code, data.error_message.as_deref()));
                let mut acknowledgement_batches = Vec::new();
                if printed.is_ok() {
                    printed = self.print(&name, data, &mut acknowledgement_batches);
                }
                if !acknowledgement_batches.is_empty() {
                    let partition = SharePartition { partition_index, acknowledgement_batches };
                    add_partition(&mut acknowledgements, topic.topic_id, partition);
                }
            }
        }
        let acknowledged = self.acknowledge(leader, acknowledgements);
        printed.and(acknowledged).and(fetched)
    }

    /// Prints the acquired records of one partition, and adds an acknowledgement for each that was written.
    /// Closing the share session releases the others.
    fn print(
        &mut self,
        topic: &str,
        data: PartitionData,
        acknowledgements: &mut Vec<AcknowledgementBatch>,
    ) -> Result<(), CliError> {
        let (partition, mut acquired) = (data.partition_index, data.acquired_records);
        acquired.sort_by_key(|range| range.first_offset);
        let offsets = acquired.iter().flat_map(|range| {
            (range.first_offset..=range.last_offset).map(|offset| (offset, range.delivery_count))
        });
        let mut offsets = offsets.peekable();
        let mut out = std::io::stdout().lock();
        let fetched =
            FetchedPartition { partition_index: partition, records: data.records, ..Default::default() };
        for batch in fetch::batches(fetched) {
            for record in batch?.records()? {
                let record = record?;
                while let Some((gap, _)) = offsets.next_if(|(offset, _)| *offset < record.offset) {
                    add_acknowledgement(acknowledgements, gap, GAP);
                }
                let Some((offset, deliveries)) = offsets.next_if(|(offset, _)| *offset == record.offset)
                else {
                    continue;
                };
                // Brokers before KIP-1206 complete the last batch.
                if self.remaining == 0 {
                    return Ok(());
                }
                let shown = schemas::decoded(topic, partition, &record)?;
                if output::is_json() {
                    let (mut line, mut extra) = (Vec::new(), vec![("delivery_count", deliveries.into())]);
                    extra.extend(json_record::amqp_member(&record));
                    json_record::write_line(&mut line, topic, partition, &record, &extra);
                    out.write_all(&line)?;
                } else {
                    self.format.print(&mut out, topic, partition, &shown, Some(deliveries))?;
                }
                out.flush()?;
                self.remaining -= 1;
                add_acknowledgement(
                    acknowledgements,
                    offset,
                    self.args.ack.unwrap_or(Acknowledgement::Accept) as i8,
                );
            }
        }
        offsets.for_each(|(gap, _)| add_acknowledgement(acknowledgements, gap, GAP));
        Ok(())
    }

    /// Sends acknowledgements. They are not retried, because the locks end with the session or the leader.
    fn acknowledge(&mut self, leader: i32, topics: Vec<ShareTopic>) -> Result<(), CliError> {
        if topics.is_empty() {
            return Ok(());
        }
        let epoch = self.next_session_epoch(leader);
        let outcome = self.send_acknowledgements(leader, epoch, topics);
        let Err(error) = outcome else { return Ok(()) };
        let message = format!("{}; some printed records may be delivered again", error.cause());
        let has_expired =
            matches!(error, CliError::Rejected { code, .. } if code == ErrorCode::InvalidRecordState.code());
        if self.remaining == 0 || !(has_expired || error.is_transient()) {
            return Err(CliError::Failed(message));
        }
        note(&message);
        if has_expired { Ok(()) } else { Err(error) }
    }

    fn send_acknowledgements(
        &mut self,
        leader: i32,
        epoch: i32,
        topics: Vec<ShareTopic>,
    ) -> Result<(), CliError> {
        let request = ShareAcknowledgeRequest {
            group_id: Some(self.group.clone()),
            member_id: Some(self.id.clone()),
            share_session_epoch: epoch,
            is_renew_ack: false,
            topics,
        };
        let response = self.cluster.connection_to(leader)?.call(&request)?;
        let context = || "cannot acknowledge records".to_owned();
        CliError::check(context, response.error_code, response.error_message.as_deref())?;
        response.responses.iter().flat_map(|topic| &topic.partitions).try_for_each(|result| {
            let hint = (result.error_code == ErrorCode::InvalidRecordState.code()).then_some(
                "their locks expired before they were written (see share.record.lock.duration.ms)",
            );
            CliError::check(context, result.error_code, hint.or(result.error_message.as_deref()))
        })
    }

    /// Closes the share sessions and leaves the group. Errors are ignored, because timeouts have the same effect.
    fn leave(&mut self) {
        for leader in std::mem::take(&mut self.session_epochs).into_keys() {
            let _ = self.send_acknowledgements(leader, FINAL_EPOCH, Vec::new());
        }
        let request = self.heartbeat(FINAL_EPOCH);
        if let Some(coordinator) = &mut self.coordinator {
            let _ = coordinator.call(&request);
        }
    }

    fn topic(&self, id: Uuid) -> Option<&MetadataResponseTopic> {
        self.topics.iter().find(|topic| topic.topic_id == id)
    }

    /// Returns the epoch for the next request to a leader. 0 opens a session, and the count wraps to 1.
    fn next_session_epoch(&mut self, leader: i32) -> i32 {
        *self
            .session_epochs
            .entry(leader)
            .and_modify(|epoch| *epoch = epoch.checked_add(1).unwrap_or(1))
            .or_insert(0)
    }
}

fn add_partition(topics: &mut Vec<ShareTopic>, topic_id: Uuid, partition: SharePartition) {
    match topics.last_mut().filter(|topic| topic.topic_id == topic_id) {
        Some(topic) => topic.partitions.push(partition),
        None => topics.push(ShareTopic { topic_id, partitions: vec![partition] }),
    }
}

fn add_acknowledgement(batches: &mut Vec<AcknowledgementBatch>, offset: i64, kind: i8) {
    match batches.last_mut().filter(|last| last.last_offset + 1 == offset && last.acknowledge_types == [kind])
    {
        Some(last) => last.last_offset = offset,
        None => batches.push(AcknowledgementBatch {
            first_offset: offset,
            last_offset: offset,
            acknowledge_types: vec![kind],
        }),
    }
}
