//! Bounds the annotations that consumers add to the messages of a queue.

use rkyv::{Archive, Deserialize, Serialize};
use wire::amqp::{Exception, ReplyCode};
use wire_amqp10::annotations::{self, BYTES_MAX};

/// The reason why annotations are not added to a message.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AnnotationError {
    #[error("the annotations that consumers add to a message must not exceed {BYTES_MAX} bytes")]
    TooLarge,
    #[error(
        "the queue has no memory for further annotations; send smaller ones, or consume the annotated messages"
    )]
    NoMemory,
}

impl AnnotationError {
    pub(crate) fn to_exception(self) -> Exception {
        ReplyCode::ResourceError.because(self.to_string())
    }
}

/// Returns the `current` annotations of a message with the `added` ones. They may grow only if the queue `has_room`.
pub(super) fn merge(current: &[u8], added: &[u8], has_room: bool) -> Result<Vec<u8>, AnnotationError> {
    match annotations::merge(current, added) {
        merged if merged.len() > BYTES_MAX => Err(AnnotationError::TooLarge),
        merged if merged.len() > current.len() && !has_room => Err(AnnotationError::NoMemory),
        merged => Ok(merged),
    }
}
