//! Checks the properties of a message from a client. The error texts are RabbitMQ's.

use broker_metadata::access::{Action, Role};
use wire::amqp::properties::Properties;
use wire::amqp::table::{self, ValueView};
use wire::amqp::{Exception, ReplyCode, Value};

use super::routing::{BCC, CC};
use crate::Topology;
use crate::auth::User;
use crate::limits::EXPIRATION_MS_MAX;

/// Checks `user_id`, `expiration`, `CC` and `BCC`. Returns whether the message has one of the latter two.
pub(super) fn check(
    topology: &Topology,
    user: &User,
    properties: &Properties<'_>,
) -> Result<bool, Exception> {
    let invalid = |reason| ReplyCode::PreconditionFailed.because(reason);
    if let Some(claimed) = properties.user_id.filter(|claimed| *claimed != user.name.as_str().as_bytes())
        && topology.image.authorize(user.actor(), Action::Manage(Role::Impersonator)).is_err()
    {
        let (claimed, name) = (String::from_utf8_lossy(claimed), &user.name);
        return Err(invalid(format!(
            "user_id property set to '{claimed}' but authenticated user was '{name}'"
        )));
    }
    if let Some(text) = properties.expiration.map(String::from_utf8_lossy) {
        check_expiration(&text).map_err(|fault| invalid(format!("invalid expiration '{text}': {fault}")))?;
    }
    let mut has_extra_keys = false;
    for (name, value) in table::entries(properties.headers.unwrap_or_default()) {
        let Some(name) = [CC, BCC].into_iter().find(|known| known.as_bytes() == name) else { continue };
        let kind = type_name(&value);
        if !matches!(value, ValueView::Array(_)) {
            return Err(invalid(format!(
                "invalid message: {{unacceptable_type_in_header,\"{name}\",{kind}}}"
            )));
        }
        has_extra_keys = true;
    }
    Ok(has_extra_keys)
}

fn check_expiration(text: &str) -> Result<(), String> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let rest = unsigned.trim_start_matches(|character: char| character.is_ascii_digit());
    match text.parse() {
        Ok(0..=EXPIRATION_MS_MAX) => Ok(()),
        _ if rest == unsigned => Err("no_integer".to_owned()),
        _ if !rest.is_empty() => Err(format!("{{leftover_string,\"{rest}\"}}")),
        _ if text.starts_with('-') => Err(format!("{{value_negative,{text}}}")),
        _ => Err(format!("{{value_too_large,{unsigned}}}")),
    }
}

fn type_name(value: &ValueView<'_>) -> &'static str {
    match value {
        ValueView::String(_) => "longstr",
        ValueView::Bytes(_) => "binary",
        ValueView::Array(_) => "array",
        ValueView::Table(_) => "table",
        ValueView::Scalar(Value::Boolean(_)) => "bool",
        ValueView::Scalar(Value::Void) => "void",
        ValueView::Scalar(Value::Int(_)) => "signedint",
        ValueView::Scalar(_) => "number",
    }
}
