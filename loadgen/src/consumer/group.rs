//! A consumer as a member of a group: it reads the partitions that it is assigned, and commits its positions.
//!
//! Rebalances are eager. A member stops reading and commits before it joins again, so no record is counted
//! twice unless that commit fails.

use std::rc::Rc;
use std::time::Duration;

use reactor::Instant;
use wire::kafka::Str;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
};

use super::reader::{Consumer, Positions};
use crate::args::ConsumeArgs;
use crate::client::{ClientError, Cluster, Connection};
use crate::group_member::{Group, Member, MemberSettings, Membership, requires_rejoin};
use crate::limits::RETRY_BACKOFF;
use crate::tally::{Tally, unless};
use crate::threads::ThreadAssignment;
use crate::topic_set::PreparedTopic;

/// How often a member sends a heartbeat, from which it learns of a rebalance.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a member that was killed keeps its partitions.
const SESSION_TIMEOUT_MS: i32 = 30_000;

/// Creates the member for `client`, whose number determines its group.
pub(super) fn member(
    args: &ConsumeArgs,
    client: &ThreadAssignment,
    cluster: &Rc<Cluster>,
    tally: &Rc<Tally>,
) -> Member {
    let (group, topic) = (&args.group, &client.topic);
    let number = client.thread / group.consumers;
    let numbers =
        [args.topics.map(|_| number / group.groups), (group.groups > 1).then_some(number % group.groups)];
    let numbers = numbers.into_iter().flatten().map(|number| number.to_string());
    let name = group.name.iter().cloned().chain(numbers).collect::<Vec<_>>().join("-");
    let settings = MemberSettings {
        topic: topic.name.as_str().to_owned(),
        partitions: topic.partitions.len(),
        heartbeat_interval: HEARTBEAT_INTERVAL,
        session_timeout_ms: SESSION_TIMEOUT_MS,
        timeout: args.target.timeout(),
    };
    Member::new(cluster.clone(), Rc::new(settings), Group::new(name), tally.clone())
}

/// Runs a member until the thread's consumers end. After a retriable failure, it finds the coordinator again.
pub(super) async fn run(consumer: Rc<Consumer>, member: Member, early: Membership) {
    let shared = consumer.shared.clone();
    member.take_over(&early);
    let mut session = Session {
        consumer,
        group: Str::from(member.group_name()),
        member,
        early: Some(early),
        joined: None,
        committed: Positions::new(),
        failing_since: None,
    };
    while let Err(error) = session.run().await {
        let since = *session.failing_since.get_or_insert_with(reactor::now);
        if !error.is_retriable() || since.elapsed() >= shared.plan.args.target.retry_timeout() {
            return shared.fail(error);
        }
        shared.tally.count_error();
        shared.cluster.reset_connection();
        reactor::sleep(RETRY_BACKOFF).await;
    }
}

struct Session {
    consumer: Rc<Consumer>,
    member: Member,
    group: Str,
    /// The membership from before the run, until reading begins.
    early: Option<Membership>,
    /// The current membership. It outlasts a connection, and the readers continue meanwhile.
    joined: Option<Membership>,
    committed: Positions,
    failing_since: Option<Instant>,
}

impl Session {
    /// Takes part in the group over one connection to the coordinator, and leaves it at the end.
    async fn run(&mut self) -> Result<(), ClientError> {
        let shared = self.consumer.shared.clone();
        let mut connection = self.member.connect_to_coordinator().await?;
        loop {
            if self.joined.is_none()
                && unless(shared.ended(), self.join(&mut connection)).await.transpose()?.is_none()
            {
                // The coordinator holds the unanswered `JoinGroup`, and any request behind it.
                connection = self.member.connect_to_coordinator().await?;
                break;
            }
            self.stay(&connection).await?;
            if shared.has_ended.get() {
                self.commit(&connection).await?;
                break;
            }
            self.consumer.revoke();
            let committed = self.commit(&connection).await;
            self.joined = None;
            committed?;
        }
        self.member.leave(&connection).await
    }

    /// Joins the group and starts reading, from the committed offsets that the log still has, or else `--from`.
    async fn join(&mut self, connection: &mut Connection) -> Result<(), ClientError> {
        let joined = match self.early.take() {
            Some(early) => early,
            None => self.member.join(connection).await?,
        };
        self.committed = self.fetch_offsets(connection, &joined.partitions).await?;
        let PreparedTopic { earliest, starts, .. } = self.consumer.prepared();
        let position = |partition: &i32| {
            let committed = self.committed.get(partition).filter(|at| Some(*at) >= earliest.get(partition));
            Some((*partition, *committed.or(starts.get(partition))?))
        };
        self.consumer.assign(joined.partitions.iter().filter_map(position).collect()).await?;
        self.consumer.shared.stats.borrow_mut().joins += 1;
        self.joined = Some(joined);
        Ok(())
    }

    /// Sends heartbeats and commits until the group rebalances or the consumers end.
    async fn stay(&mut self, connection: &Connection) -> Result<(), ClientError> {
        let shared = self.consumer.shared.clone();
        let commit_interval = shared.plan.args.group.commit_interval();
        let mut heartbeat_at = reactor::now() + HEARTBEAT_INTERVAL;
        let mut commit_at = reactor::now() + commit_interval;
        loop {
            shared.sleep(heartbeat_at.min(commit_at).since(reactor::now())).await;
            let now = reactor::now();
            if shared.has_ended.get() {
                return Ok(());
            }
            if now >= commit_at {
                commit_at = now + commit_interval;
                self.commit(connection).await?;
            }
            if let Some(joined) = self.joined.as_ref().filter(|_| now >= heartbeat_at) {
                heartbeat_at = now + HEARTBEAT_INTERVAL;
                let is_stable = self.member.heartbeat(connection, joined).await?;
                self.failing_since = None;
                if !is_stable {
                    return Ok(());
                }
            }
        }
    }

    /// Commits the positions that have changed. A commit that a rebalance rejects counts as an error.
    async fn commit(&mut self, connection: &Connection) -> Result<(), ClientError> {
        let (shared, topic) = (&self.consumer.shared, &self.consumer.prepared().topic);
        let mut changed = self.consumer.positions.borrow().clone();
        changed.retain(|partition, offset| self.committed.get(partition) != Some(offset));
        let Some(joined) = self.joined.as_ref().filter(|_| !changed.is_empty()) else { return Ok(()) };
        let partition = |(partition, offset): (&i32, &i64)| OffsetCommitRequestPartition {
            partition_index: *partition,
            committed_offset: *offset,
            ..Default::default()
        };
        let partitions = changed.iter().map(partition).collect();
        let request = OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: joined.generation,
            member_id: joined.member_id.clone(),
            topics: vec![OffsetCommitRequestTopic {
                name: topic.name.clone(),
                topic_id: topic.id,
                partitions,
            }],
            ..Default::default()
        };
        let response = connection.call_with_timeout(shared.plan.args.target.timeout(), &request).await?;
        shared.tally.count_request();
        let mut codes =
            response.topics.iter().flat_map(|topic| &topic.partitions).map(|each| each.error_code);
        match codes.find(|code| *code != 0) {
            None => {
                self.committed.append(&mut changed);
                shared.count(|stats| stats.commits += 1);
            }
            Some(code) if requires_rejoin(code) => shared.tally.count_error(),
            Some(code) => {
                return Err(ClientError::broker(
                    format!("cannot commit for group {}", self.group),
                    code,
                    None,
                ));
            }
        }
        Ok(())
    }

    /// Returns the committed offsets of `partitions`, with -1 where there is none.
    async fn fetch_offsets(
        &self,
        connection: &Connection,
        partitions: &[i32],
    ) -> Result<Positions, ClientError> {
        let (shared, topic) = (&self.consumer.shared, &self.consumer.prepared().topic);
        let (group_id, name, partition_indexes) =
            (self.group.clone(), topic.name.clone(), partitions.to_vec());
        let request = if connection.version::<OffsetFetchRequest>()? >= 8 {
            let topics = Some(vec![OffsetFetchRequestTopics { name, topic_id: topic.id, partition_indexes }]);
            let groups = vec![OffsetFetchRequestGroup { group_id, topics, ..Default::default() }];
            OffsetFetchRequest { groups, ..Default::default() }
        } else {
            let topics = Some(vec![OffsetFetchRequestTopic { name, partition_indexes }]);
            OffsetFetchRequest { group_id, topics, ..Default::default() }
        };
        let response = connection.call_with_timeout(shared.plan.args.target.timeout(), &request).await?;
        shared.tally.count_request();
        let check = |code| match code {
            0 => Ok(()),
            _ => Err(ClientError::broker(
                format!("cannot fetch the offsets of group {}", self.group),
                code,
                None,
            )),
        };
        check(response.groups.first().map_or(response.error_code, |group| group.error_code))?;
        let old = response.topics.iter().flat_map(|topic| &topic.partitions);
        let old =
            old.map(|each| check(each.error_code).map(|()| (each.partition_index, each.committed_offset)));
        let new = response.groups.iter().flat_map(|group| &group.topics).flat_map(|topic| &topic.partitions);
        old.chain(
            new.map(|each| check(each.error_code).map(|()| (each.partition_index, each.committed_offset))),
        )
        .collect()
    }
}
