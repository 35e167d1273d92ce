//! Whoever runs the cluster: moves partitions, takes that back, asks for preferred leaders and other voters, retires nodes and disks.

use std::time::Duration;

use broker::metadata::image::MetadataImage;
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

use super::clients::{Shared, TOPIC, is_judged};
use super::inside;
use crate::client::Client;
use crate::workload::pause;

/// Longer than a change may wait for its turn and its commit.
const PATIENCE: Duration = Duration::from_secs(12);

async fn ask_any<R: Request>(shared: &Shared, random: &Random, request: &R) -> Option<R::Response> {
    Client::new(*random.pick(&shared.addresses), "operator").ask(0, request).await.ok()
}

/// Until all has healed. Each request is awaited, so that none begins a move at the end.
pub(super) async fn move_partitions(shared: Shared) {
    let random = Random::new(shared.seed, "operator");
    let longest_us = *random.pick(&[500_000, 2_000_000, 4_000_000]);
    loop {
        pause(&random, longest_us).await;
        if shared.ledger.borrow().is_draining {
            return;
        }
        let Some(image) = inside::newest().filter(|_| !shared.ledger.borrow().holds_still) else { continue };
        if random.one_in(5) {
            let ask = ElectLeadersRequest { topic_partitions: None, timeout_ms: 500, ..Default::default() };
            let _ = reactor::timeout(PATIENCE / 4, ask_any(&shared, &random, &ask)).await;
            continue;
        }
        if random.one_in(12) {
            change_voters(&shared, &random, &image).await;
            continue;
        }
        let mut nodes: Vec<i32> = image.staying().map(|node| image.first_broker(node.id)).collect();
        let count = (*random.pick(&[1, 2, 2, 3, 3, 3, 4])).min(nodes.len());
        let to = (0..count).map(|_| nodes.remove(random.below(nodes.len() as u64) as usize)).collect();
        let topic = image
            .topics()
            .filter(|topic| topic.internal || is_judged(&topic.name))
            .nth(random.below(3) as usize)
            .or(image.topic(TOPIC));
        let Some(topic) = topic else { continue };
        let partition_index = random.below(topic.partitions.len() as u64) as i32;
        let partitions =
            vec![ReassignablePartition { partition_index, replicas: (!random.one_in(6)).then_some(to) }];
        let ask = AlterPartitionReassignmentsRequest {
            topics: vec![ReassignableTopic { name: topic.name.clone(), partitions }],
            ..Default::default()
        };
        drop(image);
        if let Ok(Some(answer)) = reactor::timeout(PATIENCE / 4, ask_any(&shared, &random, &ask)).await {
            shared
                .ledger
                .borrow_mut()
                .counts
                .add("moves", u64::from(answer.responses[0].partitions[0].error_code == 0));
        }
    }
}

/// Sets something at any node, and often back again. Afterwards it is so, unless a request that had no answer has come late.
pub(super) async fn alter_settings(shared: Shared) {
    const NAME: &str = "file.delete.delay.ms";
    let (random, mut unanswered, mut values) = (Random::new(shared.seed, "alter"), Vec::new(), [0, 1]);
    let mut clients: Vec<Client> =
        shared.addresses[..shared.holders].iter().map(|address| Client::new(*address, "alter")).collect();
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
        let ask = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        let client = &mut clients[random.below(shared.holders as u64) as usize];
        match reactor::timeout(PATIENCE / 4, client.ask(0, &ask)).await {
            Ok(Ok(answer)) if answer.responses[0].error_code == 0 => {}
            _ => {
                client.close();
                unanswered.extend(values);
                values = values.map(|value| value + 2);
                continue;
            }
        }
        let image = inside::newest().filter(|image| image.version() >= shared.ledger.borrow().version);
        let found = image.and_then(|image| image.topic(TOPIC)?.overrides.get(NAME)?.parse().ok());
        if found.is_some_and(|found: u32| found != values[0] && !unanswered.contains(&found)) {
            let why = format!("a setting is {found:?}, and {} was acknowledged", values[0]);
            shared.ledger.borrow_mut().judge(-1, Err(why));
        }
    }
}

/// Adds one; of more than three nodes it may remove one.
async fn change_voters(shared: &Shared, random: &Random, image: &MetadataImage) {
    let Some(node) = image.nodes().nth(random.below(image.nodes().len() as u64) as usize) else { return };
    let disk = node.seat.as_ref().and_then(|seat| seat.disk).unwrap_or(0);
    let (voter_id, voter_directory_id) = (image.first_broker(node.id), Uuid(u128::from(disk).to_be_bytes()));
    let asking = async {
        if image.nodes().len() > 3 && random.one_in(2) {
            let ask = RemoveRaftVoterRequest { cluster_id: None, voter_id, voter_directory_id };
            Some(ask_any(shared, random, &ask).await?.error_code)
        } else {
            let ask = AddRaftVoterRequest { voter_id, voter_directory_id, ..Default::default() };
            Some(ask_any(shared, random, &ask).await?.error_code)
        }
    };
    let is_done = matches!(reactor::timeout(PATIENCE / 4, asking).await, Ok(Some(0)));
    shared.ledger.borrow_mut().counts.add("voters by hand", is_done.into());
}

/// Asks until it is done, or refused for more than that the node is not fenced yet; whether it is done.
pub(super) async fn retire(shared: Shared, broker_id: i32, retirement: i8) -> bool {
    let random = Random::new(shared.seed, "retirement");
    loop {
        pause(&random, 100_000).await;
        let answer = reactor::timeout(
            PATIENCE,
            ask_any(&shared, &random, &UnregisterBrokerRequest { broker_id, retirement }),
        )
        .await;
        let Ok(Some(answer)) = answer else { continue };
        match ErrorCode::from_code(answer.error_code) {
            Some(ErrorCode::None | ErrorCode::BrokerIdNotRegistered) => return true,
            Some(ErrorCode::InvalidRequest)
                if answer.error_message.is_some_and(|text| !text.contains("is up")) =>
            {
                return false;
            }
            _ => {}
        }
    }
}
