//! The in-sync set of a partition: how many of its members must have a record, and how many must answer an election.

use reactor::planted::{Planted, planted};
use storage::types::{LeaderEpoch, LogId};

/// The members, by the log ids of their replicas.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct InSync {
    /// Grows with every change.
    pub version: u32,
    /// Ascending; never none.
    members: Vec<LogId>,
}

/// The set gains a member, or loses one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change {
    /// This one comes.
    In(LogId),
    /// This one goes.
    Out(LogId),
}

/// What a leader asks of the controller, again and again, until its own image has another version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Request {
    /// In which it leads.
    pub epoch: LeaderEpoch,
    /// Of the set that is to change.
    pub version: u32,
    /// How.
    pub change: Change,
}

impl InSync {
    /// `None` without members.
    pub fn new(version: u32, members: impl IntoIterator<Item = LogId>) -> Option<Self> {
        let mut members: Vec<LogId> = members.into_iter().collect();
        members.sort_unstable();
        members.dedup();
        (!members.is_empty()).then_some(Self { version, members })
    }

    /// Ascending.
    pub fn members(&self) -> &[LogId] {
        &self.members
    }

    /// Whether this replica is one.
    pub fn has(&self, log: LogId) -> bool {
        self.members.contains(&log)
    }

    /// Members that must have synced a record, where `copies_min` is `min.insync.replicas`, or the number of replicas if that is less. It may
    /// be more than there are.
    pub fn needed(&self, copies_min: usize) -> usize {
        if planted(Planted::AnyMemberLeads) { copies_min } else { copies_min.max(self.members.len() / 2 + 1) }
    }

    /// Members that must answer an election. No setting lowers it: records may be from before that setting.
    pub fn answers_needed(&self) -> usize {
        if planted(Planted::AnyMemberLeads) { 1 } else { self.members.len().div_ceil(2) }
    }

    /// The next version; `None` if that changes nothing, or leaves nobody.
    pub fn changed(&self, change: Change) -> Option<Self> {
        let (version, members) = (self.version.checked_add(1)?, self.members.iter().copied());
        match change {
            Change::In(log) if !self.has(log) => Self::new(version, members.chain([log])),
            Change::Out(log) if self.has(log) => Self::new(version, members.filter(|member| *member != log)),
            Change::In(_) | Change::Out(_) => None,
        }
    }

    /// The controller's decision, where the partition is in `epoch`. It refuses only what can never become right again, so no answer,
    /// lost or late, decides anything.
    pub fn granted(&self, epoch: LeaderEpoch, request: Request) -> Option<Self> {
        self.changed(request.change).filter(|_| (request.epoch, request.version) == (epoch, self.version))
    }
}
