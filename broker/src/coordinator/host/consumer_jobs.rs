//! Has the [`Job`]s of consumer groups done, and brings back their results.

use std::rc::Rc;

use super::GroupHost;
use crate::coordinator::group::consumer::{Job, Task, Unmatched};
use crate::shard::turn::Turn;

impl GroupHost {
    /// Groups that were loaded anew meanwhile do not know the job.
    pub(super) async fn do_job(self: Rc<Self>, job: Job) {
        let jobs = &self.shared.jobs;
        let outputs = match job.task.clone() {
            Task::Plan => {
                let _turn = jobs.plans.take(job.origin).await;
                let Some(planning) = self.coordinator.borrow_mut().planning(&job) else { return };
                let plan = Box::pin(planning.run(&mut Turn::default())).await;
                self.coordinator.borrow_mut().planned(&job, plan, self.now())
            }
            Task::Match(text, session) => {
                let is_wanted = || self.coordinator.borrow().is_wanted(&job);
                let outcome = match &self.shared.shard {
                    Some(shard) => jobs.matching(shard, (job.origin, session), text, is_wanted).await,
                    None => Err(Unmatched::NotNow),
                };
                self.coordinator.borrow_mut().matched(&job, outcome, self.now())
            }
        };
        self.carry_out(outputs);
    }
}
