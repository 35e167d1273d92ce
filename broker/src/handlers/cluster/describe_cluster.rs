//! `DescribeCluster`: the brokers and the controller (KIP-700).

use std::rc::Rc;

use wire::kafka::Str;
use wire::kafka::describe_cluster::{DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse};
use wire::kafka::error_code::ErrorCode;

use crate::handlers::response::{Response, answer};
use crate::handlers::{Context, Incoming, Refusal};

/// Endpoints of brokers; the other kind, controllers, has no port of its own here.
const BROKERS: i8 = 1;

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
    answer(request, &answered)
}
