//! The broker side of `corelane backup create`. The broker only freezes its stores
//! ([`storage::FrozenStore`]); the command does the copying.
//!
//! A client connects to [the data directory's socket](create_socket_address) as the broker's user or as root.
//! It receives one line of JSON with either `rings`, the commit log files of each shard, or `refused`. After
//! copying the files that can change, the client sends one byte. It then receives a second line, which has no
//! `refused` field if the freeze lasted until then.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender, bounded};
use broker_config::absolute_path;
use broker_controller::backup_socket::{create_socket_address, current_uid};
use broker_server::context::Context;
use broker_shard::shard::LogSelection;
use futures_util::future::{join, select};
use serde_json::{Value, json};
use storage::RingFileExtent;
use tracing::{info, warn};

/// Maximum duration of a freeze, even if the command or another shard stalls.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);
/// Backoff after a failed accept.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A shard's commit log files, and the version of the metadata image that it has applied.
type ShardCut = (Vec<RingFileExtent>, u64);

/// A shard's side of the barrier for one backup. The shard reports each completed step and waits until all
/// shards have completed it.
pub(super) struct BackupBarrier {
    done: Sender<Result<ShardCut, String>>,
    next: Receiver<()>,
}

/// Serves backup requests on a dedicated thread. `shards` is `None` on a cluster node, where backups are
/// rejected.
pub(super) fn listen(dirs: Vec<PathBuf>, reserve_bytes: u64, shards: Option<Vec<Sender<BackupBarrier>>>) {
    let spawned = create_socket_address(&dirs[0]).and_then(|address| {
        let (listener, owner) = (UnixListener::bind_addr(&address)?, current_uid()?);
        std::thread::Builder::new().name("backups".to_owned()).spawn(move || {
            for client in listener.incoming() {
                let Ok(client) = client.inspect_err(|_| std::thread::sleep(ACCEPT_BACKOFF)) else { continue };
                let is_authorized =
                    reactor::process::peer_uid(&client).is_ok_and(|user| user == 0 || user == owner);
                let outcome = match &shards {
                    _ if !is_authorized => {
                        Err("only the broker's user or root may create a backup".to_owned())
                    }
                    None => {
                        Err("backups to a directory are not supported on cluster nodes; use --cluster"
                            .to_owned())
                    }
                    Some(shards) => {
                        serve(&client, &dirs, reserve_bytes, shards).map_err(|error| error.to_string())
                    }
                };
                let _ = outcome.map_err(|reason| writeln!(&client, "{}", json!({ "refused": reason })));
            }
        })
    });
    if let Err(error) = spawned {
        warn!(%error, "failed to open the backup socket; backups are unavailable until restart");
    }
}

fn serve(
    mut client: &UnixStream,
    dirs: &[PathBuf],
    reserve_bytes: u64,
    shards: &[Sender<BackupBarrier>],
) -> io::Result<()> {
    let aborted = || {
        io::Error::other(format!("the broker is shutting down, or the freeze exceeded {FREEZE_TIMEOUT:?}"))
    };
    let mut channels = Vec::new();
    for shard in shards {
        let ((done, is_done), (proceed, next)) = (bounded(1), bounded(1));
        shard.send_blocking(BackupBarrier { done, next }).map_err(|_| aborted())?;
        channels.push((is_done, proceed));
    }
    let all_done = || -> io::Result<Vec<_>> {
        channels
            .iter()
            .map(|(is_done, _)| is_done.recv_blocking().map_err(|_| aborted())?.map_err(io::Error::other))
            .collect()
    };
    let step = || {
        channels
            .iter()
            .try_for_each(|(_, proceed)| proceed.try_send(()).map_err(|_| aborted()))
            .and_then(|()| all_done())
    };
    let _checkpointed = all_done()?;
    let (_frozen, frozen_at) = (step()?, Instant::now());
    let (_paused, rings, _resumed) = (step()?, step()?, step()?);
    let paused_ms = frozen_at.elapsed().as_millis();
    let part = |part: &RingFileExtent| {
        Ok(json!([std::path::absolute(&part.path)?.to_string_lossy(), part.bytes, part.used_bytes]))
    };
    let version = rings.iter().map(|(_, version)| version).max();
    let rings = rings.iter().map(|(ring, _)| ring.iter().map(part).collect::<io::Result<Value>>());
    let other_dirs = dirs[1..].iter().map(|dir| absolute_path(dir).display().to_string());
    let reply = json!({
        "other_dirs": other_dirs.collect::<Value>(),
        "rings": rings.collect::<io::Result<Value>>()?,
        "format": storage::FORMAT_VERSION,
        "metadata_version": version,
        "reserve_bytes": reserve_bytes,
    });
    client.set_write_timeout(Some(FREEZE_TIMEOUT)).and(client.set_read_timeout(Some(FREEZE_TIMEOUT)))?;
    client.write_all(format!("{reply}\n").as_bytes())?;
    client.read_exact(&mut [0]).map_err(|_| aborted())?;
    let _stayed_frozen = step()?;
    info!(paused_ms, frozen_ms = frozen_at.elapsed().as_millis(), "froze storage for a backup");
    client.write_all(b"{}\n")
}

/// Runs a shard's side of every backup for the lifetime of the shard.
pub(super) async fn run_on_shard(context: Rc<Context>, requests: Receiver<BackupBarrier>) {
    let store = &context.shard.store;
    while let Ok(barrier) = requests.recv().await {
        if context.is_disk_offline() {
            let _ =
                barrier.done.try_send(Err("one of its disks is offline; see `corelane status`".to_owned()));
            continue;
        }
        // This checkpoint is only an optimization: it leaves little data to copy and much free space in the
        // commit log.
        let _ = store.checkpoint().await;
        // No shard freezes before all have reported below, so every log is in a store throughout.
        let _no_moves = context.moves.lock().await;
        let steps = async {
            let freeze = store.freeze().await.ok()?;
            let is_healthy = context.shard.failed_files(&LogSelection::All).await.is_empty()
                && store.stats().offline_logs == 0
                && !store.is_poisoned();
            barrier
                .step(
                    is_healthy
                        .then(ShardCut::default)
                        .ok_or("some of its files are offline or corrupt; see `corelane status`".to_owned()),
                )
                .await?;
            freeze.pause();
            barrier.step(Ok(ShardCut::default())).await?;
            barrier
                .step(
                    freeze
                        .snapshot_ring()
                        .await
                        .map(|ring| (ring, context.shard.image().version()))
                        .map_err(|error| error.to_string()),
                )
                .await?;
            freeze.resume();
            let (has_copied, checked) = join(barrier.step(Ok(ShardCut::default())), freeze.check()).await;
            has_copied?;
            barrier
                .done
                .try_send(checked.map(|()| ShardCut::default()).map_err(|error| error.to_string()))
                .ok()
        };
        if barrier.step(Ok(ShardCut::default())).await.is_some() {
            select(pin!(reactor::timeout(FREEZE_TIMEOUT, steps)), pin!(context.stopping.wait())).await;
        }
    }
}

impl BackupBarrier {
    async fn step(&self, outcome: Result<ShardCut, String>) -> Option<()> {
        self.done.try_send(outcome).ok()?;
        self.next.recv().await.ok()
    }
}
