//! Drives the Raft quorum. On the Raft leader (the *controller*), it also grants proposal leases, detects
//! unresponsive nodes and manages the [`voters`].
//!
//! Each node decides the metadata changes that its own clients request. It asks the controller for the
//! *proposal lease*, receives the position of the last log entry, decides against the image as of that entry,
//! and sends back the resulting records. They are appended only if the log still ends at that position. The
//! lease therefore only avoids wasted work; safety does not depend on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use broker_config::cluster::NODES_MAX;
use broker_config::cluster_timeouts::ClusterTimeouts;
use broker_config::ids::NodeId;
use broker_consensus::quorum::{self, Index, LogPosition, Member, Message, Raft, Term, TimedRaft};
use broker_metadata::records::registration::{DiskProgress, Registrations};
use broker_security::transport::Transport;
use bytes::Bytes;
use reactor::{Instant, TcpListener};
use tracing::{error, info, warn};

use super::clocks::ClockSkew;
use super::handshake::LocalNode;
use super::links::PeerLinks;
use super::messages::{
    ClusterEvent, ClusterRequest, ControllerState, DeferredResponse, NodeStatus, NodeSummary, PeerMessage,
    PeerStatus, QuorumInit, QuorumStatus,
};
use super::slow_disks::DiskLatencies;
use super::{ClusterClient, voters};
use crate::limits::{
    CLOCK_REPORT_INTERVAL, CONTROLLER_STEADY_MARGIN, ELECTION_EVENTS_MAX, METADATA_COMPACTION_DELAY_MAX,
    METADATA_LAG_TIMEOUT, METADATA_LOCK_HOLD_MAX, METADATA_PROPAGATION_TIMEOUT, METADATA_WRITE_TIMEOUT,
    QUORUM_HEARTBEAT_INTERVAL, QUORUM_TIMER_LAG_MAX, SESSION_TIMEOUT_MIN,
};

/// The event loop of the cluster reactor.
pub(super) struct QuorumDriver {
    timed: TimedRaft,
    timeouts: ClusterTimeouts,
    node_id: NodeId,
    local: Rc<LocalNode>,
    /// The registrations as of their last change.
    registrations: Registrations,
    links: Rc<PeerLinks>,
    client: ClusterClient,
    events: Sender<ClusterEvent>,
    listeners: Vec<Rc<TcpListener>>,
    /// The last committed index that was passed to the control thread.
    delivered_index: Index,
    /// The index and state of a received snapshot, held until it is written.
    received_snapshot: Option<(Index, Bytes)>,
    /// The index up to which the log is to be compacted, and when that was requested.
    compaction: Option<(Index, Instant)>,
    /// When the write in flight was issued.
    writing_since: Option<Instant>,
    /// Whether that write has failed, so that its duration says nothing about the speed of the disk.
    has_write_failed: bool,
    disks: DiskLatencies,
    /// The controller and term that were last logged.
    controller: Option<(NodeId, Term)>,
    leases: Leases,
    /// Whether this node is waiting for the proposal lease.
    wants_lease: bool,
    nodes: NodeSummary,
    /// When each node was last heard from, or when its liveness timer was last reset.
    last_heard: BTreeMap<NodeId, Instant>,
    /// The nodes that refuse connections, which means that their process is not running.
    down: BTreeSet<NodeId>,
    /// The last incarnation of each node that has stopped in order.
    left: BTreeMap<NodeId, u64>,
    applied_versions: BTreeMap<NodeId, u64>,
    /// Responses that wait until all live nodes have applied an image version, with the time they were
    /// queued.
    deferred: VecDeque<(u64, Instant, DeferredResponse)>,
    tick_at: Instant,
    /// The last time that this node had no controller or was paused.
    unstable_at: Instant,
    clocks: ClockSkew,
    status_sent_at: Instant,
    /// When each node last reported its metadata progress, and the index that it reported.
    peer_progress: BTreeMap<NodeId, (Instant, Index)>,
    /// Since when a peer has been ahead without any local progress, and the local index at that time.
    lagging: Option<(Instant, Index)>,
}

/// The controller's state for granting the proposal lease.
#[derive(Default)]
struct Leases {
    /// The current holder, and when the lease was granted.
    holder: Option<(NodeId, Instant)>,
    waiting: VecDeque<NodeId>,
    /// When the controller last took the lease to fence nodes.
    fenced_at: Option<Instant>,
    /// When the voter set was last reviewed.
    voters_checked_at: Option<Instant>,
}

impl QuorumDriver {
    pub(super) fn new(
        QuorumInit { member, registrations, stored }: QuorumInit,
        local: Rc<LocalNode>,
        links: Rc<PeerLinks>,
        client: ClusterClient,
        events: Sender<ClusterEvent>,
        listeners: Vec<Rc<TcpListener>>,
    ) -> Self {
        let (raft, now) = (Raft::new(member, stored), reactor::now());
        #[cfg(feature = "simulator")]
        super::vote_checker::check_vote(member, raft.vote());
        local.merge_registrations(&registrations);
        Self {
            delivered_index: raft.durable_commit(),
            timed: TimedRaft::new(raft, local.config.timeouts, now, reactor::random_u64()),
            timeouts: local.config.timeouts,
            node_id: member.node,
            last_heard: BTreeMap::new(),
            local,
            registrations: Registrations::default(),
            links,
            client,
            events,
            listeners,
            received_snapshot: None,
            compaction: None,
            writing_since: None,
            has_write_failed: false,
            disks: DiskLatencies::default(),
            controller: None,
            leases: Leases::default(),
            wants_lease: false,
            nodes: NodeSummary::default(),
            down: BTreeSet::new(),
            left: BTreeMap::new(),
            applied_versions: BTreeMap::new(),
            deferred: VecDeque::new(),
            tick_at: now,
            unstable_at: now,
            clocks: ClockSkew::default(),
            status_sent_at: now,
            peer_progress: BTreeMap::new(),
            lagging: None,
        }
    }

    /// Runs until the request channel is closed.
    pub(super) async fn run(mut self, requests: &Receiver<ClusterRequest>) {
        loop {
            self.sync_registrations();
            if self.local.is_exiting() {
                return std::future::pending().await;
            }
            if let Some(index) = self.timed.raft.conflicting_index() {
                error!(
                    index,
                    "the controller's metadata conflicts with this node's committed metadata; exiting"
                );
                reactor::process::exit_fatal().await;
            }
            self.flush();
            let due = self.timed.next_tick().map_or(self.tick_at, |due| due.min(self.tick_at));
            match reactor::timeout(due.since(reactor::now()), requests.recv()).await {
                Ok(Ok(request)) => self.handle_request(request),
                Ok(Err(_)) => return,
                Err(_) => {}
            }
            if reactor::now() >= due {
                self.tick();
                self.client.publish_status(|| self.status());
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Updates the per-node state, Raft's members and the links after the registrations have changed.
    fn sync_registrations(&mut self) {
        let Some(registrations) = self
            .local
            .registrations_changed
            .take()
            .then(|| self.local.registrations().as_deref().cloned())
            .flatten()
        else {
            return;
        };
        let before = std::mem::replace(&mut self.registrations, registrations);
        for member in before.members().filter(|member| !self.registrations.contains(*member)) {
            self.applied_versions.remove(&member.node);
            self.down.remove(&member.node);
            self.left.remove(&member.node);
            self.clocks.forget(member.node);
            self.peer_progress.remove(&member.node);
        }
        self.last_heard
            .retain(|node, _| self.registrations.nodes.iter().any(|registration| registration.node == *node));
        for registration in &self.registrations.nodes {
            let heard = self.last_heard.entry(registration.node).or_insert_with(reactor::now);
            if registration.member().is_some_and(|member| !before.contains(member)) {
                *heard = reactor::now();
            }
        }
        self.timed.raft.set_members(self.registrations.members().collect());
        self.links.sync_with_registrations();
    }

    fn handle_request(&mut self, request: ClusterRequest) {
        self.sync_registrations();
        let now = reactor::now();
        match request {
            ClusterRequest::Start(_) => unreachable!("the quorum is started only once"),
            ClusterRequest::Listening(reply) => {
                for listener in &self.listeners {
                    listener.close();
                }
                self.emit(ClusterEvent::ShardsStarted);
                let _ = reply.send(());
            }
            ClusterRequest::AdmitPeer { stream, listener, has_magic } => {
                self.links.admit(Transport::attach(stream), listener, has_magic);
            }
            ClusterRequest::Dial(dial, reply) => self.links.dial(dial, reply),
            ClusterRequest::ElectionReports(reports) => {
                self.send_to_controller(PeerMessage::ElectionReports(reports));
            }
            ClusterRequest::Status(reply) => drop(reply.send(self.status())),
            ClusterRequest::Synced => {
                self.measure_write();
                (self.writing_since, self.has_write_failed) = (None, false);
                self.timed.raft.on_synced();
            }
            ClusterRequest::Leave => self.leave(),
            ClusterRequest::WriteFailed => self.has_write_failed = true,
            ClusterRequest::DiskLatency(latency) => self.disks.record_local(latency, now),
            ClusterRequest::RequestLease => {
                self.wants_lease = true;
                self.send_to_controller(PeerMessage::RequestLease);
            }
            ClusterRequest::Propose { after, batches } => {
                self.send_to_controller(PeerMessage::Propose { after, batches });
            }
            ClusterRequest::Compact(index) => self.compaction = Some((index, now)),
            ClusterRequest::SnapshotEncoded { to, message, state } => {
                if !state.is_some_and(|state| self.links.send(to.node, PeerMessage::Raft(message), state)) {
                    self.timed.raft.on_disconnected(to);
                }
            }
            ClusterRequest::UpdateNodes(nodes) => {
                self.local.version.set(nodes.version);
                self.nodes = nodes;
            }
            ClusterRequest::ImageApplied { version, response } => {
                self.deferred.extend(response.map(|response| (version, now, response)));
                if self.applied_versions.insert(self.node_id, version) != Some(version) {
                    self.registrations.members().for_each(|member| self.send_status(member.node));
                }
            }
            ClusterRequest::UpdateRegistrations(registrations) => {
                self.local.merge_registrations(&registrations);
                // Gossip the change, so that a lagging node accepts a controller that has joined since.
                for member in registrations.members() {
                    self.links.send(
                        member.node,
                        PeerMessage::Registrations(registrations.clone()),
                        Bytes::new(),
                    );
                }
            }
            ClusterRequest::Forward(ClusterEvent::JoinRequest(_)) if self.events.len() >= NODES_MAX => {}
            ClusterRequest::Forward(event) => self.emit(event),
            ClusterRequest::Received { from: member, .. }
            | ClusterRequest::LinkChanged { to: member, .. }
                if !self.registrations.contains(member) => {}
            ClusterRequest::Received { from, message: payload, body } => {
                self.handle_peer_message(from, payload, body);
            }
            ClusterRequest::LinkChanged { to, is_rejected: true } => {
                if self.down.insert(to.node) {
                    self.timed.on_member_down(now, to);
                }
            }
            ClusterRequest::LinkChanged { to, is_rejected: false } => {
                self.down.remove(&to.node);
                self.timed.raft.on_disconnected(to);
                self.send_status(to.node);
            }
        }
    }

    /// Announces that this node stops. A controller hands over its role, which saves the others an election timeout.
    fn leave(&mut self) {
        let incarnation = self.local.identity.borrow().incarnation;
        for member in self.registrations.members() {
            self.links.send(member.node, PeerMessage::Left(incarnation), Bytes::new());
        }
        self.timed.raft.resign();
    }

    fn handle_peer_message(&mut self, from: Member, payload: PeerMessage, body: Bytes) {
        let now = reactor::now();
        match payload {
            PeerMessage::Raft(message) if message.is_valid() => {
                // A pre-vote request is no sign of health: its sender may be unable to receive anything.
                if !matches!(message.body, quorum::MessageBody::PreVoteRequest { .. }) {
                    self.last_heard.insert(from.node, now);
                }
                let base = self.timed.raft.base().last.index;
                self.timed.receive(now, from, message);
                if self.timed.raft.base().last.index != base {
                    self.received_snapshot = Some((self.timed.raft.base().last.index, body));
                }
            }
            PeerMessage::Raft(_) => {}
            PeerMessage::LeaseGranted(after) => {
                self.wants_lease = false;
                self.emit(ClusterEvent::LeaseGranted { after, controller_state: None });
            }
            PeerMessage::Status(PeerStatus { applied_version, progress, wall_clock_ms, disk_latency_ms }) => {
                self.applied_versions.insert(from.node, applied_version);
                self.peer_progress.insert(from.node, (now, progress.index));
                self.local.record_progress(from, progress);
                if let Some(ahead_ms) =
                    self.clocks.record(from.node, wall_clock_ms).filter(|_| self.local.should_log("clocks"))
                {
                    warn!(node = %from.node, ahead_ms, "clock skew detected between this node and a peer");
                }
                self.disks.record_peer(from.node, disk_latency_ms, now);
            }
            PeerMessage::Registrations(registrations) => self.local.merge_registrations(&registrations),
            PeerMessage::Left(incarnation) => drop(self.left.insert(from.node, incarnation)),
            _ if !self.timed.raft.is_leader() => {}
            PeerMessage::RequestLease if self.leases.waiting.contains(&from.node) => {}
            PeerMessage::RequestLease => self.leases.waiting.push_back(from.node),
            PeerMessage::Propose { after, batches } => {
                self.leases.holder.take_if(|(node, _)| *node == from.node);
                if let Some(batches) = batches.filter(|_| self.timed.raft.last() == after) {
                    // The proposer learns the outcome from the log.
                    let _ = self.timed.raft.propose(batches);
                }
            }
            PeerMessage::ElectionReports(_) if self.events.len() >= ELECTION_EVENTS_MAX => {}
            PeerMessage::ElectionReports(reports) => self.emit(ClusterEvent::ElectionReports(reports)),
        }
    }

    fn tick(&mut self) {
        let now = reactor::now();
        // If this process was paused, the silence says nothing about the other nodes.
        if now.since(self.tick_at) >= self.timeouts.scale(QUORUM_TIMER_LAG_MAX) {
            self.last_heard.values_mut().for_each(|heard| *heard = now);
        }
        if self.is_out_of_contact() {
            self.unstable_at = now;
        }
        let is_behind = self.peer_progress.values().any(|(_, index)| *index > self.delivered_index);
        let still_lagging = self.lagging.filter(|(_, index)| {
            *index == self.delivered_index && now.since(self.tick_at) < QUORUM_TIMER_LAG_MAX
        });
        self.lagging = still_lagging.or(Some((now, self.delivered_index))).filter(|_| is_behind);
        self.measure_write();
        self.update_disk_allowance();
        self.timed.tick(now, reactor::random_u64());
        if now.since(self.status_sent_at) >= CLOCK_REPORT_INTERVAL {
            self.status_sent_at = now;
            self.registrations.members().for_each(|member| self.send_status(member.node));
        }
        // Reschedule even after an early tick. This aligns the tick with Raft's timer, so an idle node wakes
        // once for both.
        self.tick_at = now + QUORUM_HEARTBEAT_INTERVAL;
        if self.events.is_empty() {
            self.emit(ClusterEvent::Tick(
                self.timed.raft.is_active_leader().then(|| self.controller_state(Vec::new())),
            ));
        }
    }

    fn measure_write(&mut self) {
        if let Some(since) = self.writing_since.filter(|_| !self.has_write_failed) {
            self.disks.record_local(since.elapsed(), reactor::now());
        }
    }

    fn update_disk_allowance(&mut self) {
        let of = |nodes: Vec<NodeId>| self.disks.allowance(self.node_id, &nodes, reactor::now());
        // Slow voters delay every metadata change, even if they are a minority of the nodes.
        let voters = self.timed.raft.voters().members().iter().map(|voter| voter.node).collect();
        let allowance = of(self.registrations.members().map(|member| member.node).collect()).max(of(voters));
        let before = std::mem::replace(&mut self.timed.disk_allowance, allowance);
        if allowance != before {
            self.client.set_disk_allowance(allowance);
            if before.is_zero() {
                warn!(
                    allowance_ms = allowance.as_millis(),
                    "the disks of most nodes are slow; extending the timeouts"
                );
            } else if allowance.is_zero() {
                info!("the timeouts are no longer extended for slow disks");
            }
        }
    }

    /// Returns the effective value of a deadline that waits for a disk.
    fn disk_timeout(&self, deadline: Duration) -> Duration {
        self.timeouts.scale(deadline) + self.timed.disk_allowance
    }

    /// Acts on the current state: sends messages, issues writes, delivers committed entries and releases
    /// deferred responses.
    fn flush(&mut self) {
        // A node whose metadata writes hang can neither be the controller nor lead partitions. It goes silent
        // so that it gets fenced.
        let is_stalled = self.is_write_stalled();
        if is_stalled {
            self.timed.raft.resign();
        }
        self.check_controller_change();
        self.grant_lease();
        if !self.should_delay_compaction() {
            self.compact();
        }
        for (to, message) in self.timed.raft.take_messages() {
            if is_stalled && message.body != quorum::MessageBody::TimeoutNow {
                continue;
            }
            // The node may have a different disk by now.
            if !self.registrations.contains(to) {
                continue;
            }
            #[cfg(feature = "simulator")]
            if message.body == (quorum::MessageBody::VoteResponse { granted: true }) {
                super::vote_checker::record_vote(
                    self.timed.raft.id(),
                    quorum::Vote { term: message.term, voted_for: Some(to) },
                );
            }
            if matches!(message.body, quorum::MessageBody::Snapshot(_)) {
                self.send_snapshot(to, message);
            } else {
                self.links.send(to.node, PeerMessage::Raft(message), Bytes::new());
            }
        }
        let raft = &self.timed.raft;
        let applied = self.delivered_index.max(raft.base().last.index);
        // After a snapshot is written, send this even without entries: it tells the control thread to adopt
        // the snapshot's image.
        if raft.durable_commit() > self.delivered_index && raft.durable_commit() >= applied {
            self.delivered_index = raft.durable_commit();
            self.emit(ClusterEvent::Committed(applied + 1, raft.committed_after(applied).to_vec()));
        }
        if let Some(write) = self.timed.raft.take_write() {
            self.writing_since = Some(reactor::now());
            let base = write.base.as_ref().map(|base| base.last.index);
            let state = self.received_snapshot.take_if(|(index, _)| Some(*index) == base);
            self.emit(ClusterEvent::Write(write, state.map(|(_, state)| state)));
        }
        while let Some((version, since, _)) = self.deferred.front()
            && (since.elapsed() >= self.disk_timeout(METADATA_PROPAGATION_TIMEOUT)
                || self
                    .nodes
                    .live
                    .iter()
                    .all(|node| self.down.contains(node) || self.applied_versions.get(node) >= Some(version)))
        {
            self.deferred.pop_front().into_iter().for_each(|(_, _, response)| response.0());
        }
    }

    /// Returns whether a running follower still needs entries that the requested compaction would drop. In a
    /// burst of changes, some follower always lags slightly, and a whole snapshot would set it back further.
    fn should_delay_compaction(&self) -> bool {
        self.compaction.is_some_and(|(index, requested_at)| {
            let needs_entries =
                |(at, progress): &(Instant, Index)| *progress < index && at.elapsed() < self.timeouts.session;
            self.timed.raft.is_leader()
                && requested_at.elapsed() < METADATA_COMPACTION_DELAY_MAX
                && self.peer_progress.values().any(needs_entries)
        })
    }

    /// Carries out the requested compaction, if there is one.
    fn compact(&mut self) {
        // The condition can fail if a snapshot has arrived in the meantime.
        if let Some((index, _)) = self.compaction.take()
            && index <= self.timed.raft.durable_commit()
        {
            self.timed.raft.compact_to(index);
        }
    }

    /// Asks the control thread to encode a snapshot for `to`. That is expensive, so it is skipped if the
    /// member is unreachable.
    fn send_snapshot(&mut self, to: Member, message: Message) {
        let is_reachable =
            self.last_heard.get(&to.node).is_some_and(|heard| heard.elapsed() < self.timeouts.session);
        if is_reachable && !self.down.contains(&to.node) {
            // The control thread has only the newest snapshot.
            self.compact();
            self.emit(ClusterEvent::EncodeSnapshot { to, message });
        } else {
            // Send a heartbeat instead. The member will respond to it when it is back.
            let heartbeat = quorum::MessageBody::Append {
                prev: self.timed.raft.base().last,
                entries: Vec::new(),
                commit: 0,
            };
            self.links.send(to.node, PeerMessage::Raft(Message { body: heartbeat, ..message }), Bytes::new());
            self.timed.raft.on_disconnected(to);
        }
    }

    fn check_controller_change(&mut self) {
        let raft = &self.timed.raft;
        let Some(current) = raft.leader().map(|leader| (leader.node, raft.term())) else { return };
        let before = self.controller.replace(current);
        if before == Some(current) {
            return;
        }
        info!(node = %current.0, term = current.1, "controller elected");
        self.leases = Leases::default();
        // Followers do not send Raft messages to each other, so restart the liveness timers of all but the
        // previous controller.
        let others =
            self.last_heard.iter_mut().filter(|(node, _)| before.is_none_or(|(before, _)| before != **node));
        others.for_each(|(_, heard)| *heard = reactor::now());
        if self.wants_lease {
            self.send_to_controller(PeerMessage::RequestLease);
        }
    }

    /// Grants the proposal lease if it is free or expired. Fencing takes priority over waiting nodes.
    fn grant_lease(&mut self) {
        let (now, raft) = (reactor::now(), &self.timed.raft);
        let is_held = |(node, since): &(NodeId, Instant)| {
            now.since(*since) < self.disk_timeout(METADATA_LOCK_HOLD_MAX) && !self.down.contains(node)
        };
        if !raft.is_active_leader() || self.leases.holder.as_ref().is_some_and(is_held) {
            return;
        }
        // A voter change is a log entry too, so it must happen between leases.
        if self.leases.voters_checked_at.is_none_or(|at| now.since(at) >= QUORUM_HEARTBEAT_INTERVAL) {
            self.leases.voters_checked_at = Some(now);
            self.change_voters();
        }
        // The holder cannot decide before the whole log is committed. With slow disks, a lease granted earlier
        // would expire unused, and the same node could lose its turn every time.
        if !self.timed.raft.is_log_committed() {
            return;
        }
        let (raft, is_silent) = (&self.timed.raft, |node: &NodeId| {
            self.is_silent(*node, self.timeouts.session) || self.down.contains(node)
        });
        let mut silent: Vec<NodeId> =
            self.nodes.live.iter().copied().filter(|node| *node != self.node_id && is_silent(node)).collect();
        // If a majority seems silent, the fault is more likely local. Fences proposed now might also commit
        // after the network has recovered.
        if !raft.voters().majority(|voter| voter.node == self.node_id || !is_silent(&voter.node)) {
            silent.clear();
        }
        let must_fence = !silent.is_empty()
            && self.leases.fenced_at.is_none_or(|at| now.since(at) >= QUORUM_HEARTBEAT_INTERVAL);
        let Some(node) = (if must_fence { Some(self.node_id) } else { self.leases.waiting.pop_front() })
        else {
            return;
        };
        let after: LogPosition = raft.last();
        self.leases.holder = Some((node, now));
        if node == self.node_id {
            self.leases.fenced_at = must_fence.then_some(now).or(self.leases.fenced_at);
            self.wants_lease = false;
            self.emit(ClusterEvent::LeaseGranted {
                after,
                controller_state: Some(self.controller_state(silent)),
            });
        } else {
            self.links.send(node, PeerMessage::LeaseGranted(after), Bytes::new());
        }
    }

    fn is_silent(&self, node: NodeId, timeout: Duration) -> bool {
        node != self.node_id && self.last_heard.get(&node).is_none_or(|heard| heard.elapsed() >= timeout)
    }

    fn controller_state(&self, silent: Vec<NodeId>) -> ControllerState {
        let nodes = self.registrations.nodes.iter().map(|registration| registration.node);
        let long_down = nodes.filter(|node| self.is_silent(*node, self.local.config.repair_delay)).collect();
        let settled_version = |member: Member| {
            let (version, since) = self.links.version_of(member.node)?;
            (since.elapsed() >= self.local.config.upgrade_delay).then_some(version)
        };
        ControllerState {
            upgrade_version: self.registrations.members().map(settled_version).min().flatten(),
            left: silent.iter().filter_map(|node| Some((*node, *self.left.get(node)?))).collect(),
            to_fence: silent,
            long_down,
            voters: self.timed.raft.voters().members().iter().map(|voter| voter.node).collect(),
        }
    }

    fn change_voters(&mut self) {
        let is_up = |node: &NodeId| !self.is_silent(*node, self.timeouts.fetch) && !self.down.contains(node);
        let (up, long_down) = (
            self.nodes.live.iter().copied().filter(is_up).collect::<Vec<_>>(),
            self.controller_state(Vec::new()).long_down,
        );
        let view = voters::ClusterView {
            controller: self.node_id,
            registrations: &self.registrations,
            max_voters: self.local.config.voters,
            roles: &self.nodes.roles,
            up: &up,
            long_down: &long_down,
            drained: &self.nodes.drained,
        };
        if let Some(next) = voters::next_voters(self.timed.raft.voters(), view)
            && self.timed.raft.change_voters(next).is_ok()
        {
            info!(voters = ?self.controller_state(Vec::new()).voters.iter().map(|node| node.0).collect::<Vec<_>>(), "voter set changed");
        }
    }

    fn send_to_controller(&mut self, payload: PeerMessage) {
        match self.timed.raft.leader() {
            Some(leader) if leader.node == self.node_id => {
                self.handle_peer_message(leader, payload, Bytes::new());
            }
            Some(leader) => drop(self.links.send(leader.node, payload, Bytes::new())),
            None => {}
        }
    }

    fn send_status(&self, node: NodeId) {
        let progress = DiskProgress {
            index: self.delivered_index,
            incarnation: self.local.identity.borrow().incarnation,
        };
        let status = PeerStatus {
            applied_version: self.applied_versions.get(&self.node_id).copied().unwrap_or(0),
            progress,
            wall_clock_ms: reactor::wall_clock_ms(),
            disk_latency_ms: self.disks.local_ms(reactor::now()),
        };
        self.links.send(node, PeerMessage::Status(status), Bytes::new());
    }

    fn emit(&self, event: ClusterEvent) {
        let _ = self.events.try_send(event);
    }

    fn is_write_stalled(&self) -> bool {
        self.writing_since.is_some_and(|since| {
            since.elapsed() >= self.disk_timeout(METADATA_WRITE_TIMEOUT) + self.nodes.pass_allowance
        })
    }

    fn is_out_of_contact(&self) -> bool {
        self.timed.raft.leader().is_none() || reactor::now().since(self.tick_at) >= SESSION_TIMEOUT_MIN
    }

    fn status(&self) -> QuorumStatus {
        let (raft, applied_version) =
            (&self.timed.raft, |node| self.applied_versions.get(&node).copied().unwrap_or(0));
        QuorumStatus {
            controller: raft.leader().map(|leader| leader.node),
            is_stable: !self.is_out_of_contact()
                && self.unstable_at.elapsed() >= 3 * self.timeouts.fetch + CONTROLLER_STEADY_MARGIN,
            clock_skew_ms: self.clocks.excessive_skew_ms(),
            is_stalled: self.is_write_stalled()
                || self.lagging.is_some_and(|(since, _)| {
                    since.elapsed() >= self.disk_timeout(METADATA_LAG_TIMEOUT) + self.nodes.pass_allowance
                }),
            term: raft.term(),
            version: applied_version(self.node_id),
            nodes: self
                .registrations
                .nodes
                .iter()
                .map(|registration| NodeStatus {
                    id: registration.node,
                    is_voter: raft.voters().members().iter().any(|voter| voter.node == registration.node),
                    applied_version: applied_version(registration.node),
                    recently_heard: registration.node == self.node_id
                        || self
                            .peer_progress
                            .get(&registration.node)
                            .is_some_and(|(at, _)| at.elapsed() < self.timeouts.session),
                    is_down: self.down.contains(&registration.node),
                    left_incarnation: self.left.get(&registration.node).copied(),
                    supported_version: self.links.version_of(registration.node).map(|(version, _)| version),
                })
                .collect(),
        }
    }
}
