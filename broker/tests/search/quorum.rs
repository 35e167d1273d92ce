//! Members of the metadata quorum. A message arrives at once or never; late and repeated ones are [`weather`](crate::weather)'s.

use broker::ids::NodeId;
use broker::quorum::{Entry, Member, Raft, Stored, Voters};
use bytes::Bytes;
use reactor::planted::Planted;

use crate::breadth::{Next, World, breaks, holds};

/// How much may still happen.
#[derive(Clone, Copy, Default, Hash)]
struct Left {
    /// The last one.
    term: u64,
    groups: u8,
    restarts: u8,
    changes: u8,
    /// Disks that are lost, and whose members go on under their old names: a mistake of whoever runs the quorum.
    wipes: u8,
    /// A write becomes durable by a step of its own; else at once.
    syncs_apart: bool,
    /// An election is one step, and is won: so more terms can be searched.
    elects_at_once: bool,
}

#[derive(Clone, Hash)]
struct Quorum {
    members: Vec<(Raft, Stored)>,
    founders: Voters,
    /// What was ever shown anywhere.
    shown: Vec<Entry>,
    /// Who has led each term.
    leaders: Vec<Option<Member>>,
    /// Why a start would not believe what was written.
    damage: Option<&'static str>,
    left: Left,
}

#[derive(Debug)]
#[allow(dead_code, reason = "printed")]
enum Step {
    TimesOut(usize),
    /// With the votes of these bits.
    Wins(usize, u32),
    /// So many times messages go to and fro; the next are lost, and so is all for others.
    Talk(usize, usize, u8),
    Syncs(usize),
    Proposes(usize),
    Changes {
        by: usize,
        of: usize,
    },
    Restarts(usize),
    LosesItsDisk(usize),
}

pub(crate) fn member(index: usize) -> Member {
    Member { node: NodeId(index as i32), disk: 1 }
}

impl Quorum {
    fn new(count: usize, left: Left) -> Self {
        let founders = Voters::new((0..count).map(member)).unwrap();
        let mut all = Self {
            members: Vec::new(),
            founders,
            shown: Vec::new(),
            leaders: vec![None; left.term as usize + 1],
            damage: None,
            left,
        };
        all.members =
            (0..count).map(|index| started(index, count, Stored::new(all.founders.clone()))).collect();
        all
    }

    fn sync(&mut self, index: usize) {
        let (raft, stored) = &mut self.members[index];
        while let Some(write) = raft.take_write() {
            self.damage = self.damage.or(stored.add(write).err());
            raft.synced();
        }
    }

    fn after(&self, step: Step, change: impl FnOnce(&mut Self), out: &mut Next<Self>) {
        let mut next = self.clone();
        change(&mut next);
        for index in 0..next.members.len() {
            if !next.left.syncs_apart {
                next.sync(index);
            }
            next.members[index].0.take_messages();
        }
        if next.members.iter().all(|(raft, _)| raft.term() <= self.left.term) {
            out.push((step, next.checked()));
        }
    }

    fn checked(mut self) -> Result<Self, String> {
        self.damage.map_or(Ok(()), Err)?;
        for (raft, _) in &self.members {
            let (own, shown) = (raft.own(), raft.shown_behind(0));
            if shown.iter().zip(&self.shown).any(|(one, other)| one != other) {
                return Err(format!("{own:?} shows {shown:?}, and {:?} was shown", self.shown));
            }
            self.shown.extend(shown.iter().skip(self.shown.len()).cloned());
            if raft.leads() && *self.leaders[raft.term() as usize].get_or_insert(own) != own {
                return Err(format!("two lead term {}", raft.term()));
            }
        }
        Ok(self)
    }

    fn elections(&self, candidate: usize, out: &mut Next<Self>) {
        for voters in (0..1_u32 << self.members.len()).filter(|voters| voters >> candidate & 1 == 0) {
            let mut world = self.clone();
            world.members[candidate].0.time_out();
            // Whether it would win, and then in earnest.
            for _ in 0..2 {
                world.sync(candidate);
                for (to, question) in world.members[candidate].0.take_messages() {
                    let voter = to.node.0 as usize;
                    if voters >> voter & 1 == 1 && !world.members[candidate].0.leads() {
                        world.members[voter].0.receive(member(candidate), question);
                        world.sync(voter);
                        for (_, answer) in world.members[voter].0.take_messages() {
                            world.members[candidate].0.receive(to, answer);
                        }
                    }
                }
            }
            if world.members[candidate].0.leads() {
                world.after(Step::Wins(candidate, voters), |_| {}, out);
            }
        }
    }

    /// Each beginning of a talk that one begins with another.
    fn talks(&self, (one, other): (usize, usize), out: &mut Next<Self>) {
        let (mut world, mut from, mut to) = (self.clone(), one, other);
        world.members[one].0.repeat();
        for count in 1..=6 {
            let mut said = world.members[from].0.take_messages();
            said.retain(|(receiver, _)| *receiver == member(to));
            if said.is_empty() {
                return;
            }
            for (_, message) in said {
                world.members[to].0.receive(member(from), message);
            }
            if !world.left.syncs_apart {
                world.sync(to);
            }
            world.after(Step::Talk(one, other, count), |_| {}, out);
            (from, to) = (to, from);
        }
    }
}

fn started(index: usize, count: usize, stored: Stored) -> (Raft, Stored) {
    let mut raft = Raft::new(member(index), stored.clone());
    raft.set_members((0..count).map(member).collect());
    (raft, stored)
}

impl World for Quorum {
    type Step = Step;

    fn next(&self) -> Next<Self> {
        let (mut out, left, count) = (Vec::new(), self.left, self.members.len());
        for (index, (raft, stored)) in self.members.iter().enumerate() {
            if raft.term() < left.term && !raft.leads() && left.elects_at_once {
                self.elections(index, &mut out);
            } else if raft.term() < left.term && !raft.leads() {
                self.after(Step::TimesOut(index), |next| next.members[index].0.time_out(), &mut out);
            }
            if left.syncs_apart {
                self.after(Step::Syncs(index), |next| next.sync(index), &mut out);
            }
            if left.groups > 0 && raft.decides() {
                let propose = |next: &mut Self| {
                    next.left.groups -= 1;
                    next.members[index].0.propose(Bytes::from(vec![left.groups])).unwrap();
                };
                self.after(Step::Proposes(index), propose, &mut out);
            }
            if left.restarts > 0 {
                let restart = |next: &mut Self| {
                    (next.members[index], next.left.restarts) =
                        (started(index, count, stored.clone()), left.restarts - 1);
                };
                self.after(Step::Restarts(index), restart, &mut out);
            }
            if left.wipes > 0 {
                let empty = started(index, count, Stored::new(self.founders.clone()));
                self.after(
                    Step::LosesItsDisk(index),
                    |next| (next.members[index], next.left.wipes) = (empty, left.wipes - 1),
                    &mut out,
                );
            }
            for other in 0..count {
                let is_voter = |each: &Member| raft.voters().has(*each) != (*each == member(other));
                let voters = Voters::new((0..count).map(member).filter(is_voter))
                    .filter(|_| left.changes > 0 && raft.leads());
                if let Some(voters) = voters {
                    let change = |next: &mut Self| {
                        next.left.changes -= u8::from(next.members[index].0.change_voters(voters).is_ok());
                    };
                    self.after(Step::Changes { by: index, of: other }, change, &mut out);
                }
                if other != index {
                    self.talks((index, other), &mut out);
                }
            }
        }
        out
    }

    fn has_got_on(&self) -> bool {
        self.shown.len() > 1
    }
}

#[test]
fn one_order_is_shown_whoever_leads() {
    holds(&Quorum::new(3, Left { term: 1, groups: 1, restarts: 1, ..Left::default() }));
    holds(&Quorum::new(2, Left { term: 2, changes: 1, restarts: 1, syncs_apart: true, ..Left::default() }));
}

#[test]
fn a_voter_that_forgets_breaks_it() {
    breaks(None, &Quorum::new(3, Left { term: 1, wipes: 1, ..Left::default() }));
    breaks(
        Some(Planted::VoteBeforeSync),
        &Quorum::new(3, Left { term: 1, restarts: 1, syncs_apart: true, ..Left::default() }),
    );
}

#[test]
#[ignore = "minutes: .ci/long search"]
fn large_spaces_of_the_quorum() {
    holds(&Quorum::new(3, Left { term: 2, groups: 1, restarts: 1, ..Left::default() }));
    holds(&Quorum::new(3, Left { term: 2, changes: 1, ..Left::default() }));
    let at_once = Left { elects_at_once: true, ..Left::default() };
    for (bug, count, left) in [
        (Planted::OldTermsCounted, 3, Left { term: 4, ..at_once }),
        (Planted::VotersChangeAtOnce, 4, Left { term: 3, changes: 2, ..at_once }),
    ] {
        breaks(Some(bug), &Quorum::new(count, left));
    }
    holds(&Quorum::new(3, Left { term: 4, ..at_once }));
}
