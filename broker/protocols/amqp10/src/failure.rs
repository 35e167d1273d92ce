//! The errors that end a link, a session or a connection.

use std::fmt;

use wire::amqp::{Exception, ReplyCode};
use wire_amqp10::{DecodeError, Error, condition};

use crate::limits::DESCRIPTION_BYTES_MAX;

pub(crate) type Result<T = ()> = std::result::Result<T, Failure>;

/// An error for the client.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) error: Box<Error>,
    pub(crate) extent: Extent,
}

/// The least that a [`Failure`] ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    Link,
    Session,
    Connection,
}

impl Failure {
    pub(crate) fn link(condition: &'static str, description: impl Into<String>) -> Self {
        Self::new(Extent::Link, condition, description.into())
    }

    pub(crate) fn session(condition: &'static str, description: impl Into<String>) -> Self {
        Self::new(Extent::Session, condition, description.into())
    }

    pub(crate) fn connection(condition: &'static str, description: impl Into<String>) -> Self {
        Self::new(Extent::Connection, condition, description.into())
    }

    #[cold]
    fn new(extent: Extent, condition: &'static str, mut description: String) -> Self {
        description.truncate(description.floor_char_boundary(DESCRIPTION_BYTES_MAX));
        Self { error: Box::new(Error::new(condition, description)), extent }
    }
}

impl From<Exception> for Failure {
    fn from(Exception { code, reason }: Exception) -> Self {
        let condition = match code {
            ReplyCode::ConnectionForced => {
                // RabbitMQ's Java client looks for this text when it decides whether to reconnect.
                return Self::connection(
                    condition::CONNECTION_FORCED,
                    format!("Connection forced: {reason}"),
                );
            }
            ReplyCode::ContentTooLarge => condition::MESSAGE_SIZE_EXCEEDED,
            ReplyCode::AccessRefused => condition::UNAUTHORIZED_ACCESS,
            ReplyCode::NotFound | ReplyCode::NoRoute => condition::NOT_FOUND,
            ReplyCode::ResourceLocked => condition::RESOURCE_LOCKED,
            ReplyCode::PreconditionFailed => condition::PRECONDITION_FAILED,
            ReplyCode::FrameError | ReplyCode::SyntaxError | ReplyCode::CommandInvalid => {
                condition::INVALID_FIELD
            }
            ReplyCode::ChannelError | ReplyCode::UnexpectedFrame => condition::ILLEGAL_STATE,
            ReplyCode::ResourceError => condition::RESOURCE_LIMIT_EXCEEDED,
            ReplyCode::NotAllowed => condition::NOT_ALLOWED,
            ReplyCode::NotImplemented => condition::NOT_IMPLEMENTED,
            ReplyCode::InternalError | ReplyCode::Success => condition::INTERNAL_ERROR,
        };
        Self::link(condition, reason)
    }
}

impl From<DecodeError> for Failure {
    fn from(error: DecodeError) -> Self {
        let condition = match error {
            DecodeError::FrameHeader => condition::FRAMING_ERROR,
            DecodeError::SectionsTooLarge => condition::MESSAGE_SIZE_EXCEEDED,
            _ => condition::DECODE_ERROR,
        };
        Self::link(condition, error.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.error.condition, self.error.description.as_deref().unwrap_or_default())
    }
}
