//! What clients do: produce, consume, commit positions, keep a table, make and delete topics; each until the run drains, through lost
//! connections and brokers that are away.

mod admin;
pub(crate) mod consumer;
mod crowd;
mod group;
mod meddler;
mod producer;
pub(crate) mod reader;
mod settings;
mod table;
mod times;

use std::time::Duration;

use reactor::Priority;
use reactor::sim::Random;
use wire::kafka::ErrorCode;

use crate::history::Shared;
use crate::plan::Plan;

/// Starts all clients, as tasks of the calling reactor.
pub(crate) fn start(shared: &Shared, plan: &Plan) {
    let mut clients = 0;
    let mut start = |name: &'static str, client: std::pin::Pin<Box<dyn Future<Output = ()>>>| {
        clients += 1;
        let left = shared.clients.clone();
        let watched = async move {
            client.await;
            left.set(left.get() - 1);
        };
        reactor::spawn(Priority::Latency, name, watched).detach();
    };
    start("admin", Box::pin(admin::run(shared.clone(), plan.idle_partitions, plan.fickle)));
    for index in 0..plan.producers {
        start("producer", Box::pin(producer::run(shared.clone(), index, plan.batches_max)));
    }
    for index in 0..plan.consumers {
        start("consumer", Box::pin(consumer::run(shared.clone(), index)));
    }
    start("times", Box::pin(times::run(shared.clone())));
    for index in 0..plan.groups {
        start("group", Box::pin(group::run(shared.clone(), index)));
    }
    if let Some(meddling) = plan.meddling {
        start("meddler", Box::pin(meddler::run(shared.clone(), meddling)));
    }
    if plan.has_table {
        start("table", Box::pin(table::run(shared.clone())));
    }
    shared.clients.set(clients);
    for index in 0..plan.crowd {
        reactor::spawn(Priority::Latency, "crowd", crowd::run(shared.clone(), index)).detach();
    }
    for index in 0..plan.waiting {
        reactor::spawn(Priority::Latency, "waiting", crowd::wait(shared.clone(), index)).detach();
    }
    shared.crowd.set((plan.crowd + plan.waiting) as u32);
}

/// A while, so that clients neither spin nor come all at once.
pub(crate) async fn pause(random: &Random, longest_us: u64) {
    reactor::sleep(Duration::from_micros(random.range(100..longest_us.max(101)))).await;
}

fn code(number: i16) -> ErrorCode {
    ErrorCode::from_code(number).unwrap_or(ErrorCode::UnknownServerError)
}

/// Whether asking again may help.
pub(crate) fn may_pass(number: i16) -> bool {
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

/// A live topic and one of its partitions, idle ones rarely.
fn pick_partition(shared: &Shared, random: &Random) -> Option<(usize, i32)> {
    let history = shared.history();
    let topics: Vec<_> = history.live().filter(|(_, topic)| !topic.idle || random.one_in(20)).collect();
    if topics.is_empty() {
        return None;
    }
    let (index, topic) = random.pick(&topics);
    Some((*index, random.below(topic.partitions.len() as u64) as i32))
}
