//! One partition on three or four nodes: leaders that go on as zombies, crashes, lost disks, changes of the in-sync set. The controller's
//! state is one for all, as the quorum makes it. Followers sync at once; what they say is heard at once.

use broker::replication::election::{Answer, Election};
use broker::replication::feed::{Due, Feed};
use broker::replication::in_sync::{Change, InSync};
use broker::replication::leader::{Leader, Synced};
use broker::replication::parting::{History, Parting, part};
use reactor::planted::Planted;
use storage::types::{LeaderEpoch, LogId, Offset};

use crate::breadth::{Next, World, breaks, holds};

/// What the rule needs of storage and of the controller, not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Mistake {
    TakesFromOldLeader,
    ForgetsClosing,
    LeadsOnAfterRestart,
    EmptyDiskKeepsName,
    EmptyDiskLeavesSet,
    CutForgetsMark,
    UnknownEpochStays,
}

/// How much may still happen, and how.
#[derive(Clone, Copy, Hash)]
struct Left {
    /// The last one.
    epoch: i32,
    records: u8,
    crashes: u8,
    wipes: u8,
    changes: u8,
    copies_min: usize,
    /// A leader's append becomes durable by a step of its own; else at once.
    syncs_apart: bool,
    /// A closing is applied, and answered, by steps of its own; else by those who are asked, at once.
    elects_in_steps: bool,
    mistake: Option<Mistake>,
}

const LITTLE: Left = Left {
    epoch: 3,
    records: 1,
    crashes: 0,
    wipes: 0,
    changes: 0,
    copies_min: 1,
    syncs_apart: false,
    elects_in_steps: false,
    mistake: None,
};

/// A log as storage keeps it.
#[derive(Clone, Hash)]
struct Replica {
    id: LogId,
    records: Vec<(LeaderEpoch, u8)>,
    synced: usize,
    epochs: Vec<(LeaderEpoch, Offset)>,
    newest_mark: LeaderEpoch,
    /// It takes nothing of older ones.
    fence: LeaderEpoch,
    leads: Option<Leader>,
    fed: Option<(LeaderEpoch, Feed)>,
}

impl Replica {
    fn new(id: usize, fence: LeaderEpoch) -> Self {
        let (records, epochs) = Default::default();
        Self {
            id: LogId(id as u64),
            records,
            synced: 0,
            epochs,
            newest_mark: LeaderEpoch::NONE,
            fence,
            leads: None,
            fed: None,
        }
    }

    fn end(&self) -> Offset {
        Offset(self.records.len() as i64)
    }

    fn on_disk(&self) -> Synced {
        Synced { newest_mark: self.newest_mark, end: Offset(self.synced as i64) }
    }

    fn begin_epoch(&mut self, epoch: LeaderEpoch) {
        let end = self.end();
        if self.epochs.last().is_none_or(|(latest, _)| *latest < epoch) {
            self.epochs.retain(|(_, begin)| *begin < end);
            self.epochs.push((epoch, end));
        }
    }

    fn cut(&mut self, to: Offset) {
        self.records.truncate(to.0 as usize);
        self.synced = self.records.len();
        self.epochs.retain(|(_, begin)| *begin < to);
    }

    /// It has heard of this epoch.
    fn close_before(&mut self, epoch: LeaderEpoch) {
        if epoch > self.fence {
            (self.fence, self.leads, self.fed, self.synced) = (epoch, None, None, self.records.len());
        }
    }

    /// Its epochs before one; a single one at a time, so that it has to be asked again.
    fn history(&self, before: LeaderEpoch) -> History<'_> {
        let count = self.epochs.partition_point(|(epoch, _)| *epoch < before);
        let end = self.epochs.get(count).map_or(self.end(), |(_, begin)| *begin);
        History {
            start: Offset::ZERO,
            epochs: &self.epochs[count.saturating_sub(1)..count],
            end,
            has_older: count > 1,
        }
    }
}

#[derive(Clone, Hash)]
struct Partition {
    replicas: Vec<Replica>,
    /// What metadata says.
    epoch: LeaderEpoch,
    set: InSync,
    election: Option<Election>,
    /// Who leads that epoch, and whether it has begun to.
    elected: Option<(LogId, bool)>,
    committed: Vec<u8>,
    left: Left,
}

#[derive(Debug)]
#[allow(dead_code, reason = "printed")]
enum Step {
    Appends(usize),
    Syncs(usize),
    Feeds(usize, usize),
    Crashes(usize),
    LosesItsDisk(usize),
    Asks(usize, Change),
    SetChanges,
    LearnsOfSet(usize),
    Closing,
    LearnsOfClosing(usize),
    Answers(usize),
    Elected(LogId),
    Leads(usize),
    /// All of that in one, among the replicas of these bits.
    Election(u32, LogId),
}

type Checked = Result<(), String>;

impl Partition {
    /// So many replicas, the first `members` of them in sync; the first leads.
    fn new((count, members): (usize, usize), left: Left) -> Self {
        let (epoch, set) = (LeaderEpoch(1), InSync::new(0, (0..members as u64).map(LogId)).unwrap());
        let replicas = (0..count).map(|id| Replica::new(id, epoch)).collect();
        let mut first =
            Self { replicas, epoch, set, election: None, elected: None, committed: Vec::new(), left };
        first.lead(0);
        first
    }

    fn errs(&self, mistake: Mistake) -> bool {
        self.left.mistake == Some(mistake)
    }

    fn after(&self, step: Step, out: &mut Next<Self>, change: impl FnOnce(&mut Self) -> Checked) {
        let mut next = self.clone();
        let checked = change(&mut next).and_then(|()| next.commit());
        out.push((step, checked.map(|()| next)));
    }

    /// [`after`](Self::after) a change that has nothing of its own to check.
    fn surely(&self, step: Step, out: &mut Next<Self>, change: impl FnOnce(&mut Self)) {
        self.after(step, out, |next| {
            change(next);
            Ok(())
        });
    }

    /// Leaders hear what there is to hear, and acknowledge what they may.
    fn commit(&mut self) -> Checked {
        for index in 0..self.replicas.len() {
            let Some(mut leader) = self.replicas[index].leads.take() else { continue };
            for (other, replica) in self.replicas.iter().enumerate() {
                if other == index || replica.fed.is_some_and(|(epoch, _)| epoch == leader.epoch()) {
                    leader.synced(replica.id, replica.on_disk());
                }
            }
            let count = leader.high_watermark().map_or(0, |below| below.0 as usize);
            let values: Vec<u8> =
                self.replicas[index].records[..count].iter().map(|(_, value)| *value).collect();
            if values.iter().zip(&self.committed).any(|(one, other)| one != other) {
                return Err(format!("{values:?} is acknowledged, and {:?} was", self.committed));
            }
            self.committed.extend(values.into_iter().skip(self.committed.len()));
            self.replicas[index].leads = Some(leader);
        }
        Ok(())
    }

    fn lead(&mut self, index: usize) {
        let replica = &mut self.replicas[index];
        replica.begin_epoch(self.epoch);
        replica.newest_mark = self.epoch;
        replica.leads = Some(Leader::new(
            replica.id,
            (self.epoch, replica.end()),
            self.set.clone(),
            self.left.copies_min,
        ));
        self.elected = Some((replica.id, true));
    }

    fn close(&mut self) {
        self.epoch.0 += 1;
        (self.election, self.elected) = (Some(Election::new(self.set.clone(), self.epoch.0 as u64)), None);
    }

    fn answer(&mut self, index: usize) {
        let replica = &self.replicas[index];
        let answer =
            Answer { applied: replica.fence.0 as u64, synced: replica.on_disk(), start: Offset::ZERO };
        self.election.as_mut().unwrap().answer(replica.id, answer);
    }

    fn elect(&mut self, log: LogId) -> Checked {
        (self.election, self.elected) = (None, Some((log, false)));
        let Some(replica) = self.replicas.iter().find(|replica| replica.id == log) else { return Ok(()) };
        let has: Vec<u8> = replica.records[..replica.synced].iter().map(|(_, value)| *value).collect();
        if has.starts_with(&self.committed) {
            Ok(())
        } else {
            Err(format!("{:?} was acknowledged, the new leader has {has:?}", self.committed))
        }
    }

    /// Whom the controller may choose, whatever it prefers.
    fn winners(&self) -> impl Iterator<Item = LogId> {
        let wins = |log: &LogId| {
            self.election
                .as_ref()
                .and_then(|election| election.winner(|other| other != *log))
                .is_some_and(|won| won.log == *log)
        };
        self.set.members().iter().copied().filter(wins)
    }

    /// A leader opens a follower, or sends it the next thing.
    fn feed(&mut self, from: &Replica, leader: &Leader, to: usize) -> Checked {
        let (epoch, mistake, follower) = (leader.epoch(), self.left.mistake, &mut self.replicas[to]);
        follower.close_before(epoch);
        if let Some((_, mut feed)) = follower.fed.filter(|(fed, _)| *fed == epoch) {
            match feed.due(leader.mark(), from.end()) {
                Some(Due::Mark) => {
                    if follower.end() >= leader.mark() {
                        follower.begin_epoch(epoch);
                    }
                    follower.newest_mark = follower.newest_mark.max(epoch);
                    feed.sent(&Due::Mark);
                }
                Some(Due::Records(offsets)) => {
                    let record = from.records[offsets.start.0 as usize];
                    follower.begin_epoch(record.0);
                    follower.records.push(record);
                    follower.synced += 1;
                    feed.sent(&Due::Records(offsets.start..follower.end()));
                }
                None => {}
            }
            follower.fed = Some((epoch, feed));
            return Ok(());
        }
        let own = History { start: Offset::ZERO, epochs: &from.epochs, end: from.end(), has_older: false };
        let mut before = LeaderEpoch(i32::MAX);
        let cut = loop {
            match part(own, follower.history(before)) {
                Parting::Older(oldest) => before = oldest,
                Parting::Cut(at) | Parting::Begin(at) => break at,
            }
        };
        if cut < follower.end() || mistake != Some(Mistake::UnknownEpochStays) {
            follower.cut(cut);
        }
        if mistake == Some(Mistake::CutForgetsMark) {
            follower.newest_mark = follower.epochs.last().map_or(LeaderEpoch::NONE, |(epoch, _)| *epoch);
        }
        (follower.synced, follower.fed) = (follower.records.len(), Some((epoch, Feed::new(cut))));
        if from.records.starts_with(&follower.records) {
            Ok(())
        } else {
            Err(format!("{:?} stays of {:?}", follower.records, from.records))
        }
    }

    fn of_leader(&self, index: usize, leader: &Leader, out: &mut Next<Self>) {
        let (own, left) = (&self.replicas[index], self.left);
        if left.records > 0 {
            self.after(Step::Appends(index), out, |next| {
                next.left.records -= 1;
                next.replicas[index].records.push((leader.epoch(), left.records));
                next.replicas[index].synced += usize::from(!left.syncs_apart);
                Ok(())
            });
        }
        for (to, follower) in self.replicas.iter().enumerate().filter(|(to, _)| *to != index) {
            let is_open = follower.fence <= leader.epoch()
                || (self.errs(Mistake::TakesFromOldLeader) && follower.newest_mark <= leader.epoch());
            if is_open && follower.leads.is_none() || follower.fence < leader.epoch() {
                self.after(Step::Feeds(index, to), out, |next| next.feed(own, leader, to));
            }
        }
        let comes = self.replicas.iter().map(|replica| Change::In(replica.id));
        for change in
            comes.chain(leader.set().members().iter().copied().map(Change::Out)).filter(|_| left.changes > 0)
        {
            let mut asks = leader.clone();
            if asks.ask(change).is_ok() {
                self.after(Step::Asks(index, change), out, |next| {
                    (next.replicas[index].leads, next.left.changes) = (Some(asks), left.changes - 1);
                    Ok(())
                });
            }
        }
        if let Some(set) = leader.request().and_then(|request| self.set.granted(self.epoch, request)) {
            self.surely(Step::SetChanges, out, |next| next.set = set);
        }
        if leader.epoch() == self.epoch && leader.set().version < self.set.version {
            self.surely(Step::LearnsOfSet(index), out, |next| {
                next.replicas[index].leads.as_mut().unwrap().follow(&self.set);
            });
        }
    }

    fn crash(&mut self, index: usize) {
        self.left.crashes -= 1;
        let leads_on =
            self.errs(Mistake::LeadsOnAfterRestart) && self.elected == Some((self.replicas[index].id, true));
        let forgets = self.errs(Mistake::ForgetsClosing);
        let replica = &mut self.replicas[index];
        replica.records.truncate(replica.synced);
        let mark = replica.leads.take().map(|leader| leader.mark());
        replica.fed = None;
        if forgets {
            replica.fence = replica.newest_mark;
        }
        if let Some(mark) = mark.filter(|_| leads_on) {
            replica.leads =
                Some(Leader::new(replica.id, (self.epoch, mark), self.set.clone(), self.left.copies_min));
            self.replicas.iter_mut().for_each(|other| other.fed = None);
        }
    }

    fn wipe(&mut self, index: usize) {
        self.left.wipes -= 1;
        let old = self.replicas[index].id;
        let id =
            if self.errs(Mistake::EmptyDiskKeepsName) { index } else { old.0 as usize + self.replicas.len() };
        self.replicas[index] = Replica::new(id, self.epoch);
        if self.errs(Mistake::EmptyDiskLeavesSet) {
            let others = self.set.members().iter().copied().filter(|member| *member != old);
            self.set = InSync::new(self.set.version, others).unwrap_or(self.set.clone());
        }
    }

    fn of_controller(&self, out: &mut Next<Self>) {
        for log in self.winners() {
            self.after(Step::Elected(log), out, |next| next.elect(log));
        }
        if self.epoch.0 == self.left.epoch {
            return;
        }
        if self.left.elects_in_steps {
            return self.surely(Step::Closing, out, Self::close);
        }
        for asked in (1..1_u32 << self.replicas.len())
            .filter(|asked| asked.count_ones() as usize == self.set.answers_needed())
        {
            let mut closed = self.clone();
            closed.close();
            for index in (0..self.replicas.len()).filter(|index| asked >> index & 1 == 1) {
                closed.replicas[index].close_before(closed.epoch);
                closed.answer(index);
            }
            for log in closed.winners() {
                let index = self.replicas.iter().position(|replica| replica.id == log).unwrap();
                closed.after(Step::Election(asked, log), out, |next| {
                    next.elect(log).map(|()| next.lead(index))
                });
            }
        }
    }
}

impl World for Partition {
    type Step = Step;

    fn next(&self) -> Next<Self> {
        let mut out = Vec::new();
        for (index, replica) in self.replicas.iter().enumerate() {
            if let Some(leader) = &replica.leads {
                self.of_leader(index, leader, &mut out);
            }
            if replica.synced < replica.records.len() {
                self.surely(Step::Syncs(index), &mut out, |next| {
                    next.replicas[index].synced = replica.records.len();
                });
            }
            if self.left.crashes > 0 {
                self.surely(Step::Crashes(index), &mut out, |next| next.crash(index));
            }
            if self.left.wipes > 0 {
                self.surely(Step::LosesItsDisk(index), &mut out, |next| next.wipe(index));
            }
            if self.left.elects_in_steps && replica.fence < self.epoch {
                self.surely(Step::LearnsOfClosing(index), &mut out, |next| {
                    next.replicas[index].close_before(self.epoch);
                });
            }
            if self.election.is_some() {
                self.surely(Step::Answers(index), &mut out, |next| next.answer(index));
            }
            if self.elected == Some((replica.id, false)) && replica.fence == self.epoch {
                self.surely(Step::Leads(index), &mut out, |next| next.lead(index));
            }
        }
        self.of_controller(&mut out);
        out
    }

    fn has_got_on(&self) -> bool {
        !self.committed.is_empty()
    }
}

const THREE: (usize, usize) = (3, 3);

#[test]
fn nothing_acknowledged_is_lost() {
    holds(&Partition::new(
        THREE,
        Left { epoch: 2, crashes: 1, syncs_apart: true, elects_in_steps: true, ..LITTLE },
    ));
    holds(&Partition::new(THREE, Left { epoch: 2, changes: 2, ..LITTLE }));
    holds(&Partition::new(THREE, Left { records: 2, ..LITTLE }));
}

#[test]
fn a_set_grows_to_what_its_setting_asks_and_one_of_two_goes_on_without_its_dead_member() {
    holds(&Partition::new((3, 1), Left { epoch: 1, changes: 2, copies_min: 3, ..LITTLE }));
    let mut alone = Partition::new((2, 2), Left { epoch: 2, changes: 1, ..LITTLE });
    alone.replicas.remove(0);
    holds(&alone);
}

#[test]
fn each_mistake_of_the_rule_loses_a_record() {
    let in_steps = Left { epoch: 2, elects_in_steps: true, ..LITTLE };
    for (bug, left) in [
        (Planted::AnyMemberLeads, LITTLE),
        (Planted::AnswerBeforeClosing, in_steps),
        (Planted::SetUnchecked, Left { changes: 1, ..LITTLE }),
        (Planted::NewSetAlone, Left { changes: 2, ..LITTLE }),
        (Planted::SetBelowMark, Left { changes: 2, ..LITTLE }),
        (Planted::MarkFirst, LITTLE),
        (Planted::CutTooDeep, Left { epoch: 4, ..LITTLE }),
        (Planted::CountsWithoutMark, Left { epoch: 4, records: 2, ..LITTLE }),
    ] {
        breaks(Some(bug), &Partition::new(THREE, left));
    }
}

#[test]
fn so_does_each_mistake_of_those_around_it() {
    let in_steps = Left { epoch: 2, elects_in_steps: true, ..LITTLE };
    for (mistake, left) in [
        (Mistake::TakesFromOldLeader, in_steps),
        (Mistake::ForgetsClosing, Left { crashes: 1, ..in_steps }),
        (
            Mistake::LeadsOnAfterRestart,
            Left { epoch: 1, records: 2, crashes: 1, syncs_apart: true, ..LITTLE },
        ),
        (Mistake::EmptyDiskKeepsName, Left { wipes: 1, ..LITTLE }),
        (Mistake::EmptyDiskLeavesSet, Left { wipes: 1, ..LITTLE }),
        (Mistake::CutForgetsMark, Left { epoch: 5, records: 2, ..LITTLE }),
        (Mistake::UnknownEpochStays, Left { epoch: 5, records: 2, ..LITTLE }),
    ] {
        print!("{mistake:?}, ");
        breaks(None, &Partition::new(THREE, Left { mistake: Some(mistake), ..left }));
    }
}

#[test]
#[ignore = "minutes: .ci/long search"]
fn large_spaces_of_a_partition() {
    holds(&Partition::new(THREE, Left { crashes: 1, syncs_apart: true, elects_in_steps: true, ..LITTLE }));
    holds(&Partition::new(THREE, Left { epoch: 5, records: 2, ..LITTLE }));
    holds(&Partition::new(THREE, Left { changes: 3, ..LITTLE }));
    holds(&Partition::new(THREE, Left { epoch: 2, wipes: 1, changes: 2, copies_min: 2, ..LITTLE }));
    // A fourth member joins, as in a reassignment.
    holds(&Partition::new((4, 3), Left { epoch: 2, changes: 2, ..LITTLE }));
}
