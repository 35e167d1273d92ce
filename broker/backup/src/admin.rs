//! Serves the `backup/*` operations of clients, and the driver's calls to the shards.

use std::rc::Rc;

use broker_bucket::Bucket;
use broker_config::topic_config::Overrides;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::backup::{Operation, OperationKind, Phase};
use broker_server::context::Context;
use broker_server::operations::{Feature, Reply, Request};
use futures_util::future::LocalBoxFuture;
use serde_derive::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::create::{cut, upload};
use crate::error::{Result, failed};
use crate::format::BackupId;
use crate::job::{Job, JobSlot};
use crate::limits::ARGUMENTS_BYTES_MAX;
use crate::state::{self, Decide};
use crate::{catalog, definitions, driver, restore};

/// The backup feature on one shard.
#[derive(Default)]
pub(crate) struct Backups {
    job: JobSlot,
}

/// The arguments of a request. They are stored with its operation.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Arguments {
    /// The bucket to read, if it is not the cluster's own.
    pub(crate) url: Option<String>,
    /// The id of the cluster that made the backup.
    pub(crate) cluster: Option<String>,
    pub(crate) id: Option<u64>,
    /// Whether a new backup must not reuse the objects of an earlier one.
    pub(crate) full: bool,
    /// A regular expression for the names of the topics to restore.
    pub(crate) topics: Option<String>,
    pub(crate) replication_factor: Option<i16>,
    /// Settings that replace those of the restored topics.
    pub(crate) configs: Overrides,
    /// Whether a restore adds topics to a cluster that is in use, and leaves out everything else. The broker sets this.
    pub(crate) topics_only: bool,
}

impl Arguments {
    pub(crate) fn backup(&self) -> BackupId {
        BackupId { cluster: self.cluster.clone().unwrap_or_default(), id: self.id.unwrap_or(0) }
    }

    /// Returns the command that starts an operation with these arguments.
    pub(crate) fn request(&self, kind: OperationKind) -> Result<Decide<u64>> {
        let (arguments, started_ms) = (json!(self).to_string(), reactor::wall_clock_ms());
        if arguments.len() > ARGUMENTS_BYTES_MAX {
            return Err(failed(format!("The arguments are longer than {ARGUMENTS_BYTES_MAX} bytes.")));
        }
        let operation =
            Operation { kind, backup_id: self.backup().id, arguments, started_ms, ..Operation::default() };
        Ok(Decide::update(move |state| state::begin(state, operation.clone())))
    }
}

impl Feature for Backups {
    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move { Ok(serve_client(request).await?) })
    }

    fn serve_peer(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move { Ok(serve_driver(&self.job, request).await?) })
    }
}

/// Returns the bucket at `url`, or the cluster's own.
pub(crate) fn open_bucket(context: &Context, url: Option<&str>) -> Result<Bucket> {
    let own = context.shard.bucket().ok_or_else(|| {
        failed(format!(
            "Node {} has no object store. Set remote.log.storage.url on all nodes.",
            context.shard.image().local_node()
        ))
    })?;
    Ok(own.open_other(url.unwrap_or(own.url()))?)
}

async fn serve_client(request: Request) -> Result<Value> {
    let context = &request.context;
    let kind = match request.action.as_str() {
        "status" => return Ok(status(context, &context.shard.image())),
        "list" => return catalog::describe(context, &open_bucket(context, None)?).await,
        // This uses the broker's credentials elsewhere, so it needs more permissions than `list`.
        "browse" => {
            return catalog::describe(context, &open_bucket(context, Some(request.text("url")?))?).await;
        }
        "export" => return definitions::export::to_lines(&context.shard.image()).await,
        "import" => return definitions::import::serve(request).await,
        "cancel" => return Ok(json!({ "number": request.propose(Decide::update(state::cancel)).await? })),
        "create" => OperationKind::Create,
        "check" => OperationKind::Check,
        "delete" => OperationKind::Delete,
        "restore" => OperationKind::Restore,
        _ => return Err(request.unknown_action().into()),
    };
    let mut arguments: Arguments = serde_json::from_value(request.body.clone()).map_err(failed)?;
    let image = context.shard.image();
    // Report a running operation rather than its effects, such as the topics that a restore has created.
    state::begin(&mut image.backups().clone(), Operation::default())?;
    if matches!(kind, OperationKind::Create | OperationKind::Delete) {
        (arguments.url, arguments.cluster) = (None, Some(image.cluster_id().to_string()));
    }
    if kind == OperationKind::Delete && arguments.id.is_none() {
        return Err(failed("The id of the backup to delete is missing."));
    }
    let bucket = open_bucket(context, arguments.url.as_deref())?;
    if kind != OperationKind::Create {
        let prefers_own = kind != OperationKind::Restore || arguments.topics.is_some();
        let backup = catalog::find(&bucket, &arguments, image.cluster_id(), prefers_own).await?;
        (arguments.cluster, arguments.id) = (Some(backup.cluster), Some(backup.id));
    }
    if kind == OperationKind::Restore {
        restore::plan::validate(context, &bucket, &mut arguments).await?;
    }
    let number = request.propose(arguments.request(kind)?).await?;
    Ok(json!({ "number": number, "cluster": arguments.cluster, "topics_only": arguments.topics_only }))
}

async fn serve_driver(slot: &JobSlot, mut request: Request) -> Result<Value> {
    let (context, argument) = (Rc::clone(&request.context), request.body["argument"].take());
    let running = context.shard.image().backups().running.clone();
    let running =
        running.filter(|running| request.body["token"] == running.token).ok_or_else(state::superseded)?;
    let node = context.shard.image().local_node();
    let job = Job::find(slot, &running)
        .ok_or_else(|| failed(format!("Node {node} has restarted during the backup.")));
    match request.action.as_str() {
        "defer" if running.phase == Phase::Preparing => {
            Job::begin(&context, slot, running).check(&context)?;
            cut::defer_commits(&context).await
        }
        "cut" => cut::record_offsets(&context, &*job?, argument).await,
        "resume" => Ok(context.transactions.deferral().end().into()),
        "upload" => job.and_then(|job| job.poll(upload::run(context, Rc::clone(&job)))),
        "fill" => {
            let job = job.unwrap_or_else(|_| Job::begin(&context, slot, running));
            // After a failure, the next call starts a new job.
            job.poll(restore::fill::run(context, Rc::clone(&job))).inspect_err(|_| drop(slot.take()))
        }
        _ => Err(request.unknown_action().into()),
    }
}

fn status(context: &Context, image: &MetadataImage) -> Value {
    let (state, settings) = (image.backups(), &image.running().backup);
    let running = state.running.iter().map(|operation| {
        let phase = match operation.phase {
            Phase::Preparing => "preparing",
            Phase::Copying => "running",
            Phase::Finishing => "finishing",
        };
        describe(operation, if operation.error.is_some() { "retrying" } else { phase })
    });
    let finished = state.finished.iter().map(|operation| {
        let outcome = if operation.error.is_some() { "failed" } else { "succeeded" };
        describe(operation, if operation.is_canceled { "canceled" } else { outcome })
    });
    json!({
        "url": context.shard.bucket().map(|bucket| bucket.url().to_owned()),
        "cluster": image.cluster_id().as_str(),
        "interval_ms": (settings.interval_ms > 0).then_some(settings.interval_ms),
        "keep": settings.keep,
        "last_backup": (state.last_success_ms > 0).then_some(state.last_success_ms),
        "next_backup": driver::next_backup_ms(image),
        "operations": running.chain(finished).collect::<Vec<_>>(),
    })
}

fn describe(operation: &Operation, state: &str) -> Value {
    json!({
        "number": operation.number,
        "operation": operation.kind.name(),
        "backup": (operation.backup_id > 0).then_some(operation.backup_id),
        "state": state,
        "started": operation.started_ms,
        "done_bytes": operation.done_bytes,
        "total_bytes": if state == "succeeded" { operation.done_bytes } else { operation.total_bytes },
        "error": operation.error,
    })
}
