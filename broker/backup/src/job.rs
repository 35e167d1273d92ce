//! A shard's part of a backup or a restore, which runs in the background while the driver polls it.
//!
//! A job lives only in memory. Storage operations must not be dropped halfway, so a job is never aborted: it calls
//! [`Job::check`] between its steps.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_metadata::records::backup::{Operation, OperationKind, Phase};
use broker_server::context::Context;
use broker_shard::PartitionId;
use futures_util::{StreamExt as _, stream};
use reactor::resource::{ClientKey, Reservation};
use reactor::{Instant, Priority, SchedulingGroup};
use serde_derive::{Deserialize, Serialize};

use crate::create::cut::CutPartition;
use crate::error::{Result, failed};
use crate::limits::{JOB_LEASE, OBJECT_BYTES, PARTITIONS_IN_FLIGHT, POLL_INTERVAL, READ_BYTES};
use crate::state;

/// How far an operation or a job has come.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[allow(clippy::struct_field_names)] // Names carry their unit.
pub(crate) struct Progress {
    pub(crate) done_bytes: u64,
    pub(crate) total_bytes: u64,
    /// The part of `done_bytes` that a backup has added to the bucket.
    pub(crate) added_bytes: u64,
}

/// A shard's response to a poll.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) progress: Progress,
    /// The keys of the pages that the job has written, once it is done.
    pub(crate) pages: Option<Vec<String>>,
}

/// The current job of a shard.
pub(crate) type JobSlot = Rc<RefCell<Option<Rc<Job>>>>;

/// The state of a job.
pub(crate) struct Job {
    pub(crate) operation: Operation,
    /// The partitions that a backup still has to upload.
    pub(crate) cut: RefCell<BTreeMap<PartitionId, CutPartition>>,
    progress: Cell<Progress>,
    called_at: Cell<Instant>,
    is_started: Cell<bool>,
    outcome: RefCell<Option<Result<Vec<String>>>>,
}

impl Progress {
    pub(crate) fn done(done_bytes: u64) -> Self {
        Self { done_bytes, ..Self::default() }
    }

    pub(crate) fn added(bytes: u64) -> Self {
        Self { added_bytes: bytes, ..Self::done(bytes) }
    }

    pub(crate) fn expected(total_bytes: u64) -> Self {
        Self { total_bytes, ..Self::default() }
    }
}

impl std::ops::Add for Progress {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            done_bytes: self.done_bytes + other.done_bytes,
            total_bytes: self.total_bytes + other.total_bytes,
            added_bytes: self.added_bytes + other.added_bytes,
        }
    }
}

impl Job {
    /// Replaces the shard's job. A backup's job suspends retention and compaction until it has copied the logs or
    /// [`Self::check`] fails.
    pub(crate) fn begin(context: &Rc<Context>, slot: &JobSlot, operation: Operation) -> Rc<Self> {
        let is_backup = operation.kind == OperationKind::Create;
        context.shard.store.set_held(is_backup);
        let job = Rc::new(Self {
            operation,
            cut: RefCell::default(),
            progress: Cell::default(),
            called_at: Cell::new(reactor::now()),
            is_started: Cell::new(false),
            outcome: RefCell::new(None),
        });
        slot.replace(Some(Rc::clone(&job)));
        if is_backup {
            let watch = Rc::clone(&job).release_when_invalid(Rc::clone(context), Rc::clone(slot));
            reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, "backup-hold", watch)
                .detach();
        }
        job
    }

    /// Returns the shard's job if it belongs to `operation`, and renews its lease.
    pub(crate) fn find(slot: &JobSlot, operation: &Operation) -> Option<Rc<Self>> {
        let job = slot.borrow().clone().filter(|job| job.belongs_to(operation));
        job.inspect(|job| job.called_at.set(reactor::now()))
    }

    /// Fails if the job has to stop.
    pub(crate) fn check(&self, context: &Context) -> Result {
        let image = context.shard.image();
        let (node, running) = (image.local_node(), image.backups().running.as_ref());
        if let Some(Err(error)) = &*self.outcome.borrow() {
            Err(error.clone())
        } else if !running
            .is_some_and(|running| self.belongs_to(running) && running.phase != Phase::Finishing)
        {
            Err(state::superseded())
        } else if context.shard.store.is_full() {
            Err(failed(format!("A disk of node {node} is full.")))
        } else if context.stopping.has_begun() {
            Err(failed(format!("Node {node} is shutting down.")))
        } else if self.called_at.get().elapsed() > JOB_LEASE {
            Err(failed(format!("Node {node} has lost contact with the node that runs the operation.")))
        } else {
            Ok(())
        }
    }

    /// Starts `work` on the first call, and returns a [`Report`] or the error of the job.
    pub(crate) fn poll(
        self: &Rc<Self>,
        work: impl Future<Output = Result<Vec<String>>> + 'static,
    ) -> Result<Report> {
        if !self.is_started.replace(true) {
            let job = Rc::clone(self);
            let task = async move {
                let outcome = work.await;
                job.outcome.borrow_mut().get_or_insert(outcome);
            };
            reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Background, "backup-job", task)
                .detach();
        }
        Ok(Report { progress: self.progress.get(), pages: self.outcome.borrow().clone().transpose()? })
    }

    pub(crate) fn advance(&self, step: Progress) {
        self.progress.update(|progress| progress + step);
    }

    /// Returns whether this job is part of `running`. A restore survives a change of driver, but a backup does not.
    fn belongs_to(&self, running: &Operation) -> bool {
        running.number == self.operation.number
            && !running.is_canceled
            && (running.kind == OperationKind::Restore || running.token == self.operation.token)
    }

    async fn release_when_invalid(self: Rc<Self>, context: Rc<Context>, slot: JobSlot) {
        while slot.borrow().as_ref().is_some_and(|current| Rc::ptr_eq(current, &self)) {
            if let Err(error) = self.check(&context) {
                self.outcome.replace(Some(Err(error)));
                self.cut.take();
                return context.shard.store.set_held(false);
            }
            reactor::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Runs the tasks of some partitions, a few at a time. After an error it starts no more, but completes the running
/// ones.
pub(crate) async fn run_all<T>(
    tasks: impl Iterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    let has_failed = Cell::new(false);
    let results =
        stream::iter(tasks.take_while(|_| !has_failed.get())).buffer_unordered(PARTITIONS_IN_FLIGHT);
    let results = results.inspect(|result| has_failed.set(has_failed.get() || result.is_err()));
    results.collect::<Vec<_>>().await.into_iter().collect()
}

/// Reserves memory for the records of one transfer, and returns the maximum size of that transfer.
pub(crate) fn reserve_transfer(context: &Context) -> (usize, Option<Reservation>) {
    context.shard.memory.reserve_copies(ClientKey::UNKNOWN, OBJECT_BYTES, READ_BYTES)
}
