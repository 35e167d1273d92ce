//! Serves the administrative operations for which Kafka has no API, such as creating a link.
//!
//! [`broker_operations`] declares the operations. A feature registers a handler for each on every shard, and clients
//! reach it on any node through the `Management` API. A handler can in turn reach other shards and nodes with [`call`],
//! [`gather_nodes`] and [`gather_shards`]. Those calls have handlers of their own, which no client can invoke.
//! [`Gathered`] keeps their responses together with the nodes that gave none.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::{ShardAddress, ShardId};
use broker_controller::command::{Command, CommandError, Mode};
use broker_metadata::session::Session;
use broker_metadata::view::Access;
use broker_operations::{Operation, from_json, to_json, to_json_text};
use broker_shard::rpc::OperationRequest;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use reactor::resource::ClientKey;
use serde_json::{Value, json};
use wire::kafka::ErrorCode;

use crate::context::Context;
use crate::limits::{
    GATHER_TIMEOUT, OPERATION_BYTES_MAX, OPERATION_CALL_BYTES_MAX, UNPRIVILEGED_OPERATION_BYTES_MAX,
};
use crate::rpc;

/// The result of an operation.
pub type Reply<T> = Result<T, CommandError>;

/// The answer to a question that went to many shards, and the nodes that it lacks.
///
/// Whoever shows `found` must also show `missing_nodes`. Whoever acts on it must call [`Self::complete`].
#[derive(Debug, Default)]
pub struct Gathered<T> {
    /// What the responding shards have reported.
    pub found: T,
    /// The IDs of the live nodes of which at least one shard did not respond.
    pub missing_nodes: BTreeSet<i32>,
}

impl<T> Gathered<Vec<T>> {
    /// Collects the result of [`rpc::gather`].
    ///
    /// A node that was fenced during the call is not missing, because a later call would not ask it.
    pub fn of_responses(
        context: &Context,
        responses: impl IntoIterator<Item = (ShardAddress, Option<T>)>,
    ) -> Self {
        let (image, mut gathered) = (context.shard.image(), Self::default());
        for (ShardAddress { node, .. }, response) in responses {
            match response {
                Some(response) => gathered.found.push(response),
                None if node == image.local_node() || image.is_live(node) => {
                    gathered.missing_nodes.insert(node.0);
                }
                None => {}
            }
        }
        gathered
    }

    /// Like [`Self::of_responses`], for the result of [`gather`]. An error counts as no response.
    pub fn of_replies(context: &Context, replies: Vec<(ShardAddress, Reply<T>)>) -> Self {
        Self::of_responses(context, replies.into_iter().map(|(from, reply)| (from, reply.ok())))
    }
}

impl<T> Gathered<T> {
    /// Converts the answer, and keeps the missing nodes.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Gathered<U> {
        Gathered { found: convert(self.found), missing_nodes: self.missing_nodes }
    }

    /// Returns the answer, or the error of [`require_all`].
    pub fn complete(self) -> Reply<T> {
        require_all(&self.missing_nodes).map(|()| self.found)
    }
}

/// The origin of a request, and the shard that serves it.
pub struct Caller {
    /// The shard that serves the request.
    pub context: Rc<Context>,
    /// The client's session, or the broker's own for a [`call`].
    pub session: Session,
    /// The key to which the client's work is charged, or `None` for a [`call`].
    pub client_key: Option<ClientKey>,
}

impl Caller {
    /// Commits a metadata change on behalf of the client. This works on every node.
    pub async fn propose<C: Command>(&self, command: C) -> Reply<C::Response> {
        let control = &self.context.control;
        let control =
            self.client_key.map_or_else(|| control.clone(), |key| control.on_behalf_of(key, &self.session));
        let outcome = control.propose(vec![command], Mode::Apply).await?.pop();
        outcome.unwrap_or_else(|| {
            Err(CommandError::new(ErrorCode::UnknownServerError, "The command has no outcome."))
        })
    }
}

/// The handlers of one shard, by the name of their operation. The [`Context`] owns them, so they must not own it.
#[derive(Default)]
pub struct Operations {
    for_clients: Handlers,
    for_peers: Handlers,
}

impl Operations {
    /// Serves the operation `O` to clients that have the cluster permission `access`. With `None`, the handler
    /// authorizes each request itself. The handler's future is dropped if the client disconnects.
    pub fn serve<O: Operation, F: Future<Output = Reply<O::Response>> + 'static>(
        &self,
        access: Option<Access>,
        handler: impl Fn(Caller, O) -> F + 'static,
    ) {
        self.for_clients.insert(O::NAME, Handler::new(access, handler));
    }

    /// Serves the operation `O` to the shards of this cluster, which invoke it with [`call`].
    pub fn serve_peers<O: Operation, F: Future<Output = Reply<O::Response>> + 'static>(
        &self,
        handler: impl Fn(Caller, O) -> F + 'static,
    ) {
        self.for_peers.insert(O::NAME, Handler::new(None, handler));
    }
}

/// Returns an `INVALID_REQUEST` error.
pub fn invalid(message: impl Into<String>) -> CommandError {
    CommandError::new(ErrorCode::InvalidRequest, message)
}

/// Fails with a `BROKER_NOT_AVAILABLE` error that names the missing nodes, if there are any.
pub fn require_all(missing_nodes: &BTreeSet<i32>) -> Reply<()> {
    if missing_nodes.is_empty() { Ok(()) } else { Err(no_response(missing_nodes.iter().copied())) }
}

/// Authorizes and serves a client's request, and returns the response as JSON text.
pub async fn serve_client(
    context: &Rc<Context>,
    session: Session,
    client_key: ClientKey,
    operation: &str,
    body: &[u8],
) -> Reply<String> {
    let handler = context.operations.for_clients.get(operation).ok_or_else(|| unknown(operation))?;
    if let Some(access) = handler.access {
        context.shard.with_view(&session, |view| view.authorize_cluster(access))?;
    }
    let limit = match handler.access {
        Some(Access::Alter) => OPERATION_BYTES_MAX,
        _ => UNPRIVILEGED_OPERATION_BYTES_MAX,
    };
    if body.len() > limit {
        return Err(invalid(format!("The request has {} bytes, but the limit is {limit}.", body.len())));
    }
    let body = serde_json::from_slice(body)
        .map_err(|error| invalid(format!("The request is not JSON: {error}.")))?;
    handler.run(Caller { context: Rc::clone(context), session, client_key: Some(client_key) }, body).await
}

/// Invokes an operation on a shard of any node, once that shard has this shard's metadata.
///
/// # Errors
/// Fails with `BROKER_NOT_AVAILABLE` if there is no response. The call may have been served nevertheless.
pub async fn call<O: Operation>(context: &Rc<Context>, to: ShardAddress, request: &O) -> Reply<O::Response> {
    decode_response(to, call_json(context, to, O::NAME, &to_json(request)).await)
}

/// Makes a [`call`] to the first shard of every live node, and waits a limited time for the replies.
pub async fn gather_nodes<O: Operation>(
    context: &Rc<Context>,
    request: &O,
) -> Vec<(ShardAddress, Reply<O::Response>)> {
    gather(context, rpc::live_nodes(context), request, GATHER_TIMEOUT).await
}

/// Makes a [`call`] to every shard of every live node, and waits a limited time for the replies.
pub async fn gather_shards<O: Operation>(
    context: &Rc<Context>,
    request: &O,
) -> Vec<(ShardAddress, Reply<O::Response>)> {
    gather(context, rpc::live_shards(context), request, GATHER_TIMEOUT).await
}

/// Makes a [`call`] to each of `targets` through [`rpc::gather_until_fenced`], and waits up to `timeout` for the replies.
pub async fn gather<O: Operation>(
    context: &Rc<Context>,
    targets: Vec<ShardAddress>,
    request: &O,
    timeout: Duration,
) -> Vec<(ShardAddress, Reply<O::Response>)> {
    let replies = gather_json(context, targets, O::NAME, &to_json(request), timeout).await;
    replies.into_iter().map(|(from, reply)| (from, decode_response(from, reply))).collect()
}

/// Returns the shard that runs cluster-wide background work: the first shard of the live node with the lowest ID.
///
/// Two nodes can disagree for a while, so the work must be fenced by the metadata changes that it proposes.
pub fn coordinator(context: &Context) -> ShardAddress {
    let image = context.shard.image();
    let live = image.nodes().filter(|node| !node.is_fenced).map(|node| node.id);
    ShardAddress::new(live.min().unwrap_or(image.local_node()), ShardId(0))
}

/// Returns whether this shard is the [`coordinator`] and is in contact with the cluster.
pub fn is_coordinator(context: &Context) -> bool {
    coordinator(context) == context.address() && !context.is_isolated()
}

pub(crate) async fn serve_peer(context: Rc<Context>, request: OperationRequest) -> Option<Bytes> {
    let (operation, body) = serde_json::from_slice::<(String, Value)>(&request.0).ok()?;
    // A shard that is still starting has not registered its handlers.
    let handler = context.operations.for_peers.get(&operation)?;
    let reply = handler.run(Caller { context, session: Session::INTERNAL, client_key: None }, body).await;
    let reply = reply.and_then(|body| check_size(format!("[0,{body}]")));
    Some(reply.unwrap_or_else(|error| json!([error.code.code(), error.message]).to_string().into()))
}

#[derive(Default)]
struct Handlers(RefCell<BTreeMap<&'static str, Handler>>);

impl Handlers {
    fn insert(&self, name: &'static str, handler: Handler) {
        assert!(self.0.borrow_mut().insert(name, handler).is_none(), "a shard registers {name} once");
    }

    fn get(&self, name: &str) -> Option<Handler> {
        self.0.borrow().get(name).cloned()
    }
}

/// A handler with its types erased.
#[derive(Clone)]
struct Handler {
    access: Option<Access>,
    start: Rc<StartHandler>,
}

type StartHandler = dyn Fn(Caller, Value) -> serde_json::Result<LocalBoxFuture<'static, Reply<String>>>;

impl Handler {
    fn new<O: Operation, F: Future<Output = Reply<O::Response>> + 'static>(
        access: Option<Access>,
        handler: impl Fn(Caller, O) -> F + 'static,
    ) -> Self {
        let start: Rc<StartHandler> = Rc::new(move |caller, body| {
            let response = Box::pin(handler(caller, from_json(body)?));
            Ok(Box::pin(async move { Ok(to_json_text(&response.await?)) }))
        });
        Self { access, start }
    }

    async fn run(&self, caller: Caller, body: Value) -> Reply<String> {
        // A request without arguments may be `null`.
        let body = if body.is_null() { json!({}) } else { body };
        let response = (self.start)(caller, body)
            .map_err(|error| invalid(format!("The request is invalid: {:.200}.", error.to_string())))?;
        response.await
    }
}

#[inline(never)]
fn call_json<'a>(
    context: &'a Rc<Context>,
    to: ShardAddress,
    operation: &str,
    body: &Value,
) -> LocalBoxFuture<'a, Reply<Value>> {
    let request = encode_request(operation, body);
    Box::pin(async move { decode_reply(to, rpc::call(context, to, request?).await.as_ref()) })
}

#[inline(never)]
fn gather_json<'a>(
    context: &'a Rc<Context>,
    targets: Vec<ShardAddress>,
    operation: &str,
    body: &Value,
    timeout: Duration,
) -> LocalBoxFuture<'a, Vec<(ShardAddress, Reply<Value>)>> {
    let request = encode_request(operation, body);
    Box::pin(async move {
        let requests = match request {
            Ok(request) => targets.into_iter().map(|to| (to, request.clone())).collect(),
            Err(error) => return targets.into_iter().map(|to| (to, Err(error.clone()))).collect(),
        };
        let responses = rpc::gather_until_fenced(context, requests, timeout).await;
        responses.into_iter().map(|(from, response)| (from, decode_reply(from, response.as_ref()))).collect()
    })
}

fn encode_request(operation: &str, body: &Value) -> Reply<OperationRequest> {
    check_size(json!([operation, body]).to_string()).map(OperationRequest)
}

fn decode_reply(from: ShardAddress, response: Option<&Bytes>) -> Reply<Value> {
    let decoded = response.and_then(|response| serde_json::from_slice::<(i16, Value)>(response).ok());
    let (code, body) = decoded.ok_or_else(|| no_response([from.node.0]))?;
    if code == 0 {
        return Ok(body);
    }
    let code = ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError);
    Err(CommandError::new(code, body.as_str().unwrap_or_default()))
}

fn decode_response<T: serde::de::DeserializeOwned>(from: ShardAddress, reply: Reply<Value>) -> Reply<T> {
    from_json(reply?).map_err(|error| {
        let message = format!("The response of node {} is invalid: {error}.", from.node.0);
        CommandError::new(ErrorCode::UnknownServerError, message)
    })
}

/// Checks the size of a message to another shard.
fn check_size(text: String) -> Reply<Bytes> {
    let limit = OPERATION_CALL_BYTES_MAX;
    if text.len() > limit {
        let message = format!("A message between nodes has {} bytes, but the limit is {limit}.", text.len());
        return Err(CommandError::new(ErrorCode::MessageTooLarge, message));
    }
    Ok(text.into())
}

fn no_response(nodes: impl IntoIterator<Item = i32>) -> CommandError {
    let ids: Vec<_> = nodes.into_iter().map(|id| id.to_string()).collect();
    let noun = if ids.len() == 1 { "Node" } else { "Nodes" };
    CommandError::new(ErrorCode::BrokerNotAvailable, format!("{noun} {} did not respond.", ids.join(", ")))
}

fn unknown(operation: &str) -> CommandError {
    invalid(format!("This broker does not have the operation '{operation:.100}'."))
}
