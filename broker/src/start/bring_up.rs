//! The order of a start, whoever runs the threads: the operating system, or a simulation.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use async_channel::{Receiver, Sender, bounded};
use storage::DataDir;

use super::error::StartError;
use super::on_shard::{Recovered, ShardSetup};
use super::{check, joining, layout};
use crate::auth::gate::Gate;
use crate::cluster::{self, messages::Ask};
use crate::config::BrokerConfig;
use crate::config::broker_ids::BrokerIds;
use crate::config::listener::{Addresses, ListenerId};
use crate::control::{Control, ControlClient, ControlError, ControlOptions};
use crate::handlers::brokers::Brokers;
use crate::handlers::context::Call;
use crate::handlers::origins::Origins;
use crate::handlers::records::produce::ProduceCall;
use crate::ids::ShardId;
use crate::limits;
use crate::shard::mesh::mesh;

/// Who gives the planes what runs them.
pub(super) trait Threads {
    /// Lets the control plane serve.
    fn start_control(&mut self, control: Control) -> Result<(), StartError>;

    /// Gives a node of a cluster the reactor that knows the others ([`cluster::run`]).
    fn start_cluster(&mut self, setup: cluster::Setup) -> Result<(), StartError>;

    /// Gives a shard its reactor, on which it lives ([`on_shard::run`](super::on_shard::run)).
    fn start_shard(&mut self, setup: ShardSetup) -> Result<(), StartError>;

    /// Refuses addresses that another process has taken meanwhile: it would share them with the shards.
    fn check_free(&self, _addresses: &[Addresses]) -> Result<(), StartError> {
        Ok(())
    }
}

/// What runs, seen from outside.
pub(super) struct Up {
    /// What recovery found, by shard.
    pub(super) recovered: Vec<Recovered>,
    /// Asks the control plane.
    #[cfg_attr(not(feature = "simulator"), allow(dead_code))]
    // a thread's end is waited for by its own handle
    pub(super) control: ControlClient,
    stops: Vec<Sender<()>>,
    data_dir: DataDir,
}

impl Up {
    /// A folder of this broker that is no longer where it was.
    pub(super) fn displaced(&self) -> Option<&Path> {
        self.data_dir.displaced()
    }

    /// Tells every shard to answer what is in flight, to write back and to end.
    pub(super) fn stop_shards(&self) {
        for stop in &self.stops {
            // A shard that has already ended needs no word.
            let _ = stop.try_send(());
        }
    }
}

/// What the starting reactor and the shards say to each other.
struct Steps {
    recovered: Receiver<(ShardId, Result<Recovered, StartError>)>,
    listen: Vec<Sender<()>>,
    listening: Receiver<Result<(), StartError>>,
}

/// Starts a broker and returns when clients can connect at `addresses`, which are those of each listener. Runs on any reactor; its first part, opening the
/// metadata log, holds that.
///
/// # Errors
/// Whatever does not let it start. What was started by then ends by itself.
pub(super) async fn bring_up(
    mut config: BrokerConfig,
    addresses: Vec<Addresses>,
    shards: u32,
    threads: &mut impl Threads,
) -> Result<Up, StartError> {
    let gates = Gate::all(&config).map_err(StartError::Security)?;
    gates.iter().try_for_each(Gate::keep_fresh).map_err(StartError::Reactor)?;
    let mut data_dir = take_folders(&mut config).await?;
    let dir = data_dir.path().join("metadata");
    let (config, mut control, joined) = if config.cluster.is_some() {
        if storage::has_older_format(data_dir.path()).await? {
            let text = "the data folder has an older format: start it once without --cluster";
            return Err(ControlError::Cluster(text.to_owned()).into());
        }
        let (config, control, joined) =
            joining::join(config, &dir, (&addresses, &gates, shards), |setup| threads.start_cluster(setup))
                .await?;
        (config, control, Some(joined))
    } else {
        let config = Arc::new(config);
        let loaded =
            layout::load(ControlOptions { config: Arc::clone(&config), dir, shards }, &data_dir).await?;
        (config, Control::open(loaded)?, None)
    };
    let (client, mut image, shards) = (control.client(), Arc::clone(control.image()), control.shards());
    let (mut setups, stops, steps) =
        shard_setups(&config, &data_dir, &mut control, (&addresses, &gates), shards)?;
    threads.start_control(control)?;
    if let Some(joined) = &joined {
        image = joined.registered(&mut setups).await?;
    }
    layout::hand_over(&config, &data_dir, &image).await?;
    data_dir.hold_folders(shards).await?;
    for setup in setups {
        threads.start_shard(setup)?;
    }
    let recovered = steps.wait_until_recovered(shards).await?;
    // A node of a cluster has listened since it began.
    if joined.is_none() {
        threads.check_free(&addresses)?;
    }
    steps.open_listeners().await?;
    joined.inspect(|joined| joined.cluster.ask(Ask::Listening));
    Ok(Up { recovered, control: client, stops, data_dir })
}

/// Takes the folders that this node writes to. One for the commit logs that is the data folder is as if it were not set.
async fn take_folders(config: &mut BrokerConfig) -> Result<DataDir, StartError> {
    check::belongings(config).await?;
    let mut data_dir = DataDir::open(config.data_dir()).await?;
    if let Some(folder) = config.store.commit_log_dir.take()
        && data_dir.take_commit_log_dir(Path::new(&folder)).await?
    {
        config.store.commit_log_dir = Some(folder);
    }
    Ok(data_dir)
}

type Shards = (Vec<ShardSetup>, Vec<Sender<()>>, Steps);

fn shard_setups(
    config: &Arc<BrokerConfig>,
    data_dir: &DataDir,
    control: &mut Control,
    (addresses, gates): (&[Addresses], &[Arc<Gate>]),
    count: u32,
) -> Result<Shards, StartError> {
    let (recovered_tx, recovered) = bounded(count as usize);
    let (listening_tx, listening) = bounded(count as usize);
    let (mut setups, mut stops, mut listen) = (Vec::new(), Vec::new(), Vec::new());
    let ids = BrokerIds::new(config.server.listen);
    let listeners = config.listeners.iter().zip(addresses);
    let brokers: Vec<Brokers> =
        listeners.map(|(listener, bound)| Brokers::new(ids, listener, bound)).collect();
    let (commit_marks, claims) = (Arc::default(), Arc::default());
    let origins = Origins::new(reactor::random_u64());
    let lanes = mesh::<Call>(count, limits::MESH_CALLS_MAX.count());
    let produce_lanes = mesh::<ProduceCall>(count, limits::MESH_CALLS_MAX.count());
    for (index, (lane, produce_lane)) in (0..count).zip(lanes.into_iter().zip(produce_lanes)) {
        let (stop_tx, stop) = bounded(1);
        let (listen_tx, listen_rx) = bounded(1);
        setups.push(ShardSetup {
            index: ShardId(index),
            config: config.clone(),
            data_dir: data_dir.path().to_path_buf(),
            control: control.client(),
            cluster: None,
            backups: None,
            image: Arc::clone(control.image()),
            updates: control.subscribe(ShardId(index)).ok_or(StartError::ShardEnded)?,
            asks: control.asks(ShardId(index)).ok_or(StartError::ShardEnded)?,
            produce_lane,
            lane,
            addresses: addresses_of(addresses, ShardId(index)),
            brokers: brokers.clone(),
            gates: gates.to_vec(),
            commit_marks: Arc::clone(&commit_marks),
            claims: Arc::clone(&claims),
            origins,
            recovered: recovered_tx.clone(),
            listen: listen_rx,
            listening: listening_tx.clone(),
            stop,
        });
        stops.push(stop_tx);
        listen.push(listen_tx);
    }
    Ok((setups, stops, Steps { recovered, listen, listening }))
}

/// Where one shard listens.
fn addresses_of(all: &[Addresses], shard: ShardId) -> Vec<(ListenerId, SocketAddr)> {
    let mut addresses = Vec::new();
    for (place, each) in all.iter().enumerate() {
        addresses.extend(each.of(shard).map(|address| (ListenerId(place), address)));
    }
    addresses
}

impl Steps {
    async fn wait_until_recovered(&self, shards: u32) -> Result<Vec<Recovered>, StartError> {
        let mut all = Vec::with_capacity(shards as usize);
        for _ in 0..shards {
            let (index, result) = self.recovered.recv().await.map_err(|_| StartError::ShardEnded)?;
            all.push((index, result?));
        }
        all.sort_by_key(|(index, _)| *index);
        Ok(all.into_iter().map(|(_, recovered)| recovered).collect())
    }

    async fn open_listeners(&self) -> Result<(), StartError> {
        for listen in &self.listen {
            listen.send(()).await.map_err(|_| StartError::ShardEnded)?;
            self.listening.recv().await.map_err(|_| StartError::ShardEnded)??;
        }
        Ok(())
    }
}
