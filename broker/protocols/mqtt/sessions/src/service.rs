//! The [RPCs](rpc) that the leaders of the internal topics serve. The layout of both enums is part of the peer format.

use std::rc::Rc;

use broker_messaging::Messaging;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_server::context::Context;
use broker_server::rpc::{self, Message as _, Service, Serving};
use broker_shard::rpc::{ShardRequest, ShardResponse};
use rkyv::{Archive, Deserialize, Serialize};

use crate::limits::{COORDINATOR_TIMEOUT, REQUEST_TIMEOUT, RETRY_DELAY};
use crate::{Mqtt, cleaning, protocol, retained, routes};

pub(crate) struct MqttService;

#[derive(Archive, Serialize, Deserialize)]
pub(crate) enum Request {
    /// A request to the session coordinator of the partition with this index.
    Sessions(i32, protocol::Request),
    Retained(retained::Request),
    /// Needs cluster version 16.
    Routes(Box<routes::Request>),
    Cleaning(Box<cleaning::Request>),
}

#[derive(Archive, Serialize, Deserialize)]
pub(crate) enum Response {
    Sessions(protocol::Response),
    Retained(retained::Response),
    Routes(Box<routes::Response>),
    Cleaning(Box<cleaning::Response>),
}

/// The fields of [`Request::Sessions`].
struct CoordinatorRequest(i32, protocol::Request);

broker_server::rpc_requests! { MqttService:
    Request::Cleaning(cleaning::Request) => Response::Cleaning(Box<cleaning::Response>),
    Request::Routes(routes::Request) => Response::Routes(Box<routes::Response>),
    Request::Retained(retained::Request) => Response::Retained(retained::Response),
}

impl rpc::Request for CoordinatorRequest {
    type Service = MqttService;
    type Response = protocol::Response;

    fn wrap(self) -> Request {
        Request::Sessions(self.0, self.1)
    }

    fn extract(response: Response) -> Option<protocol::Response> {
        if let Response::Sessions(response) = response { Some(response) } else { None }
    }
}

impl Service for MqttService {
    type Request = Request;
    type Response = Response;

    #[inline(never)]
    fn dispatch(context: Rc<Context>, request: Request) -> Option<Serving<Response>> {
        let messaging = context.messaging.get::<Messaging>()?;
        let mqtt = Mqtt::of(&messaging)?;
        Some(match request {
            Request::Sessions(index, request) => Box::pin(async move {
                let coordinator = mqtt.coordinators.current(index)?;
                let timeout = context.shard.disk_timeout(REQUEST_TIMEOUT);
                reactor::timeout(timeout, coordinator.serve(request)).await.ok()?.map(Response::Sessions)
            }),
            Request::Routes(request) => Box::pin(async move {
                let response =
                    reactor::timeout(REQUEST_TIMEOUT, mqtt.serve_routes(*request)).await.ok()??;
                Some(Response::Routes(Box::new(response)))
            }),
            Request::Cleaning(request) => Box::pin(async move {
                Some(Response::Cleaning(Box::new(mqtt.promises.serve(&context.shard, *request).await?)))
            }),
            Request::Retained(request) => {
                Box::pin(async move { Some(Response::Retained(retained::serve(mqtt, request).await)) })
            }
        })
    }

    fn encode(request: Request) -> Option<ShardRequest> {
        broker_messaging::mqtt::encode_request(request.to_archive()?)
    }

    fn decode(response: ShardResponse) -> Option<Response> {
        Response::from_archive(&broker_messaging::mqtt::decode_response(response)?)
    }
}

impl Mqtt {
    /// Calls a session coordinator, across failovers, until it responds or [`COORDINATOR_TIMEOUT`] has passed.
    pub(crate) async fn call_coordinator(
        &self,
        index: i32,
        mut request: impl FnMut() -> protocol::Request,
    ) -> Option<protocol::Response> {
        let (context, started) = (&self.messaging.context, reactor::now());
        loop {
            let request = CoordinatorRequest(index, request());
            match rpc::call_leader(context, (MQTT_SESSIONS_TOPIC, index), request).await {
                None if started.elapsed() < COORDINATOR_TIMEOUT => reactor::sleep(RETRY_DELAY).await,
                response => return response,
            }
        }
    }
}
