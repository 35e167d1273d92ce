//! The state and the operations that uploads and reconciliation share for one partition.

use std::cell::RefCell;
use std::rc::Rc;

use broker_bucket::{Manifest, ObjectEntry, new_key};
use broker_controller::commands::tiering::{ChangePointer, PointerChange};
use broker_metadata::records::remote::{Offer, PartitionKey, RemotePointer};
use broker_server::context::Context;
use broker_shard::partition::{Leadership, Partition, Role};
use storage::types::LeaderEpoch;
use tracing::warn;

use super::{Result, bucket, partition_dir, propose};
use crate::Features;

/// A replica of a tiered partition.
pub(super) struct TieredReplica {
    pub(super) partition: Rc<Partition>,
    /// The oldest object in the manifest with the given sequence, so that retention need not read that manifest.
    pub(super) oldest_object: RefCell<Option<(u64, ObjectEntry)>>,
    /// Why the last step failed.
    pub(super) problem: RefCell<Option<String>>,
}

impl TieredReplica {
    pub(super) fn new(partition: Rc<Partition>) -> Self {
        Self { partition, oldest_object: RefCell::default(), problem: RefCell::default() }
    }
}

/// One step of a leader. The controller rejects its result if the leader epoch or the sequence has changed since.
pub(super) struct Leader<'a> {
    pub(super) features: &'a Rc<Features>,
    pub(super) context: &'a Rc<Context>,
    pub(super) replica: &'a TieredReplica,
    pub(super) partition: &'a Rc<Partition>,
    pub(super) key: PartitionKey,
    pub(super) epoch: LeaderEpoch,
    /// The sequence of whatever this step writes.
    pub(super) sequence: u64,
}

impl<'a> Leader<'a> {
    /// Starts a step, if the replica is the leader and has the pointer of the shard's image.
    pub(super) fn begin(features: &'a Rc<Features>, replica: &'a TieredReplica) -> Option<Self> {
        let (partition, image) = (&replica.partition, features.context.shard.image());
        let (Leadership { role, epoch }, id) = (partition.leadership(), partition.id);
        if role != Role::Leader {
            replica.problem.take();
            return None;
        }
        let key = (id.topic.0, id.index);
        let is_settled = partition.remote_pointer().as_ref() == image.remote().pointer(&id.topic, id.index);
        is_settled.then(|| Self {
            features,
            context: &features.context,
            replica,
            partition,
            key,
            epoch,
            sequence: image.remote().next_sequence(&key),
        })
    }

    pub(super) fn is_current(&self) -> bool {
        self.partition.leadership() == Leadership { role: Role::Leader, epoch: self.epoch }
    }

    pub(super) fn offer(&self) -> Option<Offer> {
        self.context.shard.image().remote().offers.get(&self.key).cloned()
    }

    pub(super) async fn propose(&self, change: PointerChange) -> Result<()> {
        propose(self.context, ChangePointer { log: self.partition.log.id(), epoch: self.epoch, change }).await
    }

    pub(super) fn new_object_key(&self) -> String {
        new_key(&self.dir(), self.sequence, reactor::random_u64(), "data")
    }

    /// Writes a manifest, and returns `pointer` with a reference to it.
    pub(super) async fn store(
        &self,
        mut manifest: Manifest,
        pointer: RemotePointer,
    ) -> Result<RemotePointer> {
        let key = if manifest.is_empty() {
            String::new()
        } else {
            manifest.store(&bucket(self.context)?, &self.dir(), self.sequence, reactor::random_u64()).await?
        };
        Ok(RemotePointer { sequence: self.sequence, bytes: manifest.bytes(), manifest: key, ..pointer })
    }

    /// Records the outcome of the step for `corelane remote status`, and logs the first of a series of failures.
    pub(super) fn finish<T>(&self, outcome: Result<T>) -> Option<T> {
        let error = outcome.as_ref().err().filter(|error| !error.is_outdated() && self.is_current());
        let before = self.replica.problem.replace(error.map(ToString::to_string));
        if let Some(error) = error
            && before.is_none()
            && self.context.shard.log_limiter.allows()
        {
            warn!(partition = %self.partition.log.name(), %error, "tiering of a partition has stalled");
        }
        outcome.ok()
    }

    fn dir(&self) -> String {
        partition_dir(&self.context.shard.image(), &self.key)
    }
}
