//! Tests of streams groups, and the requests that they share.

mod assignor;
mod cases;
mod random;

use std::collections::BTreeSet;

use futures_util::FutureExt as _;
use wire::kafka::Str;
use wire::kafka::streams_group_describe::DescribedStreamsGroup;
use wire::kafka::streams_group_heartbeat::{
    StreamsGroupHeartbeatRequest as Request, StreamsGroupHeartbeatResponse as Response, Subtopology, TaskIds,
    TopicInfo, Topology,
};

use super::harness::{Harness, NoYield, caller};
use crate::group::consumer::streams::{StreamsHeartbeatReply, check_heartbeat};
use crate::{GroupPolicy, Reply};

/// A set of `(subtopology ID, partition)` pairs.
type Tasks = BTreeSet<(Str, i32)>;

fn internal_topic(name: &str) -> TopicInfo {
    TopicInfo { name: name.into(), ..Default::default() }
}

/// Returns a topology in which subtopology 0 repartitions `text`, and subtopology 1 keeps state.
fn word_count() -> Topology {
    let split = Subtopology {
        subtopology_id: "0".into(),
        source_topics: vec!["text".into()],
        repartition_sink_topics: vec!["words".into()],
        ..Default::default()
    };
    let count = Subtopology {
        subtopology_id: "1".into(),
        repartition_source_topics: vec![internal_topic("words")],
        state_changelog_topics: vec![internal_topic("changelog")],
        ..Default::default()
    };
    Topology { epoch: 0, subtopologies: vec![count, split] }
}

/// Returns a harness without the initial rebalance delay, in which all topics of [`word_count`] exist.
fn harness_with(partitions: usize, standby_replicas: i32) -> Harness {
    let mut policy = GroupPolicy::default();
    (policy.streams.initial_delay.default, policy.streams.standby_replicas.default) = (0, standby_replicas);
    let mut harness = Harness::new(policy, 1 << 30);
    for topic in ["text", "words", "changelog"] {
        harness.add_partitions(topic, partitions);
    }
    harness
}

fn heartbeat_at(member: &str, member_epoch: i32) -> Request {
    Request { group_id: "g".into(), member_id: member.into(), member_epoch, ..Default::default() }
}

/// Builds a heartbeat that reports the member's tasks.
fn report(member: &str, member_epoch: i32, active: &Tasks, standby: &Tasks) -> Request {
    let ids = |tasks: &Tasks| {
        let task_ids = |(id, partition): &(Str, i32)| TaskIds {
            subtopology_id: id.clone(),
            partitions: vec![*partition],
        };
        Some(tasks.iter().map(task_ids).collect())
    };
    Request {
        active_tasks: ids(active),
        standby_tasks: ids(standby),
        warmup_tasks: Some(Vec::new()),
        ..heartbeat_at(member, member_epoch)
    }
}

fn join(member: &str, process: &str) -> Request {
    Request {
        rebalance_timeout_ms: 30_000,
        topology: Some(word_count()),
        process_id: Some(process.into()),
        ..report(member, 0, &Tasks::new(), &Tasks::new())
    }
}

fn to_set(ids: &[TaskIds]) -> Tasks {
    ids.iter()
        .flat_map(|ids| ids.partitions.iter().map(|partition| (ids.subtopology_id.clone(), *partition)))
        .collect()
}

/// Returns the active and the standby tasks in a response, if it has an assignment.
fn assignment(response: &Response) -> Option<(Tasks, Tasks)> {
    Some((to_set(response.active_tasks.as_ref()?), to_set(response.standby_tasks.as_ref()?)))
}

impl Harness {
    fn send_streams(&mut self, request: &Request) -> u64 {
        check_heartbeat(request).unwrap();
        self.send(|coordinator, token, now| coordinator.streams_heartbeat(&caller(), request, token, now))
    }

    fn take_streams_reply(&mut self, token: u64) -> Option<StreamsHeartbeatReply> {
        match self.replies.remove(&token)? {
            Reply::StreamsHeartbeat(reply) => Some(*reply),
            other => panic!("unexpected reply {other:?}"),
        }
    }

    fn describe_streams(&self) -> Option<DescribedStreamsGroup> {
        self.coordinator.describe_streams_group("g").ok()?.into_response(&mut NoYield).now_or_never()
    }
}
