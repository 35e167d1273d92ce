//! `DescribeCluster` (KIP-700): lists the brokers and the controller.

use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_config::server::ListenMode;
use broker_metadata::view::Access;
use broker_server::net::connections::ConnectionInfo;
use wire::kafka::Str;
use wire::kafka::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, DescribedConnection,
};
use wire::kafka::error_code::ErrorCode;

use crate::handlers::brokers::AsBroker as _;
use crate::handlers::response::{Response, respond};
use crate::handlers::{Context, IncomingRequest, RequestError};

/// The endpoint type for brokers. Controllers have no separate endpoint here.
const BROKER_ENDPOINT: i8 = 1;
/// The number of low bits of a connection cursor that hold the connection ID. The high bits select the shard.
const CONNECTION_ID_BITS: u32 = 48;
/// The number of connections per page, chosen so that the response never counts as large.
const CONNECTIONS_PER_PAGE: usize = 64;

/// Handles a `DescribeCluster` request from the shard's metadata image.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeClusterRequest,
) -> Result<Response, RequestError> {
    if body.endpoint_type != BROKER_ENDPOINT {
        let rejected = DescribeClusterResponse {
            error_code: ErrorCode::MismatchedEndpointType.code(),
            error_message: Some(Str::from(
                "The request was sent to an endpoint of type BROKER, but we wanted an endpoint of type CONTROLLER",
            )),
            ..Default::default()
        };
        return respond(request, &rejected);
    }
    let image = context.shard.image();
    let advertised = request.brokers();
    let brokers = advertised.all(&image).into_iter().map(|broker| DescribeClusterBroker {
        broker_id: broker.id,
        host: broker.host,
        port: broker.port,
        rack: broker.rack,
        is_fenced: false,
    });
    let mut response = DescribeClusterResponse {
        endpoint_type: BROKER_ENDPOINT,
        cluster_id: image.cluster_id().clone(),
        controller_id: context.controller_id(&image),
        brokers: brokers.collect(),
        ..Default::default()
    };
    if body.include_cluster_authorized_operations {
        response.cluster_authorized_operations = image.view_for(&request.session).cluster_operations();
    }
    if let Ok(cursor) = u64::try_from(body.connections_from) {
        match image.view_for(&request.session).authorize_cluster(Access::Describe) {
            Ok(()) => {
                (response.connections, response.connections_next) = list_connections(context, cursor).await;
            }
            Err(denied) => response.error_code = denied.code.code(),
        }
    }
    if body.include_status {
        response.status = super::node_status::describe(context, request).await;
    }
    respond(request, &response)
}

/// Returns a page of one shard's connections and the cursor for the next page, or -1 at the end. With
/// `listen=direct`, a shard lists only its own connections.
async fn list_connections(context: &Rc<Context>, cursor: u64) -> (Vec<DescribedConnection>, i64) {
    let own = context.shard.index.0;
    let mut shards = if context.config.server.listen == ListenMode::Direct {
        own..own + 1
    } else {
        0..context.mesh.shards()
    };
    let (shard_position, mut next_id) = (cursor >> CONNECTION_ID_BITS, cursor % (1 << CONNECTION_ID_BITS));
    let Some(shard) = shards.nth(shard_position as usize) else { return (Vec::new(), -1) };
    let page = context.on_shard(ShardId(shard), move |owner| async move {
        let mut page = Vec::new();
        while let Some(connection) = owner.connections.describe_from(next_id) {
            let id = connection.peer.connection;
            if page.len() == CONNECTIONS_PER_PAGE {
                return (page, (shard_position << CONNECTION_ID_BITS | id) as i64);
            }
            next_id = id + 1;
            page.push(describe_connection(&owner, &connection));
        }
        (page, ((shard_position + 1) << CONNECTION_ID_BITS) as i64)
    });
    page.await.unwrap_or((Vec::new(), -1))
}

fn describe_connection(context: &Context, connection: &ConnectionInfo) -> DescribedConnection {
    let (peer, session) = (&connection.peer, connection.peer.session.borrow());
    let listener = &context.config.listeners[session.listener.0];
    DescribedConnection {
        protocol: Str::from_static(listener.protocol.service().name()),
        vhost: peer.vhost.get().cloned().unwrap_or_default(),
        name: peer.vhost.get().map(|_| listener.connection_name(session.address).into()).unwrap_or_default(),
        address: session.address.to_string().into(),
        listener: listener.name.as_str().into(),
        user: session.principal.user().filter(|_| connection.is_authenticated).unwrap_or_default().into(),
        client_id: peer.client_id.get().map_or("", |id| id).into(),
        age_ms: peer.opened.elapsed().as_millis() as i64,
        idle_ms: connection.idle_for.as_millis() as i64,
        transferred_bytes: connection.transferred_bytes as i64,
    }
}
