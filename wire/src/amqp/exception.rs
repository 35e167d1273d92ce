//! Reply codes, and the errors that close a channel or a connection (AMQP 0-9-1, section 1.2).

use std::fmt;

macro_rules! reply_codes {
    ($($variant:ident = $code:literal, $name:literal;)+) => {
        /// The reason for closing a channel or a connection, or for returning a message.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(u16)]
        pub enum ReplyCode {
            $(#[doc = concat!("`", $name, "`.")] $variant = $code,)+
        }

        impl ReplyCode {
            /// Returns the name with which RabbitMQ starts a reply text, such as `NOT_FOUND`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// Returns the reply code with this number.
            pub fn from_code(code: u16) -> Option<Self> {
                match code { $($code => Some(Self::$variant),)+ _ => None }
            }
        }
    };
}

reply_codes! {
    Success = 200, "REPLY_SUCCESS";
    ContentTooLarge = 311, "CONTENT_TOO_LARGE";
    NoRoute = 312, "NO_ROUTE";
    ConnectionForced = 320, "CONNECTION_FORCED";
    AccessRefused = 403, "ACCESS_REFUSED";
    NotFound = 404, "NOT_FOUND";
    ResourceLocked = 405, "RESOURCE_LOCKED";
    PreconditionFailed = 406, "PRECONDITION_FAILED";
    FrameError = 501, "FRAME_ERROR";
    SyntaxError = 502, "SYNTAX_ERROR";
    CommandInvalid = 503, "COMMAND_INVALID";
    ChannelError = 504, "CHANNEL_ERROR";
    UnexpectedFrame = 505, "UNEXPECTED_FRAME";
    ResourceError = 506, "RESOURCE_ERROR";
    NotAllowed = 530, "NOT_ALLOWED";
    NotImplemented = 540, "NOT_IMPLEMENTED";
    InternalError = 541, "INTERNAL_ERROR";
}

impl ReplyCode {
    /// Returns whether the error closes the whole connection, and not only its channel.
    pub fn closes_connection(self) -> bool {
        self == Self::ConnectionForced || self as u16 >= 500
    }

    /// Returns an exception with this code. Clients parse `reason`, so use RabbitMQ's wording where it has one.
    pub fn because(self, reason: impl Into<String>) -> Exception {
        Exception { code: self, reason: reason.into() }
    }
}

/// An error that is reported to a client. It displays as RabbitMQ's reply text: `NOT_FOUND - no queue 'q' …`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exception {
    /// The reply code.
    pub code: ReplyCode,
    /// The explanation, without the name of the code.
    pub reason: String,
}

impl fmt::Display for Exception {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} - {}", self.code.name(), self.reason)
    }
}

impl std::error::Error for Exception {}
