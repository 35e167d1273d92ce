//! What a client is told of batches that were not appended.
//!
//! Many answers may wait behind one that is not read, and few bytes may be refused for many reasons. So an error is kept in few bytes
//! until the answer is made, and the answer has words for the first of them only: of the others the codes say enough.

use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::produce::{BatchIndexAndErrorMessage, PartitionProduceResponse};
use wire::kafka::record_validation::RecordRefusal;

use super::{Failed, Outcome};
use crate::handlers::brokers::{Elsewhere, Leader};
use crate::shard::error_codes::AppendError;
use crate::shard::validate::{Reason, Rejection, record_rule};

/// Why a partition's batch was not appended.
pub(super) struct PartitionError {
    pub(super) code: ErrorCode,
    why: Why,
    /// The log was asked.
    is_of_the_log: bool,
    /// -1 unless the log judged the batch.
    log_start_offset: i64,
    /// Who leads the partition, when the client asked another broker.
    pub(super) leader: Option<Box<Leader>>,
}

enum Why {
    CodeSaysIt,
    Rejected(Reason),
    Failed(Box<AppendError>),
}

impl From<Elsewhere> for PartitionError {
    fn from(Elsewhere { code, leader }: Elsewhere) -> PartitionError {
        PartitionError { code, why: Why::CodeSaysIt, is_of_the_log: false, log_start_offset: -1, leader }
    }
}

impl From<&Failed> for PartitionError {
    fn from(Failed { error, log_start_offset }: &Failed) -> PartitionError {
        let code = error.code();
        let why = if error.has_message() { Why::Failed(Box::new(error.clone())) } else { Why::CodeSaysIt };
        PartitionError { code, why, is_of_the_log: true, log_start_offset: *log_start_offset, leader: None }
    }
}

impl PartitionError {
    pub(super) fn rejected(rejection: Rejection, log_start_offset: i64) -> PartitionError {
        let Rejection { code, reason, .. } = rejection;
        PartitionError {
            code,
            why: Why::Rejected(reason),
            is_of_the_log: false,
            log_start_offset,
            leader: None,
        }
    }

    /// Whether the partition's log has refused the batch.
    pub(super) fn is_of_the_log(&self) -> bool {
        self.is_of_the_log
    }

    /// Bytes that it keeps elsewhere.
    pub(super) fn kept_bytes(&self) -> usize {
        match &self.why {
            Why::CodeSaysIt => 0,
            Why::Rejected(reason) => size_of_val(reason.records()),
            Why::Failed(error) => size_of_val(&**error),
        }
    }
}

/// What the answer says of one partition. It may still have words for so many errors.
pub(super) fn partition_response(
    index: i32,
    result: Result<Outcome, PartitionError>,
    explanations_left: &mut usize,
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
    if *explanations_left == 0 {
        return response;
    }
    let message = match &error.why {
        Why::CodeSaysIt => return response,
        Why::Rejected(reason) => {
            response.record_errors = reason.records().iter().map(record_error).collect();
            Some(reason.to_string())
        }
        Why::Failed(error) => error.message(),
    };
    *explanations_left -= 1;
    response.error_message = message.map(Str::from);
    response
}

fn record_error(refusal: &RecordRefusal) -> BatchIndexAndErrorMessage {
    BatchIndexAndErrorMessage {
        batch_index: refusal.index as i32,
        batch_index_error_message: Some(Str::from(record_rule(refusal.rule))),
    }
}
