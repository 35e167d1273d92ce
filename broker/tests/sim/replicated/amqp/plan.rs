//! Derives the settings of the queues and the behavior of the clients from a seed.

use reactor::sim::Random;

use super::super::harness::node_count;
use crate::mover::Moves;

/// The parameters of a run.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) nodes: usize,
    pub(super) moves: Moves,
    /// The type of the exchange in front of two queues: `fanout` or `topic`.
    pub(super) exchange_type: &'static str,
    /// If set, the queue `orders` is a quorum queue with this `x-delivery-limit`.
    pub(super) delivery_limit: Option<i64>,
    /// The `x-message-ttl` of the queue `expiring`.
    pub(super) ttl_ms: i64,
    /// Whether two early messages of the queue `pinned` stay unacknowledged until the faults are healed.
    pub(super) holds_messages: bool,
    /// Whether some clients close their channels and connections, or fall silent, without a fault.
    pub(super) has_churn: bool,
    pub(super) has_exclusive_queues: bool,
    pub(super) has_reassignments: bool,
    pub(super) has_single_active_consumer: bool,
    /// Whether the only faults are stops and crashes that the history records. Consumers on other nodes then keep their
    /// deliveries and their acknowledgements.
    pub(super) keeps_consumers: bool,
    /// Whether moves are the only disturbance. Dead letters and delayed messages then do not repeat either.
    pub(super) is_fault_free: bool,
    /// Whether a policy gives all queues `durability=async`.
    pub(super) is_async: bool,
    /// Whether a policy gives all queues `replication=async`. The checks allow no loss, so all stops must be planned.
    pub(super) has_async_replication: bool,
    /// Whether some consumers have selectors. Messages and the queue `pinned` then have priorities.
    pub(super) has_selectors: bool,
    /// Whether the queues and clients are those of [`transfers`](super::transfers).
    pub(super) has_transfers: bool,
    /// Whether leaders change only as planned. A transfer then fails only for a full queue or a stopping gateway.
    pub(super) has_only_planned_changes: bool,
}

impl Plan {
    /// Returns a plan with no optional feature.
    pub(super) fn plain(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            exchange_type: "fanout",
            delivery_limit: None,
            ttl_ms: 500,
            holds_messages: false,
            has_churn: false,
            has_exclusive_queues: false,
            has_reassignments: false,
            moves: Moves::default(),
            has_single_active_consumer: false,
            keeps_consumers: false,
            is_fault_free: false,
            is_async: false,
            has_async_replication: false,
            has_selectors: false,
            has_transfers: false,
            has_only_planned_changes: false,
        }
    }

    pub(super) fn random(seed: u64) -> Self {
        let (random, nodes) = (Random::new(seed, "AMQP plan"), node_count(seed));
        Self {
            seed,
            nodes,
            exchange_type: random.pick::<&str>(&["fanout", "topic"]),
            delivery_limit: random.one_in(2).then(|| random.range(1..4) as i64),
            ttl_ms: *random.pick(&[0, 100, 700, 3_000]),
            holds_messages: !random.one_in(4),
            has_churn: !random.one_in(4),
            has_exclusive_queues: !random.one_in(4),
            moves: Moves::random(seed),
            has_reassignments: nodes > 1 && random.one_in(4),
            has_single_active_consumer: false,
            keeps_consumers: false,
            is_fault_free: false,
            is_async: super::super::is_async(seed),
            has_async_replication: false,
            has_selectors: seed % 4 >= 2,
            has_transfers: false,
            has_only_planned_changes: false,
        }
    }
}
