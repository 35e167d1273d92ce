//! Defers commit decisions while a cluster backup reads the high watermarks.
//!
//! Once the earlier commits have all their markers, every transaction is committed in all its partitions or in none.
//! Producers can still append and abort. A deferral ends at its deadline even if the backup has vanished.

use std::cell::Cell;

use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use reactor::sync::Notify;
use wire::kafka::ErrorCode;
use wire::kafka::marker::TransactionResult;

use super::runtime::TransactionRuntime;
use super::state::{Status, TxnRequest};

/// Whether the coordinators of a shard defer commits.
#[derive(Default)]
pub struct CommitDeferral {
    until: Cell<Option<Instant>>,
    ended: Notify,
}

impl CommitDeferral {
    /// Defers commits until `deadline`.
    pub fn begin(&self, deadline: Instant) {
        self.until.set(Some(deadline));
    }

    /// Lets commits proceed. Returns whether they were deferred up to now.
    pub fn end(&self) -> bool {
        self.ended.notify_all();
        self.until.take().is_some_and(|until| reactor::now() < until)
    }

    /// Waits for as long as commits are deferred.
    pub async fn wait_until_ended(&self) {
        while let Some(until) = self.until.get().filter(|until| reactor::now() < *until) {
            let _ = reactor::timeout(until.since(reactor::now()), self.ended.notified()).await;
        }
    }

    /// Returns the deadline of the deferral if it applies to `request` now.
    pub(super) fn deadline_for(&self, request: &TxnRequest) -> Option<Instant> {
        self.until.get().filter(|until| {
            matches!(request, TxnRequest::End(_, TransactionResult::Commit, _))
                && reactor::now() < *until
                && !is_injected(InjectedBug::CommitsDuringBackupCut)
        })
    }

    /// Waits for as long as `request` is deferred.
    pub(super) async fn wait(&self, request: &TxnRequest) {
        if self.deadline_for(request).is_some() {
            self.wait_until_ended().await;
        }
    }
}

impl TransactionRuntime {
    /// Waits until the markers of all commits that were decided before this call are committed.
    pub async fn wait_for_commit_markers(&self) -> Result<(), ErrorCode> {
        const COMMITTING: Status = Status::Prepared(TransactionResult::Commit);
        // A decision that is being staged is not among the entries yet.
        drop(self.log.write_lock.acquire(ClientKey::UNKNOWN).await);
        let mut ids = Vec::new();
        self.list(|id, state| ids.extend((state.status == COMMITTING).then(|| id.clone()))).await?;
        for id in ids {
            while self.describe(&id)?.is_some_and(|state| state.status == COMMITTING) {
                self.log.changed.notified().await;
            }
        }
        Ok(())
    }
}
