//! The operation `disks/probe`. A follower with a hung disk stays in the ISR of idle partitions, so only a write shows it.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_metadata::view::Access;
use broker_operations::disk_probe::{PROBE_TIMEOUT, ProbeDisks};
use futures_channel::oneshot;
use reactor::Priority;
use storage::Disk;

use crate::context::Context;
use crate::join::join_all;
use crate::operations::{Caller, Reply};

/// How often a probe checks whether the previous one has ended.
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn register(context: &Context) {
    context.operations.serve(Some(Access::Describe), probe_disks);
}

async fn probe_disks(Caller { context, .. }: Caller, _: ProbeDisks) -> Reply<bool> {
    let offline = context.shard.with_image(|image| image.disks_of(image.local_node()).offline);
    // The first shard of each disk has the index of that disk.
    let online = (0..context.config.disk_count()).filter(|disk| !offline.contains(*disk));
    let calls = online.map(|disk| {
        context.on_shard_uncounted(ShardId(disk), |owner| async move {
            reactor::timeout(PROBE_TIMEOUT, probe_own_disk(owner)).await.unwrap_or(false)
        })
    });
    let results = reactor::timeout(PROBE_TIMEOUT, join_all(calls)).await;
    Ok(results.is_ok_and(|results| results.into_iter().all(|result| result.unwrap_or(false))))
}

/// Probes the directories of this shard. A write that hangs outlives the call, and no other is started before it ends.
async fn probe_own_disk(context: Rc<Context>) -> bool {
    while context.monitor.is_probing_disk.replace(true) {
        reactor::sleep(PROBE_POLL_INTERVAL).await;
    }
    let (sender, receiver) = oneshot::channel();
    let probe = async move {
        let config = &context.config;
        let data_dir = config.data_dirs().swap_remove(config.disk_of(context.shard.index));
        let mut is_working = !context.shard.store.is_poisoned() && is_writable(data_dir).await;
        if is_working && config.store.commit_log_dir.is_some() {
            is_working = is_writable(config.commit_log_dir().to_path_buf()).await;
        }
        context.monitor.is_probing_disk.set(false);
        // The caller may have stopped waiting.
        let _ = sender.send(is_working);
    };
    reactor::spawn(Priority::Latency, "disk-probe", probe).detach();
    receiver.await.unwrap_or(false)
}

async fn is_writable(dir: PathBuf) -> bool {
    let mut disk = Disk::default();
    disk.path = dir;
    disk.probe().await.is_ok()
}
