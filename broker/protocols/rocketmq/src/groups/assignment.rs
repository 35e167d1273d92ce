//! Assigns queues to the consumers that leave this to the broker.
//!
//! Like a client's own assignment, it is a function of the sorted client IDs, so every gateway computes the same one.

use std::collections::BTreeSet;

use broker_config::group_config::rocketmq::{GroupSettings, RequestMode};
use broker_metadata::view::Operation;
use wire_rocketmq::body::{self, AssignmentQuery};
use wire_rocketmq::{names, response_code};

use super::local_group::LocalGroup;
use crate::access;
use crate::client::Client;
use crate::request::{Failure, Outcome, Response};

/// The queue ID with which a consumer pops from all queues.
const ALL_QUEUES: i32 = -1;

/// The allocation strategies that RocketMQ's broker knows.
#[derive(Clone, Copy)]
enum Strategy {
    /// `AllocateMessageQueueAveragely`: each member gets consecutive queues.
    Ranges,
    /// `AllocateMessageQueueAveragelyByCircle`.
    RoundRobin,
}

/// Handles `QUERY_ASSIGNMENT`. After an error, the consumer keeps its queues and asks again.
pub(super) async fn query(group: &LocalGroup, client: &Client, query: &AssignmentQuery) -> Outcome<Response> {
    let (context, topic) = (client.context(), access::topic(client, &query.topic, Operation::Describe)?);
    let config = &context.config.rocketmq;
    let configured = GroupSettings(context.shard.image().group_overrides(&group.name))
        .request_modes()
        .find_map(|(name, mode)| (name == topic.name.as_str()).then_some(mode));
    let mode = match configured {
        _ if names::retry_group(&query.topic).is_some() => RequestMode::Pull,
        Some(mode) => mode,
        None if config.request_mode == "pop" => RequestMode::Pop(0),
        None => RequestMode::Pull,
    };
    let queue_count = context.shard.image().source_of(&topic).partitions.len();
    let queues = if query.is_broadcast {
        (0..queue_count as i32).collect()
    } else if mode == RequestMode::Pop(0) {
        BTreeSet::from([ALL_QUEUES])
    } else {
        let strategy = Strategy::named(&query.strategy)?;
        let client_ids = group.client_ids().await.inspect_err(|_| group.retry_rebalance(client))?;
        let member = client_ids.iter().position(|id| *id == query.client_id);
        member.map(|member| strategy.assign(mode, member, client_ids.len(), queue_count)).unwrap_or_default()
    };
    let queue = |queue_id| body::MessageQueue {
        topic: query.topic.clone(),
        broker_name: config.broker_name.clone(),
        queue_id,
    };
    Ok(Response::with_body(body::encode_assignment(queues.into_iter().map(queue), mode != RequestMode::Pull)))
}

impl Strategy {
    fn named(name: &str) -> Outcome<Self> {
        match name {
            "AVG" => Ok(Self::Ranges),
            "AVG_BY_CIRCLE" => Ok(Self::RoundRobin),
            _ => Err(Failure::new(
                response_code::REQUEST_CODE_NOT_SUPPORTED,
                format!(
                    "the broker cannot assign queues by {name}; use AVG, AVG_BY_CIRCLE or clientRebalance"
                ),
            )),
        }
    }

    /// Returns the queue IDs of the member with this index.
    fn assign(self, mode: RequestMode, member: usize, members: usize, queues: usize) -> BTreeSet<i32> {
        let shared = match mode {
            RequestMode::Pull => 0,
            RequestMode::Pop(shared) if shared == 0 || shared as usize + 1 >= members => {
                return BTreeSet::from([ALL_QUEUES]);
            }
            // Unlike a pulling member, a popping one is never left idle.
            RequestMode::Pop(_) if members > queues => return BTreeSet::from([(member % queues) as i32]),
            RequestMode::Pop(shared) => shared as usize,
        };
        let is_assigned =
            |queue: &usize| (self.owner(*queue, members, queues) + members - member) % members <= shared;
        (0..queues).filter(is_assigned).map(|queue| queue as i32).collect()
    }

    /// Returns the index of the member that pulls from a queue.
    fn owner(self, queue: usize, members: usize, queues: usize) -> usize {
        // The first `larger` members get one more queue than the others.
        let (size, larger) = (queues / members, queues % members);
        match self {
            Self::RoundRobin => queue % members,
            Self::Ranges if queue < larger * (size + 1) => queue / (size + 1),
            Self::Ranges => (queue - larger) / size,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assign(strategy: Strategy, mode: RequestMode, members: usize, queues: usize) -> Vec<Vec<i32>> {
        (0..members)
            .map(|member| strategy.assign(mode, member, members, queues).into_iter().collect())
            .collect()
    }

    #[test]
    fn pulling_members_get_the_queues_that_clients_would_choose() {
        let pull = |strategy, members, queues| assign(strategy, RequestMode::Pull, members, queues);
        assert_eq!(pull(Strategy::Ranges, 3, 8), [vec![0, 1, 2], vec![3, 4, 5], vec![6, 7]]);
        assert_eq!(pull(Strategy::Ranges, 2, 4), [[0, 1], [2, 3]]);
        assert_eq!(pull(Strategy::Ranges, 3, 2), [vec![0], vec![1], vec![]]);
        assert_eq!(pull(Strategy::RoundRobin, 2, 5), [vec![0, 2, 4], vec![1, 3]]);
    }

    #[test]
    fn popping_members_share_the_queues_of_their_successors() {
        let pop =
            |shared, members, queues| assign(Strategy::Ranges, RequestMode::Pop(shared), members, queues);
        assert_eq!(pop(1, 3, 3), [[0, 1], [1, 2], [0, 2]]);
        assert_eq!(pop(1, 3, 2), [[0], [1], [0]]);
        assert_eq!(pop(1, 2, 4), [[ALL_QUEUES], [ALL_QUEUES]]);
    }
}
