//! The operations `forwards/*`.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_controller::commands::forwards::TransferForwards;
use broker_messaging::Messaging;
use broker_messaging::topology::forwards::{self, Forward};
use broker_metadata::access::ForwardId;
use broker_metadata::access::forwards::{End, ForwardState};
use broker_metadata::image::MetadataImage;
use broker_metadata::topic_name;
use broker_metadata::view::Access;
use broker_operations::forwards::{
    Counts, DeadLetterTopic, Forward as Row, List, Status, Transfer, Transferred,
};
use broker_operations::{Page, Reference};
use broker_server::monitor::MONITOR_SHARD;
use broker_server::operations::{Caller, Gathered, Reply, invalid};

use super::access::require_known;
use super::{Call, item_limit, not_found, serve};
use crate::pauses;

/// The number of forwards that one transfer changes.
const BATCH_FORWARDS_MAX: usize = 250;

/// The number of forwards that a note names.
const NOTE_FORWARDS_MAX: usize = 10;

pub(super) fn register(messaging: &Rc<Messaging>) {
    serve(messaging, None, list);
    serve(messaging, Some(Access::Describe), status);
    serve(messaging, None, transfer);
    messaging
        .context
        .operations
        .serve(None, |caller, request| std::future::ready(dead_letter_topic(&caller, &request)));
    pauses::register(&messaging.context);
}

fn dead_letter_topic(caller: &Caller, DeadLetterTopic { group }: &DeadLetterTopic) -> Reply<String> {
    let (image, prefix) = (caller.context.shard.image(), &caller.context.config.queue.dead_letter_prefix);
    image.view_for(&caller.session).authorize_group(group, Access::AlterConfigs)?;
    let collides = |name: &str| !image.has_topic(name) && image.colliding(name).is_some();
    Ok(topic_name::dead_letter_topic(group, image.namespaces().owner(group), prefix, collides))
}

/// Returns a stored forward as an item of `forwards/list`.
pub(super) fn row(messaging: &Messaging, id: &ForwardId) -> Row {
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

async fn list(call: &Call, request: List) -> Reply<Page<Row>> {
    let (topology, limit) = (call.messaging.topology(), item_limit(request.limit));
    let Gathered { found: pauses, missing_nodes } = pauses::gather(&call.caller.context).await;
    let (mut rows, mut has_more, sees_all) = (BTreeMap::new(), false, call.has(Access::Describe));
    forwards::visit_all(&topology, &mut |forward| {
        let id = forward.id.to_string();
        if request.after.as_ref() >= Some(&id) || !(sees_all || is_own(call, &topology.image, &forward)) {
            return;
        }
        let mut row = describe(&topology.image, &forward, pauses.get(&id).map(String::as_str));
        row.reason = row.reason.or_else(|| {
            forwards::dead_end(&topology, &forward.id)
                .map(|cause| format!("its route leads nowhere, because {cause}"))
        });
        let matches = (request.owner.is_none() || request.owner == row.owner)
            && request.state.as_ref().is_none_or(|state| *state == row.state)
            && (request.vhost.is_none() || request.vhost == row.vhost);
        // Of several bindings with one ID, a running one must not hide another.
        if matches && (row.state != "running" || !rows.contains_key(&id)) {
            rows.insert(id, row);
        }
        if rows.len() > limit {
            has_more = rows.pop_last().is_some();
        }
    })
    .await;
    if let Some(owner) = request.owner.as_ref().filter(|_| rows.is_empty()) {
        require_known(call, owner, false).await?;
    }
    let next = rows.keys().next_back().filter(|_| has_more).cloned();
    Ok(Page { items: rows.into_values().collect(), next, missing_nodes: Vec::from_iter(missing_nodes) })
}

async fn status(call: &Call, _: Status) -> Reply<Counts> {
    let read = |messaging: Rc<Messaging>| async move {
        let metrics = forwards::metrics(&messaging);
        (metrics.paused - messaging.context.paused_forwards.count(), metrics.unowned)
    };
    let counts = call.messaging.on_shard(MONITOR_SHARD, read).await;
    let Gathered { found: for_targets, mut missing_nodes } = pauses::gather(&call.caller.context).await;
    missing_nodes.extend(counts.is_none().then_some(call.caller.context.address().node.0));
    let (paused, unowned) = counts.unwrap_or_default();
    Ok(Counts { paused: paused + for_targets.len(), unowned, missing_nodes: Vec::from_iter(missing_nodes) })
}

async fn transfer(call: &Call, request: Transfer) -> Reply<Transferred> {
    if let Some(to) = &request.to {
        require_known(call, to, false).await?;
    }
    let mut forwards = select(call, &request).await?;
    if let Some(from) = request.from.as_ref().filter(|_| forwards.is_empty()) {
        require_known(call, from, false).await?;
    }
    let (Transfer { ids, from, to, .. }, caller) = (request, call.caller.session.principal.user());
    let has_more = forwards.len() > BATCH_FORWARDS_MAX;
    // The repeated request would select the same forwards.
    if has_more && (ids.is_some() || from.as_deref() == to.as_deref().or(caller)) {
        return Err(invalid(format!("Name at most {BATCH_FORWARDS_MAX} forwards at a time.")));
    }
    forwards.truncate(BATCH_FORWARDS_MAX);
    let transferred = forwards.iter().map(ToString::to_string).collect();
    let owner = call.caller.propose(TransferForwards { forwards, to }).await?;
    Ok(Transferred { owner, transferred, has_more })
}

async fn select(call: &Call, request: &Transfer) -> Reply<Vec<ForwardId>> {
    let topology = call.messaging.topology();
    let ids: BTreeSet<_> = request.ids.iter().flatten().map(String::as_str).collect();
    let (from, takes_unowned) = (request.from.as_deref(), request.unowned);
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
    let session = &call.caller.session;
    forward.owner.is_some_and(|owner| Some(owner.user.as_str()) == session.principal.user())
        || image.administers_forward(session, &forward.id)
}

fn describe(image: &MetadataImage, forward: &Forward<'_>, local_pause: Option<&str>) -> Row {
    let Forward { id, owner, state, temporary_ends } = forward;
    let (source, target) = temporary_ends.clone().unwrap_or_else(|| image.forward_ends(id));
    let refer = |end: &End| Reference::new(end.kind, id.vhost().filter(|_| end.kind != "topic"), &end.name);
    let reason = match state {
        ForwardState::Paused(denial) => Some(denial.to_string()),
        _ => local_pause.map(str::to_owned),
    };
    Row {
        id: id.to_string(),
        kind: id.kind().to_owned(),
        vhost: id.vhost().map(str::to_owned),
        source: refer(&source),
        target: refer(&target),
        owner: owner
            .map(|owner| if owner.user.is_empty() { "(broker)" } else { owner.user.as_str() }.to_owned()),
        state: if reason.is_some() { "paused" } else { state.name() }.to_owned(),
        reason,
        temporary: temporary_ends.is_some(),
    }
}
