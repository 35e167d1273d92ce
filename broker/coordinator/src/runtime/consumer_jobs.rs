//! Runs the [`Job`]s of consumer groups and reports their results to the coordinator.

use std::rc::Rc;

use broker_shard::codec_yield::CodecYield;

use super::{GroupRuntime, QueueJob};
use crate::group::consumer::{Job, JobKind, ResolveError};

impl GroupRuntime {
    /// Runs one job. If the coordinator is reloaded in the meantime, it ignores the result.
    pub(super) async fn run_job(self: Rc<Self>, job: Job) {
        let jobs = &self.shared.jobs;
        let outputs = match job.kind.clone() {
            JobKind::ComputeAssignment => {
                let _permit = jobs.assignments.acquire(job.client_key).await;
                let Some(builder) = self.coordinator.borrow_mut().assignment_builder(&job) else { return };
                let result = Box::pin(builder.build(&mut CodecYield::default())).await;
                self.coordinator.borrow_mut().on_assignment_computed(&job, result, self.now())
            }
            JobKind::UpdateQueues(_) => {
                // This fails only during a shutdown.
                let _ = self.shared.queue_jobs.0.try_send(QueueJob { runtime: self.clone(), job });
                return;
            }
            JobKind::ResolveRegex(regex, session) => {
                let is_wanted = || self.coordinator.borrow().is_job_current(&job);
                let outcome = match &self.shared.shard {
                    Some(shard) => jobs.resolve_regex(shard, job.client_key, session, regex, is_wanted).await,
                    None => Err(ResolveError::Skipped),
                };
                self.coordinator.borrow_mut().on_regex_resolved(&job, outcome, self.now())
            }
        };
        self.process_outputs(outputs);
    }
}
