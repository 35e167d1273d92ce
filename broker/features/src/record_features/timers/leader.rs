//! Lets a leader decide about each hidden record only once.
//!
//! The replayed state lags behind the log end. A leader closes that gap in two ways. It decides nothing until it has
//! replayed everything that earlier leaders appended, and it remembers its own decisions until they are replayed.

use std::collections::{BTreeMap, VecDeque};

use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, AppendOptions, Leadership, Role};
use broker_shard::shard::Shard;
use broker_shard::validate::PreparedBatch;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Permit;
use wire::kafka::hidden::Decision;

use super::ReplicaTimers;

/// What an appended record says about an earlier hidden one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It is a command.
    Decided(Decision),
    /// It is the copy.
    Delivered,
    /// It begins or completes the move to the parking topic.
    Parked,
}

/// What a replica knows beyond its replayed state during one leadership.
pub(super) struct Term {
    leadership: Leadership,
    /// Whether the topic was a mirror. A link appends outcomes without staging them, so a promotion starts a new term.
    is_mirror: bool,
    /// The log may have outcomes below this offset that are not in `staged`.
    replay_to: i64,
    /// The outcomes that were appended but are not replayed yet, by the first offset of their hidden record.
    staged: BTreeMap<i64, Outcome>,
    /// The batches with those outcomes in log order: the offset after each, and its keys in `staged`.
    batches: VecDeque<(i64, Vec<i64>)>,
}

/// The exclusive right to append outcomes under one leadership.
pub(super) struct DecisionLock<'a> {
    timers: &'a ReplicaTimers,
    pub(super) leadership: Leadership,
    _permit: Permit,
}

/// An append that may have been staged although it failed or was canceled.
struct UncertainAppend<'a> {
    timers: Option<&'a ReplicaTimers>,
    log_end: i64,
}

impl Drop for UncertainAppend<'_> {
    fn drop(&mut self) {
        if let Some(timers) = self.timers.filter(|timers| timers.partition.bounds().end.0 != self.log_end) {
            timers.require_replay();
        }
    }
}

impl ReplicaTimers {
    /// Calls `access` with the term of the current leadership, which it starts if necessary.
    fn with_term<T>(&self, access: impl FnOnce(&mut Term) -> T) -> T {
        let (leadership, mut term) = (self.partition.leadership(), self.term.borrow_mut());
        let is_mirror = self.partition.is_mirror();
        term.take_if(|term| (term.leadership, term.is_mirror) != (leadership, is_mirror));
        access(term.get_or_insert_with(|| Term {
            leadership,
            is_mirror,
            replay_to: if is_injected(InjectedBug::FiresBeforeReplay) {
                0
            } else {
                self.partition.bounds().end.0
            },
            staged: BTreeMap::new(),
            batches: VecDeque::new(),
        }))
    }

    /// Returns whether this replica decides about the hidden records. For a mirror, only its source does.
    pub(super) fn is_leader(&self) -> bool {
        self.partition.leadership().role == Role::Leader && !self.partition.is_mirror()
    }

    /// Returns whether this replica is the leader and knows every outcome in its log.
    pub fn is_up_to_date(&self) -> bool {
        let replay_to = || self.with_term(|term| term.replay_to).min(self.partition.bounds().end.0);
        self.is_leader() && self.replayed_offset() >= replay_to()
    }

    /// Postpones all decisions until the log is replayed to its current end.
    pub(super) fn require_replay(&self) {
        self.with_term(|term| term.replay_to = self.partition.bounds().end.0);
    }

    /// Returns the outcome for a hidden record that this leader has appended but not replayed.
    pub(super) fn staged_outcome(&self, offset: i64) -> Option<Outcome> {
        self.with_term(|term| term.staged.get(&offset).copied())
    }

    /// Returns whether this leader has appended a step of parking that it has not replayed.
    pub(super) fn has_staged_parking(&self) -> bool {
        self.with_term(|term| term.staged.values().any(|outcome| *outcome == Outcome::Parked))
    }

    pub(super) fn forget_replayed_outcomes(&self) {
        let replayed = self.replayed_offset();
        self.with_term(|term| {
            let count = term.batches.partition_point(|(end, _)| *end <= replayed);
            for offset in term.batches.drain(..count).flat_map(|(_, offsets)| offsets) {
                term.staged.remove(&offset);
            }
        });
    }

    /// Waits for the right to append outcomes. The call is cancel-safe.
    pub(super) async fn lock(&self) -> DecisionLock<'_> {
        let permit = self.decision_lock.acquire(1).await;
        DecisionLock { timers: self, leadership: self.partition.leadership(), _permit: permit }
    }
}

impl DecisionLock<'_> {
    /// Waits until the leader [is up to date](ReplicaTimers::is_up_to_date) and `is_ready` returns `true`. Until the
    /// next await, the state and the staged outcomes then describe the whole log. The call is cancel-safe.
    ///
    /// # Errors
    /// Fails with [`AppendError::NotLeader`] if this replica does not lead, no longer does, or leaves the shard.
    pub(super) async fn wait_until(&self, is_ready: impl Fn() -> bool) -> Result<(), AppendError> {
        let partition = &self.timers.partition;
        while self.timers.is_leader() && partition.leadership() == self.leadership && !partition.is_leaving()
        {
            if self.timers.is_up_to_date() && is_ready() {
                return Ok(());
            }
            self.timers.changed.notified().await;
        }
        Err(AppendError::NotLeader)
    }

    /// Appends a batch that has the first `outcomes` for some hidden records. The call is cancel-safe.
    pub(super) async fn append(
        self,
        shard: &Shard,
        batch: &PreparedBatch,
        options: AppendOptions,
        outcomes: Vec<(i64, Outcome)>,
    ) -> Result<AppendHandle, AppendError> {
        let (timers, partition) = (self.timers, &self.timers.partition);
        let mut uncertain = UncertainAppend { timers: Some(timers), log_end: partition.bounds().end.0 };
        shard.store.refresh_scarce_space();
        // The hidden records may be all that keeps retention from freeing a full disk.
        let purpose = if outcomes.len() == batch.header.record_count as usize {
            partition.log.forwarding_purpose(batch.bytes.len())
        } else {
            options.purpose
        };
        let appended =
            partition.append_in(self.leadership, batch, AppendOptions { purpose, ..options }).await?;
        uncertain.timers = None;
        if !appended.is_duplicate && partition.leadership() == self.leadership {
            let end = appended.base_offset.0 + i64::from(batch.header.last_offset_delta) + 1;
            timers.with_term(|term| {
                term.batches.push_back((end, outcomes.iter().map(|(offset, _)| *offset).collect()));
                let forgets_commands = is_injected(InjectedBug::StagedCommandsForgotten);
                let is_kept = |(_, outcome): &(i64, Outcome)| {
                    !forgets_commands || !matches!(outcome, Outcome::Decided(_))
                };
                term.staged.extend(outcomes.into_iter().filter(is_kept));
            });
            timers.forget_replayed_outcomes();
        }
        Ok(appended)
    }
}
