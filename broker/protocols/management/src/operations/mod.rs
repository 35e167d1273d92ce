//! The administrative operations that span all protocols.
//!
//! Each module serves the operations `feature/*` of one feature, which [`broker_operations`] declares.

mod access;
mod attention;
mod connections;
mod forwards;
mod inventory;
mod node;
mod route;

use std::rc::{Rc, Weak};

use broker_controller::command::CommandError;
use broker_messaging::Messaging;
use broker_messaging::auth::User;
use broker_metadata::view::Access;
use broker_operations::Operation;
use broker_server::operations::{Caller, Reply, invalid};
use wire::kafka::ErrorCode;

use crate::limits::OPERATION_ITEMS_MAX;

/// Registers the operations on this shard.
pub(crate) fn register(messaging: &Rc<Messaging>) {
    access::register(messaging);
    attention::register(messaging);
    connections::register(messaging);
    forwards::register(messaging);
    inventory::register(messaging);
    inventory::serve_with_graph(messaging, None, route::test);
    serve(messaging, Some(Access::Describe), node::describe);
}

/// Serves an operation to the clients that have the cluster permission `access`. With `None`, the handler authorizes
/// each request itself.
fn serve<O: Operation>(
    messaging: &Rc<Messaging>,
    access: Option<Access>,
    handler: impl AsyncFn(&Call, O) -> Reply<O::Response> + Copy + 'static,
) {
    let weak = Rc::downgrade(messaging);
    messaging.context.operations.serve(access, move |caller, request: O| {
        let call = Call::new(&weak, caller);
        async move { handler(&call?, request).await }
    });
}

/// Serves an operation to the other shards of the cluster.
fn serve_peers<O: Operation>(
    messaging: &Rc<Messaging>,
    handler: impl AsyncFn(&Call, O) -> Reply<O::Response> + Copy + 'static,
) {
    let weak = Rc::downgrade(messaging);
    messaging.context.operations.serve_peers(move |caller, request: O| {
        let call = Call::new(&weak, caller);
        async move { handler(&call?, request).await }
    });
}

/// One invocation of an operation.
struct Call {
    messaging: Rc<Messaging>,
    caller: Caller,
}

impl Call {
    fn new(messaging: &Weak<Messaging>, caller: Caller) -> Reply<Self> {
        let stopping = || CommandError::new(ErrorCode::BrokerNotAvailable, "The broker is shutting down.");
        Ok(Self { messaging: messaging.upgrade().ok_or_else(stopping)?, caller })
    }

    /// Returns the user names in this node's `rocketmq.credentials.file`.
    fn access_keys(&self) -> Vec<String> {
        let Some(keys) = self.caller.context.access_keys().next() else { return Vec::new() };
        keys.users()
    }

    /// Returns the names of the superusers, and of the users in this node's `sasl.jaas.config`.
    fn configured_users(&self) -> impl Iterator<Item = &str> {
        let context = &self.caller.context;
        let superusers = context.config.administrators.names.iter().map(String::as_str);
        superusers.chain(context.listener_security.iter().flat_map(|listener| listener.static_users()))
    }

    /// Requires a permission on the cluster. A denial is audited.
    fn require(&self, access: Access) -> Result<(), CommandError> {
        let Caller { context, session, .. } = &self.caller;
        Ok(context.shard.with_view(session, |view| view.authorize_cluster(access))?)
    }

    /// Returns whether the caller has a permission on the cluster, without auditing a denial.
    fn has(&self, access: Access) -> bool {
        let Caller { context, session, .. } = &self.caller;
        context.shard.with_view(session, |view| view.unaudited().authorize_cluster(access)).is_ok()
    }

    /// Returns the caller as a user of virtual hosts. A principal that may alter the cluster is a superuser.
    ///
    /// # Errors
    /// Fails if the caller is another shard.
    fn user(&self) -> Result<User, CommandError> {
        let key =
            self.caller.client_key.ok_or_else(|| invalid("Only a client can invoke this operation."))?;
        Ok(User::of_kafka_client(self.caller.session.clone(), key, self.has(Access::Alter)))
    }
}

/// A list that drops the items beyond a limit.
struct Capped<T> {
    items: Vec<T>,
    limit: usize,
    is_truncated: bool,
}

impl<T> Capped<T> {
    fn new(limit: usize) -> Self {
        Self { items: Vec::new(), limit, is_truncated: false }
    }

    fn push(&mut self, item: impl FnOnce() -> T) {
        self.is_truncated = self.items.len() == self.limit;
        self.items.extend((!self.is_truncated).then(item));
    }
}

/// Returns the number of items that a list may have, given the `limit` of the request.
fn item_limit(requested: Option<usize>) -> usize {
    requested.unwrap_or(usize::MAX).clamp(1, OPERATION_ITEMS_MAX)
}

fn to_strings(texts: &[&str]) -> Vec<String> {
    texts.iter().copied().map(str::to_owned).collect()
}

fn not_found(message: impl Into<String>) -> CommandError {
    CommandError::new(ErrorCode::ResourceNotFound, message)
}
