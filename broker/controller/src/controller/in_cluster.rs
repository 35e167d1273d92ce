//! The control thread of a cluster node. It persists the quorum's writes, applies committed entries, and
//! decides changes while it holds the proposal lease.
//!
//! A node applies its own decisions like any other node's: in log order, once they are committed and locally
//! durable. Clients get their responses when all live nodes have applied the change.
//!
//! Besides client requests, a round covers the cluster's own needs: this node's registration, fencing,
//! [admitting nodes](Registrar), the [`Reconciler`] and leader elections.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use broker_config::cluster_timeouts::ClusterTimeouts;
use broker_config::ids::NodeId;
use broker_consensus::quorum::{Entry, EntryBody, Index, LogPosition, Message, MessageBody, RaftWrite};
use broker_metadata::apply::ImageDelta;
use broker_metadata::image::{InconsistentMetadata, MetadataImage};
use broker_metadata::records::Record;
use broker_metadata::records::local::{InitialNode, LocalRecord};
use broker_metadata::version::NodeRoles;
use bytes::{Buf as _, Bytes};
use futures_util::future::{Either, select};
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use tracing::{error, info, warn};
use wire::kafka::ErrorCode;

use super::{Controller, DISK_FULL_MESSAGE, Proposal, Round, exit_if_indeterminate, yield_now};
use crate::cluster::messages::{
    ClusterEvent, ClusterRequest, ControllerState, DeferredResponse, NodeSummary,
};
use crate::cluster::{ClusterClient, EvictionReason, exit_evicted};
use crate::command::{CommandError, Mode};
use crate::elections::Elections;
use crate::jobs::{Job, Jobs};
use crate::limits::{JOBS_MAX, METADATA_PASS_ALLOWANCE};
use crate::limits::{METADATA_CHANGE_TIMEOUT, PROPOSAL_RETRY_DELAY, RETRANSMIT_BYTES_PER_MS};
use crate::membership::{MemberIdentity, decode_entries, image_from_snapshot, local_context, local_record};
use crate::metadata_log::{Capacity, MetadataLogError, decode_batches, encode_batches, split_into_frames};
use crate::reconciler::Reconciler;
use crate::registrar::Registrar;
use crate::{bootstrap_user, placement};

/// The cluster-specific state of the control thread.
pub(crate) struct ClusterState {
    cluster: ClusterClient,
    events: Receiver<ClusterEvent>,
    identity: MemberIdentity,
    registrar: Registrar,
    /// The index after which the Raft log starts, or is about to, and the image as of that entry.
    base: (Index, Arc<MetadataImage>),
    is_compacting: bool,
    /// No snapshot starts before this time, because it would delay a failover.
    snapshot_not_before: Instant,
    /// The index of the last entry applied to the image.
    applied: Index,
    /// The commit index that is durable.
    written_commit: Index,
    /// A failed write that will be retried.
    failed_write: Option<(RaftWrite, Option<Bytes>)>,
    /// The records that describe this node, and the channel that is notified of its first successful
    /// registration.
    registration: (Vec<Record>, Option<Sender<u64>>),
    /// See [`RecoveredState::rebalanced`].
    rebalanced: Option<MetadataImage>,
    reconciler: Reconciler,
    lease: LeaseState,
    /// Since when requests have been waiting for the lease.
    waiting_since: Option<Instant>,
}

/// The state that a cluster node reads from its metadata log at startup.
pub(crate) struct RecoveredState {
    pub(crate) identity: MemberIdentity,
    /// The index and image of the snapshot.
    pub(crate) base: (Index, Arc<MetadataImage>),
    /// The index of the last committed entry.
    pub(crate) applied: Index,
    /// The image by which `corelane disks rebalance` has placed the logs, if the number of disks has changed.
    pub(crate) rebalanced: Option<MetadataImage>,
}

/// The state of this node's proposal lease.
enum LeaseState {
    Idle,
    Requested(Instant),
    Granted { after: LogPosition, controller_state: Option<ControllerState>, at: Instant },
    Proposed(InFlightProposal),
}

/// A proposal that was sent to the controller and whose outcome is not known yet.
struct InFlightProposal {
    after: LogPosition,
    batches: Bytes,
    /// The result of applying `batches`, kept so that it need not be computed again.
    applied: Option<Box<ImageDelta>>,
    completed: Vec<Box<dyn Job>>,
    registers: bool,
    at: Instant,
    /// When the proposal was last sent.
    sent: Instant,
}

impl std::fmt::Debug for ClusterState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "cluster state at applied index {}", self.applied)
    }
}

/// The complete state of the control thread on a cluster node.
struct ClusterController {
    state: Box<ClusterState>,
    controller: Controller,
    jobs: Jobs,
    elections: Elections,
    timeouts: ClusterTimeouts,
}

impl ClusterState {
    pub(crate) fn new(
        cluster: ClusterClient,
        events: Receiver<ClusterEvent>,
        recovered: RecoveredState,
        incarnation: u64,
        registration: Vec<Record>,
        registered: Sender<u64>,
    ) -> Self {
        let RecoveredState { identity, base, applied, rebalanced } = recovered;
        Self {
            cluster,
            events,
            registrar: Registrar::new(&identity, incarnation),
            identity,
            reconciler: Reconciler::default(),
            base,
            is_compacting: false,
            snapshot_not_before: Instant::default(),
            applied,
            written_commit: applied,
            failed_write: None,
            registration: (registration, Some(registered)),
            rebalanced,
            lease: LeaseState::Idle,
            waiting_since: None,
        }
    }

    /// Serves until the request channel is closed, and then stops the cluster reactor.
    pub(crate) async fn run(self: Box<Self>, controller: Controller, requests: Receiver<Proposal>) {
        let (events, cluster) = (self.events.clone(), self.cluster.clone());
        let timeouts = ClusterTimeouts::new(&controller.config.server);
        let elections = Elections::new(controller.config.server.leader_election_wait());
        let mut driver =
            ClusterController { state: self, controller, elections, jobs: Jobs::default(), timeouts };
        driver.send_node_summary();
        loop {
            while driver.jobs.len() < JOBS_MAX
                && let Ok(next) = requests.try_recv()
            {
                next.admit(&mut driver.jobs, &driver.controller.image);
            }
            driver.drive_lease();
            yield_now().await;
            let has_capacity = driver.jobs.len() < JOBS_MAX;
            let next = {
                let request = pin!(async {
                    if has_capacity { requests.recv().await } else { std::future::pending().await }
                });
                match select(pin!(driver.controller.pending.next()), select(pin!(events.recv()), request))
                    .await
                {
                    Either::Left((applied, _)) => Either::Left(applied),
                    Either::Right((Either::Left((Ok(event), _)), _)) => Either::Right(Either::Left(event)),
                    Either::Right((Either::Right((Ok(request), _)), _)) => {
                        Either::Right(Either::Right(request))
                    }
                    Either::Right(_) => break,
                }
            };
            match next {
                Either::Left((version, completed)) => {
                    let response = (!completed.is_empty()).then(|| {
                        DeferredResponse(Box::new(move || completed.into_iter().for_each(Job::respond)))
                    });
                    cluster.request(ClusterRequest::ImageApplied { version, response });
                    driver.controller.publish_withheld().await;
                }
                Either::Right(Either::Left(event)) => driver.handle_event(event).await,
                Either::Right(Either::Right(request)) => {
                    request.admit(&mut driver.jobs, &driver.controller.image);
                }
            }
        }
        cluster.close();
    }
}

impl ClusterController {
    async fn handle_event(&mut self, event: ClusterEvent) {
        match event {
            ClusterEvent::Write(write, state) => self.write(write, state).await,
            ClusterEvent::Committed(first, entries) => {
                if let Err(fault) = self.apply(first, &entries).await {
                    exit_inconsistent(&fault).await;
                }
            }
            // Decline the lease until the log shows the outcome of the previous proposal.
            ClusterEvent::LeaseGranted { after, .. }
                if matches!(self.state.lease, LeaseState::Proposed(_)) =>
            {
                self.state.cluster.request(ClusterRequest::Propose { after, batches: None });
            }
            ClusterEvent::LeaseGranted { after, controller_state } => {
                self.state.lease = LeaseState::Granted { after, controller_state, at: reactor::now() }
            }
            ClusterEvent::ElectionReports(reports) => {
                self.elections.add_reports(reports, &self.controller.image);
            }
            ClusterEvent::EncodeSnapshot { to, message } => {
                let state = self.encode_snapshot(&message);
                self.state.cluster.request(ClusterRequest::SnapshotEncoded { to, message, state });
            }
            ClusterEvent::ShardsStarted if !std::mem::replace(&mut self.state.identity.has_served, true) => {
                // If this fails, the next snapshot or the next startup records it.
                if let Err(failure) = self.controller.log.append(&[vec![local_record(LocalRecord::Served)]]) {
                    exit_if_indeterminate(&failure).await;
                }
            }
            ClusterEvent::ShardsStarted => {}
            ClusterEvent::JoinRequest(request) => {
                self.state.registrar.handle_join_request(request, &self.controller.image);
            }
            ClusterEvent::LocalAddress(address) => self.state.registrar.set_address(address),
            ClusterEvent::Tick(controller_state) => {
                if let Some((write, state)) = self.state.failed_write.take() {
                    self.write(write, state).await;
                }
                self.elections.check(&self.controller.image);
                self.state.reconciler.check(
                    &self.controller.image,
                    &self.controller.config,
                    controller_state,
                );
                self.check_timeouts();
            }
        }
    }

    /// Returns the effective value of a deadline that waits for a disk.
    fn disk_timeout(&self, deadline: Duration) -> Duration {
        self.timeouts.scale(deadline) + self.state.cluster.disk_allowance()
    }

    fn must_register(&self) -> bool {
        let image = &self.controller.image;
        if self.state.registration.1.is_some() {
            let (roles, version) = self.configured_roles_and_version();
            return image.registration_error(image.local_node(), roles, version).is_none();
        }
        !image.is_live(image.local_node())
    }

    /// Returns whether this node must fence itself. A node that cannot register still responds to the
    /// controller, and would otherwise remain the leader of its previous incarnation's partitions.
    fn must_fence_itself(&self) -> bool {
        let image = &self.controller.image;
        self.state.registration.1.is_some() && !self.must_register() && image.is_live(image.local_node())
    }

    /// Returns the node's configured roles and the highest cluster version that it supports.
    fn configured_roles_and_version(&self) -> (NodeRoles, u8) {
        let Some(cluster) = &self.controller.config.cluster else {
            unreachable!("a cluster node has a cluster configuration")
        };
        (cluster.traits, cluster.version)
    }

    /// Requests the lease if there is something to decide, and decides once the lease is granted.
    fn drive_lease(&mut self) {
        let now = reactor::now();
        self.state.waiting_since = self.state.waiting_since.or(Some(now)).filter(|_| !self.jobs.is_empty());
        self.state.lease = match std::mem::replace(&mut self.state.lease, LeaseState::Idle) {
            LeaseState::Granted { after, controller_state, .. } if after.index == self.state.applied => {
                self.decide(after, controller_state.as_ref())
            }
            lease @ LeaseState::Granted { after, at, .. }
                if after.index > self.state.applied
                    && now.since(at) < self.disk_timeout(PROPOSAL_RETRY_DELAY) =>
            {
                lease
            }
            lease @ LeaseState::Requested(at) if now.since(at) < PROPOSAL_RETRY_DELAY => lease,
            lease @ LeaseState::Proposed(_) => lease,
            LeaseState::Granted { after, .. } => {
                self.state.cluster.request(ClusterRequest::Propose { after, batches: None });
                LeaseState::Idle
            }
            LeaseState::Requested(_) | LeaseState::Idle => LeaseState::Idle,
        };
        let needs_lease = !self.jobs.is_empty()
            || self.must_register()
            || self.must_fence_itself()
            || self.elections.is_due()
            || self.state.reconciler.is_due()
            || self.state.registrar.is_due(&self.controller.image);
        if needs_lease && matches!(self.state.lease, LeaseState::Idle) {
            self.state.cluster.request(ClusterRequest::RequestLease);
            self.state.lease = LeaseState::Requested(now);
        }
    }

    fn decide(&mut self, after: LogPosition, controller_state: Option<&ControllerState>) -> LeaseState {
        let Controller { config, image, log, .. } = &self.controller;
        // Records that keep the cluster running are written even on a full disk, for as long as that is
        // possible.
        let mut round = Round::new(config, image, Capacity::Unrestricted);
        let registers = self.must_register() && round.accept_internal(self.registration_records(after));
        if self.must_fence_itself() {
            round.accept_internal(vec![Record::Liveness { node: image.local_node().0, is_live: false }]);
        }
        for node in controller_state
            .iter()
            .flat_map(|controller_state| &controller_state.to_fence)
            .filter(|node| image.is_live(**node))
        {
            let process = image.incarnation_of(*node).map(|incarnation| (*node, incarnation));
            if controller_state.zip(process).is_some_and(|(state, process)| state.left.contains(&process)) {
                tracing::info!(%node, "fencing a node that has shut down");
            } else {
                warn!(%node, "fencing an unresponsive node");
            }
            round.accept_internal(vec![Record::Liveness { node: node.0, is_live: false }]);
        }
        round.accept_internal(Vec::from_iter(self.state.registrar.address_update(&round.image)));
        while let Some(records) = self.state.registrar.next_admission(&round.image) {
            round.accept_internal(records);
        }
        let due = self.state.reconciler.decide(&round.image, config, controller_state);
        round.accept_internal(due);
        let elected = self.elections.decide(&round.image);
        round.accept_internal(elected);
        (round.capacity, round.work, self.state.waiting_since) = (log.capacity(), 0, None);
        let completed = round.decide(&mut self.jobs);
        let stamped = round.stamp(|image| self.state.registrar.stamp_record(image, after.index));
        let batches = encode_batches(&round.batches).map(Bytes::from);
        self.state.cluster.request(ClusterRequest::Propose {
            after,
            batches: batches.as_ref().ok().filter(|batches| !batches.is_empty()).cloned(),
        });
        match batches {
            Ok(batches) if !batches.is_empty() => {
                let at = reactor::now();
                let applied = Some(Box::new(ImageDelta { image: round.image, changes: round.changes }));
                LeaseState::Proposed(InFlightProposal {
                    after,
                    batches,
                    applied,
                    completed,
                    registers,
                    at,
                    sent: at,
                })
            }
            batches => {
                let outcome = batches
                    .map(drop)
                    .map_err(|error| CommandError::new(ErrorCode::PolicyViolation, error.to_string()));
                let completed = self.settle(completed, &outcome.and(stamped));
                self.controller.pending.push_after_pending(completed);
                LeaseState::Idle
            }
        }
    }

    /// Returns this node's registration records. The cluster's first registration also sets the cluster id
    /// and registers the other initial nodes as fenced.
    fn registration_records(&self, after: LogPosition) -> Vec<Record> {
        let (image, bootstrap, mut records) =
            (&self.controller.image, &self.state.identity.bootstrap, Vec::new());
        if image.cluster_id().is_empty() {
            records.push(Record::Cluster { id: bootstrap.cluster_id.clone() });
        }
        let (configured, version) = self.configured_roles_and_version();
        if image.registrations().is_none() {
            records.push(Record::Version { version });
            records
                .extend(bootstrap.registrations().nodes.into_iter().map(Box::new).map(Record::Registration));
            let unknown = bootstrap.initial_nodes.iter().filter(|initial| image.node(initial.node).is_none());
            for InitialNode { node: NodeId(node), disk } in unknown {
                let roles = NodeRoles { is_voter_only: true, ..NodeRoles::default() };
                records.push(Record::Shards { node: *node, count: disk.shards.max(1) });
                records.extend((disk.shards == 0).then_some(Record::Roles { node: *node, roles }));
            }
        }
        records.push(self.state.registrar.registration_record(image, after.index));
        // Another node may have created the bootstrap user since this node prepared its records.
        let creates_user = bootstrap_user::is_needed(&self.controller.config, image);
        let prepared = self.state.registration.0.iter();
        records.extend(prepared.filter(|record| creates_user || !matches!(record, Record::User(_))).cloned());
        let (node, current) =
            (image.local_node().0, image.node(image.local_node()).map(|node| node.roles).unwrap_or_default());
        let roles = NodeRoles { voter_override: current.voter_override, ..configured };
        records.extend((roles != current).then_some(Record::Roles { node, roles }));
        // A process that registers again after it was fenced has been using its disks since.
        if self.state.registration.1.is_some() {
            let config = &self.controller.config;
            let has_new_count = config.disk_count() != image.disks_of(image.local_node()).count;
            if let Some(rebalanced) = self.state.rebalanced.as_ref().filter(|_| has_new_count) {
                records.extend(placement::rebalanced_slot_records(image, rebalanced));
            }
            records.extend(placement::direct_listener_records(image, config));
            records.extend(crate::disks::startup_record(config, image));
            records.extend(bootstrap_user::migration_records(config, image));
        }
        records.push(Record::Liveness { node, is_live: true });
        records
    }

    fn settle(
        &mut self,
        mut completed: Vec<Box<dyn Job>>,
        outcome: &Result<(), CommandError>,
    ) -> Vec<Box<dyn Job>> {
        self.jobs.settle(outcome);
        for job in &mut completed {
            job.settle(outcome);
        }
        completed
    }

    /// Fails requests that have waited too long, and resends a proposal that may have been lost.
    fn check_timeouts(&mut self) {
        let timeout = self.disk_timeout(METADATA_CHANGE_TIMEOUT);
        let timed_out = |message: &str| CommandError::new(ErrorCode::RequestTimedOut, message);
        match std::mem::replace(&mut self.state.lease, LeaseState::Idle) {
            LeaseState::Proposed(InFlightProposal { completed, at, .. }) if at.elapsed() >= timeout => {
                let unknown = timed_out(
                    "A majority of the voters did not confirm the change in time. It may or may not \
                     take effect.",
                );
                self.settle(completed, &Err(unknown)).into_iter().for_each(Job::respond);
            }
            LeaseState::Proposed(mut proposal) => {
                // Resend in case the proposal was lost; it can be appended only once. Wait longer for a large
                // one, which may still be in transit, because each copy delays heartbeats.
                let should_have_arrived = proposal.sent.elapsed().as_millis() as usize
                    >= proposal.batches.len() / RETRANSMIT_BYTES_PER_MS;
                if proposal.at.elapsed() >= PROPOSAL_RETRY_DELAY && should_have_arrived {
                    proposal.sent = reactor::now();
                    self.state.cluster.request(ClusterRequest::Propose {
                        after: proposal.after,
                        batches: Some(proposal.batches.clone()),
                    });
                }
                self.state.lease = LeaseState::Proposed(proposal);
            }
            lease => {
                self.state.lease = lease;
                if self.state.waiting_since.is_some_and(|since| since.elapsed() >= timeout) {
                    let mut round =
                        Round::new(&self.controller.config, &self.controller.image, Capacity::DeletionsOnly);
                    round.error =
                        Some(timed_out("This node cannot reach a controller. Nothing was changed."));
                    let completed = round.decide(&mut self.jobs);
                    self.settle(completed, &Ok(())).into_iter().for_each(Job::respond);
                }
            }
        }
    }

    /// Applies committed entries, starting at index `first`, and publishes one image for all of them.
    async fn apply(&mut self, first: Index, entries: &[Entry]) -> Result<(), InconsistentMetadata> {
        let (before, follows_snapshot) =
            (Arc::clone(&self.controller.image), first - 1 != self.state.applied);
        assert!(
            !follows_snapshot || (self.state.applied < self.state.base.0 && first - 1 == self.state.base.0)
        );
        let (image, changes) = if follows_snapshot {
            let image =
                self.state.base.1.replay(&decode_entries(entries)?)?.refresh_topic_configs(usize::MAX).image;
            let changes = image.changes_since(&before);
            (image, changes)
        } else {
            let mut applied = match self.take_own_result(first, entries) {
                Some(own) => *own,
                None => before.apply_all(&decode_entries(entries)?)?,
            };
            let refreshed = applied.image.refresh_topic_configs(usize::MAX);
            applied.changes.extend(refreshed.changes);
            (refreshed.image, applied.changes)
        };
        self.state.applied = first - 1 + entries.len() as u64;
        // Exit before any shard sees this image: it would mistake the replacement disk's replicas for its
        // own.
        if self.state.registrar.is_evicted(&image) {
            exit_evicted(EvictionReason::NotRegistered).await;
        }
        self.state.registrar.take_changed(&image).into_iter().for_each(|registrations| {
            self.state.cluster.request(ClusterRequest::UpdateRegistrations(registrations));
        });
        let completed = self.resolve_proposal(first, entries, image.version());
        if image.version() == before.version() {
            self.controller.pending.push_after_pending(completed);
        } else {
            self.state.reconciler.note_changes(&changes);
            self.controller.publish_without_waiting(Arc::new(image), changes, completed).await;
            self.send_node_summary();
            self.controller.log.resize_reserve(self.controller.image.partition_count());
            self.elections.check(&self.controller.image);
        }
        let (image, wants_snapshot) = (&self.controller.image, self.controller.log.wants_snapshot());
        // A snapshot that is already due is not postponed again, or repeated fences could prevent it.
        if !wants_snapshot && before.nodes().any(|node| !node.is_fenced && !image.is_live(node.id)) {
            self.state.snapshot_not_before = reactor::now() + pass_allowance(image);
        }
        if wants_snapshot
            && reactor::now() >= self.state.snapshot_not_before
            && !self.state.is_compacting
            && self.state.applied > self.state.base.0
        {
            (self.state.base, self.state.is_compacting) =
                ((self.state.applied, Arc::clone(&self.controller.image)), true);
            self.state.cluster.request(ClusterRequest::Compact(self.state.applied));
        }
        Ok(())
    }

    /// Returns the result of this node's proposal if `entries` consist of exactly that proposal.
    fn take_own_result(&mut self, first: Index, entries: &[Entry]) -> Option<Box<ImageDelta>> {
        let LeaseState::Proposed(proposal) = &mut self.state.lease else { return None };
        let [Entry { body: EntryBody::Records(batches), .. }] = entries else { return None };
        proposal.applied.take_if(|_| first == proposal.after.index + 1 && *batches == proposal.batches)
    }

    /// Resolves this node's in-flight proposal if `entries` determine its outcome. Returns the jobs that are
    /// then complete.
    fn resolve_proposal(&mut self, first: Index, entries: &[Entry], version: u64) -> Vec<Box<dyn Job>> {
        let proposal = match std::mem::replace(&mut self.state.lease, LeaseState::Idle) {
            LeaseState::Proposed(proposal) if proposal.after.index < self.state.applied => proposal,
            lease => {
                self.state.lease = lease;
                return Vec::new();
            }
        };
        let outcome = match (proposal.after.index + 1)
            .checked_sub(first)
            .map(|position| &entries[position as usize].body)
        {
            Some(EntryBody::Records(batches)) if *batches == proposal.batches => Ok(()),
            Some(_) => Err(CommandError::new(
                ErrorCode::NotController,
                "A concurrent change was committed first. Nothing was changed; retry the request.",
            )),
            None => Err(CommandError::new(
                ErrorCode::RequestTimedOut,
                "This node fell behind. The change may or may not have taken effect.",
            )),
        };
        if let Some(registered) = self.state.registration.1.take_if(|_| proposal.registers && outcome.is_ok())
        {
            let _ = registered.try_send(version);
        }
        self.settle(proposal.completed, &outcome)
    }

    fn send_node_summary(&self) {
        let image = &self.controller.image;
        let is_empty =
            |node: &NodeId| image.partitions().all(|(_, partition)| partition.replica_on(*node).is_none());
        self.state.cluster.request(ClusterRequest::UpdateNodes(NodeSummary {
            drained: image
                .nodes()
                .filter(|node| node.is_decommissioning())
                .map(|node| node.id)
                .filter(is_empty)
                .collect(),
            live: image.nodes().filter(|node| !node.is_fenced).map(|node| node.id).collect(),
            roles: image.nodes().map(|node| (node.id, node.roles)).collect(),
            version: image.cluster_version(),
            pass_allowance: pass_allowance(image),
        }));
    }

    /// Persists a Raft write. Until it is durable, the quorum issues no other write and this node
    /// acknowledges nothing new.
    async fn write(&mut self, write: RaftWrite, state: Option<Bytes>) {
        if let Some((base, state)) = write.base.as_ref().zip(state.clone()) {
            match self.decode_snapshot(state) {
                Ok(image) => self.state.base = (base.last.index, Arc::new(image)),
                Err(fault) => return exit_inconsistent(&fault).await,
            }
        }
        let written = match &write.base {
            None => self.append(write.clone()),
            Some(base) => {
                assert_eq!(base.last.index, self.state.base.0);
                match self.snapshot(write.clone()) {
                    // Keep using the existing files, and append the write instead.
                    Err(failure @ MetadataLogError::Io(..)) if state.is_none() => {
                        error!(error = %failure, "metadata snapshot failed");
                        let already_written = self.state.written_commit.saturating_sub(base.last.index);
                        self.append(RaftWrite {
                            base: None,
                            first_index: write.first_index + already_written,
                            entries: write.entries[already_written as usize..].to_vec(),
                            ..write
                        })
                    }
                    written => written,
                }
            }
        };
        #[cfg(feature = "simulator")]
        wait_for_simulated_syncs().await;
        if let Err(failure) = written {
            self.state.cluster.request(ClusterRequest::WriteFailed);
            self.controller.record_failure(&failure).await;
            self.state.failed_write = Some((write, state));
            return;
        }
        self.state.is_compacting &= write.base.is_none();
        self.state.written_commit = write.commit;
        self.controller.published.send_if_modified(|published| std::mem::take(&mut published.log_failed));
        self.state.cluster.request(ClusterRequest::Synced);
    }

    fn append(&mut self, write: RaftWrite) -> Result<(), MetadataLogError> {
        self.controller.log.append(&[vec![local_record(LocalRecord::Raft(write))]])
    }

    fn snapshot(&mut self, write: RaftWrite) -> Result<(), MetadataLogError> {
        let (image, mut records) = (&self.state.base.1, 0_usize);
        let state = image.snapshot_iter().chain(self.state.identity.records(write)).inspect(|_| records += 1);
        self.controller.log.snapshot(image.version(), state)?;
        info!(version = image.version(), records, "metadata snapshot written");
        Ok(())
    }

    /// Encodes the snapshot that `message` refers to, or returns `None` if it has been replaced.
    ///
    /// The format is `CRC-32C of the rest 4 | version 8 | batches`, little-endian.
    fn encode_snapshot(&self, message: &Message) -> Option<Bytes> {
        let (index, image) = &self.state.base;
        if !matches!(&message.body, MessageBody::Snapshot(base) if base.last.index == *index) {
            return None;
        }
        let mut bytes = [&[0; 4][..], &image.version().to_le_bytes()].concat();
        for records in split_into_frames(image.snapshot_iter()) {
            bytes.extend(encode_batches(&[records]).ok()?);
        }
        let crc = wire::checksum::crc32c(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        Some(bytes.into())
    }

    fn decode_snapshot(&self, mut state: Bytes) -> Result<MetadataImage, InconsistentMetadata> {
        let crc_matches = state.try_get_u32_le().is_ok_and(|crc| crc == wire::checksum::crc32c(&state));
        let version = state.try_get_u64_le().ok().filter(|_| crc_matches);
        let version =
            version.ok_or_else(|| InconsistentMetadata("a snapshot was corrupted in transit".to_owned()))?;
        image_from_snapshot(
            local_context(&self.controller.config),
            &decode_batches(&state).map_err(InconsistentMetadata)?,
            version,
        )
    }
}

impl Round {
    /// Adds a record that only this node can have written, so that a client's success is always confirmed by
    /// a commit.
    ///
    /// The lease may come from a deposed controller, in which case the image is stale. The stamp is needed
    /// even if the commands change nothing. Such a round fails if the disk has no space for a real change.
    pub(super) fn stamp(
        &mut self,
        stamp_record: impl FnOnce(&MetadataImage) -> Option<Record>,
    ) -> Result<(), CommandError> {
        if !self.has_client_success || is_injected(InjectedBug::NoOpDecidedLocally) {
            return Ok(());
        }
        if self.capacity < Capacity::Changes && self.batches.is_empty() {
            return Err(CommandError::new(ErrorCode::KafkaStorageError, DISK_FULL_MESSAGE));
        }
        self.capacity = Capacity::Unrestricted;
        self.accept_internal(Vec::from_iter(stamp_record(&self.image)));
        Ok(())
    }

    /// Applies records that no client requested. Returns whether they were accepted.
    fn accept_internal(&mut self, records: Vec<Record>) -> bool {
        self.accept(records, Mode::Apply, false, None).is_ok()
    }
}

/// Returns the time allowed for a step that visits all partitions of `image`.
fn pass_allowance(image: &MetadataImage) -> Duration {
    METADATA_PASS_ALLOWANCE * image.partition_count() as u32
}

/// Suspends the control task for as long as slow syncs would have blocked its thread.
#[cfg(feature = "simulator")]
async fn wait_for_simulated_syncs() {
    let blocked = reactor::sim::take_blocked_time();
    if !blocked.is_zero() {
        // The control task must be `Send`, which a timer is not.
        let (done, finished) = futures_channel::oneshot::channel();
        let timer = async move {
            reactor::sleep(blocked).await;
            let _ = done.send(());
        };
        reactor::spawn(reactor::Priority::Latency, "blocked", timer).detach();
        let _ = finished.await;
    }
}

/// Terminates the process, because continuing would let this node's metadata diverge from the cluster's.
async fn exit_inconsistent(fault: &InconsistentMetadata) {
    error!(%fault, "cannot apply the cluster's metadata; exiting");
    reactor::process::exit_fatal().await;
}
