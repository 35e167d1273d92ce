//! One leadership of a partition: who has what, the high watermark, and changes of the in-sync set.

use reactor::planted::{Planted, planted};
use storage::types::{LeaderEpoch, LogId, Offset};

use super::in_sync::{Change, InSync, Request};

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Leader {
    own: LogId,
    epoch: LeaderEpoch,
    /// Where its epoch begins.
    mark: Offset,
    /// See [`InSync::needed`].
    copies_min: usize,
    set: InSync,
    /// Until the version moves both sets must be satisfied: nobody knows which one an election would ask.
    asked: Option<(Change, InSync)>,
    /// How far those have synced that have synced the mark, the leader among them; by their ids.
    copies: Vec<(LogId, Offset)>,
    high_watermark: Option<Offset>,
}

/// What a replica has on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Synced {
    /// The highest epoch that it has ever marked. Of two replicas the one with the newer is the more complete, however short it is.
    pub newest_mark: LeaderEpoch,
    /// Its end.
    pub end: Offset,
}

/// Why the set may not change so now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Another change is asked for.
    Busy,
    /// It would be no change, or the leader would go.
    Senseless,
    /// Fewer than `min.insync.replicas` would be left.
    TooFew,
    /// Who comes, or too many of the new set, lack the mark or committed records.
    Behind,
}

impl Leader {
    /// A member begins to lead, and writes its mark at `mark`, its log's end.
    pub fn new(own: LogId, (epoch, mark): (LeaderEpoch, Offset), set: InSync, copies_min: usize) -> Self {
        assert!(set.has(own) && copies_min > 0);
        Self { own, epoch, mark, copies_min, set, asked: None, copies: Vec::new(), high_watermark: None }
    }

    /// In which it leads.
    pub fn epoch(&self) -> LeaderEpoch {
        self.epoch
    }

    /// Where that begins.
    pub fn mark(&self) -> Offset {
        self.mark
    }

    /// As its image has it.
    pub fn set(&self) -> &InSync {
        &self.set
    }

    /// Below it all is committed. None until the mark is: before, the leader does not know how much earlier ones have acknowledged.
    pub fn high_watermark(&self) -> Option<Offset> {
        self.high_watermark
    }

    /// A replica, or the leader's own, has synced so much *of this leader's log*: it has said so on a stream of this epoch, after its cut.
    pub fn synced(&mut self, log: LogId, Synced { newest_mark, end }: Synced) {
        if newest_mark != self.epoch && !planted(Planted::CountsWithoutMark) {
            return;
        }
        match self.copies.binary_search_by_key(&log, |(known, _)| *known) {
            Ok(place) => self.copies[place].1 = end.max(self.copies[place].1),
            Err(place) => self.copies.insert(place, (log, end)),
        }
        self.advance();
    }

    /// `min.insync.replicas` has changed, or the number of replicas.
    pub fn set_copies_min(&mut self, copies_min: usize) {
        assert!(copies_min > 0);
        self.copies_min = copies_min;
        self.advance();
    }

    /// Asks for a change of the set, which cannot be taken back.
    pub fn ask(&mut self, change: Change) -> Result<Request, Wait> {
        self.ask_with(change, self.copies_min)
    }

    /// The same to take out a member whose disk is lost. It is no copy, so `min.insync.replicas` does not hold it: two of them would keep
    /// each other in, and all others out.
    pub fn ask_without(&mut self, lost: LogId) -> Result<Request, Wait> {
        self.ask_with(Change::Out(lost), 1)
    }

    fn ask_with(&mut self, change: Change, copies_min: usize) -> Result<Request, Wait> {
        if self.asked.is_some() && !planted(Planted::RequestForgotten) {
            return Err(Wait::Busy);
        }
        let new = self.set.changed(change).filter(|new| new.has(self.own)).ok_or(Wait::Senseless)?;
        // Not only below the high watermark, which trails in a new leader; and it does not wait until the mark is committed, or a set of
        // two of which one is dead never would.
        let known = self.high_watermark.unwrap_or(Offset::ZERO);
        let is_lax = planted(Planted::SetBelowMark) && known == Offset::ZERO;
        let has_all = |end: Option<Offset>| is_lax || end >= Some(known.max(self.mark));
        // A set that is smaller than the setting asks must be able to grow.
        let needed = new.needed(copies_min).min(new.members().len());
        match change {
            Change::Out(_) if new.members().len() < copies_min => return Err(Wait::TooFew),
            Change::In(log) if !has_all(self.end_of(log)) => return Err(Wait::Behind),
            _ if !has_all(self.end_of_so_many(&new, needed)) && !planted(Planted::SetUnchecked) => {
                return Err(Wait::Behind);
            }
            _ => self.asked = Some((change, new)),
        }
        Ok(Request { epoch: self.epoch, version: self.set.version, change })
    }

    /// What it has asked for, to be said again.
    pub fn request(&self) -> Option<Request> {
        self.asked.as_ref().map(|(change, _)| Request {
            epoch: self.epoch,
            version: self.set.version,
            change: *change,
        })
    }

    /// Its image has this set, in its epoch.
    pub fn follow(&mut self, set: &InSync) {
        if set.version > self.set.version {
            assert!(
                self.asked.take().is_some_and(|(_, asked)| asked == *set),
                "only a leader changes its set"
            );
            self.set = set.clone();
            self.advance();
        }
    }

    fn end_of(&self, log: LogId) -> Option<Offset> {
        self.copies.iter().find(|(known, _)| *known == log).map(|(_, end)| *end)
    }

    /// What so many members of a set have synced.
    fn end_of_so_many(&self, set: &InSync, count: usize) -> Option<Offset> {
        let ends = || self.copies.iter().filter(|(log, _)| set.has(*log)).map(|(_, end)| *end);
        ends().filter(|end| ends().filter(|other| other >= end).count() >= count).max()
    }

    fn advance(&mut self) {
        let asked = self.asked.as_ref().map(|(_, asked)| asked);
        let sets = [Some(&self.set).filter(|_| asked.is_none() || !planted(Planted::NewSetAlone)), asked];
        let ends =
            sets.into_iter().flatten().map(|set| self.end_of_so_many(set, set.needed(self.copies_min)));
        self.high_watermark = self.high_watermark.max(ends.fold(self.end_of(self.own), Option::min));
    }
}
