//! `Management`: Corelane's API that carries requests to RabbitMQ's management API.

use std::rc::Rc;

use broker_metadata::session::Session;
use futures_util::future::LocalBoxFuture;
use reactor::resource::ClientKey;
use wire::kafka::management::{ManagementRequest, ManagementResponse};

use crate::handlers::response::{Response, respond};
use crate::handlers::{Context, IncomingRequest, RequestError};

/// Authorizes and serves a request. The implementation is in a crate on which this one does not depend.
pub type ManagementHandler =
    Box<dyn Fn(Session, ClientKey, ManagementRequest) -> LocalBoxFuture<'static, ManagementResponse>>;

/// Handles a `Management` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: ManagementRequest,
) -> Result<Response, RequestError> {
    let response =
        (request.protocol.management)(request.session.clone(), request.client_key(context), body).await;
    respond(request, &response)
}
