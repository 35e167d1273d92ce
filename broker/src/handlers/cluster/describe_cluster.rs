//! `DescribeCluster`: the brokers and the controller (KIP-700).

use std::rc::Rc;

use wire::kafka::Str;
use wire::kafka::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, DescribedConnection,
};
use wire::kafka::error_code::ErrorCode;

use crate::config::server::ListenMode;
use crate::handlers::response::{Response, answer};
use crate::handlers::{Context, Incoming, Refusal};
use crate::ids::ShardId;
use crate::metadata::view::Access;

/// Endpoints of brokers; the other kind, controllers, has no port of its own here.
const BROKERS: i8 = 1;
/// Of a place among the connections, those for the number within a shard.
const NUMBER_BITS: u32 = 48;
/// So few that it is no long answer.
const CONNECTIONS_AN_ANSWER: usize = 64;

/// Answers from the shard's image.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeClusterRequest,
) -> Result<Response, Refusal> {
    if body.endpoint_type != BROKERS {
        let refused = DescribeClusterResponse {
            error_code: ErrorCode::MismatchedEndpointType.code(),
            error_message: Some(Str::from(
                "The request was sent to an endpoint of type BROKER, but we wanted an endpoint of type CONTROLLER",
            )),
            ..Default::default()
        };
        return answer(request, &refused);
    }
    let image = context.shard.image();
    let advertised = context.brokers(request.session.listener);
    let brokers = advertised.all(&image).into_iter().map(|broker| DescribeClusterBroker {
        broker_id: broker.id,
        host: broker.host,
        port: broker.port,
        rack: broker.rack,
        is_fenced: false,
    });
    let mut answered = DescribeClusterResponse {
        endpoint_type: BROKERS,
        cluster_id: image.cluster_id().clone(),
        controller_id: context.controller(&image),
        brokers: brokers.collect(),
        ..Default::default()
    };
    if body.include_cluster_authorized_operations {
        answered.cluster_authorized_operations = image.seen_by(&request.session).cluster_operations();
    }
    if let Ok(from) = u64::try_from(body.connections_from) {
        match image.seen_by(&request.session).may_cluster(Access::Describe) {
            Ok(()) => (answered.connections, answered.connections_next) = connections(context, from).await,
            Err(denied) => answered.error_code = denied.code.code(),
        }
    }
    answer(request, &answered)
}

/// Some of one shard, and where to go on. A shard that is a broker tells only its own.
async fn connections(context: &Rc<Context>, from: u64) -> (Vec<DescribedConnection>, i64) {
    let own = context.shard.index.0;
    let mut shards = if context.config.server.listen == ListenMode::Direct {
        own..own + 1
    } else {
        0..context.lane.shards()
    };
    let (place, mut next) = (from >> NUMBER_BITS, from % (1 << NUMBER_BITS));
    let Some(shard) = shards.nth(place as usize) else { return (Vec::new(), -1) };
    let some = context.on_shard(ShardId(shard), move |owner| async move {
        let mut some = Vec::new();
        while let Some((number, one)) = owner.next_connection.get().and_then(|from| from(next)) {
            if some.len() == CONNECTIONS_AN_ANSWER {
                return (some, (place << NUMBER_BITS | number) as i64);
            }
            next = number + 1;
            some.push(one);
        }
        (some, ((place + 1) << NUMBER_BITS) as i64)
    });
    some.await.unwrap_or((Vec::new(), -1))
}
