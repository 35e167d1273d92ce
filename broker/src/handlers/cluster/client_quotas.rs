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
use crate::control::commands::alter_client_quotas::{AlterClientQuotas, CLIENT_ID};
use crate::handlers::response::{Response, answer, answer_long, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::client_quotas::{Quota, Quotas};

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
    let count = |client_id: Option<&str>, _: &Quotas| {
        answer_bytes += limits::ANSWER_ENTITY_BYTES + client_id.map_or(0, str::len);
    };
    each_matching(context, &body, count).await;
    // Held until the answer is encoded.
    let _long = if answer_bytes > limits::ANSWER_SHORT_BYTES {
        request.long_turn(context, answer_bytes / limits::ANSWER_ENTITY_BYTES).await?
    } else {
        None
    };
    let mut entries = Vec::new();
    each_matching(context, &body, |client_id, quotas| entries.push(entry(client_id, quotas))).await;
    let response = DescribeClientQuotasResponse { entries: Some(entries), ..Default::default() };
    answer_long(context, request, response).await
}

/// Every entity that is asked for, with rests.
async fn each_matching(
    context: &Context,
    body: &DescribeClientQuotasRequest,
    mut with: impl FnMut(Option<&str>, &Quotas),
) {
    // Every entity has a client id and nothing else, so whether the match is strict makes no difference, but for a
    // request that names no type at all.
    if body.strict && body.components.is_empty() {
        return;
    }
    let image = context.shard.image();
    let all = image.client_quotas().entities();
    let with = |(client_id, quotas)| {
        if body.components.iter().all(|component| matches(component, client_id)) {
            with(client_id, quotas);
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
        if !["user", "ip", CLIENT_ID].contains(&kind) {
            return Err((ErrorCode::UnsupportedVersion, format!("Unsupported entity type {kind}")));
        }
    }
    Ok(())
}

fn matches(component: &ComponentData, client_id: Option<&str>) -> bool {
    component.entity_type.as_str() == CLIENT_ID
        && match component.match_type {
            0 => client_id.is_some() && client_id == component.r#match.as_deref(),
            1 => client_id.is_none(),
            _ => true,
        }
}

fn entry(client_id: Option<&str>, quotas: &Quotas) -> EntryData {
    let entity_type = Str::from_static(CLIENT_ID);
    let value = |(quota, value): (&Quota, &f64)| ValueData {
        key: Str::from_static(quota.name()),
        value: Float64(*value),
    };
    EntryData {
        entity: vec![EntityData { entity_type, entity_name: client_id.map(Str::from) }],
        values: quotas.iter().map(value).collect(),
    }
}
