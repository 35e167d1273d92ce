//! Changes quotas of clients (`AlterClientQuotas`, KIP-546).
//!
//! Quotas of client ids, and the default for all others. Users and addresses have none yet: there is no login.

use std::hash::Hash;

use wire::kafka::{ErrorCode, Str};

use crate::control::command::{Command, Decided, Decision, Refusal, Rules};
use crate::control::limits::{CLIENT_ID_BYTES_MAX, QUOTA_ENTITIES_MAX};
use crate::metadata::client_quotas::Quota;
use crate::metadata::records::Record;

/// The entity type that quotas can be set on.
pub const CLIENT_ID: &str = "client-id";

/// Changes to the quotas of one entity.
#[derive(Debug, Clone, PartialEq)]
pub struct AlterClientQuotas {
    /// The parts of the entity, by type; a name that is null is the default.
    pub entity: Vec<(Str, Option<Str>)>,
    /// What to set, by name; none takes a quota away.
    pub operations: Vec<(Str, Option<f64>)>,
}

impl Command for AlterClientQuotas {
    type Answer = ();

    fn key(&self) -> impl Hash + Eq {
        &self.entity
    }

    fn repeated(&self) -> Option<Refusal> {
        Some(twice(&self.entity))
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        let image = rules.image;
        let client_id = client_id(&self.entity)?;
        let mut records = Vec::new();
        for (index, (name, value)) in self.operations.iter().enumerate() {
            if self.operations[..index].iter().any(|(known, _)| known == name) {
                return Err(twice(&self.entity));
            }
            let quota = quota(name, *value)?;
            let set = image.client_quotas().entity(client_id).and_then(|quotas| quotas.get(&quota)).copied();
            if set != *value {
                records.push(Record::ClientQuota {
                    client_id: client_id.map(str::to_owned),
                    name: quota.name().to_owned(),
                    value_bits: value.map(f64::to_bits),
                });
            }
        }
        let all = image.client_quotas().entities();
        let is_new = image.client_quotas().entity(client_id).is_none() && !records.is_empty();
        // Older versions took longer ones: these may change, and go.
        if is_new && client_id.is_some_and(|id| id.len() > CLIENT_ID_BYTES_MAX) {
            return Err(invalid(format!(
                "A client-id with quotas has no more than {CLIENT_ID_BYTES_MAX} bytes."
            )));
        }
        if is_new && all.len() >= QUOTA_ENTITIES_MAX {
            let text = format!("Quotas are set on {QUOTA_ENTITIES_MAX} client ids already.");
            return Err(Refusal::new(ErrorCode::PolicyViolation, text));
        }
        Ok(Decision { records, answer: () })
    }
}

/// The client id, or none for the default.
fn client_id(entity: &[(Str, Option<Str>)]) -> Result<Option<&str>, Refusal> {
    match entity {
        [] => Err(invalid("Invalid empty client quota entity")),
        [(kind, name)] if kind.as_str() == CLIENT_ID => match name.as_deref() {
            Some("") => Err(invalid("Empty client-id not supported")),
            name => Ok(name),
        },
        [(kind, _), ..] if !["user", "ip", CLIENT_ID].contains(&kind.as_str()) => {
            Err(invalid(format!("Unhandled client quota entity type: {}", kind.as_str())))
        }
        _ => Err(invalid("Quotas of users and addresses are not supported yet; those of a client-id are.")),
    }
}

fn quota(name: &str, value: Option<f64>) -> Result<Quota, Refusal> {
    let quota = Quota::of_name(name).ok_or_else(|| match name {
        "request_percentage" | "controller_mutation_rate" | "connection_creation_rate" => {
            invalid(format!("The quota {name} is not supported yet."))
        }
        _ => invalid(format!("Invalid configuration key {name}")),
    })?;
    if let Some(value) = value {
        if value.is_nan() || value <= 0.0 {
            return Err(invalid(format!("Quota {name} must be greater than 0")));
        }
        if value.fract() != 0.0 || value >= i64::MAX as f64 {
            return Err(invalid(format!("{name} cannot be a fractional value.")));
        }
    }
    Ok(quota)
}

/// The refusal of an entity, or a quota of it, that comes twice.
fn twice(entity: &[(Str, Option<Str>)]) -> Refusal {
    let part = |(kind, name): &(Str, Option<Str>)| {
        format!("{}={}", kind.as_str(), name.as_deref().unwrap_or("null"))
    };
    let parts: Vec<String> = entity.iter().map(part).collect();
    invalid(format!("Ignoring duplicate entity ClientQuotaEntity(entries={{{}}})", parts.join(", ")))
}

fn invalid(text: impl Into<String>) -> Refusal {
    Refusal::new(ErrorCode::InvalidRequest, text)
}
