//! The requests that this crate serves.

use std::future::ready;
use std::rc::Rc;
use std::time::Duration;

use broker_metrics::activity::NodeReport;
use broker_metrics::attention::ReportMessage;
use broker_shard::queues::{QueueRequest, QueueResponse};
use broker_shard::rpc::{
    BacklogRequest, ForwardRequest, ForwardResponse, HoldRequest, LagRequest, NodeReportRequest,
    OperationRequest, ServiceId, ShardRequest, ShardResponse, TransferRequest, Unconsumed,
};
use broker_shard::transactions::{CoordinatorRequest, MarkerRequest, MarkerResult, Stamp, VerifyRequest};
use bytes::Bytes;

use super::service::{Request, Service, Serving};
use crate::append::{forward, transfer};
use crate::context::Context;
use crate::limits::RPC_METADATA_TIMEOUT;
use crate::transactions::{self, markers, verification};
use crate::{monitor, operations};

/// Serves transactions, queues, transfers, monitoring and administrative operations. Between nodes, it also carries
/// the requests of the other services.
pub struct CoreService;

crate::rpc_requests! { CoreService:
    ShardRequest::Verify(VerifyRequest) => ShardResponse::Verified(Result<Stamp, i16>),
    ShardRequest::WriteMarker(MarkerRequest) => ShardResponse::MarkerResults(Vec<MarkerResult>),
    ShardRequest::Lag(LagRequest) => ShardResponse::Lag(Vec<Option<Unconsumed>>),
    ShardRequest::NodeReport(NodeReportRequest) => ShardResponse::NodeReport(Box<NodeReport>),
    ShardRequest::Transfer(TransferRequest) => ShardResponse::Transferred(Result<(), i16>),
    ShardRequest::Operation(OperationRequest) => ShardResponse::Operation(Bytes),
    ShardRequest::Backlogs(BacklogRequest) => ShardResponse::Backlogs(Box<ReportMessage>),
    ShardRequest::Forward(ForwardRequest) => ShardResponse::Forwarded(Box<ForwardResponse>),
    ShardRequest::Hold(HoldRequest) => ShardResponse::Held(bool),
    ShardRequest::Coordinate(CoordinatorRequest) => ShardResponse::Coordinated(Result<(), i16>),
}

// The response is unboxed, so that callers can match on it.
impl Request for QueueRequest {
    type Service = CoreService;
    type Response = QueueResponse;

    fn wrap(self) -> ShardRequest {
        ShardRequest::Queue(Box::new(self))
    }

    fn extract(response: ShardResponse) -> Option<QueueResponse> {
        if let ShardResponse::Queue(response) = response { Some(*response) } else { None }
    }
}

impl Service for CoreService {
    type Request = ShardRequest;
    type Response = ShardResponse;

    const ID: ServiceId = ServiceId::Core;
    const METADATA_TIMEOUT: Option<Duration> = Some(RPC_METADATA_TIMEOUT);

    #[inline(never)]
    fn dispatch(context: Rc<Context>, request: ShardRequest) -> Option<Serving<ShardResponse>> {
        Some(match request {
            ShardRequest::Verify(request) => Box::pin(async move {
                let stamp = verification::handle_verification(&context, *request).await;
                Some(ShardResponse::Verified(stamp.map_err(i16::from)))
            }),
            ShardRequest::WriteMarker(request) => Box::pin(async move {
                Some(ShardResponse::MarkerResults(markers::write(&context, *request).await))
            }),
            ShardRequest::Lag(LagRequest(queries)) => {
                Box::pin(async move { Some(ShardResponse::Lag(monitor::serve_lag(&context, queries).await)) })
            }
            ShardRequest::NodeReport(NodeReportRequest) => {
                let report = context.monitor.node_report()?;
                Box::pin(ready(Some(ShardResponse::NodeReport(Box::new(report)))))
            }
            ShardRequest::Backlogs(BacklogRequest) => {
                let report = context.monitor.attention.node_report()?;
                Box::pin(ready(Some(ShardResponse::Backlogs(Box::new(report)))))
            }
            ShardRequest::Queue(request) => context.hooks.get()?.serve_queue_request(request),
            ShardRequest::Transfer(request) => Box::pin(async move {
                Some(ShardResponse::Transferred(transfer::serve(&context, *request).await.map_err(i16::from)))
            }),
            ShardRequest::Forward(request) => Box::pin(async move {
                Some(ShardResponse::Forwarded(Box::new(forward::serve(&context, *request).await?)))
            }),
            ShardRequest::Coordinate(request) => Box::pin(async move {
                let result = transactions::forward::serve(&context, *request).await;
                Some(ShardResponse::Coordinated(result.map_err(i16::from)))
            }),
            ShardRequest::Hold(request) => {
                context.connections.hold_responses(request);
                Box::pin(ready(Some(ShardResponse::Held(context.connections.has_transactional_call()))))
            }
            ShardRequest::Operation(request) => Box::pin(async move {
                Some(ShardResponse::Operation(operations::serve_peer(context, request).await?))
            }),
            ShardRequest::FanOut(request) => Box::pin(async move {
                Some(ShardResponse::FanOut(super::fan_out::serve(context, *request).await))
            }),
            ShardRequest::Service(id, request) => context.services.dispatch(&context, id, &request)?,
        })
    }

    fn encode(request: ShardRequest) -> Option<ShardRequest> {
        Some(request)
    }

    fn decode(response: ShardResponse) -> Option<ShardResponse> {
        Some(response)
    }
}
