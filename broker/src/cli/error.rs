//! Why a command failed, in one sentence.

use std::fmt;
use std::io;

use wire::kafka::{DecodeError, ErrorCode};

use super::interrupt;

/// Why a command failed.
#[derive(Debug)]
pub enum CliError {
    /// No connection, or one that broke.
    Unreachable {
        /// The broker's address.
        address: String,
        /// What the system says.
        error: io::Error,
    },
    /// A broker of the cluster cannot be reached where the cluster says that it is.
    Advertised {
        /// Who said so.
        server: String,
        /// What it said.
        address: String,
        /// What the system says.
        error: io::Error,
    },
    /// What answers there speaks another protocol.
    NotKafka {
        /// Its address.
        address: String,
        /// It speaks HTTP.
        http: bool,
    },
    /// TLS has failed, or the broker wants a login.
    ShutOut(String),
    /// The broker refused.
    Refused {
        /// What was asked, as the start of a sentence.
        what: String,
        /// The code.
        code: i16,
        /// The broker's own words.
        message: Option<String>,
    },
    /// The broker answered what is not the protocol.
    Protocol(String),
    /// It answered, and not all is well there.
    Unwell(String),
    /// Ctrl-C or SIGTERM.
    Interrupted,
    /// A value on the command line makes no sense.
    Usage(String),
    /// Standard input or output failed.
    Io(io::Error),
    /// The reader of standard output has gone.
    OutputClosed,
}

impl CliError {
    /// The number that the process ends with.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Refused { .. } | Self::Protocol(_) | Self::Unwell(_) | Self::ShutOut(_) | Self::Io(_) => 1,
            Self::Usage(_) => 2,
            Self::Unreachable { .. } | Self::Advertised { .. } | Self::NotKafka { .. } => 3,
            Self::Interrupted => interrupt::exit_code(),
            Self::OutputClosed => 0,
        }
    }

    /// Whether the same may succeed in a while: the broker restarts, or said so. A topic that is not there does not come.
    pub(super) fn passes(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            Self::Refused { code, .. } => {
                is_retriable(*code) && *code != ErrorCode::UnknownTopicOrPartition as i16
            }
            _ => false,
        }
    }

    /// What happened, without advice.
    pub(super) fn cause(&self) -> String {
        match self {
            Self::Unreachable { address, error } => format!("no broker answers at {address} ({error})"),
            other => other.to_string(),
        }
    }

    /// Names the file with which something has failed.
    pub(super) fn of_file(path: &std::path::Path) -> impl Fn(io::Error) -> Self + Copy {
        move |error| Self::Io(io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    /// The outcome of a request that has named one thing.
    pub(super) fn one<T>(mut outcomes: Vec<T>) -> Result<T, Self> {
        outcomes.pop().ok_or_else(|| Self::Protocol("no outcome".to_owned()))
    }

    /// An error for a code that is not zero.
    pub fn check(what: impl FnOnce() -> String, code: i16, message: Option<&str>) -> Result<(), Self> {
        if code == 0 {
            return Ok(());
        }
        Err(Self::Refused { what: what(), code, message: message.map(str::to_owned) })
    }
}

/// Whether Kafka's clients would try again.
pub(super) fn is_retriable(code: i16) -> bool {
    ErrorCode::from_code(code).is_some_and(ErrorCode::is_retriable)
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable { .. } => {
                write!(f, "{}; is it running, and is --server right?", self.cause())
            }
            Self::Advertised { server, address, error } => write!(
                f,
                "the broker at {server} tells clients to connect to {address}, which cannot be reached from here \
                 ({error}): see its setting advertised.listeners"
            ),
            Self::NotKafka { address, http: true } => write!(
                f,
                "{address} speaks HTTP, not Kafka's protocol: that is the broker's admin port, or no broker; --server is \
                 the address in listeners, 127.0.0.1:9092 if nobody changed it"
            ),
            Self::NotKafka { address, http: false } => {
                write!(
                    f,
                    "what answers at {address} does not speak Kafka's protocol without TLS; for TLS give --tls-ca"
                )
            }
            Self::Refused { what, code, message } => {
                let known = ErrorCode::from_code(*code);
                let text = known.map_or_else(|| format!("error {code}"), |known| known.text().to_owned());
                match message.as_deref().filter(|message| !message.is_empty()) {
                    Some(message) => write!(f, "{what}: {message}"),
                    None => write!(f, "{what}: {text}"),
                }
            }
            Self::Protocol(what) => write!(f, "the broker's answer makes no sense: {what}"),
            Self::Unwell(what) | Self::ShutOut(what) | Self::Usage(what) => f.write_str(what),
            Self::Interrupted => f.write_str("asked to end"),
            Self::Io(error) => error.fmt(f),
            Self::OutputClosed => f.write_str("standard output is closed"),
        }
    }
}

impl std::error::Error for CliError {}

/// For standard input and output; connections name their address.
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
