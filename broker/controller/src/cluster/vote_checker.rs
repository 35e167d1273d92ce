//! A simulator invariant: a vote that was sent to another node must still be on disk after a restart.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use broker_consensus::quorum::{Member, Vote};

thread_local! {
    /// The last vote that each disk has sent, and the most recent voter since [`take_voter`] was last called.
    static VOTES: RefCell<BTreeMap<u64, Vote>> = const { RefCell::new(BTreeMap::new()) };
    static VOTER: Cell<Option<Member>> = const { Cell::new(None) };
}

pub(super) fn record_vote(voter: Member, vote: Vote) {
    VOTES.with_borrow_mut(|votes| votes.insert(voter.disk, vote));
    VOTER.set(Some(voter));
}

/// Checks the vote that `voter` recovered at startup against the last one that it sent.
pub(super) fn check_vote(voter: Member, recovered: Vote) {
    let sent = VOTES.with_borrow(|votes| votes.get(&voter.disk).copied());
    assert!(
        sent.is_none_or(|sent| sent.term < recovered.term || sent == recovered),
        "{voter:?} sent {sent:?} but recovered {recovered:?}"
    );
}

/// Returns the member that most recently granted a vote since the last call, if any.
pub fn take_voter() -> Option<Member> {
    VOTER.take()
}

/// Clears the recorded votes. Call this before simulating a new cluster.
pub fn reset_votes() {
    VOTES.take();
}
