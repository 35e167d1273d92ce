//! The client's error type.

use std::io;

use wire::kafka::frame::FrameError;
use wire::kafka::{ApiKey, ErrorCode};

/// An error that fails a request or the whole run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    /// The TCP connection could not be established.
    #[error("cannot connect to {address}: {cause}")]
    Connect { address: String, cause: io::Error },
    /// The TLS handshake failed.
    #[error("TLS handshake with {address} failed: {reason}")]
    Tls { address: String, reason: String },
    /// SASL authentication failed.
    #[error("authentication as {user} with {address} failed: {reason}")]
    Authentication { address: String, user: String, reason: String },
    /// The connection closed while a response was outstanding.
    #[error("lost the connection to {address}: {reason}")]
    Disconnected { address: String, reason: String },
    /// The response did not arrive in time.
    #[error("timed out waiting for {address}: {context}")]
    Timeout { address: String, context: String },
    /// The response is not a valid Kafka frame.
    #[error(
        "invalid Kafka response from {address}: {cause}; if the listener uses TLS, pass --tls or --tls-ca"
    )]
    Frame { address: String, cause: FrameError },
    /// The response could not be decoded.
    #[error("cannot decode {} response: {cause}", .api.name())]
    Decode { api: ApiKey, cause: wire_client::Error },
    /// The client and the broker have no version of the API in common.
    #[error("{address} supports no compatible version of {}", .api.name())]
    Unsupported { address: String, api: ApiKey },
    /// The broker returned an error code.
    #[error(
        "{context}: {}{}",
        describe_error_code(*.code),
        .message.as_ref().map_or_else(String::new, |message| format!(" ({message})"))
    )]
    Broker { context: String, code: i16, message: Option<String> },
    /// The broker returned invalid or incomplete data.
    #[error("invalid data from broker: {0}")]
    Corrupt(String),
    /// The run cannot be performed with the given options.
    #[error("{0}")]
    Usage(String),
    /// A local operation, such as file I/O, failed.
    #[error("{context}: {cause}")]
    Local { context: String, cause: io::Error },
    /// An error in the named part of a scenario.
    #[error("{name}: {cause}")]
    Part { name: String, cause: Box<ClientError> },
}

impl ClientError {
    /// Creates an error from a broker's error code and optional message.
    pub(crate) fn broker(context: impl Into<String>, code: i16, message: Option<&str>) -> Self {
        Self::Broker { context: context.into(), code, message: message.map(str::to_owned) }
    }

    /// Creates the error for a reactor that could not start or that failed.
    pub(crate) fn reactor_failed(cause: io::Error) -> Self {
        Self::Local { context: "cannot run a reactor".to_owned(), cause }
    }

    /// Wraps the error with the name of the part in which it occurred.
    pub(crate) fn in_part(self, name: &str) -> Self {
        Self::Part { name: name.to_owned(), cause: Box::new(self) }
    }

    /// Returns whether the operation may succeed if it is retried.
    pub(crate) fn is_retriable(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Disconnected { .. } | Self::Timeout { .. } => true,
            Self::Broker { code, .. } => ErrorCode::from_code(*code).is_some_and(ErrorCode::is_retriable),
            Self::Tls { .. }
            | Self::Authentication { .. }
            | Self::Frame { .. }
            | Self::Decode { .. }
            | Self::Unsupported { .. }
            | Self::Corrupt(_)
            | Self::Usage(_)
            | Self::Local { .. } => false,
            Self::Part { cause, .. } => cause.is_retriable(),
        }
    }
}

/// Formats an error code with its name, number and Kafka's description.
pub(crate) fn describe_error_code(code: i16) -> String {
    match ErrorCode::from_code(code) {
        Some(error) => format!("{error:?} ({code}): {}", error.text()),
        None => format!("unknown error code {code}"),
    }
}
