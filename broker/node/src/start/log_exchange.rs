//! Puts each log on the shard that the metadata names, after the stores have opened and before any partition does.
//!
//! A node can stop between the commit of a move's slot and the adoption. Only a recovered store knows which logs it
//! has, so the shards wait for each other here. See [`LogExchange`].

use std::sync::{Arc, Mutex, PoisonError};

use async_channel::{Receiver, Sender, bounded};
use broker_config::ids::ShardId;
use storage::types::LogId;
use storage::{Catalog, LogExchange, Store};
use tracing::{error, info};

use super::disk_watchdog::unless_hung;
use super::error::StartError;
use super::shard_lifecycle::ShardSetup;

/// One shard's part in the exchange. Each shard has a clone.
#[derive(Clone)]
pub(super) struct ExchangeEnd {
    /// The exchange of each disk.
    disks: Vec<LogExchange>,
    misplaced: Arc<Mutex<Vec<(LogId, ShardId)>>>,
    /// Nothing is sent. The channel closes once every shard has offered its logs or failed.
    pending: Option<Sender<()>>,
    all_offered: Receiver<()>,
}

impl ExchangeEnd {
    /// Creates the exchange for a node with `shards` shards in total.
    pub(super) fn new(shards: u32, disks: u32) -> Self {
        let (pending, all_offered) = bounded(1);
        let disks = (0..disks).map(|_| LogExchange::new(shards / disks)).collect();
        Self { disks, misplaced: Arc::default(), pending: Some(pending), all_offered }
    }

    /// Releases the logs of other shards, waits for those shards, and adopts this shard's logs. `store` is `None` if
    /// the disk is offline. Returns whether the disk is still online, so that the store may be used.
    pub(super) async fn settle(
        &mut self,
        setup: &ShardSetup,
        mut store: Option<&Store>,
        catalog: &Catalog,
    ) -> Result<bool, StartError> {
        let (config, disk, image) = (&setup.config, &setup.disk, &setup.image);
        let exchange = &self.disks[disk.index as usize];
        let shard_of = |log: LogId| {
            let shard = image.shard_of(image.partition_of(log)?.1.replica_on(image.local_node())?);
            (config.disk_of(shard) == config.disk_of(setup.index)).then(|| shard.0 / config.disk_count())
        };
        if let Some(opened) = store {
            match unless_hung(config, disk, async { Ok(opened.offer_logs(exchange, &shard_of).await) }).await
            {
                Ok(failed) => {
                    for (log, error) in failed {
                        let partition = opened.log(log).map(|log| log.name()).unwrap_or_default();
                        error!(%partition, %error, "failed to finish moving a partition to its shard");
                        self.misplaced
                            .lock()
                            .unwrap_or_else(PoisonError::into_inner)
                            .push((log, setup.index));
                    }
                }
                Err(error) => store = disk.fail_at_startup(error).map(|()| None)?,
            }
        }
        self.pending = None;
        let _ = self.all_offered.recv().await;
        let Some(store) = store else { return Ok(false) };
        if !exchange.is_complete() {
            if disk.failure().is_none() {
                // Another shard is reporting why the start has failed, which then closes this channel.
                let _ = setup.listen.recv().await;
                return Err(StartError::ShardExited);
            }
            return Ok(false);
        }
        match unless_hung(config, disk, store.claim_logs(exchange, catalog, &shard_of)).await {
            Ok(0) => Ok(true),
            Ok(partitions) => {
                info!(shard = %setup.index, partitions, "finished moves that a restart had interrupted");
                Ok(true)
            }
            Err(error) => Ok(disk.fail_at_startup(error).map(|()| false)?),
        }
    }

    /// Returns the logs that could not be released, each with the shard that still has it. The list is the same for
    /// all shards after [`Self::settle`].
    pub(super) fn misplaced(&self) -> Vec<(LogId, ShardId)> {
        self.misplaced.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
