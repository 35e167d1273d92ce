//! Changes client quotas (`AlterClientQuotas`, KIP-546).
//!
//! Quotas can be set on users, client ids and pairs of both. Setting an IP quota fails, because the broker
//! would not enforce them.

use std::hash::Hash;

use broker_metadata::client_quotas::{EntityPart, Quota, QuotaEntity};
use wire::kafka::{ErrorCode, Str};

use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};
use crate::limits::{CLIENT_ID_BYTES_MAX, QUOTA_ENTITIES_MAX};

/// The entity type for client ids.
pub const CLIENT_ID: &str = "client-id";
/// The entity type for user principals.
pub const USER: &str = "user";
/// The entity type for IP addresses, which is not supported yet.
pub const IP: &str = "ip";

/// Changes the quotas of one entity.
#[derive(Debug, Clone, PartialEq)]
pub struct AlterClientQuotas {
    /// The entity's components as pairs of type and name. A null name means the default.
    pub entity: Vec<(Str, Option<Str>)>,
    /// The quotas to change, by name. `None` removes a quota.
    pub operations: Vec<(Str, Option<f64>)>,
}

impl Command for AlterClientQuotas {
    type Response = ();

    fn key(&self) -> impl Hash + Eq {
        // The parsed entity does not depend on the order of its components.
        parse_entity(&self.entity).map_err(|_| &self.entity)
    }

    fn duplicate_error(&self) -> Option<CommandError> {
        Some(duplicate_entity_error(&self.entity))
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let image = context.image;
        if self.only_removes_ip_quota() {
            return Ok(Decision { records: Vec::new(), response: () });
        }
        let entity = parse_entity(&self.entity)?;
        let mut records = Vec::new();
        for (index, (name, value)) in self.operations.iter().enumerate() {
            if self.operations[..index].iter().any(|(earlier, _)| earlier == name) {
                return Err(duplicate_entity_error(&self.entity));
            }
            let quota = validate_quota(name, *value)?;
            let current = image.client_quotas().entity(entity).and_then(|quotas| quotas.get(&quota)).copied();
            if current == *value {
                continue;
            }
            records.push(entity.to_record(quota, *value));
        }
        let is_new = image.client_quotas().entity(entity).is_none() && !records.is_empty();
        for (kind, part) in [(USER, entity.user), (CLIENT_ID, entity.client_id)] {
            if is_new && part.name().is_some_and(|name| name.len() > CLIENT_ID_BYTES_MAX) {
                return Err(invalid(format!(
                    "The name of a {kind} quota entity may be at most {CLIENT_ID_BYTES_MAX} bytes long."
                )));
            }
        }
        if is_new && image.client_quotas().count() >= QUOTA_ENTITIES_MAX {
            let message = format!("The limit of {QUOTA_ENTITIES_MAX} quota entities has been reached.");
            return Err(CommandError::new(ErrorCode::PolicyViolation, message));
        }
        Ok(Decision { records, response: () })
    }
}

impl AlterClientQuotas {
    /// Returns whether the command only removes the quota of an IP address, which none has.
    fn only_removes_ip_quota(&self) -> bool {
        matches!(self.entity.as_slice(), [(kind, _)] if *kind == IP)
            && matches!(self.operations.as_slice(), [(name, None)] if *name == "connection_creation_rate")
    }
}

/// Parses an entity. It examines at most three components, however many the request has.
fn parse_entity(parts: &[(Str, Option<Str>)]) -> Result<QuotaEntity<'_>, CommandError> {
    if parts.is_empty() {
        return Err(invalid("Invalid empty client quota entity"));
    }
    let mut entity = QuotaEntity { user: EntityPart::Absent, client_id: EntityPart::Absent };
    for (kind, name) in parts {
        let part = match kind.as_str() {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client_id,
            IP => {
                return Err(invalid("IP quotas are not supported yet. Use user or client-id quotas."));
            }
            other => return Err(invalid(format!("Unhandled client quota entity type: {other}"))),
        };
        if name.as_deref() == Some("") {
            return Err(invalid(format!("Empty {kind} not supported")));
        }
        if std::mem::replace(part, EntityPart::from_name(name.as_deref())) != EntityPart::Absent {
            return Err(invalid(format!("Entity type {kind} cannot appear more than once in an entity.")));
        }
    }
    Ok(entity)
}

fn validate_quota(name: &str, value: Option<f64>) -> Result<Quota, CommandError> {
    let quota = Quota::from_name(name).ok_or_else(|| invalid(format!("Invalid configuration key {name}")))?;
    if let Some(value) = value {
        if value.is_nan() || value <= 0.0 {
            return Err(invalid(format!("Quota {name} must be greater than 0")));
        }
        if value.is_infinite() {
            return Err(invalid(format!("Quota {name} must be finite")));
        }
        if quota.is_byte_rate() && (value.fract() != 0.0 || value >= i64::MAX as f64) {
            return Err(invalid(format!("{name} cannot be a fractional value.")));
        }
    }
    Ok(quota)
}

/// Returns the error for a duplicate entity, or a duplicate quota within one.
fn duplicate_entity_error(entity: &[(Str, Option<Str>)]) -> CommandError {
    let part = |(kind, name): &(Str, Option<Str>)| {
        format!("{}={}", kind.as_str(), name.as_deref().unwrap_or("null"))
    };
    let parts: Vec<String> = entity.iter().map(part).collect();
    invalid(format!("Ignoring duplicate entity ClientQuotaEntity(entries={{{}}})", parts.join(", ")))
}

fn invalid(message: impl Into<String>) -> CommandError {
    CommandError::new(ErrorCode::InvalidRequest, message)
}
