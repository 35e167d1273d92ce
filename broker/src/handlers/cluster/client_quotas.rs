//! Quotas of clients: `DescribeClientQuotas`, `AlterClientQuotas` (KIP-546).

use std::collections::HashSet;
use std::rc::Rc;

use wire::kafka::alter_client_quotas::{AlterClientQuotasRequest, AlterClientQuotasResponse, EntryOutcome};
use wire::kafka::describe_client_quotas::{
    ComponentData, DescribeClientQuotasRequest, DescribeClientQuotasResponse, EntityData, EntryData,
    ValueData,
};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::{Float64, Str};

use crate::control::command::Mode;
use crate::control::commands::alter_client_quotas::{AlterClientQuotas, CLIENT_ID, IP, USER};
use crate::handlers::response::{Response, answer, answer_long, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::client_quotas::{Entity, Part, Quota, Quotas};

/// Answers an `AlterClientQuotas` request.
pub async fn alter(
    context: &Rc<Context>,
    request: &Incoming,
    body: AlterClientQuotasRequest,
) -> Result<Response, Refusal> {
    let mode = if body.validate_only { Mode::ValidateOnly } else { Mode::Apply };
    let entities: Vec<_> = paced::collect(body.entries.iter().map(|entry| entry.entity.clone())).await;
    let changes = body.entries.into_iter().map(|entry| AlterClientQuotas {
        entity: entry.entity.into_iter().map(|part| (part.entity_type, part.entity_name)).collect(),
        operations: entry.ops.into_iter().map(|op| (op.key, (!op.remove).then_some(op.value.0))).collect(),
    });
    let outcomes = request.control(context).propose(paced::collect(changes).await, mode).await;
    let outcomes = outcomes.map_err(|_| Refusal::Stopping)?;
    let entries = entities.into_iter().zip(outcomes).map(|(entity, outcome)| {
        let (error_code, error_message) = match outcome {
            Ok(()) => (0, None),
            Err(refusal) => (refusal.code.code(), Some(Str::from(refusal.message))),
        };
        EntryOutcome { error_code, error_message, entity }
    });
    let entries = paced::collect(entries).await;
    answer_paced(request, AlterClientQuotasResponse { entries, ..Default::default() }).await
}

/// Answers a `DescribeClientQuotas` request from the shard's image.
pub async fn describe(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeClientQuotasRequest,
) -> Result<Response, Refusal> {
    if let Err((code, message)) = check(&body.components) {
        let refused = DescribeClientQuotasResponse {
            error_code: code.code(),
            error_message: Some(Str::from(message)),
            ..Default::default()
        };
        return answer(request, &refused);
    }
    // Names are told whole, and may be many and long.
    let mut answer_bytes = 0;
    let count = |entity: Entity<'_>, _: &Quotas| {
        answer_bytes += limits::ANSWER_ENTITY_BYTES + entity.name_bytes();
    };
    each_matching(context, &body, count).await;
    // Held until the answer is encoded.
    let _long = if answer_bytes > limits::ANSWER_SHORT_BYTES {
        request.long_turn(context, answer_bytes / limits::ANSWER_ENTITY_BYTES).await?
    } else {
        None
    };
    let mut entries = Vec::new();
    each_matching(context, &body, |entity, quotas| entries.push(entry(entity, quotas))).await;
    let response = DescribeClientQuotasResponse { entries: Some(entries), ..Default::default() };
    answer_long(context, request, response).await
}

/// Every entity that is asked for, with rests.
async fn each_matching(
    context: &Context,
    body: &DescribeClientQuotasRequest,
    mut with: impl FnMut(Entity<'_>, &Quotas),
) {
    let image = context.shard.image();
    let all = image.client_quotas().entities();
    let with = |(entity, quotas)| {
        // A strict filter names all parts that an entity has.
        let is_whole = !body.strict || parts(entity).count() == body.components.len();
        if is_whole && body.components.iter().all(|component| matches(component, entity)) {
            with(entity, quotas);
        }
    };
    paced::each(all, with).await;
}

/// Code and sentence are Kafka's.
fn check(components: &[ComponentData]) -> Result<(), (ErrorCode, String)> {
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

/// The parts that an entity has, with their types.
fn parts(entity: Entity<'_>) -> impl Iterator<Item = (&'static str, Part<'_>)> {
    [(USER, entity.user), (CLIENT_ID, entity.client_id)].into_iter().filter(|(_, part)| *part != Part::Absent)
}

fn matches(component: &ComponentData, entity: Entity<'_>) -> bool {
    let fits = |part| component.match_type == 2 || part == Part::of(component.r#match.as_deref());
    parts(entity).any(|(kind, part)| kind == component.entity_type.as_str() && fits(part))
}

fn entry(entity: Entity<'_>, quotas: &Quotas) -> EntryData {
    let part = |(kind, part): (&'static str, Part<'_>)| EntityData {
        entity_type: Str::from_static(kind),
        entity_name: part.name().map(Str::from),
    };
    let value = |(quota, value): (&Quota, &f64)| ValueData {
        key: Str::from_static(quota.name()),
        value: Float64(*value),
    };
    EntryData { entity: parts(entity).map(part).collect(), values: quotas.iter().map(value).collect() }
}
