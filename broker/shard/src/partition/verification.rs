//! Verifies which transactions may start in a partition, and which markers may end them (KIP-890). The state
//! is kept in memory and is reset when the leadership changes.
//!
//! **No hanging transactions.** The leader first registers a [`PendingVerification`], and only then learns
//! from the coordinator that the transaction includes the partition. The transaction's marker therefore
//! arrives after the registration, and either revokes the verification or prevents it from completing.
//!
//! **No marker ends a later transaction.** A marker is written only if its stamp is newer than that of the
//! verification. A transaction that started under an earlier leadership may have no verification. In that
//! case the leader reports the open transaction to the coordinator, which makes sure that no later
//! transaction has started and then resends the marker.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;

use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::types::{Offset, ProducerId};
use storage::{Purpose, StageError, Weight};
use wire::kafka::marker::TransactionResult;
use wire::kafka::record_batch::{BatchError, BatchHeader};

use super::{AppendHandle, AppendOptions, Leadership, Partition};
use crate::Acks;
use crate::error_codes::AppendError;
use crate::transactions::{Marker, MarkerResult, ObservedTxnState, Stamp, TxnProducer};
use crate::validate::PreparedBatch;

/// The verification state of one producer. The number of entries is bounded by the verification requests in
/// flight plus the partitions that the coordinators have memory to track.
#[derive(Default)]
pub(super) struct VerificationState {
    pending: u32,
    /// The stamp of the newest marker received since this entry was created.
    last_marker: Stamp,
    verified: Option<(Stamp, i16)>,
    /// The digest of the transactional ID that the coordinator confirmed.
    id_digest: IdDigest,
}

/// The SHA-256 digest of a transactional ID.
pub type IdDigest = [u8; 32];

/// A verification request that is in flight to the transaction coordinator.
pub struct PendingVerification {
    partition: Rc<Partition>,
    leadership: Leadership,
    producer: TxnProducer,
}

impl Partition {
    /// Returns whether the producer's transaction is verified, so that its batches are accepted.
    pub fn is_verified(&self, producer: TxnProducer) -> bool {
        self.verification(producer).is_some_and(|(_, epoch)| epoch == producer.epoch)
    }

    /// Returns whether the producer is verified for the transactional ID with this digest. The ID matters
    /// because ACLs apply to it, whereas any consumer can learn a producer's ID and epoch.
    pub fn is_verified_for(&self, producer: TxnProducer, id_digest: &IdDigest) -> bool {
        self.verifications.borrow().get(&producer.id).is_some_and(|state| {
            state.id_digest == *id_digest && state.verified.is_some_and(|(_, epoch)| epoch == producer.epoch)
        })
    }

    /// Registers a pending verification. Must be called before the request is sent to the coordinator.
    pub fn begin_verification(self: Rc<Self>, producer: TxnProducer) -> PendingVerification {
        self.verifications.borrow_mut().entry(producer.id).or_default().pending += 1;
        PendingVerification { leadership: self.leadership(), partition: self, producer }
    }

    /// Returns the partition's current transaction state for a producer.
    pub fn transaction_state(&self, producer: TxnProducer) -> ObservedTxnState {
        ObservedTxnState {
            leader_epoch: self.leadership().epoch.0,
            first_offset: self.log.open_transaction(ProducerId(producer.id)).map(|open| open.first_offset.0),
            verified_at: self.verification(producer).map(|(stamp, _)| stamp),
        }
    }

    /// Checks that `marker` cannot end a transaction other than its own. `confirmed` is the state, if any,
    /// for which the coordinator has ruled out a later transaction.
    pub fn check_marker(
        &self,
        marker: &Marker,
        confirmed: Option<ObservedTxnState>,
    ) -> Result<(), MarkerResult> {
        let state = self.transaction_state(marker.producer);
        let is_safe = state.verified_at.map_or(state.first_offset.is_none(), |stamp| stamp < marker.stamp);
        if is_safe || confirmed == Some(state) || is_injected(InjectedBug::LateMarkerCounts) {
            Ok(())
        } else {
            Err(MarkerResult::NeedsConfirmation(state))
        }
    }

    /// Writes a transaction marker if [`Self::check_marker`] allows it, and waits until it is committed.
    /// Waits for followers no longer than a producer would.
    ///
    /// Markers are accepted on a full disk, so they must not outnumber batches: none is written if the
    /// producer has no open transaction. There is one exception. A rebuilt replica does not know about a
    /// transaction whose records were all deleted earlier, but the other replicas do. If that is possible,
    /// the marker is written anyway, provided that the disk accepts appends for `log_purpose`.
    pub async fn write_marker(
        &self,
        marker: &Marker,
        confirmed: Option<ObservedTxnState>,
        log_purpose: Purpose,
    ) -> MarkerResult {
        if let Err(unconfirmed) = self.check_marker(marker, confirmed) {
            return unconfirmed;
        }
        let Marker { producer, is_commit: commits, coordinator_epoch, stamp } = *marker;
        let revoke = || {
            self.update_verification(producer, |state| {
                (state.last_marker, state.verified) = (state.last_marker.max(stamp), None);
            });
        };
        let write = async {
            if self.transaction_state(producer).first_offset.is_none() {
                if !self.log.is_replicated()
                    || self.log.start_offset().0 == 0
                    || self.is_mirror()
                    || is_injected(InjectedBug::MarkerOnlyForKnownTransaction)
                {
                    revoke();
                    return self.wait_until_stable().await;
                }
                if log_purpose == Purpose::Data && self.store.is_full() {
                    return Err(AppendError::Stage(StageError::NoSpace));
                }
            }
            let batch = TransactionResult::from_wire(commits).to_marker(
                producer.id,
                producer.epoch,
                coordinator_epoch,
                self.log.age_clock().stamp().0,
            );
            let appended =
                self.append_internal(batch, || self.check_marker(marker, confirmed).is_ok()).await?;
            revoke();
            self.wait_for_acks(AppendHandle { purpose: Purpose::Data, ..appended }).await
        };
        write
            .await
            .map_or_else(|error| MarkerResult::Failed(error.code().code()), |()| MarkerResult::Committed)
    }

    /// Waits until the log's current contents are committed and leadership is confirmed. After that, no
    /// future leader can lack these records or have additional older ones.
    pub(super) async fn wait_until_stable(&self) -> Result<(), AppendError> {
        let (epoch, end) = (self.leadership().epoch, self.log.end_offset());
        self.check_established().map_err(|_| AppendError::NotLeader)?;
        self.log.wait_flushed_above(Offset(end.0 - 1)).await.map_err(AppendError::Storage)?;
        self.wait_for_commit_as(Purpose::Data, end, epoch).await?;
        let is_leader = self.confirm_leadership_within(epoch, crate::limits::OFFSET_COMMIT_TIMEOUT).await;
        if is_leader { Ok(()) } else { Err(AppendError::NotLeader) }
    }

    /// Stages a small batch built by a coordinator, provided that `precondition` holds at that moment. The
    /// batch is accepted even on a full disk.
    pub async fn append_internal(
        &self,
        batch: Result<Bytes, BatchError>,
        precondition: impl Fn() -> bool,
    ) -> Result<AppendHandle, AppendError> {
        let parsed = batch.and_then(|bytes| Ok((BatchHeader::parse(&bytes)?, bytes)));
        let (header, bytes) = parsed.map_err(|_| AppendError::Stage(StageError::Invalid))?;
        let options = AppendOptions::new(ClientKey::UNKNOWN, Weight::Light, Acks::All, Purpose::Coordination);
        self.append_if(&PreparedBatch::internal(bytes, header), options, precondition).await
    }

    /// Removes all verifications, and returns the completed ones for another shard. Pending ones are repeated there.
    pub(super) fn take_completed_verifications(&self) -> BTreeMap<i64, VerificationState> {
        let completed = self.verifications.take().into_iter().filter(|(_, state)| state.verified.is_some());
        completed.map(|(producer, state)| (producer, VerificationState { pending: 0, ..state })).collect()
    }

    fn verification(&self, producer: TxnProducer) -> Option<(Stamp, i16)> {
        self.verifications.borrow().get(&producer.id)?.verified
    }

    fn update_verification(&self, producer: TxnProducer, update: impl FnOnce(&mut VerificationState)) {
        let mut states = self.verifications.borrow_mut();
        let Entry::Occupied(mut state) = states.entry(producer.id) else { return };
        update(state.get_mut());
        if state.get().pending == 0 && state.get().verified.is_none() {
            state.remove();
        }
        if states.is_empty() {
            // Frees the empty map's root node.
            states.clear();
        }
    }
}

impl PendingVerification {
    /// Completes the verification: the coordinator confirmed that the transaction included the partition as
    /// of `stamp`.
    pub fn complete(self, stamp: Stamp, id_digest: IdDigest) {
        self.update(|state| {
            state.verified =
                state.verified.max((state.last_marker < stamp).then_some((stamp, self.producer.epoch)));
            state.id_digest = id_digest;
        });
    }

    fn update(&self, update: impl FnOnce(&mut VerificationState)) {
        if self.partition.leadership() == self.leadership {
            self.partition.update_verification(self.producer, update);
        }
    }
}

impl Drop for PendingVerification {
    fn drop(&mut self) {
        self.update(|state| state.pending -= 1);
    }
}
