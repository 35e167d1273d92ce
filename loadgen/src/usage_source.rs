//! Reads the broker's resource usage from `/proc` or from its metrics endpoint.

use crate::client::ClientError;
use crate::metrics::MetricsUrl;
use crate::process::Usage;

/// The source of the broker's resource usage.
#[derive(Clone, Debug)]
pub(crate) enum UsageSource {
    Process(u32),
    Metrics(MetricsUrl),
}

impl UsageSource {
    /// Selects the process ID if there is one, and otherwise the metrics endpoint.
    pub(crate) fn new(pid: Option<u32>, url: Option<&MetricsUrl>) -> Option<Self> {
        pid.map(Self::Process).or_else(|| url.cloned().map(Self::Metrics))
    }

    /// Returns the cumulative usage, or `None` if the metrics contain no CPU time.
    pub(crate) fn usage(&self) -> Result<Option<Usage>, ClientError> {
        match self {
            Self::Process(pid) => Usage::of_process(&pid.to_string()).map(Some),
            Self::Metrics(url) => url.scrape().map(|scrape| scrape.usage()),
        }
    }

    /// Returns the name of this source in the run file.
    pub(crate) fn source(&self) -> &'static str {
        match self {
            Self::Process(_) => "proc",
            Self::Metrics(_) => "metrics",
        }
    }
}
