//! The selector and `no-local` condition of a JMS or STOMP subscription, which apply once its binding matches.

use broker_filter::JmsSelector;
use wire::amqp::properties::Properties;
use wire::amqp::{Table, Value};
use wire_amqp10::Sections;

use crate::messaging::arguments::{NO_LOCAL, SELECTOR};

/// The parsed arguments [`SELECTOR`] and [`NO_LOCAL`].
#[derive(Debug)]
pub(super) struct Selection {
    selector: Option<JmsSelector>,
    excluded_origin: Option<u64>,
}

impl Selection {
    pub(super) fn parse(arguments: &Table) -> Result<Self, String> {
        let selector = arguments.get(SELECTOR).map(|value| {
            let text = value.as_str().ok_or_else(|| format!("{SELECTOR} must be a string"))?;
            JmsSelector::parse_sql(text).map_err(|error| format!("cannot parse selector {error}"))
        });
        let origin = arguments.get(NO_LOCAL).map(Value::as_str).map(|text| {
            text.and_then(|text| u64::from_str_radix(text, 16).ok())
                .ok_or_else(|| format!("{NO_LOCAL} must be a hexadecimal string"))
        });
        Ok(Self { selector: selector.transpose()?, excluded_origin: origin.transpose()? })
    }

    pub(super) fn accepts(&self, properties: &Properties<'_>) -> bool {
        let is_local = self.excluded_origin.zip(properties.envelope).is_some_and(|(excluded, envelope)| {
            Sections::of_envelope(envelope).is_ok_and(|(_, origin)| origin == excluded)
        });
        !is_local && self.selector.as_ref().is_none_or(|selector| selector.selects(properties))
    }
}
