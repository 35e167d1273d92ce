//! The [RPCs](rpc) that the leaders of the internal topics serve. The layout of both enums is part of the peer format.

use std::rc::Rc;

use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_server::context::Context;
use broker_server::rpc::{self, Service, Serving};
use broker_shard::rpc::ServiceId;
use rkyv::{Archive, Deserialize, Serialize};

use crate::limits::{COORDINATOR_TIMEOUT, REQUEST_TIMEOUT, RETRY_DELAY};
use crate::{Mqtt, cleaning, protocol, retained, routes};

pub(crate) struct MqttService;

#[derive(Archive, Serialize, Deserialize)]
pub(crate) enum Request {
    Sessions(Box<CoordinatorRequest>),
    Retained(Box<retained::Request>),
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

/// A request to the session coordinator of a partition.
#[derive(Archive, Serialize, Deserialize)]
pub(crate) struct CoordinatorRequest {
    pub(crate) partition: i32,
    pub(crate) request: protocol::Request,
}

broker_server::rpc_requests! { MqttService:
    Request::Sessions(CoordinatorRequest) => Response::Sessions(protocol::Response),
    Request::Cleaning(cleaning::Request) => Response::Cleaning(Box<cleaning::Response>),
    Request::Routes(routes::Request) => Response::Routes(Box<routes::Response>),
    Request::Retained(retained::Request) => Response::Retained(retained::Response),
}

impl Service for MqttService {
    type Request = Request;
    type Response = Response;

    const ID: ServiceId = ServiceId::Mqtt;

    #[inline(never)]
    fn dispatch(context: Rc<Context>, request: Request) -> Option<Serving<Response>> {
        let mqtt = context.services.get::<Mqtt>()?;
        Some(match request {
            Request::Sessions(request) => Box::pin(async move {
                let CoordinatorRequest { partition, request } = *request;
                let coordinator = mqtt.coordinators.current(partition)?;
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
                Box::pin(async move { Some(Response::Retained(retained::serve(mqtt, *request).await)) })
            }
        })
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
            let request = CoordinatorRequest { partition: index, request: request() };
            match rpc::call_leader(context, (MQTT_SESSIONS_TOPIC, index), request).await {
                None if started.elapsed() < COORDINATOR_TIMEOUT => reactor::sleep(RETRY_DELAY).await,
                response => return response,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use golden::assert_variants;

    use super::*;
    use crate::protocol::tests::LANES;

    #[test]
    fn messages_keep_their_format() {
        let live = Some(cleaning::Live { window: 1..2, words: vec![(3, 4, 5)], epochs: vec![(6, 7)] });
        assert_variants!(
            "request",
            [
                Request::Sessions(Box::new(CoordinatorRequest {
                    partition: 1,
                    request: protocol::Request::WaitingWills(2)
                })),
                Request::Retained(Box::new(retained::tests::request())),
                Request::Routes(Box::new(routes::Request::Copy(LANES, routes::RouteKey::MAX))),
                Request::Cleaning(Box::new(cleaning::Request {
                    partition: 8,
                    leader_epoch: 9,
                    promised_bytes: 10,
                    live
                })),
            ]
        );
        let cleaned =
            cleaning::Response { is_cleaning: true, needs_repetition: false, last_segment: Some(1) };
        assert_variants!(
            "response",
            [
                Response::Sessions(protocol::Response::Passed),
                Response::Retained(retained::Response::Unavailable),
                Response::Routes(Box::new(routes::Response::Copied(routes::CopiedPage::default()))),
                Response::Cleaning(Box::new(cleaned)),
            ]
        );
    }
}
