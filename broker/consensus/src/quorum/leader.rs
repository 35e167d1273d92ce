//! The leader side of Raft: proposals, follower progress and the commit index.
//!
//! A member is sent new entries only after it has synced all previous ones. It therefore buffers at most one
//! message of entries, and entries proposed in the meantime are batched into the next message.

use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};

use super::message::{Entry, EntryBody, Index, Member, MessageBody, Voters};
use super::raft::{ProposeError, Raft, Role};
use crate::limits::QUORUM_APPEND_BYTES;

/// The leader's view of another member's log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    member: Member,
    /// The index up to which the member has synced the leader's log.
    synced: Index,
    /// The index up to which entries have been sent to the member or are assumed to be there.
    sent: Index,
    snapshot_in_flight: bool,
}

impl Raft {
    pub(super) fn become_leader(&mut self) {
        assert!(self.disk.is_vote_durable(self.vote) && self.vote.voted_for == Some(self.id));
        self.role = Role::Leader(Vec::new());
        self.reconcile_progress();
        self.push(Entry { term: self.vote.term, body: EntryBody::NoOp });
        self.send_to_all();
    }

    /// Sets the members that receive the log in addition to the voters. The driver passes every node of the
    /// cluster.
    pub fn set_members(&mut self, members: Vec<Member>) {
        self.members = members;
        self.reconcile_progress();
    }

    /// Adds and removes progress entries to match the current voters and members.
    fn reconcile_progress(&mut self) {
        let Role::Leader(peers) = &mut self.role else { return };
        let wanted =
            || self.voters.members().iter().chain(&self.members).filter(|member| **member != self.id);
        peers.retain(|peer| wanted().any(|member| *member == peer.member));
        for member in wanted() {
            if let Err(peer_index) = peers.binary_search_by_key(member, |peer| peer.member) {
                peers.insert(
                    peer_index,
                    Progress {
                        member: *member,
                        synced: 0,
                        sent: self.log.last().index,
                        snapshot_in_flight: false,
                    },
                );
            }
        }
    }

    /// Returns whether this member is the leader and has committed an entry in its term, so that it knows all
    /// committed entries.
    pub fn is_active_leader(&self) -> bool {
        self.is_leader() && self.log.position(self.commit).is_some_and(|last| last.term == self.vote.term)
    }

    /// Appends a batch of metadata records and returns its index.
    ///
    /// The proposal has succeeded once an entry of the current term is committed at that index. If an entry
    /// of another term is committed there, it has failed for good.
    pub fn propose(&mut self, batch: Bytes) -> Result<Index, ProposeError> {
        self.check_active_leader()?;
        Ok(self.append(EntryBody::Records(batch)))
    }

    /// Proposes to add or remove one voter. The outcome is determined as for [`Self::propose`].
    ///
    /// The leader must first commit an entry in its term. Otherwise changes by two leaders could produce
    /// disjoint majorities.
    pub fn change_voters(&mut self, voters: Voters) -> Result<Index, ProposeError> {
        if !(self.is_leader() && is_injected(InjectedBug::VoterChangeBeforeCommit)) {
            self.check_active_leader()?;
        }
        if self.log.entries_after(self.commit).iter().any(|entry| matches!(entry.body, EntryBody::Voters(_)))
        {
            return Err(ProposeError::NotReady);
        }
        let count_missing = |one: &Voters, other: &Voters| {
            one.members().iter().filter(|member| !other.contains(**member)).count()
        };
        if count_missing(&voters, &self.voters) + count_missing(&self.voters, &voters) != 1 {
            return Err(ProposeError::NotSingleChange);
        }
        Ok(self.append(EntryBody::Voters(voters)))
    }

    fn check_active_leader(&self) -> Result<(), ProposeError> {
        if self.is_active_leader() {
            Ok(())
        } else {
            Err(if self.is_leader() { ProposeError::NotReady } else { ProposeError::NotLeader })
        }
    }

    fn append(&mut self, body: EntryBody) -> Index {
        self.push(Entry { term: self.vote.term, body });
        self.reconcile_progress();
        for peer_index in 0..self.progress().len() {
            self.send_to(peer_index, false);
        }
        self.log.last().index
    }

    /// Steps down. If a voter has the leader's entire log, it is asked to start an election at once.
    pub fn resign(&mut self) {
        let last = self.log.last().index;
        let successor =
            self.progress().iter().find(|other| other.synced == last && self.voters.contains(other.member));
        if let Some(successor) = successor.map(|successor| successor.member) {
            self.send(successor, MessageBody::TimeoutNow);
        }
        if self.is_leader() {
            self.role = Role::UNATTACHED;
        }
    }

    /// Handles the loss of the connection to `member`, which aborts any snapshot in flight.
    pub fn on_disconnected(&mut self, member: Member) {
        if let Some((_, progress)) = self.progress_of(member) {
            progress.snapshot_in_flight = false;
        }
    }

    fn progress(&self) -> &[Progress] {
        if let Role::Leader(peers) = &self.role { peers } else { &[] }
    }

    fn progress_of(&mut self, member: Member) -> Option<(usize, &mut Progress)> {
        let Role::Leader(peers) = &mut self.role else { return None };
        peers.iter_mut().enumerate().find(|(_, progress)| progress.member == member)
    }

    pub(super) fn send_to_all(&mut self) {
        for peer_index in 0..self.progress().len() {
            self.send_to(peer_index, true);
        }
    }

    /// Sends a member the entries that it may receive now. If there are none and `force` is set, sends a
    /// heartbeat.
    fn send_to(&mut self, peer_index: usize, force: bool) {
        let Role::Leader(peers) = &mut self.role else { return };
        let (progress, base) = (&mut peers[peer_index], &self.log.base);
        let to = progress.member;
        let Some(prev) = self.log.position(progress.sent) else {
            if !std::mem::replace(&mut progress.snapshot_in_flight, true) {
                self.send(to, MessageBody::Snapshot(base.clone()));
            } else if force {
                self.send(
                    to,
                    MessageBody::Append { prev: base.last, entries: Vec::new(), commit: self.commit },
                );
            }
            return;
        };
        let entries = if progress.synced == progress.sent {
            limit_to_message(self.log.entries_after(progress.sent))
        } else {
            &[]
        };
        progress.sent += entries.len() as u64;
        if force || !entries.is_empty() {
            self.send(to, MessageBody::Append { prev, entries: entries.to_vec(), commit: self.commit });
        }
    }

    pub(super) fn handle_append_ack(&mut self, from: Member, synced: Index) {
        let last = self.log.last().index;
        let Some((peer_index, progress)) = self.progress_of(from).filter(|_| synced <= last) else { return };
        if synced > progress.synced {
            (progress.synced, progress.sent, progress.snapshot_in_flight) =
                (synced, progress.sent.max(synced), false);
        }
        self.send_to(peer_index, false);
        self.advance_commit();
    }

    pub(super) fn handle_append_rejected(&mut self, from: Member, index: Index, retry_index: Index) {
        let Some((peer_index, progress)) = self.progress_of(from) else { return };
        // Ignore rejections of earlier requests.
        if index == progress.sent && index > progress.synced {
            progress.sent = retry_index.clamp(progress.synced, index - 1);
            self.send_to(peer_index, true);
        }
    }

    /// Advances the commit index. Only entries of the current term are committed by counting replicas (Ongaro
    /// 2014, section 3.6.2).
    pub(super) fn advance_commit(&mut self) {
        let synced = |voter: &Member| match self.progress().iter().find(|other| other.member == *voter) {
            Some(other) => other.synced,
            None => self.disk.synced_index(),
        };
        let mut synced_indexes: Vec<Index> = self.voters.members().iter().map(synced).collect();
        synced_indexes.sort_unstable();
        let majority_index = synced_indexes[(synced_indexes.len() - 1) / 2];
        let is_current_term = |term| term == self.vote.term || is_injected(InjectedBug::OldTermsCounted);
        if majority_index <= self.commit
            || !self.log.position(majority_index).is_some_and(|point| is_current_term(point.term))
        {
            return;
        }
        self.commit = majority_index;
        // Announce the commit index now rather than with the next heartbeat: a failover waits for two
        // commits.
        self.send_to_all();
        if !self.voters.contains(self.id) && !self.log.voters_at(self.commit).contains(self.id) {
            self.resign();
        }
    }
}

/// Returns the longest prefix of `entries` that one message takes, which always includes the first entry.
fn limit_to_message(entries: &[Entry]) -> &[Entry] {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let is_full = bytes >= QUORUM_APPEND_BYTES.count();
        bytes +=
            size_of::<Entry>() + if let EntryBody::Records(batch) = &entry.body { batch.len() } else { 0 };
        !is_full
    };
    &entries[..entries.iter().take_while(fits).count()]
}
