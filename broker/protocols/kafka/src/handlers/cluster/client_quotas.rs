//! `DescribeClientQuotas` and `AlterClientQuotas` (KIP-546).

use std::collections::HashSet;
use std::rc::Rc;

use broker_controller::command::Mode;
use broker_controller::commands::alter_client_quotas::{AlterClientQuotas, CLIENT_ID, IP, USER};
use broker_metadata::client_quotas::{EntityPart, Quota, QuotaEntity, Quotas};
use wire::kafka::alter_client_quotas::{AlterClientQuotasRequest, AlterClientQuotasResponse, EntryOutcome};
use wire::kafka::describe_client_quotas::{
    ComponentData, DescribeClientQuotasRequest, DescribeClientQuotasResponse, EntityData, EntryData,
    ValueData,
};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::{Float64, Str};

use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Handles an `AlterClientQuotas` request.
pub async fn alter(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: AlterClientQuotasRequest,
) -> Result<Response, RequestError> {
    let mode = if body.validate_only { Mode::ValidateOnly } else { Mode::Apply };
    let entities: Vec<_> = yielding::collect(body.entries.iter().map(|entry| entry.entity.clone())).await;
    let changes = body.entries.into_iter().map(|entry| AlterClientQuotas {
        entity: entry.entity.into_iter().map(|part| (part.entity_type, part.entity_name)).collect(),
        operations: entry.ops.into_iter().map(|op| (op.key, (!op.remove).then_some(op.value.0))).collect(),
    });
    let outcomes = request.control(context).propose(yielding::collect(changes).await, mode).await;
    let outcomes = outcomes.map_err(|_| RequestError::Stopping)?;
    let entries = entities.into_iter().zip(outcomes).map(|(entity, outcome)| {
        let (error_code, error_message) = match outcome {
            Ok(()) => (0, None),
            Err(error) => (error.code.code(), Some(Str::from(error.message))),
        };
        EntryOutcome { error_code, error_message, entity }
    });
    let entries = yielding::collect(entries).await;
    respond_yielding(request, AlterClientQuotasResponse { entries, ..Default::default() }).await
}

/// Handles a `DescribeClientQuotas` request from the shard's metadata image.
pub async fn describe(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeClientQuotasRequest,
) -> Result<Response, RequestError> {
    if let Err((code, message)) = validate_filter(&body.components) {
        let rejected = DescribeClientQuotasResponse {
            error_code: code.code(),
            error_message: Some(Str::from(message)),
            ..Default::default()
        };
        return respond(request, &rejected);
    }
    let mut entries = Vec::new();
    for_each_match(context, &body, |entity, quotas| entries.push(entry(entity, quotas))).await;
    let response = DescribeClientQuotasResponse { entries: Some(entries), ..Default::default() };
    respond_yielding(request, response).await
}

/// Calls `visit` for every entity that matches the filter, yielding periodically.
async fn for_each_match(
    context: &Context,
    body: &DescribeClientQuotasRequest,
    mut visit: impl FnMut(QuotaEntity<'_>, &Quotas),
) {
    let image = context.shard.image();
    let all = image.client_quotas().entities();
    let visit_if_match = |(entity, quotas)| {
        // A strict filter must name every component of the entity.
        let covers_entity = !body.strict || parts(entity).count() == body.components.len();
        if covers_entity && body.components.iter().all(|component| matches(component, entity)) {
            visit(entity, quotas);
        }
    };
    yielding::for_each(all, visit_if_match).await;
}

/// Validates a quota filter. The error codes and messages match Kafka's.
fn validate_filter(components: &[ComponentData]) -> Result<(), (ErrorCode, String)> {
    let mut seen = HashSet::new();
    for ComponentData { entity_type, match_type, r#match } in components {
        let kind = entity_type.as_str();
        let invalid = |text: String| Err((ErrorCode::InvalidRequest, text));
        if kind.is_empty() {
            return invalid("Invalid empty entity type.".to_owned());
        }
        if !seen.insert(kind) {
            return invalid(format!("Entity type {kind} cannot appear more than once in the filter."));
        }
        match (match_type, r#match) {
            (0, Some(_)) | (1 | 2, None) => {}
            (0, None) => {
                return invalid(
                    "Request specified MATCH_TYPE_EXACT, but set match string to null.".to_owned(),
                );
            }
            (1 | 2, Some(_)) => {
                let name = if *match_type == 1 { "DEFAULT" } else { "SPECIFIED" };
                return invalid(format!(
                    "Request specified MATCH_TYPE_{name}, but also specified a match string."
                ));
            }
            (other, _) => return invalid(format!("Unknown match type {other}")),
        }
        if ![USER, IP, CLIENT_ID].contains(&kind) {
            return Err((ErrorCode::UnsupportedVersion, format!("Unsupported entity type {kind}")));
        }
    }
    if seen.contains(IP) && seen.len() > 1 {
        let text = "Invalid entity filter component combination. IP filter component should not be used with user or \
                    clientId filter component.";
        return Err((ErrorCode::InvalidRequest, text.to_owned()));
    }
    Ok(())
}

/// Returns the components of an entity with their entity types.
fn parts(entity: QuotaEntity<'_>) -> impl Iterator<Item = (&'static str, EntityPart<'_>)> {
    [(USER, entity.user), (CLIENT_ID, entity.client_id)]
        .into_iter()
        .filter(|(_, part)| *part != EntityPart::Absent)
}

fn matches(component: &ComponentData, entity: QuotaEntity<'_>) -> bool {
    let name_matches =
        |part| component.match_type == 2 || part == EntityPart::from_name(component.r#match.as_deref());
    parts(entity).any(|(kind, part)| kind == component.entity_type.as_str() && name_matches(part))
}

fn entry(entity: QuotaEntity<'_>, quotas: &Quotas) -> EntryData {
    let part = |(kind, part): (&'static str, EntityPart<'_>)| EntityData {
        entity_type: Str::from_static(kind),
        entity_name: part.name().map(Str::from),
    };
    let value = |(quota, value): (&Quota, &f64)| ValueData {
        key: Str::from_static(quota.name()),
        value: Float64(*value),
    };
    EntryData { entity: parts(entity).map(part).collect(), values: quotas.iter().map(value).collect() }
}
