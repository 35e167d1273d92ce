//! The client's error type.

use std::{fmt, io};

use wire::kafka::frame::FrameError;
use wire::kafka::{ApiKey, DecodeError, ErrorCode};

/// An error that fails a request or the whole run.
#[derive(Debug)]
pub(crate) enum ClientError {
    /// The TCP connection could not be established.
    Connect { address: String, cause: io::Error },
    /// The TLS handshake failed.
    Tls { address: String, reason: String },
    /// SASL authentication failed.
    Authentication { address: String, user: String, reason: String },
    /// The connection closed while a response was outstanding.
    Disconnected { address: String, reason: String },
    /// The response did not arrive in time.
    Timeout { address: String, context: String },
    /// The response is not a valid Kafka frame.
    Frame { address: String, cause: FrameError },
    /// The response could not be decoded.
    Decode { api: ApiKey, cause: DecodeError },
    /// The client and the broker have no version of the API in common.
    Unsupported { address: String, api: ApiKey },
    /// The broker returned an error code.
    Broker { context: String, code: i16, message: Option<String> },
    /// The broker returned invalid or incomplete data.
    Corrupt(String),
    /// The run cannot be performed with the given options.
    Usage(String),
    /// A local operation, such as file I/O, failed.
    Local { context: String, cause: io::Error },
    /// An error in the named part of a scenario.
    Part { name: String, cause: Box<ClientError> },
}

impl ClientError {
    /// Creates an error from a broker's error code and optional message.
    pub(crate) fn broker(context: impl Into<String>, code: i16, message: Option<&str>) -> Self {
        Self::Broker { context: context.into(), code, message: message.map(str::to_owned) }
    }

    /// Creates the error for a reactor that could not start or that failed.
    pub(crate) fn reactor_failed(cause: io::Error) -> Self {
        Self::Local { context: "cannot run a reactor (check that io_uring is enabled)".to_owned(), cause }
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

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connect { address, cause } => write!(f, "cannot connect to {address}: {cause}"),
            Self::Tls { address, reason } => write!(f, "TLS handshake with {address} failed: {reason}"),
            Self::Authentication { address, user, reason } => {
                write!(f, "authentication as {user} with {address} failed: {reason}")
            }
            Self::Disconnected { address, reason } => write!(f, "lost the connection to {address}: {reason}"),
            Self::Timeout { address, context } => write!(f, "timed out waiting for {address}: {context}"),
            Self::Frame { address, cause } => write!(
                f,
                "invalid Kafka response from {address}: {cause}; if the listener uses TLS, pass --tls \
                 or --tls-ca"
            ),
            Self::Decode { api, cause } => write!(f, "cannot decode {} response: {cause}", api.name()),
            Self::Unsupported { address, api } => {
                write!(f, "{address} supports no compatible version of {}", api.name())
            }
            Self::Broker { context, code, message } => {
                write!(f, "{context}: {}", describe_error_code(*code))?;
                message.as_ref().map_or(Ok(()), |message| write!(f, " ({message})"))
            }
            Self::Corrupt(context) => write!(f, "invalid data from broker: {context}"),
            Self::Usage(context) => f.write_str(context),
            Self::Local { context, cause } => write!(f, "{context}: {cause}"),
            Self::Part { name, cause } => write!(f, "{name}: {cause}"),
        }
    }
}

impl std::error::Error for ClientError {}
