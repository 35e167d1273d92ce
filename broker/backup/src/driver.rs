//! Starts scheduled backups, and runs the cluster's current operation.
//!
//! Two nodes can both believe that they are the driver. Each therefore writes a random token to the operation, and
//! its later metadata changes succeed only while the token is still there.

pub(crate) mod steps;

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;

use broker_bucket::Bucket;
use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_metadata::image::MetadataImage;
use broker_metadata::records::backup::{BackupState, Operation, OperationKind, Phase};
use broker_server::context::Context;
use broker_server::operations;
use futures_util::future::{Either, select, try_join_all};
use tracing::{info, warn};
use wire::kafka::ErrorCode;

use crate::admin::{self, Arguments};
use crate::error::{Error, Result, failed};
use crate::format::{self, BackupId};
use crate::job::{Progress, Report};
use crate::limits::{CALL_TIMEOUT, FAILED_BACKUP_DELAY_MS, POLL_INTERVAL, PROGRESS_INTERVAL, RETRY_DELAY};
use crate::state::{self, Decide};
use crate::{catalog, create, restore};

/// One node's attempt at an operation.
pub(crate) struct Driver {
    pub(crate) context: Rc<Context>,
    /// The operation as it was when this driver took it over.
    pub(crate) operation: Operation,
    pub(crate) arguments: Arguments,
    pub(crate) progress: Cell<Progress>,
    /// The progress at which a restore had copied all tiered objects, so that a retry need not look for them again.
    pub(crate) tier_copied: Cell<Option<Progress>>,
}

/// Drives operations whenever this shard is the cluster's coordinator, until it stops.
pub(crate) async fn run(context: Rc<Context>) {
    let work = async {
        loop {
            let version = context.shard.image_version();
            if operations::is_coordinator(&context) && Box::pin(step(&context)).await.is_err() {
                // The metadata could not be changed, or this driver was fenced.
                reactor::sleep(POLL_INTERVAL).await;
            }
            let changed = context.shard.wait_for_image(version + 1);
            if context
                .shard
                .with_image(|image| image.backups().running.is_some() || next_backup_ms(image).is_some())
            {
                let _ = reactor::timeout(PROGRESS_INTERVAL, changed).await;
            } else {
                changed.await;
            }
        }
    };
    select(pin!(work), pin!(context.stopping.wait())).await;
}

/// Returns when the next scheduled backup is due, in milliseconds since the Unix epoch.
pub(crate) fn next_backup_ms(image: &MetadataImage) -> Option<i64> {
    let (state, interval_ms) = (image.backups(), image.running().backup.interval_ms);
    let delay_ms = if state.failures > 0 { interval_ms.min(FAILED_BACKUP_DELAY_MS) } else { interval_ms };
    let now_ms = reactor::wall_clock_ms();
    // An attempt far in the future was made with a wrong clock, and must not suspend the schedule.
    let last_ms =
        if state.last_attempt_ms > now_ms.saturating_add(delay_ms) { 0 } else { state.last_attempt_ms };
    (interval_ms > 0).then(|| last_ms.saturating_add(delay_ms).max(now_ms))
}

async fn step(context: &Rc<Context>) -> Result {
    let image = context.shard.image();
    if image.backups().running.is_some() {
        drop(image);
        return Driver::take_over(context).await?.complete().await;
    }
    // A cluster without topics may be waiting for a restore.
    let is_due = next_backup_ms(&image).is_some_and(|due_ms| due_ms <= reactor::wall_clock_ms());
    if is_due && image.topic_count() > 0 {
        let arguments = Arguments { scheduled: true, ..Arguments::default() };
        state::propose(context, vec![arguments.request(OperationKind::Create)?]).await?;
    }
    Ok(())
}

impl Driver {
    async fn take_over(context: &Rc<Context>) -> Result<Self> {
        let token = format::random()?.max(1);
        let take = Decide::update(move |state| {
            let running = state.running.as_mut().ok_or_else(state::superseded)?;
            running.token = token;
            Ok(running.clone())
        });
        let operation = state::propose(context, vec![take]).await?.pop().ok_or_else(state::superseded)?;
        let Operation { done_bytes, total_bytes, .. } = operation;
        Ok(Self {
            context: Rc::clone(context),
            arguments: serde_json::from_str(&operation.arguments).map_err(failed)?,
            operation,
            tier_copied: Cell::new(None),
            progress: Cell::new(Progress { done_bytes, total_bytes, added_bytes: 0 }),
        })
    }

    /// Runs the operation and records its outcome.
    async fn complete(&self) -> Result {
        let outcome = match select(Box::pin(self.execute()), pin!(self.publish_progress())).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((error, _)) => return Err(error),
        };
        let (operation, backup) = (self.operation.kind.name(), self.current()?.backup_id);
        let (stored, now_ms) = (outcome.clone(), reactor::wall_clock_ms());
        self.update(move |state| state::finish(state, &stored, now_ms)).await?;
        match outcome {
            Ok(()) => info!(operation, backup, "backup operation finished"),
            Err(error) => warn!(operation, backup, %error, "backup operation failed"),
        }
        Ok(())
    }

    async fn execute(&self) -> Result {
        match (self.operation.kind, self.operation.is_canceled) {
            (OperationKind::Restore, true) => {
                self.persist(async || restore::undo(self).await).await;
                Err(failed("The restore was canceled, and its topics were deleted."))
            }
            (_, true) => Err(failed("The operation was canceled.")),
            (OperationKind::Create, _) => create::run(self).await,
            (OperationKind::Check, _) => catalog::check(self).await,
            (OperationKind::Delete, _) => catalog::delete(self).await,
            (OperationKind::Restore, _) => self.persist(async || restore::run(self).await).await,
        }
    }

    /// Repeats `attempt` until it succeeds, and publishes its errors.
    async fn persist<T>(&self, attempt: impl AsyncFn() -> Result<T>) -> T {
        loop {
            let error = match attempt().await {
                Ok(output) => return output,
                Err(error) => state::stored_message(&error),
            };
            if self.current().is_ok_and(|current| current.error.as_ref() != Some(&error)) {
                warn!(%error, "the restore cannot proceed and will be retried");
                // The next attempt publishes the error if this fails.
                let _ = self.update_operation(move |running| running.error = Some(error.clone())).await;
            }
            reactor::sleep(RETRY_DELAY).await;
        }
    }

    /// Writes the progress to the metadata. Returns once this driver is fenced.
    async fn publish_progress(&self) -> Error {
        loop {
            reactor::sleep(PROGRESS_INTERVAL).await;
            match self.current() {
                Err(error) => return error,
                // The next round makes up for a failure.
                Ok(current) if current.done_bytes < self.progress.get().done_bytes => {
                    _ = self.update(|_| ()).await;
                }
                Ok(_) => {}
            }
        }
    }

    /// Returns the operation as this shard's metadata has it.
    pub(crate) fn current(&self) -> Result<Operation> {
        let running = self.context.shard.image().backups().running.clone();
        running.filter(|running| running.token == self.operation.token).ok_or_else(state::superseded)
    }

    /// Returns the cluster's own bucket. A node without one still drives operations, in order to report that.
    pub(crate) fn bucket(&self) -> Result<Bucket> {
        admin::open_bucket(&self.context, None)
    }

    /// Returns the full id of one of this cluster's backups.
    pub(crate) fn own_backup(&self, id: u64) -> BackupId {
        BackupId { cluster: self.context.shard.image().cluster_id().to_string(), id }
    }

    /// Confirms that this cluster, and not a copy of it, may add and delete backups.
    pub(crate) async fn confirm_ownership(&self) -> Result {
        self.bucket()?;
        broker_features::tiering::confirm_claim(&self.context).await.map_err(failed)
    }

    /// Commits commands unless this driver is fenced.
    pub(crate) async fn propose<T: Send + 'static>(
        &self,
        commands: impl IntoIterator<Item = Decide<T>>,
    ) -> Result<Vec<T>> {
        let commands = commands.into_iter().map(|command| command.fenced_by(self.operation.token));
        state::propose(&self.context, commands.collect()).await
    }

    /// Changes the state, and publishes the progress with it.
    pub(crate) async fn update(&self, change: impl Fn(&mut BackupState) + Send + 'static) -> Result {
        let Progress { done_bytes, total_bytes, .. } = self.progress.get();
        let update = Decide::update(move |state| {
            if let Some(running) = state.running.as_mut().filter(|running| running.done_bytes < done_bytes) {
                (running.done_bytes, running.total_bytes) = (done_bytes, total_bytes.max(done_bytes));
                running.error = None;
            }
            change(state);
            Ok(())
        });
        self.propose([update]).await.map(drop)
    }

    pub(crate) async fn enter(&self, phase: Phase) -> Result {
        self.update_operation(move |running| (running.phase, running.error) = (phase, None)).await
    }

    pub(crate) async fn update_operation(&self, change: impl Fn(&mut Operation) + Send + 'static) -> Result {
        self.update(move |state| state.running.iter_mut().for_each(&change)).await
    }

    /// Calls a shard, and repeats the call for a while if its node is live but does not respond.
    pub(crate) async fn call<O: broker_operations::Operation>(
        &self,
        target: ShardAddress,
        request: &O,
    ) -> Result<O::Response> {
        let call = async {
            loop {
                match operations::call(&self.context, target, request).await {
                    Err(error)
                        if error.code == ErrorCode::BrokerNotAvailable
                            && self.context.shard.image().is_live(target.node) =>
                    {
                        reactor::sleep(POLL_INTERVAL).await;
                    }
                    reply => return reply,
                }
            }
        };
        let reply = reactor::timeout(CALL_TIMEOUT, call).await;
        Ok(reply.map_err(|_| failed(format!("Node {} did not respond.", target.node)))??)
    }

    pub(crate) async fn call_all<O: broker_operations::Operation>(
        &self,
        targets: &[ShardAddress],
        request: &O,
    ) -> Result<Vec<O::Response>> {
        try_join_all(targets.iter().map(|target| self.call(*target, request))).await
    }

    /// Polls the jobs of the shards until all are done, and returns the pages that they have written. Their progress
    /// is added to `earlier`.
    pub(crate) async fn await_jobs(
        &self,
        targets: impl Fn() -> Vec<ShardAddress>,
        poll: &impl broker_operations::Operation<Response = Report>,
        earlier: Progress,
    ) -> Result<Vec<String>> {
        loop {
            let reports = self.call_all(&targets(), poll).await?;
            self.progress.set(reports.iter().fold(earlier, |sum, report| sum + report.progress));
            if let Some(pages) = reports.into_iter().map(|report| report.pages).collect::<Option<Vec<_>>>() {
                return Ok(pages.concat());
            }
            reactor::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the shards of the nodes that satisfy `include`.
pub(crate) fn shards_of(image: &MetadataImage, include: impl Fn(NodeId) -> bool) -> Vec<ShardAddress> {
    let nodes = image.nodes().filter(|node| include(node.id));
    nodes.flat_map(|node| (0..node.shards).map(|shard| ShardAddress::new(node.id, ShardId(shard)))).collect()
}
