//! The driver's calls to the shards.
//!
//! Each call has the `token` that its driver wrote to the operation, and fails once another driver has taken over.

use std::rc::Rc;

use broker_metadata::records::backup::{Operation, Phase};
use broker_server::context::Context;
use broker_server::operations::{Caller, Reply};
use serde_derive::{Deserialize, Serialize};

use crate::create::cut::{self, Deferring, Wanted};
use crate::create::upload;
use crate::error::{Result, failed};
use crate::job::{Job, JobSlot, Report};
use crate::restore::groups::{HasGroup, SetOffsets};
use crate::{restore, state};

broker_operations::operations! {
    "backup/defer": DeferCommits => Deferring;
    "backup/cut": RecordOffsets => ();
    "backup/resume": ResumeCommits => bool;
    "backup/upload": Upload => Report;
    "backup/fill": Fill => Report;
}

/// Begins the job of a backup, and performs step 1 of the [`cut`].
#[derive(Serialize, Deserialize)]
pub(crate) struct DeferCommits {
    pub(crate) token: u64,
}

/// Performs step 2 of the [`cut`] for some partitions that the shard leads.
#[derive(Serialize, Deserialize)]
pub(crate) struct RecordOffsets {
    pub(crate) token: u64,
    pub(crate) partitions: Vec<Wanted>,
}

/// Performs step 3 of the [`cut`]. Returns whether the shard has deferred commits throughout.
#[derive(Serialize, Deserialize)]
pub(crate) struct ResumeCommits {
    pub(crate) token: u64,
}

/// Starts or polls the upload of the shard's part of the cut.
#[derive(Serialize, Deserialize)]
pub(crate) struct Upload {
    pub(crate) token: u64,
}

/// Starts or polls the restore of the shard's replicas.
#[derive(Serialize, Deserialize)]
pub(crate) struct Fill {
    pub(crate) token: u64,
}

/// Registers the calls on a shard.
pub(crate) fn register(context: &Context) {
    let slot = JobSlot::default();
    context.operations.serve_peers(bind(&slot, defer_commits));
    context.operations.serve_peers(bind(&slot, record_offsets));
    context.operations.serve_peers(bind(&slot, resume_commits));
    context.operations.serve_peers(bind(&slot, poll_upload));
    context.operations.serve_peers(bind(&slot, poll_fill));
    context.operations.serve_peers(has_group);
    context.operations.serve_peers(set_offsets);
}

/// Passes the shard's job slot to a handler.
fn bind<O, F>(
    slot: &JobSlot,
    handler: fn(JobSlot, Rc<Context>, O) -> F,
) -> impl Fn(Caller, O) -> F + use<O, F> {
    let slot = Rc::clone(slot);
    move |caller, request| handler(Rc::clone(&slot), caller.context, request)
}

async fn defer_commits(slot: JobSlot, context: Rc<Context>, request: DeferCommits) -> Reply<Deferring> {
    let running = running(&context, request.token)?;
    if running.phase != Phase::Preparing {
        return Err(state::superseded().into());
    }
    Job::begin(&context, &slot, running).check(&context)?;
    Ok(cut::defer_commits(&context).await?)
}

async fn record_offsets(slot: JobSlot, context: Rc<Context>, request: RecordOffsets) -> Reply<()> {
    let job = backup_job(&slot, &context, request.token)?;
    Ok(cut::record_offsets(&context, &job, request.partitions).await?)
}

async fn resume_commits(slot: JobSlot, context: Rc<Context>, request: ResumeCommits) -> Reply<bool> {
    // This renews the job's lease. Commits proceed even if the job is gone.
    Job::find(&slot, &running(&context, request.token)?);
    Ok(context.transactions.deferral().end())
}

async fn poll_upload(slot: JobSlot, context: Rc<Context>, request: Upload) -> Reply<Report> {
    let job = backup_job(&slot, &context, request.token)?;
    Ok(job.poll(upload::run(context, Rc::clone(&job)))?)
}

async fn poll_fill(slot: JobSlot, context: Rc<Context>, request: Fill) -> Reply<Report> {
    let running = running(&context, request.token)?;
    let job = Job::find(&slot, &running).unwrap_or_else(|| Job::begin(&context, &slot, running));
    // After a failure, the next call starts a new job.
    Ok(job.poll(restore::fill::run(context, Rc::clone(&job))).inspect_err(|_| drop(slot.take()))?)
}

async fn has_group(caller: Caller, request: HasGroup) -> Reply<bool> {
    Ok(restore::groups::has_group(&caller.context, request).await?)
}

async fn set_offsets(caller: Caller, request: SetOffsets) -> Reply<Option<String>> {
    running(&caller.context, request.token)?;
    Ok(restore::groups::set_offsets(&caller.context, request).await?)
}

/// Returns the running operation, if the driver with `token` still owns it.
fn running(context: &Context, token: u64) -> Result<Operation> {
    let running = context.shard.image().backups().running.clone();
    running.filter(|running| running.token == token).ok_or_else(state::superseded)
}

fn backup_job(slot: &JobSlot, context: &Context, token: u64) -> Result<Rc<Job>> {
    let node = context.shard.image().local_node();
    Job::find(slot, &running(context, token)?)
        .ok_or_else(|| failed(format!("Node {node} has restarted during the backup.")))
}
