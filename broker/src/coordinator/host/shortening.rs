//! Keeps the log of a host short: writes snapshots ([`crate::coordinator::group::snapshot`]), and moves the log start behind them.
//!
//! Only whole segments leave the disk, so each snapshot begins one: what the log takes does not depend on `segment.bytes`.

use std::rc::Rc;

use futures_channel::oneshot;
use reactor::Priority;
use reactor::planted::{Planted, planted};
use storage::types::Offset;
use storage::{Origin, Weight};
use tracing::warn;
use wire::kafka::ErrorCode;

use super::{GroupHost, NotStaged, Room, Work};
use crate::coordinator::load::SNAPSHOT_OWED_AGAIN;
use crate::coordinator::{Record, SnapshotMark, Walked, limits};

/// Short records that one part of a snapshot stands for, about.
const SNAPSHOT_WEIGHT: u64 = 1_000;

/// Where a snapshot begins that is durable.
#[derive(Clone, Copy)]
pub(super) struct Snapshot {
    start: Offset,
    mark: SnapshotMark,
}

/// What has become of a part of a snapshot.
pub(super) enum Part {
    /// It is durable, and the next begins here.
    Written(Option<Walked>),
    /// Nothing: the part behind this place needs so many KiB of room.
    Large(Option<Walked>, u64),
}

impl GroupHost {
    pub(super) fn shorten_when_due(self: &Rc<Self>) {
        let mut coordinator = self.coordinator.borrow_mut();
        if !coordinator.wants_snapshot() || self.keeps_log.get() || self.check_open().is_err() {
            return;
        }
        // The first of a life has none before it, and lives may be so short that the log gets too long by that.
        let is_first = self.last_snapshot.get().is_none();
        let twice = coordinator.has_outgrown_log() || (is_first && coordinator.has_long_log());
        let shortened = self.clone().shorten(self.loads.get(), coordinator.snapshot_begins(), twice);
        reactor::spawn(Priority::Background, "group-snapshot", shortened).detach();
    }

    /// Just after a load: no follower can be filled until the log starts behind it.
    pub(super) fn leave_damage_behind(self: &Rc<Self>) {
        let (host, load, end) = (self.clone(), self.loads.get(), self.partition.log.end_offset());
        let shortened = async move {
            let mut pause = SNAPSHOT_OWED_AGAIN.0;
            while host.loads.get() == load && !host.is_gone() && host.partition.log.start_offset() < end {
                if host.check_open().is_ok() && !host.coordinator.borrow().is_in_snapshot() {
                    let mark = host.coordinator.borrow_mut().snapshot_begins();
                    host.clone().shorten(load, mark, true).await;
                }
                if planted(Planted::SnapshotOwedOnce) {
                    return;
                }
                reactor::sleep(pause).await;
                pause = (2 * pause).min(SNAPSHOT_OWED_AGAIN.1);
            }
        };
        if !self.keeps_log.get() {
            reactor::spawn(Priority::Background, "group-snapshot", shortened).detach();
        }
    }

    /// Writes what is live once more, or `twice`, then moves the log start up to where that was done the time before. All is given up
    /// when the groups are read again meanwhile.
    async fn shorten(self: Rc<Self>, load: u64, mark: SnapshotMark, twice: bool) {
        let partition = self.partition.log.name();
        let mut before = self.write_snapshot(load, mark).await;
        if twice && before.is_ok() {
            let mark = self.coordinator.borrow_mut().snapshot_begins();
            before = self.write_snapshot(load, mark).await;
        }
        let cut = match before {
            Ok(None) => Ok(None),
            Ok(Some(Snapshot { start, mark })) => self
                .cut(start, load)
                .await
                .map(|()| Some(mark))
                .map_err(|code| warn!(%partition, ?code, "log of groups not shortened")),
            Err(code) => {
                warn!(%partition, ?code, "groups not written once more, their log stays long");
                Err(())
            }
        };
        if self.loads.get() != load {
            return;
        }
        let Ok(cut) = cut else { return self.coordinator.borrow_mut().snapshot_fails() };
        self.coordinator.borrow_mut().snapshot_ends(cut);
        // What was appended or deleted meanwhile may be the last for long.
        self.shorten_when_due();
    }

    async fn cut(&self, start: Offset, load: u64) -> Result<(), ErrorCode> {
        // No snapshot has the positions of open transactions.
        if !planted(Planted::StartPassesTransaction) {
            self.carry_over(start, load).await?;
        }
        self.partition.delete_records(start.0).await.map(drop)
    }

    /// Gives the one before it, when it is durable.
    async fn write_snapshot(&self, load: u64, mark: SnapshotMark) -> Result<Option<Snapshot>, ErrorCode> {
        let check_load = || {
            let is_same = self.loads.get() == load && !self.is_gone();
            if is_same { Ok(()) } else { Err(ErrorCode::NotCoordinator) }
        };
        self.partition.log.end_segment().await;
        let start = self.partition.log.end_offset();
        let (mut after, mut room) = (None, Room::default());
        loop {
            check_load()?;
            let (done, written) = oneshot::channel();
            self.work.borrow_mut().push_back(Work::Snapshot(after, room, done));
            self.work_added.notify_all();
            (after, room) = match written.await.unwrap_or(Err(ErrorCode::NotCoordinator))? {
                Part::Written(None) => break,
                Part::Written(next) => (next, Room::default()),
                Part::Large(after, kib) => (after, self.room(kib, Origin::UNKNOWN).await),
            };
        }
        check_load()?;
        Ok(self.last_snapshot.replace(Some(Snapshot { start, mark })))
    }

    pub(super) async fn append_snapshot(
        self: &Rc<Self>,
        after: Option<Walked>,
        room: Room,
        done: oneshot::Sender<Result<Part, ErrorCode>>,
    ) {
        let unstaged = self.work.borrow().iter().find_map(|work| match work {
            Work::Append(append, _) => Some(append.id),
            Work::Snapshot(..) => None,
        });
        let part = self.coordinator.borrow().snapshot(after.as_ref(), SNAPSHOT_WEIGHT, unstaged);
        let largest_kib = part.records.iter().map(Record::kib).max().unwrap_or(0);
        if largest_kib >= room.kib + limits::LARGE_RECORD_KIB.get() {
            let _ = done.send(Ok(Part::Large(after, part.records.iter().map(Record::kib).sum())));
            return;
        }
        let staged = self.stage(&part.records, Weight::Promised).await;
        drop(room);
        match staged {
            // Half a part says nothing that the log before it does not say.
            Err(NotStaged { code, .. }) => {
                let _ = done.send(Err(code));
            }
            Ok(staged) => {
                let host = self.clone();
                let report = async move {
                    let _ = done.send(host.wait(staged).await.map(|()| Part::Written(part.next)));
                };
                reactor::spawn(Priority::Latency, "group-snapshot", report).detach();
            }
        }
    }
}
