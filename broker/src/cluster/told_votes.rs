//! For the simulator: a vote that was told is found again at the next start.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::quorum::{Member, Vote};

thread_local! {
    /// The last vote that each disk has told another node, and who has told one since that was asked.
    static VOTES: RefCell<BTreeMap<u64, Vote>> = const { RefCell::new(BTreeMap::new()) };
    static VOTER: Cell<Option<Member>> = const { Cell::new(None) };
}

pub(super) fn note_vote(voter: Member, vote: Vote) {
    VOTES.with_borrow_mut(|votes| votes.insert(voter.disk, vote));
    VOTER.set(Some(voter));
}

/// With which a voter starts.
pub(super) fn check_vote(voter: Member, found: Vote) {
    let told = VOTES.with_borrow(|votes| votes.get(&voter.disk).copied());
    assert!(
        told.is_none_or(|told| told.term < found.term || told == found),
        "{voter:?} has told {told:?}, and has {found:?}"
    );
}

/// Who has given another his vote since this was asked last.
pub fn take_voter() -> Option<Member> {
    VOTER.take()
}

/// Before a cluster begins.
pub fn forget_votes() {
    VOTES.take();
}
