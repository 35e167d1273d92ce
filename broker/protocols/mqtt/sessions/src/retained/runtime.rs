//! Serves the retained messages for one leader epoch of `__mqtt_retained`.
//!
//! The key of a record is the format version, and its value is an rkyv archive of a list of publications. A
//! publication with an empty payload deletes its topic.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_coordinator::log_runtime::{Coordinator, CoordinatorLog};
use broker_metadata::image::MetadataImage;
use broker_metadata::namespaces::NamespaceQuota;
use broker_metrics::discards::{Reason, Resource};
use bytes::Bytes;
use futures_util::future::select;
use reactor::resource::ClientKey;
use rkyv::rancor::Error;
use rkyv::util::AlignedVec;
use tracing::{error, warn};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;

use super::limits::EXPIRY_SWEEP_INTERVAL;
use super::table::{Table, deletion_of};
use super::{BatchId, Page};
use crate::Publication;

const FORMAT_VERSION: &[u8] = &[0];

type Changes = Vec<Arc<Publication>>;

/// The leader's copy of the retained messages, which always matches the end of its log.
pub(super) struct RetainedRuntime {
    pub(super) log: CoordinatorLog,
    table: RefCell<Table>,
    bytes_max: usize,
    /// The latest batch of each gateway in this leader epoch.
    latest_batches: RefCell<BTreeMap<ShardAddress, BatchId>>,
}

impl RetainedRuntime {
    pub(super) fn new(log: CoordinatorLog, bytes_max: usize) -> Self {
        Self { log, table: RefCell::default(), bytes_max, latest_batches: RefCell::default() }
    }

    /// Returns the number of messages and their memory in bytes.
    pub(super) fn totals(&self) -> (usize, usize) {
        let table = self.table.borrow();
        (table.messages, table.bytes)
    }

    /// Commits the changes for which there is room, and returns for each change whether it was accepted.
    pub(super) async fn store(&self, batch: BatchId, changes: Changes) -> Result<Vec<bool>, ErrorCode> {
        let guard = self.log.write_lock.acquire(ClientKey::UNKNOWN).await;
        self.log.check_serving()?;
        let latest = self.latest_batches.borrow().get(&batch.gateway).copied();
        if latest
            .is_some_and(|latest| latest.incarnation == batch.incarnation && latest.sequence > batch.sequence)
        {
            return Err(ErrorCode::OutOfOrderSequenceNumber);
        }
        self.latest_batches.borrow_mut().insert(batch.gateway, batch);

        let (image, is_disk_full) = (self.log.shard.image(), self.log.shard.store.is_full());
        // A large message is alone in its batch, and its estimated memory exceeds its encoded size.
        let is_too_large =
            changes.iter().any(|change| change.bytes() > self.log.shard.store.append_bytes_max());
        let results = if is_disk_full || is_too_large {
            changes.iter().map(|change| change.payload.is_empty()).collect()
        } else {
            self.table.borrow().admit(&changes, self.bytes_max, |vhost| quota_bytes(&image, vhost))
        };
        let mut accepted = Vec::with_capacity(changes.len());
        for (change, is_accepted) in changes.into_iter().zip(&results) {
            if *is_accepted {
                accepted.push(change);
            } else if self.log.shard.log_limiter.allows() {
                let vhost = &change.origin.vhost;
                warn!(
                    vhost,
                    is_disk_full,
                    is_too_large,
                    "no room for a retained MQTT message; clear some or free disk space"
                );
            }
        }
        self.append(accepted).await?;
        drop(guard);
        self.log.wait_for_commit(self.log.end_offset()).await.map(|()| results)
    }

    /// Returns the next committed matches. Only the last page can be empty.
    pub(super) async fn read(
        &self,
        vhost: &str,
        filter: &str,
        mut after: Option<String>,
    ) -> Result<Page, ErrorCode> {
        self.log.check_serving()?;
        self.log.confirm_leadership().await?;
        loop {
            self.log.check_serving()?;
            let page = self.table.borrow().scan(vhost, filter, after.as_deref(), reactor::wall_clock_ms());
            if !page.publications.is_empty() || page.next.is_none() {
                return self.log.wait_for_commit(self.log.end_offset()).await.map(|()| page);
            }
            after = page.next;
            reactor::yield_if_needed().await;
        }
    }

    /// Stages and applies changes. The caller must hold the write lock.
    async fn append(&self, changes: Changes) -> Result<(), ErrorCode> {
        self.stage(&changes).await?;
        self.replay(changes);
        Ok(())
    }

    async fn stage(&self, changes: &Changes) -> Result<(), ErrorCode> {
        if changes.is_empty() {
            return self.log.check_serving();
        }
        let value = rkyv::to_bytes::<Error>(changes).map_err(|_| ErrorCode::UnknownServerError)?;
        let (mut builder, timestamp) = (BatchBuilder::new_in(Vec::new(), Codec::None), self.log.now_ms());
        builder.push(&NewRecord { timestamp, key: Some(FORMAT_VERSION), value: Some(&value), headers: &[] });
        self.log.stage(builder.build()).await
    }

    /// Deletes the messages that have expired, or whose virtual host no longer exists.
    async fn sweep(&self) -> Result<(), ErrorCode> {
        // Without the lock, a virtual host that is created after `image` is read could store messages during the
        // sweep, which would then delete them.
        let _guard = self.log.write_lock.acquire(ClientKey::UNKNOWN).await;
        let (image, now_ms, mut cursor) = (self.log.shard.image(), reactor::wall_clock_ms(), None);
        loop {
            let mut chunk = self.table.borrow().next_chunk(&mut cursor);
            if chunk.is_empty() {
                return Ok(());
            }
            chunk.retain(|it| it.is_expired(now_ms) || image.messaging().vhost(&it.origin.vhost).is_none());
            self.append(chunk.iter().map(|it| deletion_of(it)).collect()).await?;
            for deleted in &chunk {
                let reason = if deleted.is_expired(now_ms) { Reason::Expired } else { Reason::Deleted };
                self.log.shard.discards.count(reason, Resource::mqtt(&deleted.origin.vhost), 1);
            }
            reactor::yield_if_needed().await;
        }
    }

    fn has_deleted_vhost(&self) -> bool {
        let image = self.log.shard.image();
        self.table.borrow().vhosts().any(|name| image.messaging().vhost(name).is_none())
    }
}

impl Coordinator for RetainedRuntime {
    const TASK_NAME: &'static str = "mqtt-coordinator";

    type Record = Changes;
    type Cursor = Option<Arc<Publication>>;

    fn log(&self) -> &CoordinatorLog {
        &self.log
    }

    fn decode(key: Bytes, value: Option<Bytes>) -> Option<Changes> {
        let mut aligned: AlignedVec = AlignedVec::new();
        aligned.extend_from_slice(&value.filter(|_| key == FORMAT_VERSION)?);
        rkyv::from_bytes::<_, Error>(&aligned).ok()
    }

    fn replay(&self, changes: Changes) {
        let mut table = self.table.borrow_mut();
        for change in changes {
            let before = table.bytes;
            table.apply(&change, &self.log.shard.ledger);
            self.log.account(change.bytes(), before, table.bytes);
        }
    }

    async fn unload(&self) {
        while self.table.borrow().messages > 0 {
            let chunk = self.table.borrow().next_chunk(&mut None);
            self.replay(chunk.iter().map(|it| deletion_of(it)).collect());
            reactor::yield_if_needed().await;
        }
    }

    fn report_corrupt_load(&self) {
        let partition = self.log.partition.log.name();
        error!(%partition, "loaded the retained MQTT messages from a corrupt log; some may be missing or outdated");
    }

    fn report_failed_load(&self, cause: &str) {
        error!(%cause, "failed to load the retained MQTT messages; they are unavailable until a retry succeeds");
    }

    async fn resume(self: &Rc<Self>) {}

    async fn run_timers(self: &Rc<Self>) {
        let (log, mut expiry_check_at) = (&self.log, reactor::now());
        while !log.is_stopped() {
            let (stopped, next_image) = (log.changed.notified(), log.shard.image_version() + 1);
            let checks_expiry = expiry_check_at <= reactor::now();
            if self.has_deleted_vhost() || (checks_expiry && self.table.borrow().expiring_messages > 0) {
                // The next round repeats a sweep that has failed.
                let _ = self.sweep().await;
            }
            if checks_expiry {
                expiry_check_at = reactor::now() + EXPIRY_SWEEP_INTERVAL;
            }
            let (stopped, updated) = (pin!(stopped), pin!(log.shard.wait_for_image(next_image)));
            let _ = reactor::timeout(expiry_check_at.since(reactor::now()), select(stopped, updated)).await;
        }
    }

    async fn stage_snapshot_chunk(&self, cursor: &mut Self::Cursor) -> Result<bool, ErrorCode> {
        // A snapshot can exceed the disk space that is reserved for the writes of all coordinators when the disk is
        // full.
        if self.log.shard.store.is_full() {
            return Err(ErrorCode::KafkaStorageError);
        }
        let chunk = self.table.borrow().next_chunk(cursor);
        self.stage(&chunk).await.map(|()| !chunk.is_empty())
    }
}

/// Returns the smallest storage quota of the namespaces that contain a virtual host, or 0 if it was deleted.
fn quota_bytes(image: &MetadataImage, vhost: &str) -> usize {
    let Some(vhost) = image.messaging().vhost(vhost) else { return 0 };
    let namespaces = image.namespaces().containing(&vhost.prefix);
    let quotas = namespaces.filter_map(|namespace| namespace.settings.quota(NamespaceQuota::StorageBytes));
    quotas.min().map_or(usize::MAX, |bytes| bytes as usize)
}
