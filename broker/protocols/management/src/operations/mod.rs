//! The administrative operations that span all protocols (decision 0108).
//!
//! Each module serves the operations `feature/*` of one feature, and authorizes them itself.

mod access;
mod forwards;
mod inventory;
mod route;

use std::rc::{Rc, Weak};

use broker_controller::command::CommandError;
use broker_messaging::Messaging;
use broker_messaging::auth::User;
use broker_metadata::view::Access;
use broker_server::operations::{Feature, Reply, Request, invalid};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};
use wire::kafka::ErrorCode;

use crate::limits::OPERATION_ITEMS_MAX;

type Handler = fn(Call) -> LocalBoxFuture<'static, Reply>;

/// Registers the operations on this shard.
pub(crate) fn register(messaging: &Rc<Messaging>) {
    let add = |name, serve: Handler, serve_peer: Option<Handler>| {
        let feature = Handlers { messaging: Rc::downgrade(messaging), serve, serve_peer };
        messaging.context.operations.register(name, Rc::new(feature));
    };
    add("access", |call| access::serve(call).boxed_local(), None);
    add(
        "inventory",
        |call| inventory::serve(call).boxed_local(),
        Some(|call| inventory::serve_peer(call).boxed_local()),
    );
    add("route", |call| route::serve(call).boxed_local(), None);
    add(
        "forwards",
        |call| forwards::serve(call).boxed_local(),
        Some(|call| async move { Ok(forwards::local_pauses(&call)) }.boxed_local()),
    );
}

/// One invocation of an operation.
struct Call {
    messaging: Rc<Messaging>,
    request: Request,
}

impl Call {
    /// Returns the user names in this node's `rocketmq.credentials.file`.
    fn access_keys(&self) -> Vec<String> {
        let Some(keys) = self.request.context.access_keys().next() else { return Vec::new() };
        keys.users()
    }

    /// Requires a permission on the cluster. A denial is audited.
    fn require(&self, access: Access) -> Result<(), CommandError> {
        let Request { context, session, .. } = &self.request;
        Ok(context.shard.with_view(session, |view| view.authorize_cluster(access))?)
    }

    /// Returns whether the caller has a permission on the cluster, without auditing a denial.
    fn has(&self, access: Access) -> bool {
        let Request { context, session, .. } = &self.request;
        context.shard.with_view(session, |view| view.unaudited().authorize_cluster(access)).is_ok()
    }

    /// Returns the caller as a user of virtual hosts. A principal that may alter the cluster is a superuser.
    ///
    /// # Errors
    /// Fails if the caller is another shard.
    fn user(&self) -> Result<User, CommandError> {
        let key =
            self.request.client_key.ok_or_else(|| invalid("Only a client can invoke this operation."))?;
        Ok(User::of_kafka_client(self.request.session.clone(), key, self.has(Access::Alter)))
    }

    /// Returns the argument `limit`: the number of items in one page.
    fn limit(&self) -> usize {
        self.request.body["limit"].as_u64().unwrap_or(u64::MAX).clamp(1, OPERATION_ITEMS_MAX) as usize
    }

    /// Returns the argument `after`, which is the `next` of the previous [`page`].
    fn after(&self) -> Option<&str> {
        self.request.body["after"].as_str()
    }
}

/// A list that drops the items beyond a limit.
struct Capped {
    items: Vec<Value>,
    limit: usize,
    is_truncated: bool,
}

impl Capped {
    fn new(limit: usize) -> Self {
        Self { items: Vec::new(), limit, is_truncated: false }
    }

    fn push(&mut self, item: impl FnOnce() -> Value) {
        self.is_truncated = self.items.len() == self.limit;
        self.items.extend((!self.is_truncated).then(item));
    }
}

/// Returns one page of a list. `next` is `None` on the last page, and `missing_nodes` did not respond.
fn page(items: Vec<Value>, next: Option<&str>, missing_nodes: &[i32]) -> Value {
    let mut page = json!({ "next": next, "missing_nodes": missing_nodes });
    page["items"] = items.into();
    page
}

/// Returns the reference to a resource. Kafka's resources have no virtual host.
fn reference(kind: &str, vhost: Option<&str>, name: &str) -> Value {
    json!({ "kind": kind, "vhost": vhost, "name": name })
}

fn not_found(message: impl Into<String>) -> CommandError {
    CommandError::new(ErrorCode::ResourceNotFound, message)
}

struct Handlers {
    messaging: Weak<Messaging>,
    serve: Handler,
    serve_peer: Option<Handler>,
}

impl Handlers {
    fn run(&self, handler: Option<Handler>, request: Request) -> LocalBoxFuture<'static, Reply> {
        let error = match (handler, self.messaging.upgrade()) {
            (Some(handler), Some(messaging)) => return handler(Call { messaging, request }),
            (None, _) => request.unknown_action(),
            (_, None) => CommandError::new(ErrorCode::BrokerNotAvailable, "The broker is shutting down."),
        };
        std::future::ready(Err(error)).boxed_local()
    }
}

impl Feature for Handlers {
    fn required_access(&self, _action: &str) -> Option<Access> {
        None
    }

    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        self.run(Some(self.serve), request)
    }

    fn serve_peer(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        self.run(self.serve_peer, request)
    }
}
