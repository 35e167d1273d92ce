//! The error type of the client commands, with its messages and exit codes.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use broker_command_line::CommandLine;
use broker_metrics::health::Verdict;
use wire::kafka::{DecodeError, ErrorCode};

use crate::interrupt;

static HAS_ANY_BROKER_RESPONDED: AtomicBool = AtomicBool::new(false);

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The connection could not be established, or it broke.
    #[error("{}; {}", self.cause(), advice_for_unreachable())]
    Unreachable {
        /// The broker's address.
        address: String,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// A broker cannot be reached at its advertised address.
    #[error(
        "the broker at {server} advertises {address}, which is not reachable from this host ({error}); \
         check its advertised.listeners setting"
    )]
    Advertised {
        /// The bootstrap server that advertised the address.
        server: String,
        /// The advertised address.
        address: String,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The server does not speak the Kafka protocol.
    #[error("{address} {}", explain_not_kafka(*.prefix))]
    NotKafka {
        /// The server's address.
        address: String,
        /// The first bytes of the response.
        prefix: [u8; 4],
    },
    /// TLS, authentication or authorization failed.
    #[error("{0}")]
    AccessDenied(String),
    /// The broker returned an error code.
    #[error("{context}: {}", explain_rejection(*.code, .message.as_deref()))]
    Rejected {
        /// The failed operation or its subject, used as the prefix of the message.
        context: String,
        /// The Kafka error code.
        code: i16,
        /// The broker's error message, if any.
        message: Option<String>,
    },
    /// The broker's response violates the protocol.
    #[error("unexpected response from the broker: {0}")]
    Protocol(String),
    /// The operation failed, or a check found a problem.
    #[error("{0}")]
    Failed(String),
    /// The resource that the command names does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The cluster is degraded or unavailable.
    #[error("{problem}")]
    Unhealthy {
        /// The health verdict.
        verdict: Verdict,
        /// One of the reasons for it.
        problem: String,
    },
    /// The command was interrupted by Ctrl-C or SIGTERM.
    #[error("interrupted")]
    Interrupted,
    /// A command-line argument is invalid.
    #[error("{0}")]
    Usage(String),
    /// Local I/O failed.
    #[error("{0}")]
    Io(io::Error),
    /// The reader of standard output closed the pipe.
    #[error("standard output is closed")]
    OutputClosed,
}

impl CliError {
    /// Returns the process exit code for this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Unhealthy { verdict: Verdict::Unavailable, .. } => 4,
            Self::Unhealthy { .. }
            | Self::Rejected { .. }
            | Self::Protocol(_)
            | Self::Failed(_)
            | Self::NotFound(_)
            | Self::AccessDenied(_)
            | Self::Io(_) => 1,
            Self::Usage(_) => 2,
            Self::Unreachable { .. } | Self::Advertised { .. } | Self::NotKafka { .. } => 3,
            Self::Interrupted => interrupt::exit_code(),
            Self::OutputClosed => 0,
        }
    }

    /// Returns whether a retry may succeed: the broker is unreachable or returned a retriable error. An
    /// unknown topic is treated as permanent.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            Self::Rejected { code, .. } => {
                is_retriable(*code) && *code != ErrorCode::UnknownTopicOrPartition as i16
            }
            _ => false,
        }
    }

    /// Returns whether a broker has returned one of `codes`.
    pub fn has_code(&self, codes: &[ErrorCode]) -> bool {
        matches!(self, Self::Rejected { code, .. } if codes.iter().any(|known| known.code() == *code))
    }

    /// If this is the authorization error `denial`, adds the commands `corelane user grant` that remove it.
    #[must_use]
    pub fn with_grant(self, denial: ErrorCode, grants: &[CommandLine]) -> Self {
        match self {
            Self::Rejected { context, code, message } if code == denial.code() => {
                let reason = explain_rejection(code, message.as_deref());
                let grants: Vec<_> = grants.iter().map(|grant| format!("`{grant}`")).collect();
                let message =
                    format!("{}; this needs {}", reason.trim_end_matches('.'), grants.join(" and "));
                Self::Rejected { context, code, message: Some(message) }
            }
            other => other,
        }
    }

    /// Returns the error message without troubleshooting advice.
    pub fn cause(&self) -> String {
        match self {
            Self::Unreachable { address, error } => format!("cannot reach a broker at {address} ({error})"),
            other => other.to_string(),
        }
    }

    /// Returns a function that converts an I/O error and adds `path` to its message.
    pub fn for_file(path: &std::path::Path) -> impl Fn(io::Error) -> Self + Copy {
        move |error| Self::Io(io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    /// Extracts the result from the response to a request for a single resource.
    pub fn single_result<T>(mut results: Vec<T>) -> Result<T, Self> {
        results.pop().ok_or_else(|| Self::Protocol("the response contains no result".to_owned()))
    }

    /// Converts a nonzero Kafka error code into an error.
    pub fn check(context: impl FnOnce() -> String, code: i16, message: Option<&str>) -> Result<(), Self> {
        if code == 0 {
            return Ok(());
        }
        Err(Self::Rejected { context: context(), code, message: message.map(str::to_owned) })
    }
}

/// Returns whether Kafka clients treat the error code as retriable.
pub fn is_retriable(code: i16) -> bool {
    ErrorCode::from_code(code).is_some_and(ErrorCode::is_retriable)
}

/// Converts local I/O errors. Connection errors are converted separately, so that they include the address.
impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe { Self::OutputClosed } else { Self::Io(error) }
    }
}

impl From<DecodeError> for CliError {
    fn from(error: DecodeError) -> Self {
        Self::Protocol(error.to_string())
    }
}

/// Notes that this process has had a response from a broker, which shows that `--server` is correct.
pub(crate) fn record_broker_response() {
    HAS_ANY_BROKER_RESPONDED.store(true, Ordering::Relaxed);
}

fn advice_for_unreachable() -> &'static str {
    if HAS_ANY_BROKER_RESPONDED.load(Ordering::Relaxed) {
        "that broker may be down; see `corelane status`"
    } else {
        "check that the broker is running and that --server is correct; if it is, see `corelane health --ready`"
    }
}

fn explain_not_kafka(prefix: [u8; 4]) -> &'static str {
    if &prefix == b"AMQP" {
        "is an AMQP port; set --server to a Kafka listener (default: 127.0.0.1:9092)"
    } else if &prefix == b"HTTP" {
        "responded with HTTP instead of the Kafka protocol and may be the admin port; set --server to an \
         address from listeners (default: 127.0.0.1:9092)"
    } else {
        "did not respond with the plaintext Kafka protocol; if it uses TLS, pass --tls-ca"
    }
}

/// Returns the broker's error message, or else the standard text of the error code.
fn explain_rejection(code: i16, message: Option<&str>) -> String {
    let message = message.filter(|message| !message.is_empty());
    let text = message.or_else(|| ErrorCode::from_code(code).map(ErrorCode::text));
    text.map_or_else(|| format!("error {code}"), str::to_owned)
}
