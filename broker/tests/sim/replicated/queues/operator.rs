//! The operator, who creates the topics and groups, resets, deletes and alters groups, and disables dead letters.

use std::rc::Rc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use reactor::sleep;
use wire::kafka::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use wire::kafka::create_topics::{CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest};
use wire::kafka::delete_groups::DeleteGroupsRequest;
use wire::kafka::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequestTopic,
};
use wire::kafka::delete_topics::DeleteTopicsRequest;
use wire::kafka::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::Batches;
use wire::kafka::{ErrorCode, Request};

use super::super::clients::{RoutingClient, TOPIC};
use super::super::faults::address;
use super::super::inspect::{self, log_end, replicas};
use super::super::operator::{GROUP_RESOURCE, TOPIC_RESOURCE, alter_configs, reassign_partitions};
use super::super::test_cluster::SECOND;
use super::history::{DeadLetter, DeadReason, Generation, RecordId, Start, number_of};
use super::owners::OwnerId;
use super::plan::Order;
use super::{DEAD_LETTER_TOPIC, POLL_INTERVAL, Workload, consumer, until};
use crate::workload::consumer::concat_records;
use crate::workload::pause;

const DEAD_LETTERS_ENABLED: &str = "errors.deadletterqueue.group.enable";

/// Creates the topics and configures the groups.
pub(super) async fn set_up(workload: &Workload) {
    let (plan, client) = (&workload.plan, workload.client(0, "setup"));
    for (name, nodes) in plan.placement {
        create_on_nodes(&client, name, nodes).await;
    }
    client.create_with_retry(TOPIC, plan.partitions, plan.replicas, &[]).await;
    client.create_with_retry(DEAD_LETTER_TOPIC, plan.partitions.min(2), plan.nodes as i16, &[]).await;
    enable_dead_letters(workload, &client, true).await;
    alter_configs(&client, TOPIC_RESOURCE, TOPIC, plan.topic_configs()).await;
    for group in &plan.groups {
        alter_configs(&client, GROUP_RESOURCE, group.name, group.configs()).await;
    }
    // Every node must know the settings before the first queue is created.
    sleep(SECOND / 5).await;
}

/// Returns the operator's tasks. They stop when the faults are healed.
pub(super) fn all(workload: &Rc<Workload>) -> Vec<LocalBoxFuture<'static, ()>> {
    let plan = &workload.plan;
    let tasks = [
        plan.has_dead_letter_outages.then(|| toggle_dead_letters(Rc::clone(workload)).boxed_local()),
        plan.has_resets.then(|| restart_group_repeatedly(Rc::clone(workload)).boxed_local()),
        plan.changes_order.then(|| change_order(Rc::clone(workload)).boxed_local()),
        plan.has_reassignments.then(|| reassign_partitions(workload.shared.clone()).boxed_local()),
    ];
    tasks.into_iter().flatten().collect()
}

/// Waits until every group has a queue on every partition, and none has unfinished records.
pub(super) async fn await_drained(workload: &Workload) {
    for (index, group) in workload.plan.groups.iter().enumerate() {
        let mut client = workload.client(0, &format!("describe-{index}"));
        let groups =
            vec![DescribeShareGroupOffsetsRequestGroup { group_id: group.name.into(), topics: None }];
        let request = DescribeShareGroupOffsetsRequest { groups };
        loop {
            sleep(4 * POLL_INTERVAL).await;
            let Some(response) = call_coordinator(&mut client, group.name, 1, &request).await else {
                continue;
            };
            workload.history.borrow_mut().last_description = format!("{response:?}");
            let partitions = response.groups[0].topics.iter().flat_map(|topic| &topic.partitions);
            // A new leader does not count records as lag before it has established its high watermark.
            let drained = partitions.filter(|each| {
                (each.error_code, each.lag) == (0, 0) && each.start_offset == log_end(each.partition_index)
            });
            if drained.count() == workload.plan.partitions as usize {
                break;
            }
        }
    }
}

/// Reads the dead letters into the history, and the topic too if it may have lost records.
pub(super) async fn read_results(workload: &Workload) {
    for partition in 0..workload.plan.partitions.min(2) {
        for record in read_log(workload, DEAD_LETTER_TOPIC, partition).await {
            let incomplete = || -> ! { workload.fail(&format!("a dead letter is incomplete: {record:?}")) };
            let (group, position) = parse_source(workload, &record).unwrap_or_else(|| incomplete());
            let letter = parse_dead_letter(&record, position).unwrap_or_else(|| incomplete());
            let event = match letter.reason {
                DeadReason::Rejected => "dead letters after a rejection",
                DeadReason::DeliveryLimit => "dead letters at the limit",
                DeadReason::Expired => "dead letters after expiry",
            };
            workload.count(event, 1);
            workload.history.borrow_mut().groups[group].dead_letters.push(letter);
        }
    }
    if workload.plan.allows_unclean {
        let acknowledged = std::mem::take(&mut workload.history.borrow_mut().stored);
        for partition in 0..workload.plan.partitions {
            let records = read_log(workload, TOPIC, partition).await;
            let id = |record: Record| RecordId {
                partition,
                offset: record.offset,
                number: number_of(&record).unwrap(),
            };
            workload.history.borrow_mut().stored.extend(records.into_iter().map(id));
        }
        let lost = acknowledged.difference(&workload.history.borrow().stored).count();
        workload.count("records lost in unclean elections", lost);
    }
}

/// Deletes the topic, and sometimes the groups before it.
pub(super) async fn tear_down(workload: &Workload) {
    let mut client = workload.client(0, "teardown");
    if client.random.one_in(2) {
        for group in 0..workload.plan.groups.len() {
            delete_group(workload, &mut client, group).await;
        }
    }
    let request =
        DeleteTopicsRequest { topic_names: vec![TOPIC.into()], timeout_ms: 1_000, ..Default::default() };
    while inspect::has_topic(TOPIC) {
        client.call_any(5, &request).await;
        sleep(POLL_INTERVAL).await;
    }
}

/// Allows or forbids dead letters in their topic.
pub(super) async fn enable_dead_letters(workload: &Workload, client: &RoutingClient, is_enabled: bool) {
    let configs = vec![(DEAD_LETTERS_ENABLED, is_enabled.to_string())];
    alter_configs(client, TOPIC_RESOURCE, DEAD_LETTER_TOPIC, configs).await;
    workload.count("dead-letter outages", (!is_enabled).into());
}

/// Makes the consumers of a group leave it, and waits until they have.
pub(super) async fn suspend(workload: &Workload, group: usize) {
    workload.history.borrow_mut().groups[group].is_suspended = true;
    until(|| workload.history.borrow().groups[group].active_consumers == 0).await;
}

pub(super) fn resume(workload: &Workload, group: usize) {
    workload.history.borrow_mut().groups[group].is_suspended = false;
}

async fn create_on_nodes(client: &RoutingClient, name: &'static str, nodes: &[usize]) {
    let image = inspect::newest_image().unwrap();
    let broker = |node: &usize| image.first_broker(inspect::node_at(&image, address(*node)).unwrap());
    let broker_ids = nodes.iter().map(broker).collect();
    let topic = CreatableTopic {
        name: name.into(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: vec![CreatableReplicaAssignment { partition_index: 0, broker_ids }],
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
    let response = client.call_any(7, &request).await.unwrap();
    assert_eq!(response.topics[0].error_code, 0, "{response:?}");
}

async fn toggle_dead_letters(workload: Rc<Workload>) {
    let client = workload.client(0, "outages");
    while !workload.is_draining() {
        pause(&client.random, 3_000_000).await;
        enable_dead_letters(&workload, &client, false).await;
        pause(&client.random, 3_000_000).await;
        enable_dead_letters(&workload, &client, true).await;
    }
    // A request that was abandoned on a paused node can disable the topic once more.
    sleep(2 * SECOND).await;
    enable_dead_letters(&workload, &client, true).await;
}

/// Switches groups between all orders. Each switch rebuilds the indexes of their queues.
async fn change_order(workload: Rc<Workload>) {
    let client = workload.client(0, "orders");
    while !workload.is_draining() {
        pause(&client.random, 1_500_000).await;
        let group = client.random.pick(&workload.plan.groups);
        let (ordering, priority) =
            *client.random.pick(&[("none", "none"), ("key", "none"), ("none", "header")]);
        if group.order != Order::Key {
            let configs =
                vec![("share.ordering", ordering.to_owned()), ("share.priority", priority.to_owned())];
            alter_configs(&client, GROUP_RESOURCE, group.name, configs).await;
            workload.count("order changes", 1);
        }
    }
}

/// Resets or deletes the first group, and then lets its consumers continue.
async fn restart_group_repeatedly(workload: Rc<Workload>) {
    let mut client = workload.client(0, "resets");
    loop {
        pause(&client.random, 6_000_000).await;
        if workload.is_draining() {
            return;
        }
        suspend(&workload, 0).await;
        let mut offsets = vec![0; workload.plan.partitions as usize];
        let choice = client.random.below(4);
        match choice {
            0 => {
                delete_group(&workload, &mut client, 0).await;
                // The deletion has also removed the group's settings, which every node must know again.
                let group = &workload.plan.groups[0];
                alter_configs(&client, GROUP_RESOURCE, group.name, group.configs()).await;
                sleep(SECOND / 5).await;
            }
            1 => delete_offsets(&workload, &mut client).await,
            _ => {
                for record in &workload.history.borrow().stored {
                    if client.random.one_in(10) {
                        offsets[record.partition as usize] = record.offset;
                    }
                }
                reset_offsets(&workload, &mut client, &offsets).await;
            }
        }
        workload.history.borrow_mut().groups[0].generations.push(new_generation(&workload, &offsets));
        resume(&workload, 0);
    }
}

/// Returns the generation of a group that has just been restarted at `offsets`.
pub(super) fn new_generation(workload: &Workload, offsets: &[i64]) -> Generation {
    let start = |(partition, &offset_min)| {
        // What other groups or the last generation have consumed can be deleted before the new queue has read it.
        let offset_max = if workload.plan.deletes_consumed { i64::MAX } else { offset_min };
        (partition, Start { offset_min, offset_max, owner: OwnerId::latest(partition) })
    };
    Generation { starts: (0..).zip(offsets).map(start).collect(), ..Generation::default() }
}

/// Resets the first group, whose consumers must be suspended.
pub(super) async fn reset_offsets(workload: &Workload, client: &mut RoutingClient, offsets: &[i64]) {
    let partition = |(partition_index, &start_offset)| AlterShareGroupOffsetsRequestPartition {
        partition_index,
        start_offset,
    };
    let partitions = (0..).zip(offsets).map(partition).collect();
    let request = AlterShareGroupOffsetsRequest {
        group_id: workload.plan.groups[0].name.into(),
        topics: vec![AlterShareGroupOffsetsRequestTopic { topic_name: TOPIC.into(), partitions }],
        ..Default::default()
    };
    change_empty_group(workload, client, 0, &request, |response| {
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        partitions.map(|partition| partition.error_code).fold(response.error_code, i16::max)
    })
    .await;
    workload.count("groups reset", 1);
}

async fn delete_offsets(workload: &Workload, client: &mut RoutingClient) {
    let request = DeleteShareGroupOffsetsRequest {
        group_id: workload.plan.groups[0].name.into(),
        topics: vec![DeleteShareGroupOffsetsRequestTopic { topic_name: TOPIC.into() }],
    };
    change_empty_group(workload, client, 0, &request, |response| {
        let code =
            response.responses.iter().map(|topic| topic.error_code).fold(response.error_code, i16::max);
        // An earlier attempt has succeeded, or the group has had no member since its last deletion.
        let is_absent = [ErrorCode::UnknownTopicOrPartition, ErrorCode::GroupIdNotFound].map(ErrorCode::code);
        if is_absent.contains(&code) { 0 } else { code }
    })
    .await;
    workload.count("groups deleted", 1);
}

async fn delete_group(workload: &Workload, client: &mut RoutingClient, group: usize) {
    let request = DeleteGroupsRequest { groups_names: vec![workload.plan.groups[group].name.into()] };
    change_empty_group(workload, client, group, &request, |response| match response.results[0].error_code {
        code if code == ErrorCode::GroupIdNotFound.code() => 0,
        code => code,
    })
    .await;
    workload.count("groups deleted", 1);
}

/// Retries a request that needs an empty group, and removes the members that have crashed.
async fn change_empty_group<R: Request>(
    workload: &Workload,
    client: &mut RoutingClient,
    group: usize,
    request: &R,
    code: fn(&R::Response) -> i16,
) {
    let name = workload.plan.groups[group].name;
    loop {
        let response = call_coordinator(client, name, 0, request).await;
        let code = response
            .map_or(ErrorCode::NetworkException, |response| ErrorCode::from_code(code(&response)).unwrap());
        if R::API_KEY == AlterShareGroupOffsetsRequest::API_KEY && code.is_retriable() {
            workload.history.borrow_mut().groups[group].failed_resets += 1;
        }
        match code {
            ErrorCode::None => return,
            ErrorCode::NonEmptyGroup => {
                let members = workload.history.borrow().groups[group].members;
                for member in 0..members {
                    consumer::heartbeat(client, name, member, -1).await;
                }
            }
            code if code.is_retriable() => {}
            code => workload.fail(&format!("{:?} failed with {code:?}", R::API_KEY)),
        }
    }
}

/// Sends a request to a group's coordinator. It outwaits the faults, so that the request is not applied after
/// its retry.
async fn call_coordinator<R: Request>(
    client: &mut RoutingClient,
    group: &str,
    version: i16,
    request: &R,
) -> Option<R::Response> {
    client.route = None;
    client.route_to_coordinator(0, group).await?;
    client.route.take()?.0.call(version, request).await.ok()
}

/// Reads a partition that no longer grows, from offset 0.
async fn read_log(workload: &Workload, topic: &'static str, partition: i32) -> Vec<Record> {
    let (mut client, mut records) = (workload.client(partition, topic), Vec::<Record>::new());
    client.topic = topic;
    loop {
        let fetch_offset = records.last().map_or(0, |last| last.offset + 1);
        let mut replicas = replicas(topic).into_iter().filter(|replica| replica.id.index == partition);
        if replicas.all(|replica| replica.log.end_offset().0 == fetch_offset) {
            return records;
        }
        sleep(POLL_INTERVAL).await;
        let partitions = vec![FetchPartition {
            partition,
            fetch_offset,
            partition_max_bytes: 1 << 20,
            ..Default::default()
        }];
        let topics = vec![FetchTopic { topic: topic.into(), partitions, ..Default::default() }];
        let request = FetchRequest { max_bytes: 1 << 20, topics, ..Default::default() };
        let response = client
            .call_with_retry(None, 12, &request, |response| response.responses[0].partitions[0].error_code)
            .await;
        let Ok(response) = response else { workload.fail(&format!("failed to read {topic}-{partition}")) };
        for batch in Batches::new(concat_records(&response.responses[0].partitions[0].records)) {
            let Ok(batch) = batch else { break };
            records.extend(Records::new(&batch, usize::MAX).unwrap().map(Result::unwrap));
        }
    }
}

/// Returns the value of a header that describes a dead letter.
fn description(record: &Record, name: &str) -> Option<String> {
    let name = format!("__dlq.errors.{name}");
    let header = record.headers.iter().find(|header| header.key == name.as_bytes())?;
    String::from_utf8(header.value?.to_vec()).ok()
}

/// Returns the index of a dead letter's group, and the partition and offset of its source record.
fn parse_source(workload: &Workload, record: &Record) -> Option<(usize, (i32, i64))> {
    let header = |name| description(record, name);
    let position = (header("partition")?.parse().ok()?, header("offset")?.parse().ok()?);
    let group = header("group")?;
    Some((workload.plan.groups.iter().position(|each| each.name == group)?, position))
}

fn parse_dead_letter(record: &Record, (partition, offset): (i32, i64)) -> Option<DeadLetter> {
    let message = description(record, "message")?;
    let reasons = [
        ("rejected", DeadReason::Rejected),
        ("delivery count", DeadReason::DeliveryLimit),
        ("time to live", DeadReason::Expired),
    ];
    Some(DeadLetter {
        record: RecordId { partition, offset, number: number_of(record)? },
        reason: reasons.into_iter().find(|(words, _)| message.contains(words))?.1,
        delivery_count: description(record, "delivery.count")?.parse().ok()?,
        timestamp_ms: record.timestamp,
    })
}
