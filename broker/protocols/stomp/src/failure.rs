//! The contents of an `ERROR` frame, which always closes the connection.

use broker_gateway::InputError;
use broker_messaging::transaction::CommitError;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Str;

use crate::frame::{DecodeError, FrameWriter, Version};

pub(crate) type Result<T = ()> = std::result::Result<T, Failure>;

/// An error that is reported to the client.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{summary}: {detail}")]
pub(crate) struct Failure {
    /// The `message` header. Errors that RabbitMQ also reports use RabbitMQ's text, because clients match on it.
    summary: Str,
    /// The body of the frame.
    detail: String,
    /// The `receipt` header of the frame that has failed.
    receipt: Option<Str>,
    /// Whether the cause is something other than an invalid frame, such as a shutdown or missed heart-beats. The
    /// metrics do not count such a close as malformed input.
    pub(crate) is_forced: bool,
}

impl Failure {
    pub(crate) fn new(summary: impl Into<Str>, detail: impl Into<String>) -> Self {
        Self { summary: summary.into(), detail: detail.into(), receipt: None, is_forced: false }
    }

    pub(crate) fn forced(summary: &str, detail: impl Into<String>) -> Self {
        Self { is_forced: true, ..Self::new(summary, detail) }
    }

    pub(crate) fn invalid_header(name: &str, value: &str, expected: &str) -> Self {
        Self::new("Invalid header", format!("invalid value '{value:.100}' for '{name}': expected {expected}"))
    }

    pub(crate) fn not_stored() -> Self {
        let detail = "a queue is full or unavailable; the messages after the last receipt may not be stored";
        Self::forced("Message not stored", detail)
    }

    /// Adds that the failure has rolled a transaction back.
    pub(crate) fn rolled_back(self) -> Self {
        Self { detail: format!("the transaction was rolled back: {}", self.detail), ..self }
    }

    pub(crate) fn with_receipt(self, receipt: Option<&Str>) -> Self {
        Self { receipt: receipt.cloned(), ..self }
    }

    /// Appends the `ERROR` frame to `out`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>, version: Version) {
        let body = self.detail.replace('\0', "") + "\n";
        let mut frame = FrameWriter::new(out, "ERROR", version);
        frame.header("message", &self.summary);
        if let Some(receipt) = &self.receipt {
            frame.header("receipt-id", receipt);
        }
        frame.header("version", Version::ALL.map(Version::name).join(","));
        frame.header("content-type", "text/plain");
        frame.header("content-length", body.len());
        frame.finish(body.as_bytes());
    }
}

impl From<Exception> for Failure {
    fn from(exception: Exception) -> Self {
        let is_forced = exception.code == ReplyCode::ConnectionForced;
        Self { is_forced, ..Self::new(exception.code.name().to_ascii_lowercase(), exception.to_string()) }
    }
}

impl From<CommitError> for Failure {
    fn from(error: CommitError) -> Self {
        let is_unknown = matches!(error, CommitError::Unknown(_));
        Self::forced(
            if is_unknown { "Commit outcome unknown" } else { "Transaction rolled back" },
            error.to_string(),
        )
    }
}

impl From<DecodeError> for Failure {
    fn from(error: DecodeError) -> Self {
        let summary = match error {
            DecodeError::Command => "Bad command",
            DecodeError::HeadTooLarge | DecodeError::TooManyHeaders | DecodeError::BodyTooLarge(_) => {
                "Frame too large"
            }
            _ => "Malformed frame",
        };
        Self::new(summary, error.to_string())
    }
}

impl From<InputError> for Failure {
    fn from(error: InputError) -> Self {
        Self::new("Frame too large", error.to_string())
    }
}
