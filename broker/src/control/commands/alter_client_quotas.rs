//! Changes quotas of clients (`AlterClientQuotas`, KIP-546).
//!
//! Byte rates of users, client ids and pairs of both. What would not be enforced is refused: those of addresses, of request time and of
//! changes to topics.

use std::hash::Hash;

use wire::kafka::{ErrorCode, Str};

use crate::control::command::{Command, Decided, Decision, Refusal, Rules};
use crate::control::limits::{CLIENT_ID_BYTES_MAX, QUOTA_ENTITIES_MAX};
use crate::metadata::client_quotas::{Entity, Part, Quota};

/// The entity type of what clients call themselves.
pub const CLIENT_ID: &str = "client-id";
/// The entity type of principals.
pub const USER: &str = "user";
/// The entity type of addresses, which have no quotas yet.
pub const IP: &str = "ip";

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
        // In whatever order its parts are named.
        entity(&self.entity).map_err(|_| &self.entity)
    }

    fn repeated(&self) -> Option<Refusal> {
        Some(twice(&self.entity))
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        let image = rules.image;
        let entity = entity(&self.entity)?;
        let mut records = Vec::new();
        for (index, (name, value)) in self.operations.iter().enumerate() {
            if self.operations[..index].iter().any(|(known, _)| known == name) {
                return Err(twice(&self.entity));
            }
            let quota = quota(name, *value)?;
            let set = image.client_quotas().entity(entity).and_then(|quotas| quotas.get(&quota)).copied();
            if set != *value {
                records.push(entity.record(quota, *value));
            }
        }
        let is_new = image.client_quotas().entity(entity).is_none() && !records.is_empty();
        // Older versions took longer ones: these may change, and go.
        for (kind, part) in [(USER, entity.user), (CLIENT_ID, entity.client_id)] {
            if is_new && part.name().is_some_and(|name| name.len() > CLIENT_ID_BYTES_MAX) {
                return Err(invalid(format!(
                    "A {kind} with quotas has no more than {CLIENT_ID_BYTES_MAX} bytes."
                )));
            }
        }
        if is_new && image.client_quotas().count() >= QUOTA_ENTITIES_MAX {
            let text = format!("Quotas are set on {QUOTA_ENTITIES_MAX} entities already.");
            return Err(Refusal::new(ErrorCode::PolicyViolation, text));
        }
        Ok(Decision { records, answer: () })
    }
}

/// Looks at three parts at most.
fn entity(parts: &[(Str, Option<Str>)]) -> Result<Entity<'_>, Refusal> {
    if parts.is_empty() {
        return Err(invalid("Invalid empty client quota entity"));
    }
    let mut entity = Entity { user: Part::Absent, client_id: Part::Absent };
    for (kind, name) in parts {
        let part = match kind.as_str() {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client_id,
            IP => {
                return Err(invalid(
                    "Quotas of addresses are not supported yet; those of a user and a client-id are.",
                ));
            }
            other => return Err(invalid(format!("Unhandled client quota entity type: {other}"))),
        };
        if name.as_deref() == Some("") {
            return Err(invalid(format!("Empty {kind} not supported")));
        }
        if std::mem::replace(part, Part::of(name.as_deref())) != Part::Absent {
            return Err(invalid(format!("Entity type {kind} cannot appear more than once in an entity.")));
        }
    }
    Ok(entity)
}

fn quota(name: &str, value: Option<f64>) -> Result<Quota, Refusal> {
    let quota = Quota::of_name(name).ok_or_else(|| match name {
        "request_percentage" | "controller_mutation_rate" => {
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
