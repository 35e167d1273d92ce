//! What a run file says about one worker.

use serde_derive::Serialize;

use crate::host::Host;
use crate::usage_series::UsageRecord;

/// An element of `workers` in the run file.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct WorkerRecord {
    pub(crate) name: String,
    pub(super) host: Option<Host>,
    /// The records of each part after the warm-up, as far as they were reported.
    pub(crate) records: Vec<u64>,
    pub(crate) usage: Option<UsageRecord>,
    pub(super) saturated_s: f64,
    pub(super) late_s: f64,
    pub(super) clock_offset_ms: f64,
    pub(crate) clock_error_ms: Option<f64>,
    /// Why the worker delivered no results.
    pub(crate) lost: Option<String>,
    /// How the worker limited the run.
    pub(crate) warning: Option<String>,
}

impl WorkerRecord {
    /// Returns the fault of a run that lost this worker.
    pub(crate) fn fault(&self) -> Option<String> {
        let reason = self.lost.as_ref()?;
        Some(format!(
            "worker {} was lost, so the run was stopped and its results lack that share: {reason}",
            self.name
        ))
    }
}
