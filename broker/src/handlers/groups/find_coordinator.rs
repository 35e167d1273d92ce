//! `FindCoordinator`: the broker that answers for the shard of a group or a transactional id. Makes their topics on first use.

use std::rc::Rc;

use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};

use crate::coordinator::partition_of;
use crate::handlers::brokers::Broker;
use crate::handlers::missing::{self, Missing};
use crate::handlers::response::{Response, answer, answer_paced};
use crate::handlers::topics::auto_create;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::topic_name::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use crate::metadata::view::{Access, View};
use crate::session::Software;
use crate::shard::budgets::memory::Held;

const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
const SHARE: i8 = 2;

/// Answers for groups and transactions.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut Incoming,
    mut body: FindCoordinatorRequest,
) -> Result<Response, Refusal> {
    context.check_in_touch(&request.peer)?;
    if body.key_type == TRANSACTION {
        request.peer.is_of_producer.set(true);
    }
    let is_first = {
        let image = context.shard.image();
        match body.key_type {
            GROUP => image.offsets_topic().is_none(),
            TRANSACTION => image.transactions_topic().is_none() && image.has_transactions(),
            _ => false,
        }
    };
    let makes = is_first && may_know_any(context, request, &body).await;
    let _parked = if makes { make_topic(context, request, &mut body).await } else { None };
    let request = &*request;
    let ready = check(context, request, body.key_type);
    let coordinator = |key: Str| {
        let found = context
            .shard
            .with_view(&request.session, |view| check_rights(view, body.key_type, &key))
            .and(ready)
            .and_then(|()| find(context, request, body.key_type, &key));
        coordinator(key, found)
    };
    if request.header.api_version >= 4 {
        let mut coordinators = Vec::with_capacity(body.coordinator_keys.len());
        for key in body.coordinator_keys {
            coordinators.push(coordinator(key));
            reactor::give_way().await;
        }
        return answer_paced(request, FindCoordinatorResponse { coordinators, ..Default::default() }).await;
    }
    let found = coordinator(body.key);
    let body = FindCoordinatorResponse {
        error_code: found.error_code,
        error_message: if found.error_code == 0 { Some(Str::from("NONE")) } else { found.error_message },
        node_id: found.node_id,
        host: found.host,
        port: found.port,
        ..Default::default()
    };
    answer(request, &body)
}

type Failure = (ErrorCode, &'static str);

const NOT_AVAILABLE: Failure = (ErrorCode::CoordinatorNotAvailable, "The coordinator is not available.");

async fn may_know_any(context: &Context, request: &Incoming, body: &FindCoordinatorRequest) -> bool {
    for key in body.coordinator_keys.iter().chain((request.header.api_version < 4).then_some(&body.key)) {
        let asked = context
            .shard
            .with_view(&request.session, |view| check_rights(view.quietly(), body.key_type, key));
        if asked.is_ok() {
            return true;
        }
        reactor::give_way().await;
    }
    false
}

/// Makes their topic. Who waits for that keeps nobody waiting who only asks: the request gives back all but the keys. Where
/// there is no room for these nothing is made, and the client asks again.
async fn make_topic(
    context: &Context,
    request: &mut Incoming,
    body: &mut FindCoordinatorRequest,
) -> Option<Held> {
    let keeps = 2 * request.frame_bytes + body.coordinator_keys.len() * limits::PARKED_TOPIC_BYTES;
    if request.is_large() {
        body.key = body.key.detached();
        paced::each(&mut body.coordinator_keys, |key| *key = key.detached()).await;
    }
    let parked = request.park(context, keeps)?;
    let name = if body.key_type == GROUP { OFFSETS_TOPIC } else { TRANSACTIONS_TOPIC };
    auto_create::ensure(context, &context.control, vec![Str::from_static(name)]).await;
    Some(parked)
}

/// Whether there are coordinators of this type.
fn check(context: &Context, request: &Incoming, key_type: i8) -> Result<(), Failure> {
    let missing = match key_type {
        GROUP => return Ok(()),
        TRANSACTION if context.shard.image().has_transactions() => return Ok(()),
        TRANSACTION => Missing::Transactions,
        SHARE => Missing::ShareGroups,
        _ => return Err((ErrorCode::InvalidRequest, "Unknown coordinator key type.")),
    };
    Err((missing::refuse(context, request, missing), missing.sentence()))
}

fn find(context: &Context, request: &Incoming, key_type: i8, key: &str) -> Result<Broker, Failure> {
    let image = context.shard.image();
    let topic = if key_type == GROUP { image.offsets_topic() } else { image.transactions_topic() };
    let home =
        topic.and_then(|topic| topic.partition(partition_of(key, topic.partitions.len() as u32) as i32));
    let brokers = context.brokers(request.session.listener);
    // With the positions of a transaction librdkafka asks three times, and then only when one of its connections ends or begins. Sent
    // to a broker that says `NOT_COORDINATOR`, it asks on by a timer. Closing its connections would hang it in another way.
    let would_hang = key_type == GROUP
        && home.is_some()
        && request.session.software == Software::Librdkafka
        && request.peer.is_of_producer.get()
        && image.transactions_topic().is_some();
    home.filter(|home| !context.may_be_replaced(home))
        .and_then(|home| brokers.of_leader(&image, home))
        .or_else(|| would_hang.then(|| brokers.of_shard(&image, context.shard.index)))
        .ok_or(NOT_AVAILABLE)
}

fn check_rights(view: View<'_>, key_type: i8, key: &str) -> Result<(), Failure> {
    let allowed = match key_type {
        GROUP => view.may_group(key, Access::Describe),
        TRANSACTION => view.may_transact(key, Access::Describe),
        _ => view.may_cluster(Access::ClusterAction),
    };
    allowed.map_err(|denied| (denied.code, denied.message))
}

fn coordinator(key: Str, found: Result<Broker, Failure>) -> Coordinator {
    match found {
        Ok(Broker { id, host, port, .. }) => {
            Coordinator { key, node_id: id, host, port, error_code: 0, error_message: Some(Str::default()) }
        }
        Err((code, message)) => Coordinator {
            key,
            node_id: -1,
            host: Str::default(),
            port: -1,
            error_code: code.code(),
            error_message: Some(Str::from(message)),
        },
    }
}
