//! Streams groups (KIP-1071): the broker assigns the tasks of a Kafka Streams application to its threads.
//!
//! A streams group is a [consumer group](super) whose members own [`tasks`] instead of partitions.
//! It has the same journal, epochs, timers, static membership and committed offsets. This module adds what
//! differs:
//!
//! - The first member supplies the [`topology`], from which the tasks and the internal topics follow.
//! - [`target`] runs the task [`assignor`] instead of a partition assignor.
//! - [`reconcile`] keeps two copies of a task out of one process, and changes a task's role in place.
//! - [`heartbeat`] translates requests and responses, and adds the statuses and the [`endpoints`].
//!
//! See `design/coordinators.md`.

pub(crate) mod assignor;
mod describe;
mod endpoints;
mod heartbeat;
mod policy;
mod reconcile;
mod target;
mod task_offsets;
mod tasks;
mod topology;

use std::rc::Rc;

use wire::kafka::Str;

pub use describe::{NOT_READY, StreamsGroupDescription};
pub(super) use endpoints::endpoint_hash;
pub use heartbeat::{StreamsHeartbeatReply, check_heartbeat, response_bytes};
pub(super) use heartbeat::{detached, member_bytes};
pub use policy::StreamsPolicy;
pub(super) use target::TaskInputs;
pub(super) use tasks::{Role, input_partitions};
pub use topology::topic_names;
pub(super) use topology::{consumer_of, topology_bytes};

/// The state of a streams group that is not in the log. Members' heartbeats restore what matters of it.
#[derive(Default)]
pub(super) struct TransientState {
    /// The configured topology, and the catalog version that it is for.
    configured: Option<(u64, Rc<topology::ConfiguredTopology>)>,
    /// The monotonic time before which no assignment is computed, so that more members can join.
    delayed_until_ms: i64,
    /// The member that asked the application to shut down. The request stands until the group is empty.
    shutdown_requester: Option<Str>,
    pub(super) task_offsets: task_offsets::TaskOffsetsByMember,
}

impl TransientState {
    /// Returns whether the last heartbeat found topics missing or incorrectly partitioned.
    pub(super) fn is_not_ready(&self) -> bool {
        self.configured.as_ref().is_some_and(|(_, configured)| configured.problem.is_some())
    }
}
