//! Serves the web console to administrators.
//!
//! Every request for data carries a login or the token of a session, whose password and tag are checked again each
//! time. A browser never adds that token by itself, so another site cannot make requests on a user's behalf.

use broker_admin::ConsoleClient;
use broker_admin::limits::CONSOLE_INPUT_BYTES_MAX;
use broker_messaging::auth::Role;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use serde_json::Value;

use super::{HttpConnection, read_body, web};
use crate::limits;
use crate::response::{Failure, Result};

const SESSION_HEADER: &str = "x-console-session";

impl HttpConnection<'_> {
    /// Authorizes a request for the console, and passes it on. The reason of a failure is a sentence for the user.
    pub(super) async fn forward(
        &self,
        console: &ConsoleClient,
        request: hyper::Request<Incoming>,
    ) -> Result<hyper::Response<Bytes>> {
        let (head, body) = request.into_parts();
        // Other sites may link to the console, whose page holds no data.
        if let Some(reason) = web(&head.headers).rejection(false).filter(|_| head.uri.path() != "/") {
            return Err(Failure::new(403, "forbidden", reason));
        }
        let body = if ConsoleClient::is_public(head.uri.path()) {
            Bytes::new()
        } else if let Some(token) = head.headers.get(SESSION_HEADER) {
            let login = console.login_of(token.to_str().unwrap_or_default()).await.unwrap_or_default();
            self.authorize(console, &head.headers, &login).await.map_err(Failure::not_authorized)?;
            read_body(body, CONSOLE_INPUT_BYTES_MAX).await?
        } else {
            let body = read_body(body, limits::LOGIN_BYTES_MAX).await?;
            let call: Value = serde_json::from_slice(&body).unwrap_or_default();
            let forbidden = |reason| Failure::new(403, "forbidden", reason);
            self.authorize(console, &head.headers, &call["login"]).await.map_err(forbidden)?;
            body
        };
        let response =
            console.send(self.connection.peer().address(), hyper::Request::from_parts(head, body)).await;
        response.ok_or_else(|| Failure::unavailable("The broker is shutting down."))
    }

    async fn authorize(
        &self,
        console: &ConsoleClient,
        headers: &HeaderMap,
        login: &Value,
    ) -> std::result::Result<(), &'static str> {
        let (name, password) =
            login["user"].as_str().zip(login["password"].as_str()).ok_or("Log in first.")?;
        if self.trusts_locality(name, password.as_bytes()) && web(headers).foreign_host().is_some() {
            return Err("To log in as this user, open the console at localhost or at an IP address.");
        }
        let user = self.log_in(name, password.as_bytes()).await.ok_or("The login failed.")?;
        // The console's commands are Kafka requests, to which scopes do not apply.
        if user.has_scopes() {
            return Err("The console does not accept tokens. Log in with a password.");
        }
        if !user.authorize_role(&self.management.messaging, Role::Administrator) {
            return Err("On this port, the console requires the tag administrator.");
        }
        if console.uses_anonymous_acls() && !user.is_superuser {
            return Err(
                "On this port, the console requires a superuser, because no Kafka listener uses SASL.",
            );
        }
        Ok(())
    }
}
