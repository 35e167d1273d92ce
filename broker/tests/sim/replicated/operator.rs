//! A simulated operator, which starts and cancels reassignments, requests preferred leader elections, changes
//! voters, decommissions nodes and replaces disks.

use std::time::Duration;

use broker_metadata::image::MetadataImage;
use reactor::sim::Random;
use wire::kafka::add_raft_voter::AddRaftVoterRequest;
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::elect_leaders::ElectLeadersRequest;
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::kafka::remove_raft_voter::RemoveRaftVoterRequest;
use wire::kafka::unregister_broker::UnregisterBrokerRequest;
use wire::kafka::{ErrorCode, Request, Uuid};

use super::clients::{RoutingClient, Shared, TOPIC, is_verified};
use super::inspect;
use crate::client::Client;
use crate::workload::pause;

/// Request timeout. It exceeds the time that a metadata change may spend queued and committing.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
pub(super) const TOPIC_RESOURCE: i8 = 2;
pub(super) const GROUP_RESOURCE: i8 = 32;

async fn call_any<R: Request>(shared: &Shared, random: &Random, request: &R) -> Option<R::Response> {
    Client::new(*random.pick(&shared.addresses), "operator").call(0, request).await.ok()
}

/// Reassigns partitions until all faults are healed. Each request is awaited, so that none starts a
/// reassignment at the end of the run.
pub(super) async fn reassign_partitions(shared: Shared) {
    let random = Random::new(shared.seed, "operator");
    let longest_us = *random.pick(&[500_000, 2_000_000, 4_000_000]);
    loop {
        pause(&random, longest_us).await;
        if shared.ledger.borrow().is_draining {
            return;
        }
        let Some(image) = inspect::newest_image().filter(|_| !shared.ledger.borrow().reassignments_paused)
        else {
            continue;
        };
        if random.one_in(5) {
            let request =
                ElectLeadersRequest { topic_partitions: None, timeout_ms: 500, ..Default::default() };
            let _ = reactor::timeout(REQUEST_TIMEOUT / 4, call_any(&shared, &random, &request)).await;
            continue;
        }
        if random.one_in(12) {
            change_voters(&shared, &random, &image).await;
            continue;
        }
        let mut nodes: Vec<i32> = image.assignable_nodes().map(|node| image.first_broker(node.id)).collect();
        let count = (*random.pick(&[1, 2, 2, 3, 3, 3, 4])).min(nodes.len());
        let replicas = (0..count).map(|_| nodes.remove(random.below(nodes.len() as u64) as usize)).collect();
        let topic = image
            .topics()
            .filter(|topic| topic.internal || is_verified(&topic.name))
            .nth(random.below(3) as usize)
            .or(image.topic(TOPIC));
        let Some(topic) = topic else { continue };
        let partition_index = random.below(topic.partitions.len() as u64) as i32;
        let partitions = vec![ReassignablePartition {
            partition_index,
            replicas: (!random.one_in(6)).then_some(replicas),
        }];
        let request = AlterPartitionReassignmentsRequest {
            topics: vec![ReassignableTopic { name: topic.name.clone(), partitions }],
            ..Default::default()
        };
        drop(image);
        if let Ok(Some(response)) =
            reactor::timeout(REQUEST_TIMEOUT / 4, call_any(&shared, &random, &request)).await
        {
            shared
                .ledger
                .borrow_mut()
                .counts
                .add("reassignments", u64::from(response.responses[0].partitions[0].error_code == 0));
        }
    }
}

/// Toggles a topic config through random nodes. After each acknowledgment the config must have the new value,
/// unless an unacknowledged request was applied late.
pub(super) async fn alter_settings(shared: Shared) {
    const NAME: &str = "file.delete.delay.ms";
    let (random, mut in_doubt, mut values) = (Random::new(shared.seed, "alter"), Vec::new(), [0, 1]);
    let mut clients: Vec<Client> =
        shared.addresses[..shared.data_nodes].iter().map(|address| Client::new(*address, "alter")).collect();
    while !shared.ledger.borrow().is_draining {
        pause(&random, 700_000).await;
        values.swap(0, 1);
        let altered = AlterableConfig {
            name: NAME.into(),
            value: Some(values[0].to_string().into()),
            ..Default::default()
        };
        let resource =
            AlterConfigsResource { resource_type: 2, resource_name: TOPIC.into(), configs: vec![altered] };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        let client = &mut clients[random.below(shared.data_nodes as u64) as usize];
        match reactor::timeout(REQUEST_TIMEOUT / 4, client.call(0, &request)).await {
            Ok(Ok(response)) if response.responses[0].error_code == 0 => {}
            _ => {
                client.close();
                in_doubt.extend(values);
                values = values.map(|value| value + 2);
                continue;
            }
        }
        let image = inspect::newest_image().filter(|image| image.version() >= shared.ledger.borrow().version);
        let found = image.and_then(|image| image.topic(TOPIC)?.overrides.get(NAME)?.parse().ok());
        if found.is_some_and(|found: u32| found != values[0] && !in_doubt.contains(&found)) {
            let reason = format!("the config is {found:?}, but {} was acknowledged", values[0]);
            shared.ledger.borrow_mut().record_verdict(-1, Err(reason));
        }
    }
}

/// Sets `durability=async` on the main topic under load, as soon as the cluster version allows it.
pub(super) async fn switch_to_async(shared: Shared) {
    let client = RoutingClient::new(&shared, 0, "durability");
    let config =
        AlterableConfig { name: "durability".into(), value: Some("async".into()), ..Default::default() };
    let resource = AlterConfigsResource {
        resource_type: TOPIC_RESOURCE,
        resource_name: TOPIC.into(),
        configs: vec![config],
    };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
    while !shared.ledger.borrow().is_draining {
        pause(&client.random, 500_000).await;
        if client.call_any(1, &request).await.is_some_and(|response| response.responses[0].error_code == 0) {
            return shared.ledger.borrow_mut().counts.add("switches to async", 1);
        }
    }
}

/// Adds a random node as a voter, or sometimes removes it if the cluster has more than three nodes.
async fn change_voters(shared: &Shared, random: &Random, image: &MetadataImage) {
    let Some(node) = image.nodes().nth(random.below(image.nodes().len() as u64) as usize) else { return };
    let disk = node.registration.as_ref().and_then(|registration| registration.disk).unwrap_or(0);
    let (voter_id, voter_directory_id) = (image.first_broker(node.id), Uuid(u128::from(disk).to_be_bytes()));
    let change = async {
        if image.nodes().len() > 3 && random.one_in(2) {
            let request = RemoveRaftVoterRequest { cluster_id: None, voter_id, voter_directory_id };
            Some(call_any(shared, random, &request).await?.error_code)
        } else {
            let request = AddRaftVoterRequest { voter_id, voter_directory_id, ..Default::default() };
            Some(call_any(shared, random, &request).await?.error_code)
        }
    };
    let is_done = matches!(reactor::timeout(REQUEST_TIMEOUT / 4, change).await, Ok(Some(0)));
    shared.ledger.borrow_mut().counts.add("manual voter changes", is_done.into());
}

/// Unregisters a node, retrying while it is not yet fenced. Returns `false` if the request is rejected for
/// another reason.
pub(super) async fn unregister(shared: Shared, broker_id: i32, mode: i8) -> bool {
    let random = Random::new(shared.seed, "retirement");
    loop {
        pause(&random, 100_000).await;
        let response = reactor::timeout(
            REQUEST_TIMEOUT,
            call_any(&shared, &random, &UnregisterBrokerRequest { broker_id, decommission_mode: mode }),
        )
        .await;
        let Ok(Some(response)) = response else { continue };
        match ErrorCode::from_code(response.error_code) {
            Some(ErrorCode::None | ErrorCode::BrokerIdNotRegistered) => return true,
            Some(ErrorCode::InvalidRequest)
                if response.error_message.is_some_and(|text| !text.contains("is still running")) =>
            {
                return false;
            }
            _ => {}
        }
    }
}

/// Sets configs of a topic or a group, and retries until that succeeds.
pub(super) async fn alter_configs(
    client: &RoutingClient,
    resource_type: i8,
    name: &str,
    configs: Vec<(&str, String)>,
) {
    let config = |(name, value): (&str, String)| AlterableConfig {
        name: name.to_owned().into(),
        value: Some(value.into()),
        ..Default::default()
    };
    let configs = configs.into_iter().map(config).collect();
    let resource = AlterConfigsResource { resource_type, resource_name: name.to_owned().into(), configs };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
    while let response = client.call_any(1, &request).await
        && response.as_ref().is_none_or(|response| response.responses[0].error_code != 0)
    {
        let code = response.as_ref().map(|response| response.responses[0].error_code);
        assert_ne!(code, Some(ErrorCode::InvalidConfig.code()), "{response:?}");
        pause(&client.random, 300_000).await;
    }
}
