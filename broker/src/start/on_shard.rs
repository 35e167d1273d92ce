//! The life of one shard: recover, listen, serve, stop.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use reactor::planted::{Planted, planted};
use reactor::{Instant, Priority, TcpListener};
use storage::{
    CommitMarks, DiskClaims, Dropped, RecoveryReport, StorageError, Store, StoreOptions, SyncProbe,
};
use tracing::{error, info, warn};

use super::error::StartError;
use super::{layout, observe, producer_expiry, replicas};
use crate::auth::aside::Aside;
use crate::auth::gate::Gate;
use crate::cluster::{self, Followed};
use crate::config::BrokerConfig;
use crate::config::listener::ListenerId;
use crate::control::{ControlClient, ImageUpdate};
use crate::coordinator::hosts::{self, GroupHosts};
use crate::coordinator::transaction::hosts::TransactionHosts;
use crate::coordinator::{GroupPolicy, Record, partition_of};
use crate::handlers::brokers::Brokers;
use crate::handlers::context::{self, Call, Context, Stopping};
use crate::handlers::origins::Origins;
use crate::handlers::records::fetch_sessions::FetchSessions;
use crate::handlers::records::produce::{self, ProduceCall};
use crate::handlers::transactions::{calls, markers};
use crate::ids::ShardId;
use crate::limits;
use crate::metadata::acls::audit;
use crate::metadata::image::{MetadataImage, Owner};
use crate::metadata::topic_name::OFFSETS_TOPIC;
use crate::metrics::Ask;
use crate::net::admission::Pace;
use crate::net::connections::{self, Connections};
use crate::net::listener;
use crate::shard::budgets::connection_counts::ConnectionCounts;
use crate::shard::mesh::{Mesh, MeshEnd};
use crate::shard::partition::Role;
use crate::shard::quota::QuotaBuckets;
use crate::shard::shard::Shard;
use crate::streams::Streams;

/// What a shard needs to live.
pub(super) struct ShardSetup {
    pub(super) index: ShardId,
    pub(super) config: Arc<BrokerConfig>,
    pub(super) data_dir: PathBuf,
    pub(super) control: ControlClient,
    pub(super) cluster: Option<(cluster::Client, Receiver<Followed>)>,
    pub(super) image: Arc<MetadataImage>,
    pub(super) updates: Receiver<ImageUpdate>,
    pub(super) asks: Receiver<Ask>,
    pub(super) backups: Option<Receiver<super::backups::Hold>>,
    pub(super) produce_lane: MeshEnd<ProduceCall>,
    pub(super) lane: MeshEnd<Call>,
    pub(super) addresses: Vec<(ListenerId, SocketAddr)>,
    /// By listener.
    pub(super) brokers: Vec<Brokers>,
    pub(super) gates: Vec<Arc<Gate>>,
    pub(super) commit_marks: Arc<CommitMarks>,
    pub(super) claims: Arc<DiskClaims>,
    pub(super) origins: Origins,
    pub(super) recovered: Sender<(ShardId, Result<Recovered, StartError>)>,
    pub(super) listen: Receiver<()>,
    pub(super) listening: Sender<Result<(), StartError>>,
    pub(super) stop: Receiver<()>,
}

/// What a shard found when it opened its store.
#[derive(Debug, Clone)]
pub struct Recovered {
    /// Commits and bytes replayed, and the time it took.
    pub report: RecoveryReport,
    /// How commits are synced, and how long one takes.
    pub sync: SyncProbe,
    /// Bytes of the commit log now.
    pub commit_log_bytes: u64,
}

/// Lives until told to stop.
pub(super) async fn run(setup: ShardSetup) {
    let ShardSetup { index, recovered, listen, listening, stop, updates, asks, .. } = &setup;
    let context = match recover(&setup).await {
        Ok((context, found)) => {
            #[cfg(feature = "simulator")]
            super::simulated::show(&context);
            let _ = recovered.send((*index, Ok(found))).await;
            context
        }
        Err(error) => {
            let _ = recovered.send((*index, Err(error))).await;
            return;
        }
    };
    reactor::spawn(Priority::Latency, "image", replicas::follow_images(context.clone(), updates.clone()))
        .detach();
    serve_lanes(&context);
    reactor::spawn(Priority::Latency, "groups-settle", settle_groups(context.clone())).detach();
    let connections = Rc::new(Connections::default());
    let observing = observe::answer(context.clone(), connections.clone(), asks.clone());
    reactor::spawn(Priority::Latency, "observe", observing).detach();
    reactor::spawn(Priority::Background, "stalls", observe::log_stalls(context.clone())).detach();
    let idle = Duration::from_millis(context.config.network.connections_max_idle_ms.max(1) as u64);
    let sweeping = connections::sweep(context.clone(), connections.clone(), idle);
    reactor::spawn(Priority::Background, "idle-sweep", sweeping).detach();
    reactor::spawn(Priority::Background, "retention", retention(context.clone())).detach();
    reactor::spawn(Priority::Background, "producer-expiry", producer_expiry::run(context.clone())).detach();
    if context.shard.image().acls().are_enforced() {
        reactor::spawn(Priority::Background, "audit", audit::keep(reactor::sleep, reactor::give_way))
            .detach();
    }
    // The main thread ends the start when any shard fails; then these queues close and the shard ends too.
    if listen.recv().await.is_err() {
        return;
    }
    let listeners = match bind_all(&setup.addresses) {
        Ok(listeners) => listeners,
        Err(error) => {
            let _ = listening.send(Err(error)).await;
            return;
        }
    };
    connections.show_in(&context);
    if let Some(backups) = setup.backups.clone() {
        reactor::spawn(Priority::Latency, "backup", super::backups::hold(context.clone(), backups)).detach();
    }
    listener::make_room_for_others(&context, &connections);
    let _ = listening.send(Ok(())).await;
    let rate = context.config.network.max_connection_creation_rate;
    let pace = Rc::new(Pace::of(rate, context.lane.shards()));
    for (id, listener) in &listeners {
        let listener = (*id, listener.clone());
        let accepting = listener::accept(context.clone(), listener, pace.clone(), connections.clone());
        reactor::spawn(Priority::Latency, "accept", accepting).detach();
    }
    let _ = stop.recv().await;
    if let Some(streams) = &context.streams {
        streams.hand_over().await;
    }
    shut_down(&context, &listeners, &connections).await;
    audit::end_period(reactor::give_way).await;
}

type Listeners = Vec<(ListenerId, Rc<TcpListener>)>;

fn bind_all(addresses: &[(ListenerId, SocketAddr)]) -> Result<Listeners, StartError> {
    let bind = |(id, address): &(ListenerId, SocketAddr)| match listener::bind(*address) {
        Ok(listener) => Ok((*id, Rc::new(listener))),
        Err(error) => Err(StartError::Listen { address: *address, error }),
    };
    addresses.iter().map(bind).collect()
}

/// Opens the store, which replays the commit log, and takes the partitions that the image places here.
async fn recover(setup: &ShardSetup) -> Result<(Rc<Context>, Recovered), StartError> {
    let image = &setup.image;
    let config = &setup.config;
    if setup.index.index() == 0 && image.acls().bytes() > 0 && !image.acls().are_enforced() {
        tracing::warn!(
            bytes = image.acls().bytes(),
            "there are ACLs, and they do not count: set authorizer.class.name"
        );
    }
    let options = StoreOptions {
        commit_marks: Arc::clone(&setup.commit_marks),
        claims: Arc::clone(&setup.claims),
        ..layout::store_options(config, &setup.data_dir, setup.index)
    };
    let (store, report) = Store::open(options, &layout::catalog(image).await).await?;
    let found = Recovered { report, sync: store.sync_probe(), commit_log_bytes: store.stats().ring_bytes };
    let frame_bytes_max = config.network.socket_request_max_bytes.unsigned_abs().into();
    let shard = Rc::new(Shard::new(setup.index, store, Arc::clone(image), frame_bytes_max));
    let lane = Mesh::new(&setup.lane);
    let slots = config.network.fetch_session_slots as usize / lane.shards() as usize;
    let sessions = FetchSessions::new(slots, shard.memory.sessions.clone());
    let streams = setup
        .cluster
        .clone()
        .map(|cluster| Streams::start(Rc::clone(&shard), config, setup.control.clone(), cluster));
    let context = Rc::new(Context {
        streams,
        transactions: TransactionHosts::new(Rc::clone(&shard), &config.transaction),
        groups: GroupHosts::new(hosts::Shared::new(
            GroupPolicy::from(&config.group),
            config.group.bytes_max as usize,
            lane.shards(),
            Some(Rc::clone(&shard)),
        )),
        shard,
        produce_lane: Mesh::new(&setup.produce_lane),
        lane,
        control: setup.control.clone(),
        fetch_sessions: RefCell::new(sessions),
        config: Arc::clone(config),
        connection_counts: ConnectionCounts::default(),
        make_room: OnceCell::new(),
        next_connection: OnceCell::new(),
        advertised_brokers: setup.brokers.clone(),
        quota_buckets: QuotaBuckets::default(),
        origins: setup.origins,
        gates: setup.gates.clone(),
        aside: Aside::of_shard(setup.index),
        stopping: Stopping::default(),
    });
    replicas::take_all(&context, image).await;
    Ok((context, found))
}

/// Brings groups to the partition in which they are looked for, if they lie in another, and lets every shard know.
async fn settle_groups(context: Rc<Context>) {
    let strays = context.groups.strays().await;
    let topic = context.shard.image().topic(OFFSETS_TOPIC).cloned();
    if let Some(topic) = topic.filter(|_| !strays.is_empty()) {
        let mut by_home: BTreeMap<i32, Vec<Record>> = BTreeMap::new();
        for record in strays {
            let home = partition_of(record.group(), topic.partitions.len() as u32) as i32;
            by_home.entry(home).or_default().push(record);
        }
        let mut not_reached = BTreeSet::new();
        for (home, strays) in by_home {
            let adopt = move |owner: Rc<Context>| async move { owner.groups.adopt(home, strays).await };
            let owner = topic.partition(home).map(|home| context.shard.image().owner_of(home));
            let is_home = match owner {
                Some(Owner::Shard(shard)) => {
                    matches!(context.on_shard_uncounted(shard, adopt).await, Ok(Ok(())))
                }
                _ => false,
            };
            if !is_home {
                not_reached.insert(home);
            }
        }
        context.groups.forget_strays(&not_reached).await;
    }
    for shard in (0..context.lane.shards()).map(ShardId) {
        // One that is gone serves no groups.
        let _ = context.on_shard_uncounted(shard, |owner| async move { owner.groups.settled() }).await;
    }
}

/// Drops what retention no longer keeps, every `log.retention.check.interval.ms`, and more often while there is no space: a shorter
/// retention is what makes room.
async fn retention(context: Rc<Context>) {
    if !context.config.store.retention {
        return;
    }
    let interval = Duration::from_millis(context.config.log.retention_check_interval_ms.max(1) as u64);
    let mut looked = reactor::now();
    loop {
        reactor::sleep(interval.min(limits::RETENTION_WHEN_FULL)).await;
        if looked.elapsed() < interval && !context.shard.store.stats().no_space {
            continue;
        }
        looked = reactor::now();
        let mut next = 0;
        // One that takes the place of a deleted one may be left out until the next time.
        while let Some(partition) = context.shard.partition_at(next) {
            next += 1;
            // A follower's start is its leader's.
            if partition.leadership().role != Role::Leader && !planted(Planted::FollowerRetention) {
                reactor::give_way().await;
                continue;
            }
            let now = context.shard.store.ages().now_for_records();
            let start = partition.log_start_offset();
            let dropped = partition.log.apply_retention(now).await;
            if partition.log_start_offset() > start {
                partition.tell_followers();
            }
            match dropped {
                Ok(Dropped { segments, bytes, start, by: Some(by) }) if context.shard.log_pace.allows() => {
                    let partition = partition.log.name();
                    info!(%partition, %by, segments, bytes, log_start = start.0, "retention has deleted records");
                }
                // Gone: its topic was deleted meanwhile.
                Ok(_) | Err(StorageError::Gone) => {}
                Err(error) => warn!(partition = %partition.log.name(), %error, "retention failed"),
            }
            reactor::give_way().await;
        }
    }
}

fn serve_lanes(context: &Rc<Context>) {
    reactor::spawn(Priority::Latency, "markers", markers::send_all(context.clone())).detach();
    reactor::spawn(Priority::Latency, "calls-serve", calls::serve_peers(context.clone())).detach();
    for calls in context.produce_lane.incoming() {
        reactor::spawn(
            Priority::Latency,
            "mesh-produce",
            produce::serve_lane(context.clone(), calls.clone()),
        )
        .detach();
    }
    for calls in context.lane.incoming() {
        reactor::spawn(Priority::Latency, "mesh", context::serve_lane(context.clone(), calls.clone()))
            .detach();
    }
}

/// Waits until no shard needs partitions of this one to answer its clients. Each tells the others, and is there until they have told
/// it, so that no word is lost.
async fn await_others(context: &Rc<Context>, deadline: Instant) {
    let others = (0..context.lane.shards()).map(ShardId).filter(|shard| *shard != context.shard.index);
    let all_done = async {
        let mut there = 0;
        for other in others {
            let notify = |other: Rc<Context>| async move { other.stopping.another_is_done() };
            there += u32::from(context.on_shard_uncounted(other, notify).await.is_ok());
        }
        context.stopping.others_done(there).await;
    };
    // One that has failed may say nothing.
    let _ = reactor::timeout(deadline.since(reactor::now()), all_done).await;
}

/// Stops accepting, answers what is in flight, then writes back and checkpoints.
async fn shut_down(context: &Rc<Context>, listeners: &Listeners, connections: &Connections) {
    for (_, listener) in listeners {
        listener.close();
    }
    context.stopping.begin();
    connections.stop_reading();
    context.groups.stop_all();
    context.transactions.stop_all();
    let deadline = reactor::now() + Duration::from_secs(limits::STOP_GRACE_SECONDS);
    connections.finish_logins().await;
    while connections.any_served() && reactor::now() < deadline {
        reactor::sleep(limits::STOP_STEP).await;
    }
    connections.close_all();
    await_others(context, deadline).await;
    if let Err(error) = context.shard.store.close().await {
        error!(shard = %context.shard.index, %error, "store not closed cleanly, the next start recovers");
    }
}
