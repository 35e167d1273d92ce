//! Reads the messages in a response of the management API, without building a tree of them.

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::value::RawValue;

use crate::error::CliError;
use crate::json_text::{contents, for_each_member};

/// Returns the JSON text of each message of a response.
pub fn split(response: &[u8]) -> Result<Vec<&str>, CliError> {
    let text = str::from_utf8(response).map_err(|error| invalid(&error))?;
    let messages: Vec<&RawValue> = serde_json::from_str(text).map_err(|error| invalid(&error))?;
    Ok(messages.into_iter().map(RawValue::get).collect())
}

/// Returns the decoded body of a message.
pub fn body_of(message: &str) -> Result<Cow<'_, [u8]>, CliError> {
    let (mut payload, mut is_base64) = (None, false);
    for_each_member(message, |name, text| match name {
        b"payload" => payload = contents(text),
        b"payload_encoding" => is_base64 = text == r#""base64""#,
        _ => {}
    })
    .map_err(|error| invalid(&error))?;
    let payload = payload.unwrap_or_default();
    if is_base64 {
        BASE64_STANDARD.decode(payload).map(Cow::Owned).map_err(|error| invalid(&error))
    } else {
        Ok(payload)
    }
}

fn invalid(error: &dyn std::error::Error) -> CliError {
    CliError::Protocol(error.to_string())
}
