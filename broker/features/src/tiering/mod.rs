//! Moves the records of tiered partitions to the bucket, and deletes them there.
//!
//! The order of writes is: object, manifest, pointer in the metadata, claim in the bucket, local start offset. A crash
//! in between leaves only unreferenced objects.
//!
//! - `upload` uploads, expires and trims the records of the partitions that a shard leads.
//! - `claims` decides whether this node may write to the bucket at all.
//! - `reconcile` handles logs that disagree with the bucket, after an unclean election or an adoption.
//! - `garbage` deletes unreferenced objects.
//! - `admin` serves `corelane remote`.
//!
//! See `design/remote.md` for the design and its reasons.

mod admin;
mod claims;
mod garbage;
mod leader;
mod reconcile;
mod upload;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::pin::pin;
use std::rc::Rc;

use broker_bucket::{Bucket, BucketError};
use broker_controller::command::{Command, CommandError, Mode};
use broker_controller::commands::tiering::{ChangePointer, PointerChange};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::records::remote::PartitionKey;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::partition::{Partition, Role};
use futures_util::future::select;
use reactor::sync::Notify;
use reactor::{Priority, SchedulingGroup};
use wire::kafka::{ErrorCode, Uuid};

use crate::Features;
pub use claims::confirm_claim;
use leader::TieredReplica;

/// The tiered storage state of one shard.
#[derive(Default)]
pub struct Tiering {
    replicas: RefCell<BTreeMap<PartitionId, Rc<TieredReplica>>>,
    /// The outcome of the node's last check that it may write to the bucket.
    access: RefCell<Option<Result<(), String>>>,
    has_tasks: Cell<bool>,
    /// Notified when a leader is behind the bucket.
    needs_reconciling: Notify,
}

/// Why a step of tiered storage failed. Every step is retried.
#[derive(Debug, thiserror::Error)]
enum TieringError {
    #[error("{0}")]
    Bucket(#[from] BucketError),
    #[error("{0}")]
    Controller(#[from] CommandError),
    #[error("the local log failed: {0}")]
    Log(String),
    #[error("fenced: {0}; run `corelane remote adopt` if this copy is to take over the bucket")]
    Fenced(String),
    #[error("{0}")]
    Blocked(String),
}

type Result<T, E = TieringError> = std::result::Result<T, E>;

impl TieringError {
    fn log(cause: impl std::fmt::Display) -> Self {
        Self::Log(cause.to_string())
    }

    /// Returns whether the step merely lost a race with a metadata change.
    fn is_outdated(&self) -> bool {
        matches!(self, Self::Controller(error) if error.code == ErrorCode::InvalidUpdateVersion)
    }
}

impl Tiering {
    /// Iterates over the replicas, which may change in the meantime.
    fn replicas(&self) -> impl Iterator<Item = Rc<TieredReplica>> {
        let mut after = Bound::Unbounded;
        std::iter::from_fn(move || {
            let next = Rc::clone(self.replicas.borrow().range((after, Bound::Unbounded)).next()?.1);
            after = Bound::Excluded(next.partition.id);
            Some(next)
        })
    }
}

/// Registers `corelane remote`, and starts the node's tasks if it has a bucket.
pub(crate) fn start(features: &Rc<Features>) {
    let context = &features.context;
    admin::register(context);
    if context.shard.index.0 == 0 && context.shard.bucket().is_some() {
        spawn(context, "remote-claims", claims::run(Rc::clone(features)));
        spawn(context, "remote-garbage", garbage::run(Rc::clone(features)));
    }
}

/// Starts tiering this shard's replicas of a topic, if it is tiered. Call this whenever the topic changes.
pub(crate) async fn start_for_topic(features: &Rc<Features>, topic: &Topic) {
    let context = &features.context;
    if !topic.config.remote_storage {
        return;
    }
    for partition in &topic.partitions {
        let id = PartitionId { topic: topic.id, index: partition.index };
        if let Some(partition) = context.shard.partition_if_open(id) {
            let mut replicas = features.tiering.replicas.borrow_mut();
            if replicas.get(&id).is_none_or(|known| !Rc::ptr_eq(&known.partition, &partition)) {
                replicas.insert(id, Rc::new(TieredReplica::new(partition)));
            }
        }
        reactor::yield_if_needed().await;
    }
    if !features.tiering.has_tasks.replace(true) {
        spawn(context, "remote-upload", upload::run(Rc::clone(features)));
        spawn(context, "remote-reconcile", reconcile::run(Rc::clone(features)));
    }
}

/// Stops tiering a replica that is leaving this shard. A step in progress is fenced like that of a previous leader.
pub(crate) fn release(features: &Features, id: PartitionId) {
    features.tiering.replicas.borrow_mut().remove(&id);
}

/// Gives the shard's tiered replicas the pointers of the next image, after its topic changes have been applied.
pub(crate) async fn update_pointers(features: &Features, image: &MetadataImage) {
    let mut needs_reconciling = false;
    for replica in features.tiering.replicas() {
        let (partition, role) = (&replica.partition, replica.partition.leadership().role);
        partition.update_remote_pointer(image);
        needs_reconciling |= role == Role::Leader && partition.is_behind_bucket();
        if role == Role::Removed || !partition.config().remote_storage {
            features.tiering.replicas.borrow_mut().remove(&partition.id);
        }
        reactor::yield_if_needed().await;
    }
    if needs_reconciling {
        features.tiering.needs_reconciling.notify_one();
    }
}

/// Like [`Partition::delete_records`], but also deletes records in the bucket.
pub async fn delete_records(context: &Context, partition: &Partition, offset: i64) -> Result<i64, ErrorCode> {
    if !partition.config().remote_storage || partition.config().is_mirror() {
        return partition.delete_records(offset).await;
    }
    partition.check_epoch(-1)?;
    let offset = partition.resolve_deletion(offset).await?;
    raise_log_start(context, partition, offset).await?;
    partition.delete_records(offset).await?;
    Ok(partition.log_start().0)
}

/// Commits a higher log start offset, at most the high watermark, for a tiered partition that this shard leads. This
/// must precede the deletion of local records that were not uploaded. It does nothing for other partitions.
pub async fn raise_log_start(context: &Context, partition: &Partition, offset: i64) -> Result<(), ErrorCode> {
    let offset = offset.min(partition.high_watermark());
    if !partition.config().remote_storage || offset <= partition.log_start().0 {
        return Ok(());
    }
    let (log, epoch) = (partition.log.id(), partition.leadership().epoch);
    match propose(context, ChangePointer { log, epoch, change: PointerChange::RaiseStart(offset) }).await {
        Ok(()) => Ok(()),
        Err(TieringError::Controller(CommandError {
            code: code @ (ErrorCode::KafkaStorageError | ErrorCode::PolicyViolation),
            ..
        })) => Err(code),
        Err(_) => Err(ErrorCode::NotLeaderOrFollower),
    }
}

/// Returns the prefix of a partition's objects and manifests.
pub fn partition_dir(image: &MetadataImage, partition: &PartitionKey) -> String {
    format!("{}/{}/{}", image.cluster_id(), Uuid(partition.0), partition.1)
}

/// Returns whether the cluster has tiered records, and this node has no bucket, is fenced or failed its last check.
pub(crate) fn has_bucket_fault(features: &Features) -> bool {
    let image = features.context.shard.image();
    let is_unusable = features.context.shard.bucket().is_none()
        || image.remote().fence.is_some()
        || matches!(*features.tiering.access.borrow(), Some(Err(_)));
    let has_replicas = image.node(image.local_node()).is_some_and(|node| !node.roles.is_voter_only);
    is_unusable && has_replicas && image.remote().current.values().any(|pointer| !pointer.is_empty())
}

fn bucket(context: &Context) -> Result<Bucket> {
    context.shard.bucket().ok_or_else(|| {
        let text = "this node has no bucket; set remote.log.storage.system.enable and remote.log.storage.url";
        TieringError::Blocked(text.to_owned())
    })
}

/// Returns whether this node may upload records, and delete them locally or in the bucket.
fn may_write(features: &Features) -> bool {
    matches!(*features.tiering.access.borrow(), Some(Ok(())))
        && features.context.shard.image().remote().fence.is_none()
}

async fn propose(context: &Context, command: impl Command<Response = ()>) -> Result<()> {
    let outcomes = context.control.propose(vec![command], Mode::Apply).await?;
    Ok(outcomes.into_iter().collect::<Result<(), _>>()?)
}

/// Runs a task until the shard shuts down.
fn spawn(context: &Rc<Context>, name: &'static str, task: impl Future<Output = ()> + 'static) {
    let (context, task) = (Rc::clone(context), Box::pin(task));
    let task = async move {
        select(task, pin!(context.stopping.wait())).await;
    };
    reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Background, name, task).detach();
}
