//! The message with which one shard sends batches to another.

use broker_config::ids::ShardId;
use broker_shard::rejected_batches::OversizePolicy;
use broker_shard::validate::PreparedBatch;
use broker_shard::{Acks, PartitionId};
use futures_channel::oneshot;
use reactor::resource::{ClientKey, CpuMeter};
use storage::Weight;

use super::result::AppendResult;

/// A call on the produce mesh.
pub enum ProduceCall {
    /// Stages batches.
    Append(AppendCall),
    /// Drops the sender once all earlier calls from the same shard are staged.
    Barrier(oneshot::Sender<()>),
}

/// Batches for the partitions of one other shard.
pub struct AppendCall {
    /// The shard that sent the call.
    pub(super) source_shard: ShardId,
    /// The ID of the connection on that shard.
    pub(super) connection: u64,
    /// Whether the sending shard has evicted some of this client's rejected batches.
    pub(super) has_evicted: bool,
    /// What the client does with a batch that is rejected as too large.
    pub(super) oversize_policy: OversizePolicy,
    pub(super) client_key: ClientKey,
    pub(super) weight: Weight,
    /// Whether the request holds working memory or a large frame, for which others may be waiting.
    pub(super) is_awaited: bool,
    /// The meter to which staging is charged, if `request_percentage` applies to the client.
    pub(super) cpu_meter: Option<CpuMeter>,
    pub(super) appends: Vec<(PartitionId, PreparedBatch)>,
    pub(super) acks: Acks,
    /// Receives the results once all batches are acknowledged, or once they are staged with [`Acks::None`].
    pub(super) result_tx: oneshot::Sender<Vec<AppendResult>>,
    /// Dropped once the batches are staged, which releases the growth budget of recompressed batches.
    pub(super) growth: Option<oneshot::Sender<()>>,
    /// Receives the indexes of the misdirected batches once the others are staged, if the sender forwards them.
    pub(super) misdirected_tx: Option<oneshot::Sender<Vec<usize>>>,
    /// Dropped once all batches are durable locally. Set only in a cluster, where the results may also wait
    /// for followers.
    pub(super) durable_tx: Option<oneshot::Sender<()>>,
}
