//! The errors that close a channel or a connection.

use wire::amqp::method::{ChannelClose, ConnectionClose, Method};
use wire::amqp::{DecodeError, Exception, ReplyCode};

/// The class ID and method ID of `basic.publish`.
pub(crate) const PUBLISH: (u16, u16) = (60, 40);
/// The class ID and method ID of `connection.update-secret`.
pub(crate) const UPDATE_SECRET: (u16, u16) = (10, 70);

/// An exception with the method that caused it.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) exception: Exception,
    /// The class ID and method ID, or zeros if no method is at fault.
    pub(crate) method: (u16, u16),
}

impl Failure {
    pub(crate) fn new(method: (u16, u16), code: ReplyCode, reason: impl Into<String>) -> Self {
        Self { exception: code.because(reason), method }
    }

    /// Returns the failure for a frame that cannot be decoded.
    pub(crate) fn malformed(method: (u16, u16), error: DecodeError) -> Self {
        Self::new(method, ReplyCode::FrameError, error.to_string())
    }

    pub(crate) fn to_channel_close(&self) -> Method {
        let (reply_code, reply_text) = (self.exception.code as u16, self.exception.to_string().into());
        ChannelClose { reply_code, reply_text, class_id: self.method.0, method_id: self.method.1 }.into()
    }

    pub(crate) fn to_connection_close(&self) -> Method {
        let (reply_code, reply_text) = (self.exception.code as u16, self.exception.to_string().into());
        ConnectionClose { reply_code, reply_text, class_id: self.method.0, method_id: self.method.1 }.into()
    }
}

impl From<Exception> for Failure {
    fn from(exception: Exception) -> Self {
        Self { exception, method: (0, 0) }
    }
}
