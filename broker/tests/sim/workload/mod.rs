//! Client workloads: producing, consuming, committing offsets, maintaining a table, and creating and deleting
//! topics. Each runs until the run drains, and tolerates lost connections and broker downtime.

mod admin;
pub(crate) mod consumer;
mod disruptive;
mod group;
mod producer;
pub(crate) mod reader;
mod settings;
mod table;
mod tamperer;
mod timestamps;

use std::time::Duration;

use reactor::Priority;
use reactor::sim::Random;
use wire::kafka::ErrorCode;

use crate::history::Shared;
use crate::plan::Plan;

/// Spawns all clients as tasks on the calling reactor.
pub(crate) fn start(shared: &Shared, plan: &Plan) {
    let mut clients = 0;
    let mut start = |name: &'static str, client: std::pin::Pin<Box<dyn Future<Output = ()>>>| {
        clients += 1;
        let running = shared.clients.clone();
        let watched = async move {
            client.await;
            running.set(running.get() - 1);
        };
        reactor::spawn(Priority::Latency, name, watched).detach();
    };
    start("admin", Box::pin(admin::run(shared.clone(), plan.idle_partitions, plan.topic_churn)));
    for index in 0..plan.producers {
        start("producer", Box::pin(producer::run(shared.clone(), index, plan.batches_max)));
    }
    for index in 0..plan.consumers {
        start("consumer", Box::pin(consumer::run(shared.clone(), index)));
    }
    start("times", Box::pin(timestamps::run(shared.clone())));
    for index in 0..plan.groups {
        start("group", Box::pin(group::run(shared.clone(), index)));
    }
    if let Some(tampering) = plan.tampering {
        start("meddler", Box::pin(tamperer::run(shared.clone(), tampering)));
    }
    if plan.has_table {
        start("table", Box::pin(table::run(shared.clone())));
    }
    if plan.moves.is_on() {
        let phase = shared.clone();
        start("mover", Box::pin(plan.moves.run(vec![shared.address], move || !phase.is_busy())));
    }
    shared.clients.set(clients);
    for index in 0..plan.disruptive_clients {
        reactor::spawn(Priority::Latency, "crowd", disruptive::run(shared.clone(), index)).detach();
    }
    for index in 0..plan.long_pollers {
        reactor::spawn(Priority::Latency, "waiting", disruptive::run_long_poller(shared.clone(), index))
            .detach();
    }
    shared.disruptive_clients.set((plan.disruptive_clients + plan.long_pollers) as u32);
}

/// Sleeps for a random time of up to `max_us` microseconds, so that clients neither spin nor run in lockstep.
pub(crate) async fn pause(random: &Random, max_us: u64) {
    reactor::sleep(Duration::from_micros(random.range(100..max_us.max(101)))).await;
}

fn code(number: i16) -> ErrorCode {
    ErrorCode::from_code(number).unwrap_or(ErrorCode::UnknownServerError)
}

/// Returns whether an error code is retriable.
pub(crate) fn is_retriable(number: i16) -> bool {
    matches!(
        code(number),
        ErrorCode::KafkaStorageError
            | ErrorCode::NotLeaderOrFollower
            | ErrorCode::UnknownTopicOrPartition
            | ErrorCode::UnknownTopicId
            | ErrorCode::LeaderNotAvailable
            | ErrorCode::CoordinatorNotAvailable
            | ErrorCode::CoordinatorLoadInProgress
            | ErrorCode::NotCoordinator
            | ErrorCode::RequestTimedOut
            | ErrorCode::BrokerNotAvailable
    )
}

/// Picks a random partition of a live topic, and only rarely one of an idle topic.
fn pick_partition(shared: &Shared, random: &Random) -> Option<(usize, i32)> {
    let history = shared.history();
    let topics: Vec<_> = history.live().filter(|(_, topic)| !topic.idle || random.one_in(20)).collect();
    if topics.is_empty() {
        return None;
    }
    let (index, topic) = random.pick(&topics);
    Some((*index, random.below(topic.partitions.len() as u64) as i32))
}
