//! A member's way to its target. The one rule: it gets a partition only when nobody has it, and has it until it says that it has
//! given it up, or is removed.

use std::sync::Arc;

use wire::kafka::Str;

use super::entry::Fact;
use super::member::{Current, Member, Owned, Partition, Progress, since};
use super::step::Step;

/// What a member says of where it stands.
#[derive(Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) epoch: i32,
    /// Sorted. `None`: it may have all that it was given.
    pub(super) owned: Option<&'a [Partition]>,
}

impl Claim<'_> {
    fn keeps_any(self, given: &[Owned]) -> bool {
        given
            .iter()
            .any(|(partition, _)| self.owned.is_none_or(|owned| owned.binary_search(partition).is_ok()))
    }
}

impl<T> Step<'_, T> {
    /// Brings the member as far as it can get now.
    pub(super) fn reconcile(&mut self, id: &Str, claim: Claim<'_>) {
        let member = self.group.state.member(id);
        let (before, state) = (&*member.current, &self.group.state);
        // In a step that has said something it may have left topics.
        let is_there = before.progress == Progress::Stable
            && before.epoch == state.target.epoch
            && self.records.is_empty();
        if is_there || claim.keeps_any(&before.revoking) {
            return;
        }
        let mut next = self.next_of(&member, claim);
        if next == *before {
            return;
        }
        // Not its last epoch but the one that it knows, however many answers it misses.
        next.previous_epoch = claim.epoch;
        self.end_wait(id);
        if next.progress == Progress::Unrevoked {
            self.wait_for(id, &member.terms);
        }
        next.assigned.shrink_to_fit();
        self.say(Fact::Current(id.clone(), Some(Arc::new(next))));
    }

    /// What it was told to give up it has.
    fn next_of(&self, member: &Member, claim: Claim<'_>) -> Current {
        let (before, state, wanted) = (&*member.current, &self.group.state, self.wanted(member));
        let (kept, revoking): (Vec<_>, Vec<_>) =
            before.assigned.iter().partition(|(partition, _)| wanted.binary_search(partition).is_ok());
        if claim.keeps_any(&revoking) {
            return Current { progress: Progress::Unrevoked, assigned: kept, revoking, ..*before };
        }
        let epoch = state.target.epoch;
        let given = wanted.iter().filter_map(|&partition| {
            let is_free =
                || state.owners(partition) == i16::from(since(&before.revoking, partition).is_some());
            Some((partition, since(&kept, partition).or_else(|| is_free().then_some(epoch))?))
        });
        let assigned: Vec<_> = given.collect();
        let progress = if assigned.len() == wanted.len() { Progress::Stable } else { Progress::Unreleased };
        Current { epoch, progress, assigned, revoking: Vec::new(), ..*before }
    }

    /// Its target, without topics that it has left since that was made.
    fn wanted(&self, member: &Member) -> Vec<Partition> {
        let state = &self.group.state;
        let is_wanted = |run: &&[Partition]| {
            !state.is_assigning()
                || self.catalog.name_of(&run[0].0).is_some_and(|name| state.subscribes(&member.terms, name))
        };
        member.target().chunk_by(|a, b| a.0 == b.0).filter(is_wanted).flatten().copied().collect()
    }
}
