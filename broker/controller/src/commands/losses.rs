//! Adds and clears [loss reports](broker_metadata::losses).

use broker_metadata::records::Record;
use broker_metadata::records::loss::{LossRecord, LossReport};
use wire::kafka::ErrorCode;

use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};

/// Adds the report of a replica that is about to truncate.
#[derive(Debug, Clone)]
pub struct ReportLoss(pub LossReport);

/// Removes all reports, unless there are some that the operator has not seen.
#[derive(Debug, Clone, Copy)]
pub struct ClearLosses {
    /// The number of reports that the operator has seen.
    pub count: u64,
}

impl Command for ReportLoss {
    type Response = ();

    const IS_CLIENT_REQUEST: bool = false;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        Ok(Decision { records: context.image.losses().records_for([self.0.clone()]), response: () })
    }
}

impl Command for ClearLosses {
    type Response = ();

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let records = match context.image.losses().count() {
            0 => Vec::new(),
            count if count == self.count => vec![Record::Loss(Box::new(LossRecord::Clear))],
            count => {
                let message = format!(
                    "The number of loss reports is now {count}, not {}. Review them again.",
                    self.count
                );
                return Err(CommandError::new(ErrorCode::InvalidRequest, message));
            }
        };
        Ok(Decision { records, response: () })
    }
}
