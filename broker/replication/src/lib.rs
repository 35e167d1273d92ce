//! Partition replication on one shard: pushes the partitions that it leads to their followers, and appends
//! those that it follows. The safety rules are in [`broker_consensus::isr`].
//!
//! Each leader shard has one *stream* to each shard that follows it. The leader sends a
//! commit's batches as soon as the commit is sealed, so all disks write in parallel. An idle partition costs
//! nothing.
//!
//! - `leader_stream` and `follower_stream` are the two ends of a stream, and `protocol` defines their
//!   messages.
//! - `leader_state` holds the state of one leadership, and prepares its handover.
//! - `isr_maintenance` checks the leaders that are not idle.
//! - `write_faults` detects that the shard cannot store records.
//! - `election_reports` takes part in leader elections.
//! - `truncated_records` saves records that may have been committed before a follower truncates them.
//! - `compaction_progress` tracks how far each replica has compacted.
//! - `moves` carries a replica's state to another shard of its node.
//!
//! See `design/replication.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod compaction_progress;
mod election_reports;
mod failover;
mod follower_stream;
mod isolation;
mod isr_maintenance;
mod leader_state;
mod leader_stream;
pub mod limits;
mod moves;
mod protocol;
mod routing_lease;
pub mod rpc;
mod session;
mod timeouts;
mod truncated_records;
mod unique_queue;
mod verification;
mod write_faults;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use async_channel::Receiver;
use broker_config::BrokerConfig;
use broker_config::cluster_timeouts::ClusterTimeouts;
use broker_config::ids::{NodeId, ShardAddress};
use broker_controller::ControlClient;
use broker_controller::cluster::messages::{ClusterRequest, ConnectionKind, Dial, StatusSample};
use broker_controller::cluster::{self, InboundConnection, PeerStream};
use broker_controller::commands::alter_partitions::LeaderRequest;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition as described;
use broker_metadata::topic_name;
use broker_metadata::version::NODE_WIDE_CALLS;
use broker_shard::leader_status::{ChangedLogs, CorruptLogs};
use broker_shard::partition::{Leadership, Partition, Role};
use broker_shard::shard::Shard;
use broker_shard::unreplicated::UnreplicatedBacklog;
use reactor::sync::{Notify, Semaphore};
use reactor::{Instant, Priority};
use storage::StorageError;
use storage::types::{LeaderEpoch, LogId, Offset, Timestamp};

use crate::limits::{
    CORRUPT_GROUPS_FAILOVER_TIMEOUT, ELECTION_ABSTAIN_DURATION, ISR_CHECK_INTERVAL, METADATA_CHECK_INTERVAL,
    METADATA_LEASE_DURATION, PARTITIONS_PER_CHANGE, PARTITIONS_PER_YIELD, REASSIGNMENT_THROTTLE_MAX,
    REBUILD_SOURCE_REPLICAS_MIN, STATUS_AGE_MAX, STEP_DOWN_BACKOFF_MAX, UNUSED_SHARD_CHECK_INTERVAL,
    WAITING_LEADERS_PER_CHECK,
};
use leader_state::LeaderState;
pub use leader_state::preparation::HandoverHook;
use leader_stream::LeaderStream;
pub use moves::{Leaving, ReleasedReplica};
use timeouts::{CommitProbe, ShardTimeouts};
use unique_queue::UniqueQueue;

/// The replication state of one shard.
pub struct ReplicaManager {
    shard: Rc<Shard>,
    cluster: cluster::ClusterClient,
    control: ControlClient,
    /// The timeouts for failure detection.
    pub timeouts: ShardTimeouts,
    lag_max: Duration,
    leaders_return_after: Duration,
    /// The first log id that was allocated after this process started.
    first_new_log: LogId,
    truncated_records: truncated_records::TruncatedRecords,
    /// This shard's replicas of replicated partitions, by log id.
    replicas: RefCell<BTreeMap<LogId, Rc<HostedReplica>>>,
    outgoing: RefCell<BTreeMap<ShardAddress, Rc<LeaderStream>>>,
    grown: Rc<ChangedLogs>,
    unreplicated: Rc<UnreplicatedBacklog>,
    damaged: Rc<CorruptLogs>,
    /// Held while a chunk of a replica is verified, so that only one is read at a time.
    verify_permit: Semaphore,
    /// The leaders that have outstanding work, which are checked at every interval.
    watched: RefCell<BTreeSet<LogId>>,
    /// The other leaders that are not idle, which are checked round-robin at a bounded rate.
    waiting: RefCell<UniqueQueue>,
    /// The leaders that are checked at once.
    urgent: RefCell<BTreeSet<LogId>>,
    maintenance_wakeup: Notify,
    /// The leaders' pending requests to the controller.
    controller_requests: RefCell<BTreeMap<LogId, LeaderRequest>>,
    controller_wakeup: Notify,
    /// The local ISR members of partitions that have no leader.
    leaderless: RefCell<BTreeSet<LogId>>,
    /// The members of `leaderless` whose metadata has changed since they last reported.
    unreported: RefCell<BTreeSet<LogId>>,
    /// When an election of a local replica last started or finished.
    elections_progressed_at: Cell<Instant>,
    election_wakeup: Notify,
    /// The last id assigned to a connection, replication session or RPC.
    last_id: Cell<u64>,
    is_stopping: Cell<bool>,
    /// Whether [`Self::hand_over`] has returned. Appends that a handover would hold are rejected from then on.
    has_stopped_waiting: Cell<bool>,
    /// When a member of the ISR last synced records of a leader that waits to step down.
    drain_progressed_at: Cell<Instant>,
    /// The replicas of compacted topics.
    compacted: RefCell<BTreeSet<LogId>>,
    /// The time until which replicas that a reassignment is adding are throttled.
    throttled_until: Cell<Instant>,
    /// The time until which the local metadata counts as current.
    trusted_until: Cell<Instant>,
    /// Triggers an early quorum status check, so that the shard knows its clock skew before it first leads.
    status_wakeup: Notify,
    controller: Cell<Option<NodeId>>,
    recent_images: failover::RecentImages,
    isolation: isolation::Isolation,
    write_faults: RefCell<write_faults::WriteFaultDetector>,
    routing_lease: routing_lease::RoutingLease,
    handover_hook: OnceCell<(HandoverHook, Weak<Self>)>,
    rpc: rpc::RpcState,
}

/// A replica of a replicated partition that this shard hosts. A field that cannot be rebuilt must be carried in
/// [`moves`].
struct HostedReplica {
    partition: Rc<Partition>,
    /// The partition's metadata in the newest image, and the shard of each of its replicas.
    metadata: RefCell<(described::Partition, Vec<ShardAddress>)>,
    /// `min.insync.replicas`, capped at the number of replicas.
    min_isr: Cell<usize>,
    /// Whether the partition belongs to a coordinator's topic.
    is_internal: bool,
    /// The epoch whose marker [confirms](Self::is_confirmed) the replica, once that is known.
    confirming_epoch: Cell<Option<LeaderEpoch>>,
    /// The log's `uncleanable_until` when it was last checked, used to detect new compaction failures.
    uncleanable_until: Cell<Option<Instant>>,
    /// Serializes truncation, marker writes, log start changes and reports of the log's state.
    lock: Semaphore,
    /// The replication session that the replica accepts requests from: connection id, session id and leader
    /// epoch.
    session: Cell<Option<(u64, u64, LeaderEpoch)>>,
    /// The last epoch in which the replica started to lead.
    last_epoch_as_leader: Cell<Option<LeaderEpoch>>,
    /// The last epoch that the replica has finished leading with a known end of the log, and that end.
    final_end: Cell<Option<(LeaderEpoch, Offset)>>,
    /// Whether the replica's last leadership ended with [records that only it had](LeaderState::has_sole_records).
    /// The election of another leader resets this, except during a shutdown, which reports it.
    had_sole_records: Cell<bool>,
    /// Since when the partition has been known to have no leader.
    leaderless_since: Cell<Option<Instant>>,
    /// When the replica last stepped down as an unhealthy leader, and the backoff before it may do so again.
    last_step_down: Cell<Option<(Instant, Duration)>>,
    /// The offset below which the log is compacted, according to a durable checkpoint.
    cleaned: Cell<Offset>,
    /// The leader state, present once the epoch start marker is durable.
    leader: RefCell<Option<Rc<LeaderState>>>,
}

impl HostedReplica {
    fn has_role(&self, role: Role, epoch: LeaderEpoch) -> bool {
        self.partition.leadership() == (Leadership { role, epoch })
    }

    /// Returns whether the replica is known to have everything that it ever acknowledged. See
    /// [`broker_consensus::isr::election`].
    fn is_confirmed(&self) -> bool {
        let marker_epoch = self.partition.log.latest_marked_epoch().unwrap_or(LeaderEpoch::NONE);
        self.confirming_epoch.get().is_some_and(|epoch| marker_epoch >= epoch)
    }

    /// Records that the replica has caught up in `epoch`, except possibly for the marker.
    fn confirm(&self, epoch: LeaderEpoch) {
        self.confirming_epoch.set(self.confirming_epoch.get().or(Some(epoch)));
    }

    /// Records a step-down unless the backoff forbids it. Returns whether the replica has stepped down just
    /// now or very recently.
    fn try_step_down(&self) -> bool {
        match self.last_step_down.get() {
            Some((at, backoff)) if at.elapsed() < backoff => {}
            Some((at, backoff)) if at.elapsed() >= 2 * backoff + CORRUPT_GROUPS_FAILOVER_TIMEOUT => {
                self.last_step_down.set(Some((reactor::now(), 2 * ELECTION_ABSTAIN_DURATION)));
            }
            before => {
                let backoff = 2 * before.map_or(ELECTION_ABSTAIN_DURATION, |(_, backoff)| backoff);
                self.last_step_down.set(Some((reactor::now(), backoff.min(STEP_DOWN_BACKOFF_MAX))));
            }
        }
        self.stepped_down_within(ELECTION_ABSTAIN_DURATION / 2)
    }

    fn stepped_down_within(&self, window: Duration) -> bool {
        self.last_step_down.get().is_some_and(|(at, _)| at.elapsed() < window)
    }

    /// Waits until all staged records are durable.
    async fn flush(&self) -> Result<(), StorageError> {
        self.flush_below(self.partition.log.end_offset()).await
    }

    async fn flush_below(&self, end: Offset) -> Result<(), StorageError> {
        self.partition.log.wait_flushed_above(Offset(end.0 - 1)).await
    }
}

impl ReplicaManager {
    /// Creates the manager and spawns its tasks on the current reactor.
    pub fn start(
        shard: Rc<Shard>,
        config: &BrokerConfig,
        control: ControlClient,
        cluster: cluster::ClusterClient,
        has_clients: impl Fn() -> bool + 'static,
    ) -> Rc<Self> {
        let manager = Rc::new(Self {
            first_new_log: shard.image().next_log(),
            truncated_records: truncated_records::TruncatedRecords::new(config.data_dir(), shard.index),
            timeouts: ShardTimeouts {
                configured: ClusterTimeouts::new(&config.server),
                shard: Rc::clone(&shard),
            },
            shard,
            cluster,
            control,
            lag_max: Duration::from_millis(config.server.replica_lag_ms_max),
            leaders_return_after: Duration::from_secs(config.server.preferred_leader_delay_seconds),
            replicas: RefCell::default(),
            outgoing: RefCell::default(),
            grown: Rc::default(),
            unreplicated: Rc::default(),
            drain_progressed_at: Cell::new(reactor::now()),
            damaged: Rc::default(),
            verify_permit: Semaphore::new(1),
            watched: RefCell::default(),
            waiting: RefCell::default(),
            urgent: RefCell::default(),
            maintenance_wakeup: Notify::new(),
            controller_requests: RefCell::default(),
            controller_wakeup: Notify::new(),
            leaderless: RefCell::default(),
            unreported: RefCell::default(),
            elections_progressed_at: Cell::new(reactor::now()),
            election_wakeup: Notify::new(),
            last_id: Cell::new(0),
            is_stopping: Cell::new(false),
            has_stopped_waiting: Cell::new(false),
            compacted: RefCell::default(),
            throttled_until: Cell::new(reactor::now()),
            trusted_until: Cell::new(reactor::now()),
            status_wakeup: Notify::new(),
            controller: Cell::new(None),
            recent_images: failover::RecentImages::default(),
            isolation: isolation::Isolation::default(),
            write_faults: RefCell::default(),
            routing_lease: routing_lease::RoutingLease::default(),
            handover_hook: OnceCell::new(),
            rpc: rpc::RpcState::default(),
        });
        manager.recent_images.record(manager.shard.image().version());
        reactor::spawn(
            Priority::Latency,
            "replication-appends",
            leader_stream::watch_appends(Rc::clone(&manager)),
        )
        .detach();
        reactor::spawn(
            Priority::Latency,
            "isr-maintenance",
            isr_maintenance::maintain_isr(Rc::clone(&manager)),
        )
        .detach();
        reactor::spawn(
            Priority::Latency,
            "isr-requests",
            isr_maintenance::controller_requests::forward_requests(Rc::clone(&manager)),
        )
        .detach();
        reactor::spawn(Priority::Latency, "election-reports", election_reports::run(Rc::clone(&manager)))
            .detach();
        reactor::spawn(
            Priority::Background,
            "compaction-progress",
            compaction_progress::run(Rc::clone(&manager)),
        )
        .detach();
        manager.shard.store.set_config_lease((reactor::now(), Timestamp::NONE));
        reactor::spawn(
            Priority::Latency,
            "config-lease",
            Rc::clone(&manager).renew_config_lease(has_clients),
        )
        .detach();
        manager
    }

    /// Starts serving the connections from other nodes.
    ///
    /// Call this once the replicas of the initial image are open. Until then, the shard would reject the session
    /// of every unopened replica, and the leaders' retries would take most of its time.
    pub fn accept_peers(self: &Rc<Self>, inbound: Receiver<InboundConnection>) {
        let accepting = follower_stream::accept(Rc::clone(self), inbound);
        reactor::spawn(Priority::Latency, "replication-accept", accepting).detach();
    }

    /// Renews the lease under which retention and compaction may delete records, and the routing lease.
    ///
    /// A paused or partitioned node may have missed a longer retention setting. The lease is therefore
    /// renewed only while the node has a stable controller and this shard has applied the newest image that
    /// any node had at the previous check.
    ///
    /// A shard without partitions and clients checks less often. Its previous check is then too old for this rule, so it
    /// must have the newest image of the current one.
    async fn renew_config_lease(self: Rc<Self>, has_clients: impl Fn() -> bool) {
        let (mut previous_newest, mut stale_gauge, mut probe) =
            (Some(u64::MAX), None, CommitProbe::default());
        let mut age_max = Duration::ZERO;
        loop {
            self.exchange_disk_latency(&mut probe);
            let Some(sample) = self.cluster.sample_status(age_max).await else { return };
            let StatusSample { status, checked_at, checked_at_ms } = &*sample;
            let checked_at = *checked_at;
            let newest = status.nodes.iter().map(|node| node.applied_version).max().unwrap_or(0);
            let is_current =
                status.is_stable && self.shard.image().version() >= previous_newest.unwrap_or(newest);
            if is_current {
                self.routing_lease.renew(checked_at);
            }
            self.record_fenced_nodes();
            if is_current && status.clock_skew_ms <= 0 {
                self.trusted_until.set(checked_at + METADATA_LEASE_DURATION);
                let until = Timestamp(checked_at_ms + METADATA_LEASE_DURATION.as_millis() as i64);
                self.shard.store.set_config_lease((self.trusted_until.get(), until));
            }
            if self.controller.replace(status.controller) != status.controller {
                // The new controller has no reports, and the next repeat may be seconds away.
                self.unreported.replace(self.leaderless.borrow().clone());
                self.send_election_reports();
            }
            self.shard.store.age_clock().set_cluster_lag(status.clock_skew_ms.saturating_neg());
            self.update_isolation(status).await;
            self.check_write_faults().await;
            drop(std::mem::replace(
                &mut stale_gauge,
                (!self.is_metadata_current()).then(|| self.shard.metrics.metadata_stale.enter()),
            ));
            // The first shard follows the node's isolation for the temporary queues.
            let is_unused = self.shard.index.0 != 0 && self.shard.partition_count() == 0 && !has_clients();
            let is_resting = is_current && is_unused;
            previous_newest = (!is_resting).then_some(newest);
            let interval = if is_resting { UNUSED_SHARD_CHECK_INTERVAL } else { METADATA_CHECK_INTERVAL };
            let pause = reactor::until_tick(interval);
            let is_urgent = reactor::timeout(pause, self.status_wakeup.notified()).await.is_ok();
            age_max = if is_urgent { Duration::ZERO } else { STATUS_AGE_MAX };
        }
    }

    /// Reports the latency of this shard's disk to the cluster reactor, and adopts the cluster's disk allowance.
    fn exchange_disk_latency(&self, probe: &mut CommitProbe) {
        if let Some(latency) = probe.sample(&self.shard.store) {
            self.cluster.request(ClusterRequest::DiskLatency(latency));
        }
        self.shard.disk_allowance.set(self.cluster.disk_allowance());
    }

    /// Returns how long a follower may lag before it leaves the ISR.
    fn lag_max(&self) -> Duration {
        self.shard.disk_timeout(self.lag_max)
    }

    /// Returns whether this shard's metadata is known to be current, so that it would have learned of any
    /// change.
    pub fn is_metadata_current(&self) -> bool {
        reactor::now() < self.trusted_until.get()
    }

    /// Returns the controller as of the last status check, unless the connection to it was just lost.
    pub fn controller(&self) -> Option<NodeId> {
        self.controller.get().filter(|node| self.cluster.recently_disconnected() != Some(*node))
    }

    /// Charges bytes sent to a replica that a reassignment is adding. `leader.replication.throttled.rate` is
    /// divided evenly among the shards.
    fn charge_throttle(&self, bytes: usize) {
        let Some(rate) = self.shard.dynamic_settings().network.leader_throttled_rate else { return };
        let cost_secs = bytes as f64 * f64::from(self.shard.image().shards()) / rate.max(1) as f64;
        // The throttle is polled at intervals, so credit up to one interval of unused time.
        let debt = self.throttled_until.get().since(reactor::now())
            + Duration::from_secs_f64(cost_secs).min(REASSIGNMENT_THROTTLE_MAX);
        let credit = reactor::now().since(self.throttled_until.get()).min(ISR_CHECK_INTERVAL);
        self.throttled_until.set(reactor::now() + debt.saturating_sub(credit));
    }

    fn throttle_allows(&self) -> bool {
        reactor::now() >= self.throttled_until.get()
            || self.shard.dynamic_settings().network.leader_throttled_rate.is_none()
    }

    /// Opens a stream to a shard of another node. Returns `None` on failure.
    async fn dial(&self, to: ShardAddress, kind: ConnectionKind) -> Option<PeerStream> {
        let lanes =
            self.shard.with_image(|image| NODE_WIDE_CALLS.is_open(image).then(|| image.lanes_to(to.node)));
        self.cluster.dial(Dial { from: self.shard.index, to, kind, lanes }).await
    }

    /// Returns the client of the cluster reactor.
    pub fn cluster(&self) -> &cluster::ClusterClient {
        &self.cluster
    }

    /// Updates replication for a local replica. Call this in the same poll in which the replica got its role
    /// and configuration from `image`.
    pub fn update_replica(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        image: &MetadataImage,
        topic: &Topic,
        metadata: &described::Partition,
    ) {
        let log = partition.log.id();
        if metadata.is_unreplicated() {
            return self.remove_replica(log);
        }
        if partition.log.config().compaction.is_some() {
            self.compacted.borrow_mut().insert(log);
        }
        let min_isr = topic.min_isr(metadata);
        let Some(replica) = self.replica(log) else {
            let is_internal = topic_name::has_coordinator(&topic.name);
            let added = self.add_replica(partition, with_addresses(image, metadata), min_isr, is_internal);
            return self.apply_metadata(&added);
        };
        if replica.min_isr.replace(min_isr) == min_isr && replica.metadata.borrow().0 == *metadata {
            return;
        }
        let (before, _) = replica.metadata.replace(with_addresses(image, metadata));
        if before.reassignment.is_some()
            && metadata.reassignment.is_none()
            && !replica.stepped_down_within(ELECTION_ABSTAIN_DURATION)
        {
            // Reset the backoff: it was the reassignment that kept returning the leadership to this replica.
            replica.last_step_down.set(None);
        }
        self.apply_metadata(&replica);
    }

    /// Registers a replica that is new to this shard. The caller must [`Self::apply_metadata`].
    fn add_replica(
        &self,
        partition: &Rc<Partition>,
        metadata: (described::Partition, Vec<ShardAddress>),
        min_isr: usize,
        is_internal: bool,
    ) -> Rc<HostedReplica> {
        let log = partition.log.id();
        let replica = Rc::new(HostedReplica {
            partition: Rc::clone(partition),
            metadata: RefCell::new(metadata),
            min_isr: Cell::new(min_isr),
            is_internal,
            confirming_epoch: Cell::new((log >= self.first_new_log).then_some(LeaderEpoch::NONE)),
            uncleanable_until: Cell::new(None),
            lock: Semaphore::new(1),
            session: Cell::new(None),
            last_epoch_as_leader: Cell::new(None),
            final_end: Cell::new(None),
            had_sole_records: Cell::new(false),
            leaderless_since: Cell::new(None),
            last_step_down: Cell::new(None),
            cleaned: Cell::default(),
            leader: RefCell::new(None),
        });
        self.replicas.borrow_mut().insert(log, Rc::clone(&replica));
        partition.report_corruption_to(&self.damaged);
        replica
    }

    /// Ends, starts or updates the replica's leadership and its part in an election, according to its metadata.
    fn apply_metadata(self: &Rc<Self>, replica: &Rc<HostedReplica>) {
        let (partition, metadata) = (&replica.partition, &replica.metadata.borrow().0);
        let log = partition.log.id();
        self.drop_stale_leadership(replica);
        if metadata.leader.is_some_and(|leader| leader != log) && !self.is_stopping.get() {
            replica.had_sole_records.set(false);
        }
        let Leadership { role, epoch } = partition.leadership();
        let leaderless_since = replica.leaderless_since.replace(
            metadata.leader.is_none().then(|| replica.leaderless_since.get().unwrap_or_else(reactor::now)),
        );
        if role == Role::Leader && replica.last_epoch_as_leader.replace(Some(epoch)) != Some(epoch) {
            self.shard
                .metrics
                .elections_us
                .add(leaderless_since.map_or(0, |at| at.elapsed().as_micros() as u64));
            leader_state::become_leader(self, replica, epoch);
        } else if let Some(leader) = self.leader(log) {
            leader.update_metadata(self, replica);
            self.check_now(log);
        }
        if metadata.leader.is_none()
            && metadata.replicas.iter().any(|replica| replica.log == log && replica.in_sync)
        {
            self.leaderless.borrow_mut().insert(log);
            self.unreported.borrow_mut().insert(log);
            if self.unreported.borrow().len() >= PARTITIONS_PER_CHANGE.count() {
                self.send_election_reports();
            }
            self.elections_progressed_at.set(reactor::now());
        } else if self.leaderless.borrow_mut().remove(&log) {
            self.unreported.borrow_mut().remove(&log);
            self.elections_progressed_at.set(reactor::now());
        }
    }

    /// Stops replicating a log that has left this shard or has become its partition's only replica.
    pub fn remove_replica(&self, log: LogId) {
        let replica = self.replicas.borrow_mut().remove(&log);
        self.compacted.borrow_mut().remove(&log);
        self.damaged.borrow_mut().remove(&log);
        self.truncated_records.forget(log);
        replica.inspect(|replica| self.drop_stale_leadership(replica));
    }

    /// Notifies the manager that the shard has a new image, in which node liveness may have changed.
    pub fn on_new_image(&self) {
        if !self.is_metadata_current() {
            self.status_wakeup.notify_one();
        }
        self.recent_images.record(self.shard.image().version());
        self.maintenance_wakeup.notify_one();
        self.send_election_reports();
    }

    /// Sends the election reports that [`Self::update_replica`] has made due, together.
    pub fn send_election_reports(&self) {
        if !self.leaderless.borrow().is_empty() {
            self.election_wakeup.notify_one();
        }
    }

    /// Returns whether [`Self::hand_over`] was called.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    /// Drops the replica's leader state if its leadership has ended.
    fn drop_stale_leadership(&self, replica: &HostedReplica) {
        let Some(leader) = replica.leader.borrow_mut().take_if(|leader| !leader.is_current()) else { return };
        let (epoch, end) = (leader.tracker.borrow().epoch(), leader.tracker.borrow().known_end());
        replica.final_end.set(end.map(|end| (epoch, end)));
        replica.had_sole_records.set(leader.has_sole_records());
        self.disconnect_leader(&leader);
    }

    /// Removes a leader from this shard's streams and metrics.
    fn disconnect_leader(&self, leader: &LeaderState) {
        leader.preparation.abandon();
        self.shard.metrics.followers_lag.change(leader.lag.take(), 0);
        for follower in &leader.followers {
            self.stream(follower.peer.get()).inspect(|stream| stream.remove(follower.log));
        }
    }

    /// Counts this shard's replicas that have a leader, and are outside the ISR or unconfirmed.
    pub async fn count_catching_up(&self) -> usize {
        let is_catching_up = |log: LogId, replica: &HostedReplica| {
            let metadata = &replica.metadata.borrow().0;
            let in_sync = metadata.replicas.iter().any(|member| member.log == log && member.in_sync);
            metadata.leader.is_some() && !(in_sync && replica.is_confirmed())
        };
        let (mut count, mut next) = (0, Some(LogId(0)));
        while let Some(from) = next.take() {
            for (log, replica) in self.replicas.borrow().range(from..).take(PARTITIONS_PER_YIELD as usize) {
                count += usize::from(is_catching_up(*log, replica));
                next = Some(LogId(log.0 + 1));
            }
            reactor::yield_if_needed().await;
        }
        count
    }

    fn replica(&self, log: LogId) -> Option<Rc<HostedReplica>> {
        self.replicas.borrow().get(&log).cloned()
    }

    fn leader(&self, log: LogId) -> Option<Rc<LeaderState>> {
        self.replicas.borrow().get(&log)?.leader.borrow().clone()
    }

    fn stream(&self, to: ShardAddress) -> Option<Rc<LeaderStream>> {
        self.outgoing.borrow().get(&to).cloned()
    }

    /// Schedules each follower that has something pending on its stream.
    fn schedule_followers(&self, leader: &LeaderState) {
        for follower in leader.followers.iter().filter(|follower| session::has_pending(leader, follower)) {
            self.stream(follower.peer.get()).inspect(|stream| stream.schedule(follower.log));
        }
    }

    /// Adds a leader to those that ISR maintenance checks periodically.
    fn watch(&self, log: LogId) {
        let mut watched = self.watched.borrow_mut();
        if watched.insert(log) && watched.len() == 1 {
            self.maintenance_wakeup.notify_one();
        }
    }

    /// Has ISR maintenance check a leader immediately.
    fn check_now(&self, log: LogId) {
        self.urgent.borrow_mut().insert(log);
        self.maintenance_wakeup.notify_one();
    }

    /// Has ISR maintenance check a leader because of a change that affects all followers on `stream`. If those
    /// are many, the leader waits for its turn, unless it is watched anyway.
    fn check_after_stream_change(&self, stream: &LeaderStream, log: LogId) {
        if stream.follower_count() <= WAITING_LEADERS_PER_CHECK {
            return self.check_now(log);
        }
        if self.waiting.borrow().is_empty() {
            self.maintenance_wakeup.notify_one();
        }
        self.waiting.borrow_mut().push(log);
    }

    /// Returns whether a follower should be rebuilt. One that is corrupt but still online is kept for as long
    /// as too few other replicas are in sync.
    fn needs_rebuild(&self, replica: &HostedReplica) -> bool {
        let log = &replica.partition.log;
        let has_others = || {
            let (image, metadata) = (self.shard.image(), replica.metadata.borrow());
            let others =
                metadata.0.replicas.iter().filter(|replica| replica.log != log.id() && replica.in_sync);
            others.filter(|replica| image.is_replica_live(replica)).count() >= REBUILD_SOURCE_REPLICAS_MIN
        };
        (log.is_offline() && self.may_rebuild(log.id())) || (replica.partition.is_corrupt() && has_others())
    }

    /// Returns whether a log may be rebuilt. Logs created by this process may not, because a failing disk
    /// would cause an endless series of rebuilds.
    fn may_rebuild(&self, log: LogId) -> bool {
        log < self.first_new_log
    }

    fn next_id(&self) -> u64 {
        self.last_id.set(self.last_id.get() + 1);
        self.last_id.get()
    }
}

/// Returns a partition's metadata with the shard of each of its replicas.
fn with_addresses(
    image: &MetadataImage,
    metadata: &described::Partition,
) -> (described::Partition, Vec<ShardAddress>) {
    (metadata.clone(), metadata.replicas.iter().map(|replica| image.address_of(replica)).collect())
}
