//! Reads the resource usage of the brokers from `/proc` or from their metrics endpoints.

use crate::client::ClientError;
use crate::metrics::{MetricsUrl, Scrape};
use crate::process::Usage;

/// A broker that `--pid` or `--metrics` names.
#[derive(Clone, Debug)]
pub(crate) struct MeasuredBroker {
    pub(crate) pid: Option<u32>,
    pub(crate) url: Option<MetricsUrl>,
}

impl MeasuredBroker {
    /// Returns the cumulative usage, from `/proc` if possible, or `None` if the metrics contain no CPU time.
    pub(crate) fn usage(&self) -> Result<Option<Usage>, ClientError> {
        match (self.pid, &self.url) {
            (Some(pid), _) => Usage::of_process(&pid.to_string()).map(Some),
            (None, Some(url)) => url.scrape().map(|scrape| scrape.usage()),
            (None, None) => Ok(None),
        }
    }
}

/// All measured brokers. There is at least one.
#[derive(Clone, Debug)]
pub(crate) struct UsageSource(pub(crate) Vec<MeasuredBroker>);

impl UsageSource {
    /// Pairs the process IDs with the endpoints. Returns `None` if there are neither.
    pub(crate) fn new(pids: &[u32], urls: &[MetricsUrl]) -> Result<Option<Self>, ClientError> {
        if pids.len() != urls.len() && !pids.is_empty() && !urls.is_empty() {
            let message = format!(
                "--pid names {} brokers and --metrics {}; name the same ones in the same order",
                pids.len(),
                urls.len()
            );
            return Err(ClientError::Usage(message));
        }
        if let Some(twice) = repeated(pids).map(u32::to_string).or(repeated(urls).map(MetricsUrl::to_string))
        {
            return Err(ClientError::Usage(format!(
                "the broker {twice} is named twice in --pid or --metrics"
            )));
        }
        let broker = |index| MeasuredBroker { pid: pids.get(index).copied(), url: urls.get(index).cloned() };
        let count = pids.len().max(urls.len());
        Ok((count > 0).then(|| Self((0..count).map(broker).collect())))
    }

    /// Returns the sum of the brokers' cumulative usage, or `None` if that of one is unknown.
    pub(crate) fn usage(&self) -> Result<Option<Usage>, ClientError> {
        let each: Result<Vec<_>, _> = self.0.iter().map(MeasuredBroker::usage).collect();
        Ok(Usage::sum(&each?))
    }

    /// Returns the metrics of each broker that has an endpoint and answers.
    pub(crate) fn scrape(&self) -> Vec<Option<Scrape>> {
        self.0.iter().map(|broker| broker.url.as_ref()?.scrape().ok()).collect()
    }

    /// Returns the name of this source in the run file.
    pub(crate) fn source(&self) -> &'static str {
        if self.0[0].pid.is_some() { "proc" } else { "metrics" }
    }
}

fn repeated<T: PartialEq>(values: &[T]) -> Option<&T> {
    values.iter().enumerate().find(|(index, value)| values[..*index].contains(value)).map(|(_, value)| value)
}
