//! What reads have found out about a replica's files since the start.

use std::cell::{Cell, OnceCell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;

use reactor::planted::{Planted, planted};
use storage::StorageError;
use storage::types::{LeaderEpoch, Offset};

use super::Partition;
use crate::limits::UNREADABLE_REPORTED_FOR;
use crate::shard::lead::Damaged;

#[derive(Default)]
pub(super) struct Damage {
    /// What could not be read last.
    unreadable: RefCell<Option<Box<Unreadable>>>,
    /// Bytes were not what had been written, somewhere below this.
    below: Cell<Option<Offset>>,
    /// The last leadership whose coordinator has loaded it.
    loaded_in: Cell<Option<LeaderEpoch>>,
    told_to: OnceCell<Rc<Damaged>>,
}

/// A file that could not be read.
struct Unreadable {
    at: reactor::Instant,
    file: PathBuf,
    /// The first record that was wanted of it, or of the log.
    offset: i64,
    /// The partition was offline.
    offline: bool,
}

impl Partition {
    /// Where it says that it is damaged, if there are other replicas.
    pub fn tell_damage_to(&self, all: &Rc<Damaged>) {
        self.damage.told_to.get_or_init(|| Rc::clone(all));
    }

    /// A read has found damage, and does not know where. Where there are other replicas, one of these leads.
    pub fn note_damage(&self) {
        let is_low = planted(Planted::DamageAtStart);
        self.note_damage_below(if is_low {
            Offset(self.log_start_offset() + 1)
        } else {
            self.log.end_offset()
        });
    }

    /// Likewise, in a record below this.
    pub fn note_damage_below(&self, end: Offset) {
        self.damage.below.set(self.damage.below.get().max(Some(end)));
        self.damage.told_to.get().map(|all| all.borrow_mut().insert(self.log.id()));
        self.tell_followers();
    }

    /// The record at `offset` was wanted.
    pub(super) fn note_unreadable(&self, cause: &StorageError, offset: i64) {
        if cause.is_damage() {
            self.note_damage_below(Offset(offset.saturating_add(1)));
        }
        self.damage.unreadable.replace(cause.path().map(|file| {
            let (at, offline) = (reactor::now(), self.log.is_offline());
            Box::new(Unreadable { at, file: file.to_path_buf(), offset, offline })
        }));
    }

    /// The coordinator of this epoch has read all of it, or may do without the rest.
    pub fn note_loaded(&self, epoch: LeaderEpoch) {
        self.damage.loaded_in.set(Some(epoch));
    }

    /// Whether that of this leadership has.
    pub fn is_loaded(&self) -> bool {
        self.damage.loaded_in.get() == Some(self.leadership().epoch)
    }

    /// Whether another replica may have what this leader cannot read.
    pub fn has_other_copies(&self) -> bool {
        self.log.is_replicated() && !self.lead_is(|lead| lead.was_only_copy)
    }

    /// Whether any damage was found.
    pub fn is_damaged(&self) -> bool {
        self.damage.below.get().is_some()
    }

    /// Whether that may be in records that are not deleted since.
    pub fn keeps_damage(&self) -> bool {
        self.damage
            .below
            .get()
            .is_some_and(|end| end > self.log.start_offset() || planted(Planted::TrimmedDamageStays))
    }

    /// The file or folder of the partition that has failed: it is offline, or could not be read lately and was not repaired since.
    pub fn failed_file(&self) -> Option<PathBuf> {
        let offline = self.log.is_offline();
        let unreadable = self.damage.unreadable.borrow();
        let lately = unreadable.as_ref().filter(|failed| {
            // It serves again when its files are back, or are not wanted any more.
            let repaired = failed.offline && !offline || failed.offset < self.log_start_offset();
            !repaired && failed.at.elapsed() < UNREADABLE_REPORTED_FOR
        });
        let file = lately.map(|failed| failed.file.clone());
        // Nobody reads a replica again that has given way.
        let is_damaged = self.log.is_replicated() && self.keeps_damage();
        file.or_else(|| (offline || is_damaged).then(|| self.log.folder()))
    }
}
