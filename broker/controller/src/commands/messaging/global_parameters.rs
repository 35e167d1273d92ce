//! Stores RabbitMQ's global parameters, whose values the broker does not interpret.

use broker_metadata::messaging::arguments::{check_name, precondition_failed};
use broker_metadata::records::messaging::MessagingRecord;

use super::vhosts::check_attributes;
use super::{Effect, Planned};
use crate::command::CommandContext;
use crate::limits::GLOBAL_PARAMETERS_MAX;

pub(super) fn set(context: &CommandContext<'_>, name: &str, value: Option<&str>) -> Planned {
    let definitions = context.image.messaging();
    let record =
        |value: &str| MessagingRecord::GlobalParameter { name: name.to_owned(), value: value.to_owned() };
    let current = definitions.global_parameter(name).map(record);
    let Some(wanted) = value.map(record) else {
        let removal =
            current.map(|_| MessagingRecord::RemoveGlobalParameter { name: name.to_owned() }.into());
        return Ok((Vec::from_iter(removal), Effect::Done));
    };
    check_name("the parameter name", name)?;
    check_attributes(&wanted)?;
    if current.is_none() && definitions.global_parameters().len() >= GLOBAL_PARAMETERS_MAX {
        let reason = format!("the limit of {GLOBAL_PARAMETERS_MAX} global parameters is reached");
        return Err(precondition_failed(reason).into());
    }
    Ok(super::put(current.as_ref(), wanted))
}
