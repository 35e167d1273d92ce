//! The in-sync replica set (ISR) of a partition, and the quorum sizes for commits and elections.

use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LeaderEpoch, LogId};

/// The in-sync replicas of a partition, identified by log id.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Isr {
    /// Incremented on every change.
    pub version: u32,
    /// Sorted and never empty.
    members: Vec<LogId>,
}

/// A change to the ISR by one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum IsrChange {
    /// Adds this replica.
    Add(LogId),
    /// Removes this replica.
    Remove(LogId),
}

/// A leader's request to change the ISR. The leader repeats it until its metadata image shows a new ISR
/// version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct IsrChangeRequest {
    /// The leader epoch of the requesting leader.
    pub epoch: LeaderEpoch,
    /// The ISR version that the change applies to.
    pub version: u32,
    /// The requested change.
    pub change: IsrChange,
}

impl Isr {
    /// Creates an ISR, or returns `None` if `members` is empty.
    pub fn new(version: u32, members: impl IntoIterator<Item = LogId>) -> Option<Self> {
        let mut members: Vec<LogId> = members.into_iter().collect();
        members.sort_unstable();
        members.dedup();
        (!members.is_empty()).then_some(Self { version, members })
    }

    /// Returns the members in ascending order.
    pub fn members(&self) -> &[LogId] {
        &self.members
    }

    /// Returns whether replica `log` is a member.
    pub fn contains(&self, log: LogId) -> bool {
        self.members.contains(&log)
    }

    /// Returns how many members must sync a record to commit it. The result may exceed the size of the ISR.
    ///
    /// `min_isr` is `min.insync.replicas`, capped at the replication factor.
    pub fn commit_quorum(&self, min_isr: usize) -> usize {
        if is_injected(InjectedBug::AnyMemberLeads) {
            min_isr
        } else {
            min_isr.max(self.members.len() / 2 + 1)
        }
    }

    /// Returns how many members must report in an election.
    ///
    /// This does not depend on `min.insync.replicas`, because records may have been committed under an
    /// earlier value.
    pub fn election_quorum(&self) -> usize {
        if is_injected(InjectedBug::AnyMemberLeads) { 1 } else { self.members.len().div_ceil(2) }
    }

    /// Returns the next version of the ISR, or `None` if `change` has no effect or would leave it empty.
    pub fn with_change(&self, change: IsrChange) -> Option<Self> {
        let (version, members) = (self.version.checked_add(1)?, self.members.iter().copied());
        match change {
            IsrChange::Add(log) if !self.contains(log) => Self::new(version, members.chain([log])),
            IsrChange::Remove(log) if self.contains(log) => {
                Self::new(version, members.filter(|member| *member != log))
            }
            IsrChange::Add(_) | IsrChange::Remove(_) => None,
        }
    }

    /// Applies `request` on the controller, where the partition's leader epoch is `epoch`. Returns the new
    /// ISR, or `None` if the request is rejected.
    ///
    /// Only requests that can never become valid again are rejected, so a lost or late response cannot affect
    /// the outcome.
    pub fn apply_request(&self, epoch: LeaderEpoch, request: IsrChangeRequest) -> Option<Self> {
        self.with_change(request.change).filter(|_| (request.epoch, request.version) == (epoch, self.version))
    }
}
