//! Serves the `backup/*` operations of clients.

use broker_bucket::Bucket;
use broker_config::topic_config::Overrides;
use broker_metadata::records::backup::{Operation, OperationKind, Phase};
use broker_metadata::view::Access;
use broker_operations::backup::{
    Backup, Browse, Cancel, Canceled, Check, Create, Delete, Export, List, OperationStatus, Overview,
    Restore, Started, State, Status,
};
use broker_operations::to_json;
use broker_server::context::Context;
use broker_server::operations::{Caller, Reply};
use serde_derive::{Deserialize, Serialize};

use crate::error::{Result, failed};
use crate::format::BackupId;
use crate::limits::ARGUMENTS_BYTES_MAX;
use crate::state::{self, Decide};
use crate::{catalog, definitions, driver, restore};

/// The arguments of a request. They are stored with its operation.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "the arguments are independent")]
pub(crate) struct Arguments {
    /// The bucket to read, if it is not the cluster's own.
    pub(crate) url: Option<String>,
    /// The id of the cluster that made the backup.
    pub(crate) cluster: Option<String>,
    pub(crate) id: Option<u64>,
    /// Whether a new backup must not reuse the objects of an earlier one.
    pub(crate) full: bool,
    /// Whether the schedule has started a new backup. The broker sets this.
    pub(crate) scheduled: bool,
    /// A regular expression for the names of the topics to restore.
    pub(crate) topics: Option<String>,
    pub(crate) replication_factor: Option<i16>,
    /// Settings that replace those of the restored topics.
    pub(crate) configs: Overrides,
    /// Whether a restore adds topics to a cluster that is in use, and leaves out everything else. The broker sets this.
    pub(crate) topics_only: bool,
    /// Whether such a restore includes the queues and offsets of its topics. The broker sets this.
    pub(crate) with_readers: bool,
    /// The virtual host and the name of the AMQP queue that has selected `topics`.
    pub(crate) queue: Option<(String, String)>,
    /// The name that the only selected topic or queue gets.
    pub(crate) new_name: Option<String>,
    /// With `new_name`, the names of the topic in the backup and in this cluster. The broker sets this.
    pub(crate) renamed: Option<(String, String)>,
    /// If not empty, only the offsets of these groups are restored.
    pub(crate) offsets_of: Vec<String>,
    /// The notes for the user of a restore. The driver sets them, and the finished operation keeps them.
    pub(crate) notes: Vec<String>,
}

impl Arguments {
    pub(crate) fn backup(&self) -> BackupId {
        BackupId { cluster: self.cluster.clone().unwrap_or_default(), id: self.id.unwrap_or(0) }
    }

    /// Returns the name that a topic of the backup has in this cluster, unless another topic is being renamed.
    pub(crate) fn restored_name<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.renamed.as_ref().map_or(Some(name), |(old, new)| (old == name).then_some(new.as_str()))
    }

    /// Returns the command that starts an operation with these arguments.
    pub(crate) fn request(&self, kind: OperationKind) -> Result<Decide<u64>> {
        let (arguments, started_ms) = (to_json(self).to_string(), reactor::wall_clock_ms());
        if arguments.len() > ARGUMENTS_BYTES_MAX {
            return Err(failed(format!("The arguments are longer than {ARGUMENTS_BYTES_MAX} bytes.")));
        }
        let operation =
            Operation { kind, backup_id: self.backup().id, arguments, started_ms, ..Operation::default() };
        Ok(Decide::update(move |state| state::begin(state, operation.clone())))
    }
}

/// Registers the operations on a shard.
pub(crate) fn register(context: &Context) {
    let operations = &context.operations;
    operations.serve(Some(Access::Describe), status);
    operations.serve(Some(Access::Describe), list);
    // This uses the broker's credentials elsewhere, so it needs more permissions than `list`.
    operations.serve(Some(Access::Alter), browse);
    operations.serve(Some(Access::Alter), create);
    operations.serve(Some(Access::Alter), check);
    operations.serve(Some(Access::Alter), delete);
    operations.serve(Some(Access::Alter), restore);
    operations.serve(Some(Access::Alter), cancel);
    operations.serve(Some(Access::Alter), export);
    operations.serve(Some(Access::Alter), definitions::import::serve);
    operations.serve(Some(Access::Alter), definitions::apply::serve);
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

async fn list(Caller { context, .. }: Caller, _: List) -> Reply<Vec<Backup>> {
    Ok(catalog::describe(&context, &open_bucket(&context, None)?).await?)
}

async fn browse(Caller { context, .. }: Caller, Browse { url }: Browse) -> Reply<Vec<Backup>> {
    Ok(catalog::describe(&context, &open_bucket(&context, Some(&url))?).await?)
}

async fn export(caller: Caller, request: Export) -> Reply<Vec<String>> {
    Ok(definitions::export::to_lines(&caller.context.shard.image(), request.old_passwords).await?)
}

async fn cancel(caller: Caller, _: Cancel) -> Reply<Canceled> {
    Ok(Canceled { number: caller.propose(Decide::update(state::cancel)).await? })
}

async fn create(caller: Caller, Create { full }: Create) -> Reply<Started> {
    start(caller, OperationKind::Create, Arguments { full, ..Arguments::default() }).await
}

async fn check(caller: Caller, Check { url, cluster, id }: Check) -> Reply<Started> {
    start(caller, OperationKind::Check, Arguments { url, cluster, id, ..Arguments::default() }).await
}

async fn delete(caller: Caller, Delete { id }: Delete) -> Reply<Started> {
    start(caller, OperationKind::Delete, Arguments { id: Some(id), ..Arguments::default() }).await
}

async fn restore(caller: Caller, request: Restore) -> Reply<Started> {
    let Restore { url, cluster, id, topics, replication_factor, configs, queue, new_name, offsets_of } =
        request;
    let arguments = Arguments {
        url,
        cluster,
        id,
        topics,
        replication_factor,
        configs,
        queue,
        new_name,
        offsets_of,
        ..Arguments::default()
    };
    start(caller, OperationKind::Restore, arguments).await
}

/// Completes and validates the arguments of an operation, and writes it to the metadata for the driver.
async fn start(caller: Caller, kind: OperationKind, mut arguments: Arguments) -> Reply<Started> {
    let (context, image) = (&caller.context, caller.context.shard.image());
    // Report a running operation rather than its effects, such as the topics that a restore has created.
    state::begin(&mut image.backups().clone(), Operation::default())?;
    if matches!(kind, OperationKind::Create | OperationKind::Delete) {
        arguments.cluster = Some(image.cluster_id().to_string());
    }
    let bucket = open_bucket(context, arguments.url.as_deref())?;
    if kind != OperationKind::Create {
        let prefers_own = kind != OperationKind::Restore
            || arguments.topics.is_some()
            || arguments.queue.is_some()
            || !arguments.offsets_of.is_empty();
        let backup = catalog::find(&bucket, &arguments, image.cluster_id(), prefers_own).await?;
        (arguments.cluster, arguments.id) = (Some(backup.cluster), Some(backup.id));
    }
    if kind == OperationKind::Restore {
        restore::plan::validate(context, &bucket, &mut arguments).await?;
    }
    let number = caller.propose(arguments.request(kind)?).await?;
    Ok(Started { number, cluster: arguments.cluster, topics_only: arguments.topics_only })
}

async fn status(Caller { context, .. }: Caller, _: Status) -> Reply<Overview> {
    let image = context.shard.image();
    let (state, settings) = (image.backups(), &image.running().backup);
    let running = state.running.iter().map(|operation| {
        let phase = match operation.phase {
            Phase::Preparing => State::Preparing,
            Phase::Copying => State::Running,
            Phase::Finishing => State::Finishing,
        };
        describe(operation, if operation.error.is_some() { State::Retrying } else { phase })
    });
    let finished = state.finished.iter().map(|operation| {
        let outcome = if operation.error.is_some() { State::Failed } else { State::Succeeded };
        describe(operation, if operation.is_canceled { State::Canceled } else { outcome })
    });
    Ok(Overview {
        url: context.shard.bucket().map(|bucket| bucket.url().to_owned()),
        cluster: image.cluster_id().to_string(),
        interval_ms: (settings.interval_ms > 0).then_some(settings.interval_ms),
        keep: settings.keep,
        last_backup: (state.last_success_ms > 0).then_some(state.last_success_ms),
        next_backup: driver::next_backup_ms(&image),
        operations: running.chain(finished).collect(),
    })
}

fn describe(operation: &Operation, state: State) -> OperationStatus {
    OperationStatus {
        number: operation.number,
        operation: operation.kind.name().to_owned(),
        backup: (operation.backup_id > 0).then_some(operation.backup_id),
        state,
        started: operation.started_ms,
        done_bytes: operation.done_bytes,
        total_bytes: if state == State::Succeeded { operation.done_bytes } else { operation.total_bytes },
        error: operation.error.clone(),
        notes: serde_json::from_str::<Arguments>(&operation.arguments).unwrap_or_default().notes,
    }
}
