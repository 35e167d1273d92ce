//! Frees the disk space of superseded journal records and unreachable [items](super::items).
//!
//! A *round* marks the reachable items in a window of offsets, advances the log start offset if it can, and sends the
//! marks to the [cleaner of each replica](crate::cleaning). A round follows each snapshot, for the offsets that it has
//! released. A *sweep* is a series of rounds over all released offsets, and runs once enough backlog has been delivered.
//!
//! An offset is left unmarked only if no load reads it and the committed state cannot reach it. It then never becomes
//! reachable again, so marks that are late, lost or repeated do no harm, and nothing about them is stored.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use broker_config::ids::{NodeId, ShardAddress};
use broker_server::rpc;
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Notify;
use storage::types::Offset;

use super::SessionCoordinator;
use super::fragments::Starts;
use super::items::Marks;
use crate::cleaning::{Live, Request, Response};
use crate::limits::{
    CLEANING_CALL_TIMEOUT, CLEANING_POLL_INTERVAL, CLEANING_TIMEOUT, PROMISE_INTERVAL, SWEEP_IDLE_FACTOR,
    SWEEP_INTERVAL_MAX, SWEEP_INTERVAL_MIN, SWEEP_RELEASED_DIVISOR,
};
use crate::protocol::Room;

/// The progress of a coordinator's reclaimer.
#[derive(Default)]
pub(super) struct Reclaimer {
    /// The last [`Starts::kept_from`] that is committed. No window passes it.
    released_below: Cell<i64>,
    /// The offset up to which rounds have followed the snapshots.
    visited_below: Cell<i64>,
    /// The start of the next window that follows a snapshot.
    next_start: Cell<i64>,
    /// The start of the next window of the sweep in progress.
    sweep_position: Cell<Option<i64>>,
    /// When the last round of a sweep ended, and how long its marking took.
    last_sweep: Cell<Option<(Instant, Duration)>>,
    /// The value of `State::released_bytes` when the last sweep began.
    swept_bytes: Cell<u64>,
    /// The nodes that have not completed a round since the last sweep began.
    missed_by: RefCell<BTreeSet<NodeId>>,
    /// The time after which a sweep is repeated for them.
    backoff: Cell<Duration>,
    /// When disk space was last promised, and how much.
    promise: Cell<Option<(Instant, u64)>>,
    changed: Notify,
}

enum Job {
    FollowSnapshot,
    Promise,
    Sweep,
}

/// The result of a round.
struct Round {
    /// The end of the window, which may have shrunk.
    end: i64,
    /// The start of the next window, which overlaps this one so that every segment lies entirely in one of them.
    next_start: i64,
    marking_time: Duration,
}

impl SessionCoordinator {
    pub(super) async fn run_reclaimer(&self) -> Option<()> {
        let reclaimer = &self.reclaimer;
        // Everything that was loaded is committed by now.
        for offset in [&reclaimer.released_below, &reclaimer.visited_below, &reclaimer.next_start] {
            offset.set(self.starts.get().kept_from.0);
        }
        loop {
            match self.next_reclaim_job() {
                None => reclaimer.changed.notified().await,
                Some(Job::FollowSnapshot) => {
                    let round = Box::pin(self.reclaim_from(reclaimer.next_start.get())).await?;
                    reclaimer.next_start.set(round.next_start);
                    reclaimer.visited_below.set(round.end);
                    self.changed.notify_all();
                }
                Some(Job::Promise) => drop(Box::pin(self.call_replicas(self.replicas(), None)).await),
                Some(Job::Sweep) => Box::pin(self.continue_sweep()).await?,
            }
        }
    }

    pub(super) fn wake_reclaimer_if_due(&self) {
        if self.next_reclaim_job().is_some() {
            self.reclaimer.changed.notify_all();
        }
    }

    /// Makes loads begin at a committed snapshot, and releases the journal before the previous one. On a full disk, it
    /// releases that one too, and waits for the round.
    pub(super) async fn release_journal(&self, snapshot: Offset) -> Option<()> {
        if self.state.borrow().has_items() {
            reactor::coverage::reached("MQTT snapshot with items");
        }
        let is_full = self.disk_room() != Room::Free;
        let kept_from = if is_full { snapshot } else { self.starts.get().replay_from };
        self.starts.set(Starts { replay_from: snapshot, kept_from });
        // The next leader learns these offsets from the key of the last batch.
        self.stage(Vec::new()).await?;
        self.log.wait_for_commit(self.log.end_offset()).await.ok()?;
        self.reclaimer.released_below.set(kept_from.0);
        self.wake_reclaimer_if_due();
        self.wait_until(|_| !is_full || self.reclaimer.visited_below.get() >= kept_from.0).await
    }

    fn next_reclaim_job(&self) -> Option<Job> {
        let reclaimer = &self.reclaimer;
        if !self.log.can_trim() {
            return None;
        }
        let needed = self.needed_disk_bytes();
        // A replica forgets its promise when it restarts.
        let is_outdated = |(at, promised): (Instant, u64)| {
            needed.abs_diff(promised) > promised / 4 || (promised > 0 && at.elapsed() > PROMISE_INTERVAL)
        };
        // A sweep that is due goes first, since a steady flow of snapshots could otherwise postpone it forever.
        if self.is_sweep_due() {
            Some(Job::Sweep)
        } else if reclaimer.visited_below < reclaimer.released_below {
            Some(Job::FollowSnapshot)
        } else {
            reclaimer.promise.get().is_none_or(is_outdated).then_some(Job::Promise)
        }
    }

    fn is_sweep_due(&self) -> bool {
        let (reclaimer, log, state) = (&self.reclaimer, &self.log.partition.log, self.state.borrow());
        if log.start_offset().0 >= reclaimer.visited_below.get() {
            return false;
        }
        let Some((ended, marking_time)) = reclaimer.last_sweep.get() else { return true };
        let (idle, is_full) = (ended.elapsed(), self.disk_room() != Room::Free);
        let released = state.released_bytes() - reclaimer.swept_bytes.get();
        let is_missed = reclaimer.missed_by.borrow().iter().any(|node| self.is_reachable(*node));
        idle >= SWEEP_INTERVAL_MIN.max(marking_time * SWEEP_IDLE_FACTOR)
            && (reclaimer.sweep_position.get().is_some()
                || !state.has_items()
                || released > log.size_bytes() / SWEEP_RELEASED_DIVISOR
                || (released > 0 && (is_full || idle >= SWEEP_INTERVAL_MAX))
                || (is_missed && (is_full || idle >= reclaimer.backoff.get())))
    }

    async fn continue_sweep(&self) -> Option<()> {
        let reclaimer = &self.reclaimer;
        if reclaimer.sweep_position.get().is_none() {
            reclaimer.swept_bytes.set(self.state.borrow().released_bytes());
            let is_repeated = reclaimer.missed_by.take().into_iter().any(|node| self.is_reachable(node));
            let backoff = if is_repeated { 2 * reclaimer.backoff.get() } else { Duration::ZERO };
            reclaimer.backoff.set(backoff.clamp(SWEEP_INTERVAL_MIN, SWEEP_INTERVAL_MAX));
        }
        let round = self.reclaim_from(reclaimer.sweep_position.get().unwrap_or(0)).await?;
        reclaimer.sweep_position.set((round.end < reclaimer.visited_below.get()).then_some(round.next_start));
        reclaimer.last_sweep.set(Some((reactor::now(), round.marking_time)));
        Some(())
    }

    /// Runs a round over the released offsets from `start` on, or over as many as its marks can cover.
    async fn reclaim_from(&self, start: i64) -> Option<Round> {
        let (log, started) = (&self.log.partition.log, reactor::now());
        let marks = self.mark_window(start..self.reclaimer.released_below.get()).await?;
        let (window, marking_time) = (marks.window(), started.elapsed());
        if (window.start..marks.first()).contains(&log.start_offset().0)
            && self.log.trim_to(Some(Offset(marks.first()))).await.is_err()
        {
            // A backup may hold the log.
            self.reclaimer.missed_by.borrow_mut().insert(self.log.shard.image().local_node());
        }
        reactor::coverage::reached("MQTT items released");
        let mut next_start = window.end;
        if log.start_offset().0 < window.end {
            let last_segment = self.clean_replicas(marks).await;
            // A window that has shrunk must not be followed by the same one.
            if last_segment > window.start || window.end == self.reclaimer.released_below.get() {
                next_start = last_segment;
            }
        }
        Some(Round { end: window.end, next_start, marking_time })
    }

    /// Returns marks outside which no record of their window is read again, by this coordinator or by a later one.
    async fn mark_window(&self, window: Range<i64>) -> Option<Marks> {
        // A snapshot may have completed between the write of an item and the record that refers to it.
        self.guards.wait_for_those_below(window.end).await;
        let has_items = self.state.borrow().has_items();
        let mut marks = Marks::new(if has_items { window } else { 0..window.end });
        if has_items {
            self.mark(&mut marks).await?;
        } else if !is_injected(InjectedBug::MqttReclaimsBeforeCommit) {
            self.step(|state| state.journal.flush()).await?;
            self.commit().await?;
        }
        // The item of a session that has ended during its read would otherwise appear to be corrupt.
        self.guards.wait_for_those_below(marks.window().end).await;
        self.log.check_serving().ok().map(|()| marks)
    }

    /// Sends marks to the replicas, and waits a limited time for their cleaners. Returns the lowest offset at which one
    /// of them has the segment in which the window ends.
    async fn clean_replicas(&self, marks: Marks) -> i64 {
        let (window, started, mut busy) = (marks.window(), reactor::now(), self.replicas());
        let epochs =
            self.log.partition.log.epochs().iter().map(|(epoch, start)| (epoch.0, start.0)).collect();
        let mut last_segment = window.end;
        let mut live = Some(Live { window, words: marks.into_words(), epochs });
        let missed_by = &self.reclaimer.missed_by;
        missed_by.borrow_mut().extend(busy.iter().map(|to| to.node).filter(|node| !self.is_reachable(*node)));
        while !busy.is_empty() && started.elapsed() < CLEANING_TIMEOUT {
            if live.is_none() {
                reactor::sleep(CLEANING_POLL_INTERVAL).await;
            }
            for (replica, response) in self.call_replicas(std::mem::take(&mut busy), live.take()).await {
                if response.as_ref().is_none_or(|response| response.needs_repetition) {
                    missed_by.borrow_mut().insert(replica.node);
                }
                let Some(response) = response else { continue };
                last_segment = last_segment.min(response.last_segment.unwrap_or(i64::MAX));
                busy.extend(response.is_cleaning.then_some(replica));
            }
        }
        missed_by.borrow_mut().extend(busy.iter().map(|replica| replica.node));
        last_segment
    }

    async fn call_replicas(
        &self,
        replicas: Vec<ShardAddress>,
        live: Option<Live>,
    ) -> Vec<(ShardAddress, Option<Box<Response>>)> {
        let promised_bytes = self.needed_disk_bytes();
        if replicas.len() == self.replicas().len() {
            self.reclaimer.promise.set(Some((reactor::now(), promised_bytes)));
        }
        let request = Request {
            partition: self.log.partition.id.index,
            leader_epoch: self.log.epoch.0,
            promised_bytes,
            live,
        };
        let reachable = replicas.into_iter().filter(|replica| self.is_reachable(replica.node));
        let requests = reachable.map(|replica| (replica, request.clone())).collect();
        rpc::gather(&self.mqtt.messaging.context, requests, CLEANING_CALL_TIMEOUT).await
    }

    fn replicas(&self) -> Vec<ShardAddress> {
        let (image, id) = (self.log.shard.image(), self.log.partition.id);
        let partition = image.topic_by_id(&id.topic).and_then(|topic| topic.partition(id.index));
        partition
            .iter()
            .flat_map(|partition| partition.replicas.iter())
            .map(|replica| image.address_of(replica))
            .collect()
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        self.log.shard.with_image(|image| node == image.local_node() || image.is_live(node))
    }
}
