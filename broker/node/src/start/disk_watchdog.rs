//! Takes a failed or hung disk offline, on a node that has several.
//!
//! Every shard watches its own commit log, and the first shard of each disk also probes the disk. Once one of them
//! finds a failure, all shards of the disk poison their stores, and the first records the disk as offline in the
//! metadata. That moves its leaderships and keeps new replicas away from it.
//!
//! A shard whose thread is blocked in the kernel can do none of that, so the main thread watches its [`Heartbeat`].

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use broker_config::BrokerConfig;
use broker_controller::command::Mode;
use broker_controller::disks::FailDisk;
use broker_server::context::Context;
use futures_util::future::select;
use reactor::Priority;
use storage::{Disk, StorageError};

use crate::limits::{DISK_CHECK_INTERVAL, DISK_PROBE_INTERVAL};

/// Tells the main thread whether a shard still runs. It holds the number of checks since the shard last did.
#[derive(Clone, Default)]
pub(super) struct Heartbeat(Arc<AtomicU32>);

impl Heartbeat {
    /// Counts a check, and returns the number of earlier ones since the last heartbeat.
    pub(super) fn check(&self) -> u32 {
        self.0.fetch_add(1, Ordering::Relaxed)
    }

    /// Beats on the current reactor for as long as that runs.
    pub(super) async fn run(self) {
        loop {
            self.0.store(0, Ordering::Relaxed);
            reactor::tick(DISK_CHECK_INTERVAL).await;
        }
    }
}

/// Runs a step of the startup that uses `disk`, and abandons it if the disk hangs and is not the first.
pub(super) async fn unless_hung<T>(
    config: &BrokerConfig,
    disk: &Disk,
    step: impl Future<Output = Result<T, StorageError>>,
) -> Result<T, StorageError> {
    let step = pin!(step);
    if disk.index == 0 {
        return step.await;
    }
    let hung = async {
        loop {
            reactor::sleep(DISK_PROBE_INTERVAL).await;
            let timeout = Duration::from_millis(config.store.disk_timeout_ms);
            if reactor::timeout(timeout, disk.probe()).await.is_err() {
                return Err(StorageError::Poisoned(stall_cause(timeout).into()));
            }
        }
    };
    select(step, pin!(hung)).await.factor_first().0
}

/// Starts the watchdog of a shard, unless the node has a single disk.
pub(super) fn spawn(context: &Rc<Context>, disk: &Arc<Disk>) {
    if context.config.disk_count() > 1 {
        reactor::spawn(Priority::Latency, "disk-watchdog", watch(Rc::clone(context), Arc::clone(disk)))
            .detach();
    }
}

async fn watch(context: Rc<Context>, disk: Arc<Disk>) {
    let (shard, is_probing) = (&context.shard, Rc::new(Cell::new(false)));
    let is_first_of_disk = shard.index.0 == disk.index;
    if is_first_of_disk {
        reactor::spawn(Priority::Latency, "disk-probe", probe(Arc::clone(&disk), Rc::clone(&is_probing)))
            .detach();
    }
    let is_recorded = || {
        let image = shard.image();
        image.disks_of(image.local_node()).offline.contains(disk.index)
    };
    let timeout = Duration::from_millis(context.config.store.disk_timeout_ms);
    let (mut commits, mut stalled_for) = (0, Duration::ZERO);
    while disk.failure().is_none() {
        reactor::tick(DISK_CHECK_INTERVAL).await;
        let before = std::mem::replace(&mut commits, shard.store.stats().commits.commits);
        let is_stalled = before == commits && (is_probing.get() || shard.store.has_commit_in_flight());
        // Count checks rather than elapsed time, so that a paused process does not blame its disks.
        stalled_for = if is_stalled { stalled_for + DISK_CHECK_INTERVAL } else { Duration::ZERO };
        if let Some(cause) = shard.store.poisoned() {
            disk.fail(&cause);
        } else if stalled_for > timeout {
            disk.fail(&stall_cause(timeout));
        }
    }
    shard.store.poison(disk.failure().unwrap_or_default());
    while is_first_of_disk
        && !is_recorded()
        && context.control.propose(vec![FailDisk(disk.index)], Mode::Apply).await.is_ok()
    {
        reactor::sleep(DISK_PROBE_INTERVAL).await;
    }
}

fn stall_cause(timeout: Duration) -> String {
    format!("a write has not completed within log.dir.io.timeout.ms ({timeout:?})")
}

async fn probe(disk: Arc<Disk>, is_probing: Rc<Cell<bool>>) {
    while disk.failure().is_none() {
        is_probing.set(true);
        if let Err(error) = disk.probe().await {
            disk.fail(&error.to_string());
        }
        is_probing.set(false);
        reactor::sleep(DISK_PROBE_INTERVAL).await;
    }
}
