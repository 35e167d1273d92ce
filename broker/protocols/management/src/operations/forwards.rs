//! The operations `forwards/list`, `forwards/status` and `forwards/transfer` (decision 0107).
//!
//! A client without `Describe` on the cluster sees only its own forwards and those of the namespaces that it
//! administers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_controller::command::CommandError;
use broker_controller::commands::forwards::TransferForwards;
use broker_messaging::Messaging;
use broker_messaging::topology::forwards::{self, Forward};
use broker_metadata::access::ForwardId;
use broker_metadata::access::forwards::{End, ForwardState};
use broker_metadata::image::MetadataImage;
use broker_metadata::version::UNIFIED_ACCESS;
use broker_metadata::view::Access;
use broker_server::monitor::MONITOR_SHARD;
use broker_server::operations::{self, Reply, invalid};
use serde_json::{Map, Value, json};

use super::{Call, not_found, page, reference};

/// The number of forwards that one transfer changes, and the number of pauses that one shard reports.
const BATCH_FORWARDS_MAX: usize = 250;

/// The number of forwards that a note names.
const NOTE_FORWARDS_MAX: usize = 10;

pub(super) async fn serve(call: Call) -> Reply {
    match call.request.action.as_str() {
        "list" => Ok(list(&call).await),
        "status" => status(&call).await,
        "transfer" => transfer(&call).await,
        _ => Err(call.request.unknown_action()),
    }
}

/// Returns the reasons of this shard's pauses for single targets, by ID.
pub(super) fn local_pauses(call: &Call) -> Value {
    let pauses = call.request.context.paused_forwards.list(BATCH_FORWARDS_MAX);
    pauses.iter().map(|pause| (pause.forward.to_string(), pause.denial.to_string())).collect()
}

/// Returns a stored forward as an item of `forwards/list`.
pub(super) fn row(messaging: &Messaging, id: &ForwardId) -> Value {
    let image = messaging.context.shard.image();
    let state = image.forward_state(&messaging.context.config.administrators, id);
    describe(
        &image,
        &Forward { id: id.clone(), owner: image.forward_owner(id), state, temporary_ends: None },
        None,
    )
}

/// Names the forwards of the temporary queues that a user has declared, which the controller does not know.
pub(super) async fn temporary_note(call: &Call, user: &str) -> Option<String> {
    let (topology, sees_all) = (call.messaging.topology(), call.has(Access::Describe));
    let (mut ids, mut count) = (Vec::new(), 0);
    forwards::visit_all(&topology, &mut |forward| {
        if forward.temporary_ends.is_some()
            && forward.owner.is_some_and(|owner| owner.user == user)
            && (sees_all || is_own(call, &topology.image, &forward))
        {
            count += 1;
            ids.extend((count <= NOTE_FORWARDS_MAX).then(|| forward.id.to_string()));
        }
    })
    .await;
    ids.extend((count > NOTE_FORWARDS_MAX).then(|| format!("and {} more", count - NOTE_FORWARDS_MAX)));
    (count > 0).then(|| {
        let ids = ids.join(", ");
        format!("these forwards of temporary queues depend on the access of {user}, and cannot be transferred: {ids}")
    })
}

/// Lists the forwards in the order of their IDs. The arguments `owner`, `state` and `vhost` are optional filters.
async fn list(call: &Call) -> Value {
    let (topology, body) = (call.messaging.topology(), &call.request.body);
    let (pauses, missing_nodes) = gather_pauses(call).await;
    let (mut rows, mut has_more, sees_all) = (BTreeMap::new(), false, call.has(Access::Describe));
    forwards::visit_all(&topology, &mut |forward| {
        let id = forward.id.to_string();
        if call.after() >= Some(id.as_str()) || !(sees_all || is_own(call, &topology.image, &forward)) {
            return;
        }
        let row = describe(&topology.image, &forward, pauses.get(&id));
        let matches =
            ["owner", "state", "vhost"].iter().all(|key| body[key].is_null() || body[key] == row[key]);
        // Of several bindings with one ID, a running one must not hide another.
        if matches && (row["state"] != "running" || !rows.contains_key(&id)) {
            rows.insert(id, row);
        }
        if rows.len() > call.limit() {
            has_more = rows.pop_last().is_some();
        }
    })
    .await;
    let next = rows.keys().next_back().filter(|_| has_more).cloned();
    page(rows.into_values().collect(), next.as_deref(), &Vec::from_iter(missing_nodes))
}

/// Returns `{paused, unowned}`: the counts of this node's last periodic check, and the pauses for single targets.
async fn status(call: &Call) -> Reply {
    call.require(Access::Describe)?;
    let read = |messaging: Rc<Messaging>| async move {
        let metrics = forwards::metrics(&messaging);
        (metrics.paused - messaging.context.paused_forwards.count(), metrics.unowned)
    };
    let (paused, unowned) = call.messaging.on_shard(MONITOR_SHARD, read).await.unwrap_or_default();
    let (for_targets, _) = gather_pauses(call).await;
    Ok(json!({ "paused": paused + for_targets.len(), "unowned": unowned }))
}

/// Returns the [`local_pauses`] of all shards, and the nodes that did not respond.
pub(super) async fn gather_pauses(call: &Call) -> (Map<String, Value>, BTreeSet<i32>) {
    let (context, mut pauses, mut missing_nodes) = (&call.request.context, Map::new(), BTreeSet::new());
    if context.shard.image().cluster_version() >= UNIFIED_ACCESS {
        for (from, reply) in operations::gather_shards(context, "forwards/pauses", &Value::Null).await {
            match reply {
                Ok(Value::Object(reasons)) => pauses.extend(reasons),
                _ => _ = missing_nodes.insert(from.node.0),
            }
        }
    }
    (pauses, missing_nodes)
}

/// Gives forwards to the user `to`, or else to the client. It selects them by one of `ids`, `from` and `unowned`.
///
/// Returns `{owner, transferred, has_more}`. With `has_more`, the client must repeat the request.
async fn transfer(call: &Call) -> Reply {
    let mut forwards = select(call).await?;
    let (body, caller) = (&call.request.body, call.request.session.principal.user());
    let has_more = forwards.len() > BATCH_FORWARDS_MAX;
    // The repeated request would select the same forwards.
    if has_more && (!body["ids"].is_null() || body["from"].as_str() == body["to"].as_str().or(caller)) {
        return Err(invalid(format!("Name at most {BATCH_FORWARDS_MAX} forwards at a time.")));
    }
    forwards.truncate(BATCH_FORWARDS_MAX);
    let transferred: Vec<_> = forwards.iter().map(ToString::to_string).collect();
    let to = body["to"].as_str().map(str::to_owned);
    let owner = call.request.propose(TransferForwards { forwards, to }).await?;
    Ok(json!({ "owner": owner, "transferred": transferred, "has_more": has_more }))
}

async fn select(call: &Call) -> Result<Vec<ForwardId>, CommandError> {
    let (topology, body) = (call.messaging.topology(), &call.request.body);
    let ids: BTreeSet<_> = body["ids"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let (from, takes_unowned) = (body["from"].as_str(), body["unowned"] == true);
    if u8::from(!ids.is_empty()) + u8::from(from.is_some()) + u8::from(takes_unowned) != 1 {
        return Err(invalid("Select the forwards with exactly one of 'ids', 'from' and 'unowned'."));
    }
    let (mut selected, mut missing) = (Vec::new(), ids.clone());
    let sees_all = call.has(Access::Describe);
    forwards::visit_all(&topology, &mut |forward| {
        let id = forward.id.to_string();
        let matches = ids.contains(id.as_str())
            || forward.owner.is_some_and(|owner| Some(owner.user.as_str()) == from)
            || (takes_unowned && matches!(forward.state, ForwardState::Unowned));
        if matches
            && forward.temporary_ends.is_none()
            && (sees_all || is_own(call, &topology.image, &forward))
        {
            missing.remove(id.as_str());
            selected.extend((selected.len() <= BATCH_FORWARDS_MAX).then_some(forward.id));
        }
    })
    .await;
    missing.first().map_or(Ok(selected), |id| {
        Err(not_found(format!(
            "There is no forward {id}, or its queue is temporary. See `corelane forward list`."
        )))
    })
}

fn is_own(call: &Call, image: &MetadataImage, forward: &Forward<'_>) -> bool {
    let session = &call.request.session;
    forward.owner.is_some_and(|owner| Some(owner.user.as_str()) == session.principal.user())
        || image.administers_forward(session, &forward.id)
}

fn describe(image: &MetadataImage, forward: &Forward<'_>, local_pause: Option<&Value>) -> Value {
    let Forward { id, owner, state, temporary_ends } = forward;
    let (source, target) = temporary_ends.clone().unwrap_or_else(|| image.forward_ends(id));
    let refer = |end: &End| reference(end.kind, id.vhost().filter(|_| end.kind != "topic"), &end.name);
    let reason = match state {
        ForwardState::Paused(denial) => Some(denial.to_string().into()),
        _ => local_pause.cloned(),
    };
    json!({
        "id": id.to_string(),
        "kind": id.kind(),
        "vhost": id.vhost(),
        "source": refer(&source),
        "target": refer(&target),
        "owner": owner.map(|owner| if owner.user.is_empty() { "(broker)" } else { owner.user.as_str() }),
        "state": if reason.is_some() { "paused" } else { state.name() },
        "reason": reason,
        "temporary": temporary_ends.is_some(),
    })
}
