//! Deletes the objects that no pointer can refer to any more.
//!
//! A manifest refers only to objects of its predecessor and to new ones with its own sequence. So an object that a
//! claimed pointer lacks, and whose sequence is not above that pointer's, is never referenced again. An upload in
//! flight has a higher sequence. Prefixes without a pointer or a tombstone are never touched.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use broker_bucket::{Manifest, sequence_of};
use broker_controller::commands::tiering::ChangeOwnership;
use broker_metadata::records::backup::OperationKind;
use broker_metadata::records::remote::{PartitionKey, RemotePointer};
use broker_server::operations::is_coordinator;
use futures_util::future::try_join_all;
use reactor::injected_bugs::{InjectedBug, is_injected};
use tracing::warn;

use super::{Result, bucket, may_write, partition_dir, propose};
use crate::Features;
use crate::limits::{TIERING_RETRY_DELAY, TIERING_STEPS_MAX};

/// Notes the claimed pointers, waits for the deletion delay, and then deletes what they do not refer to.
pub(super) async fn run(features: Rc<Features>) {
    let context = &features.context;
    let delay = Duration::from_millis(context.config.tiering.delete_delay_ms);
    let mut swept = BTreeMap::new();
    loop {
        let marked = context.shard.image().remote().clone();
        reactor::sleep(delay).await;
        let before = std::mem::take(&mut swept);
        for (partition, pointer) in &marked.claimed {
            reactor::yield_if_needed().await;
            let sweep = Sweep { features: &features, partition, pointer, adopted_at: marked.adopted_at };
            let is_unchanged = before.get(partition) == Some(&pointer.sequence);
            match if is_unchanged { Ok(true) } else { sweep.run().await } {
                Ok(true) => _ = swept.insert(*partition, pointer.sequence),
                Err(error) if context.shard.log_limiter.allows() => {
                    let prefix = partition_dir(&context.shard.image(), partition);
                    warn!(%prefix, %error, "failed to delete unreferenced objects");
                }
                Ok(false) | Err(_) => {}
            }
        }
    }
}

/// The deletion of one partition's unreferenced objects.
struct Sweep<'a> {
    features: &'a Features,
    partition: &'a PartitionKey,
    pointer: &'a RemotePointer,
    adopted_at: u64,
}

impl Sweep<'_> {
    /// Returns whether the sweep was completed.
    async fn run(&self) -> Result<bool> {
        if !self.may_delete().await {
            return Ok(false);
        }
        let (bucket, dir) = (
            bucket(&self.features.context)?,
            partition_dir(&self.features.context.shard.image(), self.partition),
        );
        let manifest = Manifest::load(&bucket, &self.pointer.manifest).await?;
        let mut referenced = BTreeSet::from([self.pointer.manifest.clone()]);
        for key in manifest.keys(&bucket).await? {
            referenced.insert(key);
            reactor::yield_if_needed().await;
        }
        let sequence_max =
            if is_injected(InjectedBug::CollectsUploadInFlight) { u64::MAX } else { self.pointer.sequence };
        let mut after = None;
        loop {
            let mut page = bucket.list(&dir, after.as_deref()).await?;
            let Some(last) = page.last() else { break };
            after = Some(last.key.clone());
            page.retain(|object| {
                sequence_of(&object.key).is_some_and(|sequence| sequence <= sequence_max)
                    && !referenced.contains(&object.key)
            });
            for objects in page.chunks(TIERING_STEPS_MAX) {
                if !self.may_delete().await {
                    return Ok(false);
                }
                try_join_all(objects.iter().map(|object| bucket.delete(&object.key))).await?;
                self.features.context.shard.metrics.tiering_deleted_objects.add(objects.len() as u64);
            }
        }
        if self.pointer.is_tombstone() {
            propose(&self.features.context, ChangeOwnership::Forget(*self.partition)).await?;
        }
        Ok(true)
    }

    /// Waits for a running backup, and returns whether the current pointer still descends from the marked one.
    async fn may_delete(&self) -> bool {
        let operation =
            || self.features.context.shard.with_image(|image| Some(image.backups().running.as_ref()?.kind));
        while operation() == Some(OperationKind::Create) {
            reactor::sleep(TIERING_RETRY_DELAY).await;
        }
        let image = self.features.context.shard.image();
        let remote = image.remote();
        may_write(self.features)
            && is_coordinator(&self.features.context)
            && remote.adopted_at == self.adopted_at
            && !remote.offers.contains_key(self.partition)
            && remote
                .current
                .get(self.partition)
                .is_some_and(|current| current.base_sequence <= self.pointer.sequence)
    }
}
