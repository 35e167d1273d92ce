//! A part is one command within a run. A scenario has several parts, and any other command is a run with a
//! single part.

use std::time::Duration;

use crate::args::Command;
use crate::client::ClientError;
use crate::process::Usage;
use crate::report::{Report, Rows, WorkTotals};
use crate::tally::RecorderLink;
use crate::usage_source::UsageSource;

/// A part's command and its scheduling constraints.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) name: String,
    pub(crate) command: Command,
    pub(crate) settings: Rows,
    /// Indexes of the parts that must finish before this one starts.
    pub(crate) after: Vec<usize>,
    /// Additional delay before the start.
    pub(crate) delay: Duration,
}

/// The state of the run that a part needs.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) link: RecorderLink,
    pub(crate) seed: u64,
    /// The source of the broker's resource usage. `None` if none is configured, or if other parts share the
    /// broker.
    pub(crate) usage_source: Option<UsageSource>,
    /// Whether this is the only part of the run.
    pub(crate) is_only_part: bool,
}

/// Measures the resource usage of the broker and of loadgen during a part.
pub(crate) struct UsageMeter {
    usage_source: Option<UsageSource>,
    broker: Option<Usage>,
    client: Option<Usage>,
}

impl UsageMeter {
    /// Takes the initial samples. Nothing is measured if the run has several parts, because usage cannot be
    /// attributed to one of them.
    pub(crate) fn start(context: &Context) -> Result<Self, ClientError> {
        let usage_source = context.usage_source.clone();
        let broker = match &usage_source {
            Some(usage_source) => usage_source.usage()?,
            None => None,
        };
        let client = if context.is_only_part { Some(Usage::of_process("self")?) } else { None };
        Ok(Self { usage_source, broker, client })
    }

    /// Adds the usage since [`UsageMeter::start`] to the report.
    pub(crate) fn stop(self, report: &mut Report, work: WorkTotals) -> Result<(), ClientError> {
        if let Some((usage_source, before)) = self.usage_source.zip(self.broker)
            && let Some(after) = usage_source.usage()?
        {
            report.put_usage("broker", before, after, work);
        }
        if let Some(client) = self.client {
            report.put_usage("client", client, Usage::of_process("self")?, work);
        }
        Ok(())
    }
}
