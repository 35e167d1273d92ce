//! One replica of a partition as its shard sees it: a role in an epoch, its bounds, and who waits for them.
//!
//! Whoever waits, for an acknowledgement, for records or for a log to be committed, waits here and not in storage: on the high watermark,
//! which with one replica is the flushed offset, and no longer than the leadership lasts in which he began.

mod admissions;
mod damage;
mod offsets;
mod reads;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use reactor::planted::{Planted, planted};
use reactor::sync::Notify;
use storage::types::{LeaderEpoch, Offset, Timestamp};
use storage::{
    Append, Log, LogConfig, Origin, Purpose, Source, StageError, Staged, Store, Ticket, Watch, Weight,
};
use wire::kafka::error_code::ErrorCode;

use super::error_codes::{AppendError, storage_code};
use super::lead::{Appends, Followers, Lead};
use super::transactions::Writer;
use super::validate::Checked;
use super::{Acks, PartitionId};
use crate::config::topic_config::TopicConfig;
use crate::limits;
pub use admissions::{Asking, IdDigest};
pub use offsets::{Edge, Found, OffsetQuery};
pub use reads::{Isolation, Near, ReadOutcome, ReadSpec};

/// A partition owned by this shard.
pub struct Partition {
    /// Topic id and index.
    pub id: PartitionId,
    /// The partition's log.
    pub log: Log,
    store: Store,
    config: RefCell<Arc<TopicConfig>>,
    leadership: Cell<Leadership>,
    /// When that took the place of another.
    changed: Cell<Option<reactor::Instant>>,
    /// While it leads, and there are other replicas.
    lead: RefCell<Option<Rc<Lead>>>,
    /// The high watermark was moved, or the leadership has ended.
    moved: Notify,
    /// By producer id.
    admissions: RefCell<BTreeMap<i64, admissions::Admission>>,
    /// When a failing disk was told of last.
    logged: Cell<Option<reactor::Instant>>,
    damage: damage::Damage,
}

/// What a shard is to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It gives offsets, and serves clients.
    Leader,
    /// It has a replica; another one leads, or none does.
    Follower,
    /// It has none any more.
    Left,
}

/// A role, in an epoch. A leader stays one until the epoch rises, or its replica leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// Of this shard.
    pub role: Role,
    /// Of the partition.
    pub epoch: LeaderEpoch,
}

/// The offsets of a partition; none is below the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// The first that is kept.
    pub log_start: Offset,
    /// Below it no transaction is open.
    pub last_stable: Offset,
    /// Below it everything is committed; consumers see no more.
    pub high_watermark: Offset,
    /// Below it everything is on this node's disk.
    pub flushed: Offset,
    /// The next that is given.
    pub end: Offset,
}

/// For whom a leader appends, and what for.
#[derive(Debug, Clone, Copy)]
pub struct Appender {
    /// Whose turn and memory it takes.
    pub origin: Origin,
    /// Whether that is somebody who sends much.
    pub weight: Weight,
    /// What he waits for.
    pub acks: Acks,
    /// Whether a full disk takes it.
    pub purpose: Purpose,
}

/// An append whose place is fixed and which is on its way to the disk.
#[derive(Debug, Clone, Copy)]
pub struct Appended {
    /// Offset of the batch's first record.
    pub base_offset: Offset,
    /// The broker's time if the topic stamps with it, or -1; for a retry the largest timestamp of its original.
    pub append_time_ms: i64,
    /// Whether the log had the batch already.
    pub is_repeated: bool,
    last_offset: Offset,
    ticket: Ticket,
    acks: Acks,
    /// A coordinator waits for as long as the leadership lasts.
    purpose: Purpose,
    /// In another one the same offsets may be another's records.
    epoch: LeaderEpoch,
}

impl Appended {
    /// As if no follower had to have it.
    #[must_use]
    pub fn by_leader(self) -> Self {
        Self { acks: Acks::Leader, ..self }
    }
}

impl Partition {
    /// A partition over its log.
    pub fn new(
        id: PartitionId,
        store: Store,
        log: Log,
        config: Arc<TopicConfig>,
        leadership: Leadership,
    ) -> Partition {
        log.fence(leadership.epoch);
        Partition {
            id,
            log,
            store,
            config: RefCell::new(config),
            leadership: Cell::new(leadership),
            changed: Cell::new(None),
            lead: RefCell::new(None),
            moved: Notify::new(),
            admissions: RefCell::default(),
            logged: Cell::new(None),
            damage: damage::Damage::default(),
        }
    }

    /// The topic's configuration as last applied.
    pub fn config(&self) -> Arc<TopicConfig> {
        self.config.borrow().clone()
    }

    /// Takes a new configuration, and what storage reads of it, which says whether there are other replicas.
    pub fn set_config(&self, config: Arc<TopicConfig>, of_log: LogConfig) {
        *self.config.borrow_mut() = config;
        self.log.set_config(of_log);
        self.moved.notify_all();
    }

    /// Role and epoch.
    pub fn leadership(&self) -> Leadership {
        self.leadership.get()
    }

    /// When these took the place of others.
    pub fn leadership_changed(&self) -> Option<reactor::Instant> {
        self.changed.get()
    }

    /// Takes another role or epoch; says whether it is another. Whoever waits in the one before is refused, and none of its batches is
    /// staged any more: from now on the log may be cut.
    pub fn set_leadership(&self, now: Leadership) -> bool {
        let before = self.leadership.replace(now);
        if before == now {
            return false;
        }
        assert!(before.role != Role::Left && before.epoch <= now.epoch, "{now:?} after {before:?}");
        assert!(
            before.role != Role::Leader || before.epoch < now.epoch || now.role == Role::Left,
            "{now:?} after {before:?}"
        );
        self.log.fence(LeaderEpoch(now.epoch.0.saturating_add(i32::from(now.role == Role::Left))));
        self.lead.take();
        self.admissions.take();
        self.changed.set(Some(reactor::now()));
        self.moved.notify_all();
        true
    }

    /// It has followers, in the leadership that has just begun.
    pub fn set_lead(&self, lead: Rc<Lead>) {
        assert!(self.leadership().role == Role::Leader && self.log.is_replicated());
        self.lead.replace(Some(lead));
    }

    /// Those who wait look at that again.
    pub fn lead_has_changed(&self) {
        self.moved.notify_all();
    }

    /// Its followers, if it has any, are to hear of the log's end and start.
    pub fn tell_followers(&self) {
        if let Some(lead) = &*self.lead.borrow()
            && lead.grown.logs.borrow_mut().insert(self.log.id())
        {
            lead.grown.news.notify_one();
        }
    }

    fn lead_is(&self, so: impl FnOnce(&Lead) -> bool) -> bool {
        self.lead.borrow().as_deref().is_some_and(so)
    }

    /// Whether a client is let wait for the followers.
    fn check_followers(&self, is_appended: bool) -> Result<(), AppendError> {
        match self.lead.borrow().as_ref().map(|lead| lead.followers.get()) {
            _ if self.lead_is(|lead| lead.is_in_doubt.get()) => Err(AppendError::NotLeader),
            None | Some(Followers::Enough) => Ok(()),
            Some(Followers::TooFew) => Err(AppendError::TooFewReplicas { is_appended }),
            // Upon this he asks who leads.
            Some(Followers::Silent) => Err(AppendError::NotLeader),
        }
    }

    /// Whether its high watermark is no lower than any that was shown before (KIP-207).
    pub fn check_settled(&self) -> Result<(), ErrorCode> {
        if self.lead_is(|lead| !lead.is_settled.get()) { Err(ErrorCode::OffsetNotAvailable) } else { Ok(()) }
    }

    /// All its offsets, as they are now.
    pub fn bounds(&self) -> Bounds {
        let (log, high_watermark) = (&self.log, self.log.high_watermark());
        let (log_start, flushed, end) = (log.start_offset(), log.flushed_offset(), log.end_offset());
        assert!(log_start <= high_watermark && high_watermark <= flushed && flushed <= end);
        Bounds { log_start, last_stable: log.last_stable_offset(), high_watermark, flushed, end }
    }

    /// First offset that is kept.
    pub fn log_start_offset(&self) -> i64 {
        self.log.start_offset().0
    }

    /// First offset that is not shown to consumers: with one replica, everything that is on disk is committed.
    pub fn high_watermark(&self) -> i64 {
        self.log.high_watermark().0
    }

    /// Enough replicas have everything below `to`. With one replica nobody has to say so.
    pub fn advance_high_watermark(&self, to: Offset) {
        self.log.advance_high_watermark(to);
        self.moved.notify_all();
    }

    /// Marks `watch` under `token` when the bounds of what may be read move, and when the leadership ends. What came before is the
    /// caller's to look at, afterwards.
    pub fn watch(&self, watch: &Watch, token: u32) {
        self.log.watch(watch, token);
    }

    /// As its leader: waits for room, then fixes the offsets of a batch and puts it on its way to the disk.
    pub fn append(
        &self,
        batch: &Checked,
        by: Appender,
    ) -> impl Future<Output = Result<Appended, AppendError>> {
        self.append_if(batch, by, move || Writer::of(&batch.header).is_none_or(|writer| self.admits(writer)))
    }

    async fn append_if(
        &self,
        batch: &Checked,
        by: Appender,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Appended, AppendError> {
        while self.holds_appends() {
            self.moved.notified().await;
        }
        let (Leadership { role: Role::Leader, epoch }, false) =
            (self.leadership(), self.lead_is(|lead| lead.appends.get() == Appends::Refused))
        else {
            return Err(AppendError::NotLeader);
        };
        let Appender { origin, weight, acks, purpose } = by;
        if acks == Acks::All || self.lead_is(|lead| lead.is_in_doubt.get()) {
            self.check_followers(false)?;
        }
        let append =
            Append { bytes: &batch.bytes, header: &batch.header, sent: &batch.sent, purpose, origin, weight };
        let staged = self
            .while_leading(
                (epoch, purpose),
                pin!(self.log.append_if(append, Source::Leader { epoch }, is_wanted)),
            )
            .await;
        // Also of a refusal: another replica may do better.
        self.tell_followers();
        let staged = staged?;
        // Its coordinator has admitted it, so the one before has ended: the marker has gone to a successor.
        if matches!(staged, Err(StageError::InsideTransaction))
            && batch.header.attributes.is_transactional()
            && self.log.is_replicated()
        {
            return Err(AppendError::NotLeader);
        }
        if let Err(StageError::OutOfOrderSequence { expected }) = staged {
            // What is missing may have been refused a moment ago, between two leaderships, and be about to come again. Told that it is out of
            // order, librdkafka numbers anew what it was refused, also a batch that was kept.
            if self.changed.get().is_some_and(|at| at.elapsed() < limits::GAPS_PASS_WITHIN) {
                return Err(AppendError::NotLeader);
            }
            if self.log.is_replicated() {
                return Err(AppendError::GapInDoubt { epoch, expected });
            }
        }
        let Staged { base_offset, last_offset, repeated, ticket } =
            staged.map_err(|error| self.refused(error))?;
        // Kafka 4.3 answers a retry so whatever clock the topic has.
        let append_time_ms = repeated.map_or(batch.append_time_ms, Timestamp::get);
        Ok(Appended {
            base_offset,
            append_time_ms,
            is_repeated: repeated.is_some(),
            last_offset,
            ticket,
            acks,
            purpose,
            epoch,
        })
    }

    /// Whether an [append](Self::append) would wait for more than room.
    pub fn holds_appends(&self) -> bool {
        self.lead_is(|lead| lead.appends.get() == Appends::Held)
    }

    /// What a client is told of an append that has failed. That may wait for the followers, so no other's append must wait for it; and
    /// its request has so many times `left`.
    pub async fn settle(&self, error: AppendError, left: &mut usize) -> AppendError {
        let (&AppendError::GapInDoubt { epoch, expected }, 1..) = (&error, *left) else { return error };
        *left -= 1;
        // In a box: it would else be part of every connection.
        if Box::pin(self.still_leads(epoch)).await {
            AppendError::Stage(StageError::OutOfOrderSequence { expected })
        } else {
            AppendError::NotLeader
        }
    }

    /// Asks the followers whether another has been elected. Who has not heard of his successor lacks what that one has taken, and must
    /// not tell a producer that a batch is missing, nor a consumer that an offset is: clients give up upon that, or begin anew.
    pub async fn still_leads(&self, epoch: LeaderEpoch) -> bool {
        self.still_leads_within(epoch, Duration::ZERO).await
    }

    /// The same for who cannot go on without it. Followers that were late the last time, and have answered since, get so much time.
    pub async fn still_leads_within(&self, epoch: LeaderEpoch, patience: Duration) -> bool {
        let leads = || self.leadership() == (Leadership { role: Role::Leader, epoch });
        let Some(lead) = self.lead.borrow().clone().filter(|_| leads()) else { return leads() };
        let doubt = lead.doubts.get() + 1;
        lead.doubts.set(doubt);
        self.tell_followers();
        // Else each who asks would wait as long, and a request may ask many times.
        if lead.confirmed.get() < lead.overdue.get() {
            return false;
        }
        let answered = async {
            while leads() && lead.confirmed.get() < doubt {
                self.moved.notified().await;
            }
        };
        let (asked, is_patient) = (reactor::now(), lead.was_late.get() && !planted(Planted::NeverPatient));
        let within = if is_patient { patience.max(limits::HELD_MAX) } else { limits::HELD_MAX };
        let _ = reactor::timeout(within, answered).await;
        lead.was_late.set(asked.elapsed() >= limits::HELD_MAX);
        lead.overdue.set(lead.overdue.get().max(doubt));
        lead.confirmed.get() >= doubt
    }

    /// Waits for room for so many bytes of a coordinator that are yet to be made. None where they will be refused.
    pub async fn promise(&self, bytes: usize, origin: Origin) -> Option<storage::Promise> {
        self.log.promise(bytes, Purpose::Coordination, origin).await.ok()
    }

    /// The log has one refusal for want of space and of inodes.
    fn refused(&self, error: StageError) -> AppendError {
        if error == StageError::NoSpace {
            let stats = self.store.stats();
            if stats.few_inodes && !stats.no_space {
                return AppendError::FewInodes;
            }
        }
        AppendError::Stage(error)
    }

    /// Waits for what the append's `acks` ask: this node's disk, or the high watermark too. A retry waits as its original does.
    pub async fn acknowledged(&self, appended: Appended) -> Result<(), AppendError> {
        let durable = self
            .while_leading((appended.epoch, appended.purpose), pin!(self.log.durable(appended.ticket)))
            .await?;
        if self.leadership() != (Leadership { role: Role::Leader, epoch: appended.epoch }) {
            return Err(AppendError::NotLeader);
        }
        durable.map_err(AppendError::Storage)?;
        if appended.acks == Acks::All && self.log.is_replicated() {
            // In a box: it would else be part of every connection.
            return Box::pin(self.committed_for(
                appended.purpose,
                Offset(appended.last_offset.0 + 1),
                appended.epoch,
            ))
            .await;
        }
        Ok(())
    }

    /// Waits for the disk, which may hang: no longer than the leadership lasts, or for a producer is beyond doubt.
    async fn while_leading<T>(
        &self,
        (epoch, purpose): (LeaderEpoch, Purpose),
        awaited: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, AppendError> {
        if !self.log.is_replicated() {
            return Ok(awaited.await);
        }
        let ended = async {
            let is_doubted = || purpose == Purpose::Data && self.lead_is(|lead| lead.is_in_doubt.get());
            while self.leadership() == (Leadership { role: Role::Leader, epoch }) && !is_doubted() {
                self.moved.notified().await;
            }
        };
        match select(awaited, pin!(ended)).await {
            Either::Left((given, _)) => Ok(given),
            Either::Right(_) => Err(AppendError::NotLeader),
        }
    }

    /// Whether [`Self::acknowledged`] is known to return at once.
    pub fn is_acknowledged(&self, appended: Appended) -> bool {
        let reached =
            if appended.acks == Acks::All { self.log.high_watermark() } else { self.log.flushed_offset() };
        reached > appended.last_offset
    }

    /// Waits until the high watermark has come to `end`, which is flushed, while this shard leads in `epoch`.
    pub async fn committed(&self, end: Offset, epoch: LeaderEpoch) -> Result<(), AppendError> {
        self.committed_for(Purpose::Coordination, end, epoch).await
    }

    async fn committed_for(
        &self,
        purpose: Purpose,
        end: Offset,
        epoch: LeaderEpoch,
    ) -> Result<(), AppendError> {
        while self.leadership() == (Leadership { role: Role::Leader, epoch })
            || planted(Planted::WaitsOverCut)
        {
            if self.log.high_watermark() >= end {
                return Ok(());
            }
            if purpose == Purpose::Data {
                self.check_followers(true)?;
            }
            self.moved.notified().await;
        }
        Err(AppendError::NotLeader)
    }

    /// Whether a client that knows `epoch` as the leader's may go on: only with the leader.
    pub fn check_epoch(&self, epoch: i32) -> Result<(), ErrorCode> {
        let own = self.leadership();
        match epoch {
            older if older != -1 && older < own.epoch.0 => Err(ErrorCode::FencedLeaderEpoch),
            newer if newer > own.epoch.0 => Err(ErrorCode::UnknownLeaderEpoch),
            _ if own.role != Role::Leader || self.lead_is(|lead| lead.is_hidden.get()) => {
                Err(ErrorCode::NotLeaderOrFollower)
            }
            _ => Ok(()),
        }
    }

    /// Whether it is time to say again that the disk fails: clients ask again and again.
    fn logs_now(&self) -> bool {
        let due = self.logged.get().is_none_or(|logged| logged.elapsed() >= limits::READ_FAILED_LOGGED_EVERY);
        if due {
            self.logged.set(Some(reactor::now()));
        }
        due
    }

    /// Moves the log start to `offset` (-1: to the high watermark) and gives the new one once it is durable.
    pub async fn delete_records(&self, offset: i64) -> Result<i64, ErrorCode> {
        self.check_epoch(-1)?;
        // As in Kafka: it would take the last records of keys. A coordinator's topic only says that it is compacted.
        if self.log.config().compaction.is_some() && !self.config().deletes() {
            return Err(ErrorCode::PolicyViolation);
        }
        // A successor may have more.
        if !(0..=self.high_watermark()).contains(&offset)
            && !planted(Planted::DeletesUnasked)
            && !self.still_leads(self.leadership().epoch).await
        {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let high_watermark = self.high_watermark();
        let before = if offset == -1 { high_watermark } else { offset };
        if offset == -1 || before > high_watermark {
            self.check_settled().map_err(|_| ErrorCode::LeaderNotAvailable)?;
        }
        if before < 0 || before > high_watermark {
            return Err(ErrorCode::OffsetOutOfRange);
        }
        let leadership = self.leadership();
        match self.log.delete_records(Offset(before)).await {
            Ok(start) => {
                // Else the next leader might show them again.
                self.tell_followers();
                while self.lead_is(|lead| lead.start.get() < start) && self.leadership() == leadership {
                    self.check_followers(false).map_err(|error| error.code())?;
                    self.moved.notified().await;
                }
                if self.leadership() == leadership {
                    Ok(start.0)
                } else {
                    Err(ErrorCode::NotLeaderOrFollower)
                }
            }
            Err(error) => {
                if self.logs_now() {
                    tracing::error!(partition = %self.log.name(), %error, "records not deleted");
                }
                Err(storage_code(&error))
            }
        }
    }

    /// The last epoch that is not above the one asked, and the offset at which it ended; -1 for none.
    pub fn epoch_end(&self, epoch: i32) -> (i32, i64) {
        // Not the high watermark: that of a new leader may be behind what was read of the one before.
        let flushed = self.log.flushed_offset().0;
        // The log knows of an epoch only from its first record on.
        let now = self.leadership().epoch.0;
        if epoch == now {
            return (epoch, flushed);
        }
        let end = self.log.epoch_end(LeaderEpoch(epoch));
        if end.epoch == LeaderEpoch::NONE && (0..now).contains(&epoch) {
            // Nothing of it has come here, nor of a later one.
            return (self.log.epochs().last().map_or(epoch, |newest| newest.0.0), flushed);
        }
        (end.epoch.0, end.end.0.min(flushed))
    }
}

#[cfg(test)]
mod tests;
