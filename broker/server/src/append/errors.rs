//! Per-partition errors of an append.
//!
//! Many responses can queue behind one that is not being read, and a small request can cause many errors.
//! Errors are therefore stored compactly and their messages are formatted only on demand.

use broker_metadata::view::AccessError;
use broker_shard::error_codes::AppendError;
use broker_shard::validate::{Rejection, RejectionReason};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::record_validation::RecordError;

use super::AppendFailure;
use crate::route::{Leader, RoutingError};

/// The reason why a partition's batch was not appended.
#[derive(Debug)]
pub struct PartitionError {
    /// The error code for the client.
    pub code: ErrorCode,
    detail: ErrorDetail,
    /// Whether the error came from the append itself, rather than from routing or validation.
    is_from_log: bool,
    /// The log start offset to report, or -1.
    pub log_start_offset: i64,
    /// The partition's current leader, if it is out of the request's reach.
    pub leader: Option<Box<Leader>>,
}

#[derive(Debug)]
enum ErrorDetail {
    CodeOnly,
    Forbidden(&'static str),
    Rejected(RejectionReason),
    Failed(Box<AppendError>),
}

impl From<RoutingError> for PartitionError {
    fn from(RoutingError { code, leader }: RoutingError) -> PartitionError {
        PartitionError {
            code,
            detail: ErrorDetail::CodeOnly,
            is_from_log: false,
            log_start_offset: -1,
            leader,
        }
    }
}

impl From<AccessError> for PartitionError {
    fn from(AccessError { code, message }: AccessError) -> PartitionError {
        PartitionError { detail: ErrorDetail::Forbidden(message), ..RoutingError::from(code).into() }
    }
}

impl From<&AppendFailure> for PartitionError {
    fn from(AppendFailure { error, log_start_offset }: &AppendFailure) -> PartitionError {
        let code = error.code();
        let detail = if error.has_message() {
            ErrorDetail::Failed(Box::new(error.clone()))
        } else {
            ErrorDetail::CodeOnly
        };
        PartitionError { code, detail, is_from_log: true, log_start_offset: *log_start_offset, leader: None }
    }
}

impl PartitionError {
    pub(super) fn rejected(rejection: Rejection, log_start_offset: i64) -> PartitionError {
        let Rejection { code, reason, .. } = rejection;
        PartitionError {
            code,
            detail: ErrorDetail::Rejected(reason),
            is_from_log: false,
            log_start_offset,
            leader: None,
        }
    }

    /// Returns an explanation for the client, or `None` if the code says everything.
    pub fn message(&self) -> Option<String> {
        match &self.detail {
            ErrorDetail::CodeOnly => None,
            ErrorDetail::Forbidden(message) => Some((*message).to_owned()),
            ErrorDetail::Rejected(reason) => Some(reason.to_string()),
            ErrorDetail::Failed(error) => error.message(),
        }
    }

    /// Returns the records of the batch that failed validation.
    pub fn invalid_records(&self) -> &[RecordError] {
        if let ErrorDetail::Rejected(reason) = &self.detail { reason.records() } else { &[] }
    }

    /// Returns whether the error came from the append itself, rather than from routing or validation.
    pub(super) fn is_from_log(&self) -> bool {
        self.is_from_log
    }

    /// Returns the heap bytes that the error retains.
    pub(super) fn retained_bytes(&self) -> usize {
        match &self.detail {
            ErrorDetail::CodeOnly | ErrorDetail::Forbidden(_) => 0,
            ErrorDetail::Rejected(reason) => size_of_val(reason.records()),
            ErrorDetail::Failed(error) => size_of_val(&**error),
        }
    }
}
