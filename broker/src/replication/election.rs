//! Who leads a partition next. Planned or not, it is the same: the old epoch is closed, members answer, the controller chooses.

use reactor::planted::{Planted, planted};
use storage::types::{LogId, Offset};

use super::in_sync::InSync;
use super::leader::Synced;

/// What a member says when it has applied a closing. One whose log is damaged says nothing: it would look like a short one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Answer {
    /// The version of its image.
    pub applied: u64,
    /// What it has, with all that it ever took from the old leader synced.
    pub synced: Synced,
    /// Where its log starts.
    pub start: Offset,
}

/// The choice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Elected {
    /// A log and no node, which may lose its disk before its first word.
    pub log: LogId,
    /// It takes this start over, so that no deleted record comes back.
    pub start: Offset,
}

/// In the controller's memory only: the next one asks again.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Election {
    set: InSync,
    closed_at: u64,
    /// In the order of the members.
    answers: Vec<Option<Answer>>,
}

impl Election {
    /// Among this set, whose leadership the image of version `closed_at` has ended.
    pub fn new(set: InSync, closed_at: u64) -> Self {
        Self { answers: vec![None; set.members().len()], set, closed_at }
    }

    /// Whether it counts: that of a member, which takes nothing of the old leader any more.
    pub fn answer(&mut self, log: LogId, answer: Answer) -> bool {
        let place = self.set.members().iter().position(|member| *member == log);
        let place =
            place.filter(|_| answer.applied >= self.closed_at || planted(Planted::AnswerBeforeClosing));
        place.map(|place| self.answers[place] = Some(answer)).is_some()
    }

    /// The most complete of those that have answered, once these are enough; of several, the one of the lowest `rank`.
    pub fn winner<R: Ord>(&self, rank: impl Fn(LogId) -> R) -> Option<Elected> {
        let answers = || {
            self.set.members().iter().zip(&self.answers).filter_map(|(log, answer)| Some((*log, (*answer)?)))
        };
        if answers().count() < self.set.answers_needed() {
            return None;
        }
        let (log, best) =
            answers().max_by_key(|(log, answer)| (answer.synced, std::cmp::Reverse(rank(*log))))?;
        // A start that a leader has moved beyond what is committed was answered to nobody.
        let start = answers().map(|(_, answer)| answer.start).max()?.min(best.synced.end);
        Some(Elected { log, start })
    }
}
