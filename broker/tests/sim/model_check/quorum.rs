//! A model of the metadata quorum. A message arrives immediately or never; [`randomized`](super::randomized)
//! covers delays and duplicates.

use broker_config::ids::NodeId;
use broker_consensus::quorum::{Entry, Member, PersistentState, Raft, Voters};
use bytes::Bytes;
use reactor::injected_bugs::InjectedBug;

use super::model_checker::{Model, Transitions, assert_safe, assert_violated};

/// The remaining budget of events, and the model's options.
#[derive(Clone, Copy, Default, Hash)]
struct Bounds {
    /// The highest term to explore.
    term: u64,
    proposals: u8,
    restarts: u8,
    changes: u8,
    /// Lost disks whose members keep their old identity, which is a bug in the driver.
    wipes: u8,
    /// Whether a write becomes durable in a separate step, rather than immediately.
    separate_sync: bool,
    /// Whether an election is a single, successful step, which allows exploring more terms.
    atomic_election: bool,
}

#[derive(Clone, Hash)]
struct Quorum {
    members: Vec<(Raft, PersistentState)>,
    initial_voters: Voters,
    /// Every entry that any member has reported as committed.
    committed: Vec<Entry>,
    /// The leader of each term.
    leaders: Vec<Option<Member>>,
    /// The reason why recovery would reject a write, if any.
    corruption: Option<&'static str>,
    bounds: Bounds,
}

#[derive(Debug)]
#[allow(dead_code, reason = "the fields are only printed")]
enum Step {
    ElectionTimeout(usize),
    /// Wins an election with the votes of the members in the bit mask.
    WinElection(usize, u32),
    /// Two members exchange messages this many times. Later messages, and all those for other members, are
    /// lost.
    Exchange(usize, usize, u8),
    Sync(usize),
    Propose(usize),
    ChangeVoters {
        by: usize,
        toggled: usize,
    },
    Restart(usize),
    LoseDisk(usize),
}

pub(crate) fn member(index: usize) -> Member {
    Member { node: NodeId(index as i32), disk: 1 }
}

impl Quorum {
    fn new(count: usize, bounds: Bounds) -> Self {
        let initial_voters = Voters::new((0..count).map(member)).unwrap();
        let mut quorum = Self {
            members: Vec::new(),
            initial_voters,
            committed: Vec::new(),
            leaders: vec![None; bounds.term as usize + 1],
            corruption: None,
            bounds,
        };
        quorum.members = (0..count)
            .map(|index| start_member(index, count, PersistentState::new(quorum.initial_voters.clone())))
            .collect();
        quorum
    }

    fn sync(&mut self, index: usize) {
        let (raft, stored) = &mut self.members[index];
        while let Some(write) = raft.take_write() {
            self.corruption = self.corruption.or(stored.apply_write(write).err());
            raft.on_synced();
        }
    }

    fn push_step(&self, step: Step, change: impl FnOnce(&mut Self), out: &mut Transitions<Self>) {
        let mut next = self.clone();
        change(&mut next);
        for index in 0..next.members.len() {
            if !next.bounds.separate_sync {
                next.sync(index);
            }
            next.members[index].0.take_messages();
        }
        if next.members.iter().all(|(raft, _)| raft.term() <= self.bounds.term) {
            out.push((step, next.checked()));
        }
    }

    fn checked(mut self) -> Result<Self, String> {
        self.corruption.map_or(Ok(()), Err)?;
        for (raft, _) in &self.members {
            let (id, entries) = (raft.id(), raft.committed_after(0));
            if entries.iter().zip(&self.committed).any(|(one, other)| one != other) {
                return Err(format!(
                    "{id:?} has committed {entries:?}, which conflicts with the earlier {:?}",
                    self.committed
                ));
            }
            if let Some(index) = raft.conflicting_index() {
                return Err(format!("a leader contradicts entry {index} of {id:?}"));
            }
            self.committed.extend(entries.iter().skip(self.committed.len()).cloned());
            if raft.is_leader() && *self.leaders[raft.term() as usize].get_or_insert(id) != id {
                return Err(format!("two leaders in term {}", raft.term()));
            }
        }
        Ok(self)
    }

    fn elections(&self, candidate: usize, out: &mut Transitions<Self>) {
        for voters in (0..1_u32 << self.members.len()).filter(|voters| voters >> candidate & 1 == 0) {
            let mut state = self.clone();
            state.members[candidate].0.on_election_timeout();
            // Run the pre-vote round and then the real one.
            for _ in 0..2 {
                state.sync(candidate);
                for (to, request) in state.members[candidate].0.take_messages() {
                    let voter = to.node.0 as usize;
                    if voters >> voter & 1 == 1 && !state.members[candidate].0.is_leader() {
                        state.members[voter].0.receive(member(candidate), request);
                        state.sync(voter);
                        for (_, response) in state.members[voter].0.take_messages() {
                            state.members[candidate].0.receive(to, response);
                        }
                    }
                }
            }
            if state.members[candidate].0.is_leader() {
                state.push_step(Step::WinElection(candidate, voters), |_| {}, out);
            }
        }
    }

    /// Adds a step for each prefix of an exchange that `one` starts with `other`.
    fn exchanges(&self, one: usize, other: usize, out: &mut Transitions<Self>) {
        let (mut state, mut from, mut to) = (self.clone(), one, other);
        state.members[one].0.retransmit();
        for count in 1..=6 {
            let mut messages = state.members[from].0.take_messages();
            messages.retain(|(receiver, _)| *receiver == member(to));
            if messages.is_empty() {
                return;
            }
            for (_, message) in messages {
                state.members[to].0.receive(member(from), message);
            }
            if !state.bounds.separate_sync {
                state.sync(to);
            }
            state.push_step(Step::Exchange(one, other, count), |_| {}, out);
            (from, to) = (to, from);
        }
    }
}

fn start_member(index: usize, count: usize, stored: PersistentState) -> (Raft, PersistentState) {
    let mut raft = Raft::new(member(index), stored.clone());
    raft.set_members((0..count).map(member).collect());
    (raft, stored)
}

impl Model for Quorum {
    type Step = Step;

    fn transitions(&self) -> Transitions<Self> {
        let (mut out, bounds, count) = (Vec::new(), self.bounds, self.members.len());
        for (index, (raft, stored)) in self.members.iter().enumerate() {
            if raft.term() < bounds.term && !raft.is_leader() && bounds.atomic_election {
                self.elections(index, &mut out);
            } else if raft.term() < bounds.term && !raft.is_leader() {
                self.push_step(
                    Step::ElectionTimeout(index),
                    |next| next.members[index].0.on_election_timeout(),
                    &mut out,
                );
            }
            if bounds.separate_sync {
                self.push_step(Step::Sync(index), |next| next.sync(index), &mut out);
            }
            if bounds.proposals > 0 && raft.is_active_leader() {
                let propose = |next: &mut Self| {
                    next.bounds.proposals -= 1;
                    next.members[index].0.propose(Bytes::from(vec![bounds.proposals])).unwrap();
                };
                self.push_step(Step::Propose(index), propose, &mut out);
            }
            if bounds.restarts > 0 {
                let restart = |next: &mut Self| {
                    (next.members[index], next.bounds.restarts) =
                        (start_member(index, count, stored.clone()), bounds.restarts - 1);
                };
                self.push_step(Step::Restart(index), restart, &mut out);
            }
            if bounds.wipes > 0 {
                let empty = start_member(index, count, PersistentState::new(self.initial_voters.clone()));
                self.push_step(
                    Step::LoseDisk(index),
                    |next| (next.members[index], next.bounds.wipes) = (empty, bounds.wipes - 1),
                    &mut out,
                );
            }
            for other in 0..count {
                let is_voter =
                    |candidate: &Member| raft.voters().contains(*candidate) != (*candidate == member(other));
                let voters = Voters::new((0..count).map(member).filter(is_voter))
                    .filter(|_| bounds.changes > 0 && raft.is_leader());
                if let Some(voters) = voters {
                    let change = |next: &mut Self| {
                        next.bounds.changes -= u8::from(next.members[index].0.change_voters(voters).is_ok());
                    };
                    self.push_step(Step::ChangeVoters { by: index, toggled: other }, change, &mut out);
                }
                if other != index {
                    self.exchanges(index, other, &mut out);
                }
            }
        }
        out
    }

    fn has_progressed(&self) -> bool {
        self.committed.len() > 1
    }
}

#[test]
fn all_members_commit_the_same_log() {
    assert_safe(&Quorum::new(3, Bounds { term: 1, proposals: 1, restarts: 1, ..Bounds::default() }));
    assert_safe(&Quorum::new(
        2,
        Bounds { term: 2, changes: 1, restarts: 1, separate_sync: true, ..Bounds::default() },
    ));
}

#[test]
fn lost_votes_violate_safety() {
    assert_violated(None, &Quorum::new(3, Bounds { term: 1, wipes: 1, ..Bounds::default() }));
    assert_violated(
        Some(InjectedBug::VoteBeforeSync),
        &Quorum::new(3, Bounds { term: 1, restarts: 1, separate_sync: true, ..Bounds::default() }),
    );
}

#[test]
#[ignore = "takes minutes; run with .ci/long model_check"]
fn quorum_is_safe_in_large_state_spaces() {
    assert_safe(&Quorum::new(3, Bounds { term: 2, proposals: 1, restarts: 1, ..Bounds::default() }));
    assert_safe(&Quorum::new(3, Bounds { term: 2, changes: 1, ..Bounds::default() }));
    let at_once = Bounds { atomic_election: true, ..Bounds::default() };
    for (bug, count, bounds) in [
        (InjectedBug::OldTermsCounted, 3, Bounds { term: 4, ..at_once }),
        (InjectedBug::VoterChangeBeforeCommit, 4, Bounds { term: 3, changes: 2, ..at_once }),
    ] {
        assert_violated(Some(bug), &Quorum::new(count, bounds));
    }
    assert_safe(&Quorum::new(3, Bounds { term: 4, ..at_once }));
}
