//! What a group is charged with for its members.
//!
//! The log's record of a group, and the topics of its generation, stay in memory when members leave or say less, and a start makes
//! members of that record again. So what a member gives back stays charged to its client for as long as one of these is that large. It
//! is the first that another member of the group has: nobody is refused in the place of one that has left, unless that was at
//! another address and he has his share already.

use storage::Origin;

use crate::coordinator::group::memory::Held;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Charges {
    members_bytes: usize,
    /// Of ids that members are to come back with.
    pending_bytes: usize,
    /// What members had when the record was made that the log has, or may have,
    recorded_bytes: usize,
    /// when the one was made that is on its way,
    recording_bytes: usize,
    /// and what of them the topics take that they subscribed to then.
    subscribed_bytes: usize,
    /// By how much the most of these is more than the members' now.
    kept: Option<Held>,
    /// Whose member has changed last: it keeps more, or is the first to keep less.
    last: Origin,
}

impl Charges {
    /// Bytes that members may have without the group taking more.
    fn spare(&self) -> usize {
        let most = self.recorded_bytes.max(self.recording_bytes).max(self.subscribed_bytes);
        most.saturating_sub(self.members_bytes + self.pending_bytes)
    }

    /// Those of them that are open to a client who wants so many.
    pub(super) fn spare_for(&self, origin: Origin, wanted: usize) -> usize {
        let Some(kept) = &self.kept else { return 0 };
        if kept.memory().lets_take_over(origin, wanted, self.spare()) {
            self.spare()
        } else {
            kept.of_address_or_nobody(origin)
        }
    }

    /// An id is given out that takes so much.
    pub(super) fn take_pending(&mut self, origin: Origin, bytes: usize, all: &mut Held) {
        self.take(origin, bytes, all);
        self.members_bytes -= bytes;
        self.pending_bytes += bytes;
    }

    /// It is used or forgotten.
    pub(super) fn give_back_pending(&mut self, origin: Origin, bytes: usize, all: &mut Held) {
        self.pending_bytes -= bytes;
        self.members_bytes += bytes;
        self.give_back(origin, bytes, all);
    }

    /// A member has so much more.
    pub(super) fn take(&mut self, origin: Origin, bytes: usize, all: &mut Held) {
        self.members_bytes += bytes;
        self.last = origin;
        self.settle(all);
        all.take(origin, bytes);
    }

    /// A member has so much less.
    pub(super) fn give_back(&mut self, origin: Origin, bytes: usize, all: &mut Held) {
        all.give_back(origin, bytes);
        self.members_bytes -= bytes;
        self.last = origin;
        self.settle(all);
    }

    /// A record of the members as they are is on its way.
    pub(super) fn begin_record(&mut self) {
        assert_eq!(self.recording_bytes, 0, "one record at a time");
        self.recording_bytes = self.members_bytes;
    }

    /// The same of one that says what the last one did.
    pub(super) fn repeat_record(&mut self) {
        self.recording_bytes = self.recorded_bytes;
    }

    /// It is durable.
    pub(super) fn end_record(&mut self, all: &Held) {
        self.recorded_bytes = std::mem::take(&mut self.recording_bytes);
        self.settle(all);
    }

    /// It could not be written, and the log may have either.
    pub(super) fn doubt_record(&mut self) {
        self.recorded_bytes = self.recorded_bytes.max(std::mem::take(&mut self.recording_bytes));
    }

    /// The topics of the members as they are take so much.
    pub(super) fn subscribe(&mut self, bytes: usize, all: &Held) {
        self.subscribed_bytes = bytes.min(self.members_bytes);
        self.settle(all);
    }

    fn settle(&mut self, all: &Held) {
        let spare = self.spare();
        if spare == 0 {
            self.kept = None;
        } else {
            self.kept.get_or_insert_with(|| Held::nothing(all.memory())).resize(self.last, spare);
        }
    }
}
