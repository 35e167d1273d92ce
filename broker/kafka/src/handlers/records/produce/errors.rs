//! Per-partition errors in produce responses.
//!
//! Many responses can queue behind one that is not being read, and a small request can cause many errors.
//! Errors are therefore stored compactly until the response is built, and only the first few get a message.
//! The rest carry just their code.

use broker_shard::error_codes::AppendError;
use broker_shard::validate::{Rejection, RejectionReason, record_error_message};
use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::produce::{BatchIndexAndErrorMessage, PartitionProduceResponse};
use wire::kafka::record_validation::RecordError;

use super::{AppendFailure, AppendSuccess};
use crate::handlers::brokers::{Leader, RoutingError};

/// The reason why a partition's batch was not appended.
pub(super) struct PartitionError {
    pub(super) code: ErrorCode,
    detail: ErrorDetail,
    /// Whether the error came from the append itself, rather than from routing or validation.
    is_from_log: bool,
    /// The log start offset to report, or -1.
    log_start_offset: i64,
    /// The partition's current leader, if the client sent the batch to the wrong broker.
    pub(super) leader: Option<Box<Leader>>,
}

enum ErrorDetail {
    CodeOnly,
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

    /// Returns whether the error came from the append itself, rather than from routing or validation.
    pub(super) fn is_from_log(&self) -> bool {
        self.is_from_log
    }

    /// Returns the heap bytes that the error retains.
    pub(super) fn retained_bytes(&self) -> usize {
        match &self.detail {
            ErrorDetail::CodeOnly => 0,
            ErrorDetail::Rejected(reason) => size_of_val(reason.records()),
            ErrorDetail::Failed(error) => size_of_val(&**error),
        }
    }
}

/// Builds the response for one partition. `messages_left` is the number of error messages that the response
/// may still include.
pub(super) fn partition_response(
    index: i32,
    result: Result<AppendSuccess, PartitionError>,
    messages_left: &mut usize,
) -> PartitionProduceResponse {
    let error = match result {
        Ok(outcome) => {
            return PartitionProduceResponse {
                index,
                error_code: ErrorCode::None.code(),
                base_offset: outcome.base_offset,
                log_append_time_ms: outcome.append_time_ms,
                log_start_offset: outcome.log_start_offset,
                ..Default::default()
            };
        }
        Err(error) => error,
    };
    let mut response = PartitionProduceResponse {
        index,
        error_code: error.code.code(),
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset: error.log_start_offset,
        ..Default::default()
    };
    if *messages_left == 0 {
        return response;
    }
    let message = match &error.detail {
        ErrorDetail::CodeOnly => return response,
        ErrorDetail::Rejected(reason) => {
            response.record_errors = reason.records().iter().map(record_error).collect();
            Some(reason.to_string())
        }
        ErrorDetail::Failed(error) => error.message(),
    };
    *messages_left -= 1;
    response.error_message = message.map(Str::from);
    response
}

fn record_error(error: &RecordError) -> BatchIndexAndErrorMessage {
    BatchIndexAndErrorMessage {
        batch_index: error.index as i32,
        batch_index_error_message: Some(Str::from(record_error_message(error.rule))),
    }
}
