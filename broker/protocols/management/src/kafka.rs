//! The transport over Kafka connections: the API `Management`.

use std::rc::Rc;

use broker_messaging::auth::User;
use broker_metadata::session::Session;
use broker_metadata::view::Access;
use broker_server::operations;
use futures_util::future::LocalBoxFuture;
use reactor::resource::ClientKey;
use wire::kafka::ErrorCode;
use wire::kafka::management::{ManagementRequest, ManagementResponse, OPERATION_METHOD};

use crate::{Management, Request};

impl Management {
    /// Returns the function that serves the requests of Kafka clients. A principal that may alter the cluster is a
    /// superuser.
    pub fn kafka_handler(
        self: &Rc<Self>,
    ) -> Box<dyn Fn(Session, ClientKey, ManagementRequest) -> LocalBoxFuture<'static, ManagementResponse>>
    {
        let management = Rc::clone(self);
        Box::new(move |session, key, request| {
            Box::pin(Rc::clone(&management).serve_kafka(session, key, request))
        })
    }

    async fn serve_kafka(
        self: Rc<Self>,
        session: Session,
        key: ClientKey,
        request: ManagementRequest,
    ) -> ManagementResponse {
        if &*request.method == OPERATION_METHOD {
            let context = &self.messaging.context;
            let (error, body) =
                match operations::serve_client(context, session, key, &request.path, &request.body).await {
                    Ok(body) => (ErrorCode::None, body),
                    Err(error) => (error.code, serde_json::json!({ "reason": error.message }).to_string()),
                };
            let body = body.into();
            return ManagementResponse { throttle_time_ms: 0, error_code: error.code(), status: 0, body };
        }
        let shard = &self.messaging.context.shard;
        // A denial is not a failure here, so it stays out of the audit log.
        let is_superuser =
            shard.with_view(&session, |view| view.unaudited().authorize_cluster(Access::Alter)).is_ok();
        let user = User::of_kafka_client(session, key, is_superuser);
        let (method, target) = (request.method.to_string(), request.path.to_string());
        // The Kafka connection accounts for the response, so its permit is not needed any further.
        let response =
            self.handle(&user, &Request { method, target, body: request.body, ..Request::default() }).await;
        ManagementResponse {
            throttle_time_ms: 0,
            error_code: ErrorCode::None.code(),
            status: response.status as i16,
            body: response.body,
        }
    }
}
