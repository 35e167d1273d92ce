//! Serves the retained messages for one leader epoch of `__mqtt_retained`.
//!
//! The key of a record is its type, and its value is an rkyv archive of a list of messages or of fences. A
//! publication with an empty payload deletes its topic.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_coordinator::log_runtime::{Coordinator, CoordinatorLog};
use broker_messaging::publish::fences::{FenceChange, Fences};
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

use super::limits::{EXPIRY_SWEEP_INTERVAL, MESSAGES_PER_STEP};
use super::table::{Message, Table};
use super::{BatchId, Change, Page};
use crate::{Counters, Publication};

const FENCES_KEY: &[u8] = &[1];
const MESSAGES_KEY: &[u8] = &[2];

type Changes = Vec<Message>;

pub(super) enum Record {
    Messages(Changes),
    Fences(Vec<FenceChange>),
}

/// The last fence and the last message that a snapshot has written.
#[derive(Default)]
pub(super) struct Cursor {
    fence: Option<FenceChange>,
    message: Option<Arc<Publication>>,
}

/// The leader's copy of the retained messages, which always matches the end of its log.
pub(super) struct RetainedRuntime {
    pub(super) log: CoordinatorLog,
    table: RefCell<Table>,
    fences: RefCell<Fences>,
    bytes_max: usize,
    /// The latest batch of each gateway in this leader epoch.
    latest_batches: RefCell<BTreeMap<ShardAddress, BatchId>>,
}

impl RetainedRuntime {
    pub(super) fn new(log: CoordinatorLog, bytes_max: usize) -> Self {
        Self {
            log,
            table: RefCell::default(),
            fences: RefCell::default(),
            bytes_max,
            latest_batches: RefCell::default(),
        }
    }

    /// Returns the number of messages and their memory in bytes.
    pub(super) fn totals(&self) -> (usize, usize) {
        let table = self.table.borrow();
        (table.messages, table.bytes)
    }

    /// Commits the changes for which there is room, and returns for each change whether it was accepted.
    pub(super) async fn store(
        &self,
        batch: BatchId,
        changes: Vec<Change>,
        counters: &Counters,
    ) -> Result<Vec<bool>, ErrorCode> {
        let guard = self.log.write_lock.acquire(ClientKey::UNKNOWN).await;
        self.log.check_serving()?;
        let latest = self.latest_batches.borrow().get(&batch.gateway).copied();
        if latest
            .is_some_and(|latest| latest.incarnation == batch.incarnation && latest.sequence > batch.sequence)
        {
            return Err(ErrorCode::OutOfOrderSequenceNumber);
        }
        self.latest_batches.borrow_mut().insert(batch.gateway, batch);

        let is_current = self.check_stamps(&changes).await?;
        counters.fenced.add(is_current.iter().filter(|is_current| !**is_current).count() as u64);
        let current = changes.into_iter().zip(&is_current).filter(|(_, is_current)| **is_current);
        let messages = current.map(|(Change { publication, user, .. }, _)| Message { publication, user });
        let results = self.append_fitting(messages.collect()).await?;
        drop(guard);
        self.log.wait_for_commit(self.log.end_offset()).await?;
        counters.retained_rejected.add(results.iter().filter(|fits| !**fits).count() as u64);
        let mut results = results.into_iter();
        Ok(is_current.into_iter().map(|is_current| is_current && results.next() == Some(true)).collect())
    }

    /// Stages the revocations that a batch reports, and returns for each change whether its stamp is still valid. The
    /// caller must hold the write lock.
    async fn check_stamps(&self, changes: &[Change]) -> Result<Vec<bool>, ErrorCode> {
        let mut news = self.fences.borrow_mut().expired(reactor::wall_clock_ms());
        for stamp in changes.iter().filter_map(|change| change.stamp.as_ref()) {
            news.extend(self.fences.borrow().news(stamp));
        }
        self.append(Record::Fences(news)).await?;
        let fences = self.fences.borrow();
        Ok(changes
            .iter()
            .map(|change| change.stamp.as_ref().is_none_or(|stamp| fences.admits(stamp)))
            .collect())
    }

    /// Stages the changes for which there is room, and returns which those are. The caller must hold the write lock.
    async fn append_fitting(&self, changes: Changes) -> Result<Vec<bool>, ErrorCode> {
        let (image, is_disk_full) = (self.log.shard.image(), self.log.shard.store.is_full());
        // A large message is alone in its batch, and its estimated memory exceeds its encoded size.
        let is_too_large =
            changes.iter().any(|change| change.publication.bytes() > self.log.shard.store.append_bytes_max());
        let results = if is_disk_full || is_too_large {
            changes.iter().map(|change| change.publication.payload.is_empty()).collect()
        } else {
            self.table
                .borrow_mut()
                .admit(&changes, &self.log.shard.ledger, self.bytes_max, |vhost| quota_bytes(&image, vhost))
        };
        let mut accepted = Vec::with_capacity(changes.len());
        for (change, is_accepted) in changes.into_iter().zip(&results) {
            if *is_accepted {
                accepted.push(change);
            } else if self.log.shard.log_limiter.allows() {
                let (vhost, user) = (&change.publication.origin.vhost, &change.user);
                warn!(
                    vhost,
                    user,
                    is_disk_full,
                    is_too_large,
                    "no room for a retained MQTT message; clear some or free disk space"
                );
            }
        }
        self.append(Record::Messages(accepted)).await.map(|()| results)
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
    async fn append(&self, record: Record) -> Result<(), ErrorCode> {
        self.stage(&record).await?;
        self.replay(record);
        Ok(())
    }

    async fn stage(&self, record: &Record) -> Result<(), ErrorCode> {
        let (key, value) = match record {
            Record::Messages(changes) if !changes.is_empty() => {
                (MESSAGES_KEY, rkyv::to_bytes::<Error>(changes))
            }
            Record::Fences(changes) if !changes.is_empty() => (FENCES_KEY, rkyv::to_bytes::<Error>(changes)),
            _ => return self.log.check_serving(),
        };
        let value = value.map_err(|_| ErrorCode::UnknownServerError)?;
        let (mut builder, timestamp) = (BatchBuilder::new_in(Vec::new(), Codec::None), self.log.now_ms());
        builder.push(&NewRecord { timestamp, key: Some(key), value: Some(&value), headers: &[] });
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
            chunk.retain(|Message { publication: it, .. }| {
                it.is_expired(now_ms) || image.messaging().vhost(&it.origin.vhost).is_none()
            });
            self.append(Record::Messages(chunk.iter().map(Message::deletion).collect())).await?;
            for Message { publication: deleted, .. } in &chunk {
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

    type Record = Record;
    type Cursor = Cursor;

    fn log(&self) -> &CoordinatorLog {
        &self.log
    }

    fn decode(key: Bytes, value: Option<Bytes>) -> Option<Record> {
        let mut aligned: AlignedVec = AlignedVec::new();
        aligned.extend_from_slice(&value?);
        match &key[..] {
            MESSAGES_KEY => rkyv::from_bytes::<_, Error>(&aligned).ok().map(Record::Messages),
            FENCES_KEY => rkyv::from_bytes::<_, Error>(&aligned).ok().map(Record::Fences),
            _ => None,
        }
    }

    fn replay(&self, record: Record) {
        let (mut table, mut fences) = (self.table.borrow_mut(), self.fences.borrow_mut());
        match record {
            Record::Messages(changes) => {
                for change in changes {
                    let before = table.bytes;
                    table.apply(&change, &self.log.shard.ledger);
                    self.log.account(change.publication.bytes(), before, table.bytes);
                }
            }
            Record::Fences(changes) => {
                for change in changes {
                    let before = fences.bytes();
                    fences.apply(&change);
                    self.log.account(size_of::<FenceChange>(), before, fences.bytes());
                }
            }
        }
    }

    async fn unload(&self) {
        self.log.account(0, self.fences.take().bytes(), 0);
        while self.table.borrow().messages > 0 {
            let chunk = self.table.borrow().next_chunk(&mut None);
            self.replay(Record::Messages(chunk.iter().map(Message::deletion).collect()));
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
        let next_fence =
            || self.fences.borrow().next_after(cursor.fence).inspect(|next| cursor.fence = Some(*next));
        let fences: Vec<_> = std::iter::from_fn(next_fence).take(MESSAGES_PER_STEP).collect();
        if !fences.is_empty() {
            return self.stage(&Record::Fences(fences)).await.map(|()| true);
        }
        let chunk = self.table.borrow().next_chunk(&mut cursor.message);
        let has_more = !chunk.is_empty();
        self.stage(&Record::Messages(chunk)).await.map(|()| has_more)
    }
}

/// Returns the smallest storage quota of the namespaces that contain a virtual host, or 0 if it was deleted.
fn quota_bytes(image: &MetadataImage, vhost: &str) -> usize {
    let Some(vhost) = image.messaging().vhost(vhost) else { return 0 };
    let namespaces = image.namespaces().containing(&vhost.prefix);
    let quotas = namespaces.filter_map(|namespace| namespace.settings.quota(NamespaceQuota::StorageBytes));
    quotas.min().map_or(usize::MAX, |bytes| bytes as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_keep_their_format() {
        let changes: Changes =
            vec![Message { publication: crate::protocol::tests::publication(), user: "alice".to_owned() }];
        golden::assert_bytes!("retained-records", [FENCES_KEY, MESSAGES_KEY, &golden::archive(&changes)]);
    }
}
