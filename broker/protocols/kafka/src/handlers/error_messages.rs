//! Bounds the total size of the error messages in a response.
//!
//! A request names a partition in four bytes, but its error message can take hundreds. Only the first errors
//! therefore get a message. For the rest, clients show the default text of the error code.

use wire::kafka::Str;

use crate::limits;

/// Counts the bytes of the error messages in one response.
#[derive(Debug, Default)]
pub struct ErrorMessages {
    bytes: usize,
}

impl ErrorMessages {
    /// Builds and returns the message, or returns `None` if the response has used up its budget.
    pub fn add(&mut self, message: impl FnOnce() -> String) -> Option<Str> {
        if self.bytes >= limits::RESPONSE_ERROR_MESSAGES_BYTES {
            return None;
        }
        let mut message = message();
        // Truncate the message, because it may quote a name of maximum length.
        let end = (0..=limits::ERROR_MESSAGE_BYTES_MAX).rfind(|end| message.is_char_boundary(*end));
        message.truncate(end.unwrap_or(0));
        self.bytes += message.len();
        Some(Str::from(message.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_truncated_and_bounded_in_total() {
        let mut messages = ErrorMessages::default();
        assert_eq!(messages.add(|| "short".to_owned()).as_deref(), Some("short"));
        let added: Vec<_> = (0..1000).map_while(|_| messages.add(|| "語".repeat(10_000))).collect();
        assert!(added.iter().all(|message| (1..=limits::ERROR_MESSAGE_BYTES_MAX).contains(&message.len())));
        assert_eq!(added.len(), limits::RESPONSE_ERROR_MESSAGES_BYTES / limits::ERROR_MESSAGE_BYTES_MAX + 1);
    }
}
