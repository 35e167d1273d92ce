//! Lets management listeners serve the console, by passing their requests to the admin thread.
//!
//! The listener authenticates each request, because the Kafka listener that the console uses may not.

use std::net::SocketAddr;
use std::sync::Arc;

use async_channel::{Receiver, Sender};
use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response};
use futures_channel::oneshot;
use futures_util::StreamExt as _;
use serde_json::Value;
use tokio::time::Instant;
use tower_service::Service as _;

use crate::console::{self, Console, Forwarded};
use crate::limits::ADMIN_CONNECTIONS_MAX;

/// A request, and the channel for its response.
pub(crate) type ForwardedRequest = (Request<Bytes>, oneshot::Sender<Response<Bytes>>);

/// A shard's handle to the console.
#[derive(Debug, Clone)]
pub struct ConsoleClient {
    pub(crate) console: Arc<Console>,
    pub(crate) requests: Sender<ForwardedRequest>,
}

impl ConsoleClient {
    /// Returns whether a browser needs `path` to show the login form.
    pub fn is_public(path: &str) -> bool {
        matches!(path, "/" | "/console/about") || console::files().iter().any(|file| file.path == path)
    }

    /// Returns whether commands run with the ACLs that the operator gave `User:ANONYMOUS`, instead of their user's.
    pub fn uses_anonymous_acls(&self) -> bool {
        self.console.has_authorizer
            && !self.console.is_authorizer_implied
            && self.console.mechanisms.is_empty()
    }

    /// Returns an object with the `user` and the `password` of a session, or `None` if the session has ended.
    pub async fn login_of(&self, token: &str) -> Option<Value> {
        self.console.sessions.lock().await.resume(token, Instant::now())
    }

    /// Serves a request that is public or that the caller has authorized. Returns `None` during a shutdown.
    pub async fn send(&self, from: SocketAddr, mut request: Request<Bytes>) -> Option<Response<Bytes>> {
        request.extensions_mut().insert(Forwarded { from });
        let (reply, response) = oneshot::channel();
        self.requests.send((request, reply)).await.ok()?;
        response.await.ok()
    }
}

/// Serves the requests of all shards with the console's routes.
pub(crate) async fn serve(requests: Receiver<ForwardedRequest>, routes: Router) {
    let respond = move |(request, reply): ForwardedRequest| {
        let responding = routes.clone().call(request.map(Body::from));
        async move {
            let Ok(response) = responding.await;
            let (head, body) = response.into_parts();
            // The console limits the size of its responses.
            if let Ok(body) = to_bytes(body, usize::MAX).await {
                let _ = reply.send(Response::from_parts(head, body));
            }
        }
    };
    requests.for_each_concurrent(ADMIN_CONNECTIONS_MAX, respond).await;
}
