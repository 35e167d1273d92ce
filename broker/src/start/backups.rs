//! The broker's part of `corelane backup create`: it holds its stores still ([`storage::Still`]), and copies nothing. Decision 0031.
//!
//! Who connects to [the socket of its data folder](name_socket), as its user or as root, is told a line of JSON: `rings`, for each shard the
//! parts of its commit log, or `refused`. He sends a byte when he has what may change, and gets another line, without `refused` if all was held until then.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender, bounded};
use futures_util::future::{join, select};
use serde_json::{Value, json};
use storage::RingPart;
use tracing::{info, warn};

use crate::cli::backup::{name_socket, own_user};
use crate::handlers::Context;

/// For so long at most, whatever becomes of the command or of another shard.
const STILL_MAX: Duration = Duration::from_secs(30);
/// When no connection can be accepted.
const REST: Duration = Duration::from_millis(100);

/// The ring of a shard, and the version of the metadata that it goes by.
type Cut = (Vec<RingPart>, u64);

/// A shard's end of one backup: it says when it has taken a step, and waits until all have.
pub(super) struct Hold {
    done: Sender<Result<Cut, String>>,
    next: Receiver<()>,
}

/// Serves on a thread of its own. A node of a cluster has no `shards` for it.
pub(super) fn listen(folder: &Path, reserve_bytes: u64, shards: Option<Vec<Sender<Hold>>>) {
    let begun = name_socket(folder).and_then(|address| {
        let (listener, owner) = (UnixListener::bind_addr(&address)?, own_user()?);
        std::thread::Builder::new().name("backups".to_owned()).spawn(move || {
            for asker in listener.incoming() {
                let Ok(asker) = asker.inspect_err(|_| std::thread::sleep(REST)) else { continue };
                let may = reactor::process::user_behind(&asker).is_ok_and(|user| user == 0 || user == owner);
                let outcome = match &shards {
                    _ if !may => Err("only its own user and root may copy its data".to_owned()),
                    None => {
                        Err("it is a node of a cluster, and none may be given a backup: see docs/backup.md"
                            .to_owned())
                    }
                    Some(shards) => serve(&asker, reserve_bytes, shards).map_err(|error| error.to_string()),
                };
                let _ = outcome.map_err(|why| writeln!(&asker, "{}", json!({ "refused": why })));
            }
        })
    });
    if let Err(error) = begun {
        warn!(%error, "no backup can be made while this process runs");
    }
}

fn serve(mut asker: &UnixStream, reserve_bytes: u64, shards: &[Sender<Hold>]) -> io::Result<()> {
    let ended = || io::Error::other(format!("it stops, or was held still for {STILL_MAX:?}"));
    let mut ends = Vec::new();
    for shard in shards {
        let ((done, is_done), (go_on, next)) = (bounded(1), bounded(1));
        shard.send_blocking(Hold { done, next }).map_err(|_| ended())?;
        ends.push((is_done, go_on));
    }
    let all_done = || -> io::Result<Vec<_>> {
        ends.iter()
            .map(|(is_done, _)| is_done.recv_blocking().map_err(|_| ended())?.map_err(io::Error::other))
            .collect()
    };
    let step = || {
        ends.iter()
            .try_for_each(|(_, go_on)| go_on.try_send(()).map_err(|_| ended()))
            .and_then(|()| all_done())
    };
    let _checkpointed = all_done()?;
    let (_still, began) = (step()?, Instant::now());
    let (_paused, rings, _resumed) = (step()?, step()?, step()?);
    let paused_ms = began.elapsed().as_millis();
    let part = |part: &RingPart| {
        Ok(json!([std::path::absolute(&part.path)?.to_string_lossy(), part.bytes, part.used_bytes]))
    };
    let version = rings.iter().map(|(_, version)| version).max();
    let rings = rings.iter().map(|(ring, _)| ring.iter().map(part).collect::<io::Result<Value>>());
    let told = json!({
        "rings": rings.collect::<io::Result<Value>>()?,
        "format": storage::FORMAT_VERSION,
        "metadata_version": version,
        "reserve_bytes": reserve_bytes,
    });
    asker.set_write_timeout(Some(STILL_MAX)).and(asker.set_read_timeout(Some(STILL_MAX)))?;
    asker.write_all(format!("{told}\n").as_bytes())?;
    asker.read_exact(&mut [0]).map_err(|_| ended())?;
    let _held_until_now = step()?;
    info!(paused_ms, still_ms = began.elapsed().as_millis(), "held still for a backup");
    asker.write_all(b"{}\n")
}

/// A shard's part, for as long as it lives.
pub(super) async fn hold(context: Rc<Context>, holds: Receiver<Hold>) {
    let store = &context.shard.store;
    while let Ok(hold) = holds.recv().await {
        // Only so that little is in the ring, and much room.
        let _ = store.checkpoint().await;
        let steps = async {
            let still = store.hold_still().await.ok()?;
            let is_sound = context.shard.failed_files().await.is_empty()
                && store.stats().offline_logs == 0
                && !store.is_poisoned();
            hold.step(
                is_sound
                    .then(Cut::default)
                    .ok_or("some of its files have failed; see `corelane status`".to_owned()),
            )
            .await?;
            still.pause();
            hold.step(Ok(Cut::default())).await?;
            hold.step(
                still
                    .cut()
                    .await
                    .map(|ring| (ring, context.shard.image().version()))
                    .map_err(|error| error.to_string()),
            )
            .await?;
            still.resume();
            let (has_copied, checked) = join(hold.step(Ok(Cut::default())), still.check()).await;
            has_copied?;
            hold.done.try_send(checked.map(|()| Cut::default()).map_err(|error| error.to_string())).ok()
        };
        if hold.step(Ok(Cut::default())).await.is_some() {
            select(pin!(reactor::timeout(STILL_MAX, steps)), pin!(context.stopping.wait())).await;
        }
    }
}

impl Hold {
    async fn step(&self, outcome: Result<Cut, String>) -> Option<()> {
        self.done.try_send(outcome).ok()?;
        self.next.recv().await.ok()
    }
}
