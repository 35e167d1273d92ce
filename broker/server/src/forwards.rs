//! Tracks the pauses of forwards that the metadata does not show, because they depend on the topic or the
//! route of a waiting message.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use broker_metadata::access::Denial;
use broker_metadata::records::access::{Authority, ForwardId};
use broker_metrics::attention::{
    FINDINGS_MAX, Finding, Report, Subject, SubjectKind, Symptom, describe_client,
};
use broker_shard::shard::Shard;
use tracing::warn;

/// A forward whose owner lacks a permission.
#[derive(Debug, Clone)]
pub struct Pause {
    /// The forward.
    pub forward: ForwardId,
    /// The missing permission.
    pub denial: Denial,
}

/// The pauses for which messages wait on one shard.
#[derive(Default)]
pub struct LocalPauses(Rc<Entries>);

/// Keeps a pause in [`LocalPauses`] until it is dropped.
pub struct ReportedPause {
    pause: Pause,
    since_ms: i64,
    entries: Rc<Entries>,
}

type Entries = RefCell<BTreeMap<ForwardId, Weak<ReportedPause>>>;

impl Pause {
    /// Returns the entry for the list "Needs attention", which names the owner as its client.
    pub fn finding(&self, owner: Option<&Authority>, since_ms: i64) -> Finding {
        let subject = Subject::new(SubjectKind::Forward, None, &self.forward.to_string());
        Finding {
            client: owner.map(|owner| describe_client("", &owner.user, "")).unwrap_or_default(),
            detail: self.denial.to_string(),
            ..Finding::new(Symptom::ForwardPaused, subject, "", since_ms, 0)
        }
    }

    /// Logs the start of the pause.
    pub fn log(&self, shard: &Shard) {
        if shard.log_limiter.allows() {
            warn!(forward = self.forward.to_string(), reason = self.denial.to_string(), "paused a forward");
        }
    }
}

impl LocalPauses {
    /// Reports a pause for as long as the result is kept. Concurrent reports for one forward share the first reason.
    pub fn report(&self, shard: &Shard, pause: &Pause) -> Rc<ReportedPause> {
        let mut entries = self.0.borrow_mut();
        entries.get(&pause.forward).and_then(Weak::upgrade).unwrap_or_else(|| {
            pause.log(shard);
            let reported = Rc::new(ReportedPause {
                pause: pause.clone(),
                since_ms: reactor::wall_clock_ms(),
                entries: Rc::clone(&self.0),
            });
            entries.insert(pause.forward.clone(), Rc::downgrade(&reported));
            reported
        })
    }

    /// Returns the number of forwards.
    pub fn count(&self) -> usize {
        self.0.borrow().len()
    }

    /// Describes the pauses for the list "Needs attention".
    pub(crate) fn findings(&self, shard: &Shard) -> Report {
        let (image, mut report) = (shard.image(), Report::default());
        for reported in self.0.borrow().values().take(FINDINGS_MAX).filter_map(Weak::upgrade) {
            let owner = image.forward_owner(&reported.pause.forward);
            report.add_finding(reported.pause.finding(owner, reported.since_ms));
        }
        report
    }

    /// Returns up to `limit` pauses.
    pub fn list(&self, limit: usize) -> Vec<Pause> {
        self.0.borrow().values().take(limit).filter_map(Weak::upgrade).map(|it| it.pause.clone()).collect()
    }
}

impl Drop for ReportedPause {
    fn drop(&mut self) {
        self.entries.borrow_mut().remove(&self.pause.forward);
    }
}
