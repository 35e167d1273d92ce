//! Server-side partition assignors for the consumer group protocol (KIP-848).
//!
//! Members and topics are identified by index. The assignors yield regularly, so large groups do not stall
//! the shard.

mod range;
mod uniform;

use wire::kafka::message::Pacer;

/// The cost of one tree lookup, in the byte units that a [`Pacer`] counts.
const LOOKUP_COST_BYTES: usize = 64;

/// A server-side assignor. These are the two that Kafka ships.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assignor {
    /// Balances partition counts across members while moving few partitions.
    Uniform,
    /// Assigns contiguous ranges per topic, so topics with equal partition counts are co-partitioned.
    Range,
}

/// The input and output of an assignor: the members, their subscriptions and the owner of each partition.
///
/// Members with identical subscriptions form a *class*.
#[derive(Clone, Debug, Default)]
pub(crate) struct AssignmentSpec {
    /// The class of each member, by member index.
    pub(crate) class_of: Vec<usize>,
    /// The members of each class, in ascending order. No class is empty.
    pub(crate) classes: Vec<Vec<u32>>,
    pub(crate) topics: Vec<TopicSpec>,
}

/// The subscribers and partition owners of one topic.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicSpec {
    /// The classes that subscribe to the topic, in ascending order. Never empty.
    pub(crate) classes: Vec<usize>,
    /// The owner of each partition, by partition index. An owner is always a subscriber.
    pub(crate) owners: Vec<Option<u32>>,
}

impl Assignor {
    /// Returns the assignor with the given name, if there is one.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|assignor| assignor.name() == name)
    }

    /// Returns the name by which members request this assignor.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Assigns an owner to every partition. The owners already in `spec` are the current assignment.
    pub(crate) async fn assign(self, spec: &mut AssignmentSpec, budget: &mut impl Pacer) {
        match self {
            Self::Uniform => uniform::assign(spec, budget).await,
            Self::Range => range::assign(spec, budget).await,
        }
    }
}

/// Accounts for the work of about `lookups` tree lookups, and yields if the budget is exhausted.
pub(crate) async fn consume_budget(budget: &mut impl Pacer, lookups: usize) {
    if budget.is_due(lookups * LOOKUP_COST_BYTES) {
        budget.pause().await;
    }
}
