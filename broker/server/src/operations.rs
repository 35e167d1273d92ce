//! Administrative operations for which Kafka has no API, such as creating a link or a namespace (decision 0070).
//!
//! An operation is named `feature/action`, and takes and returns a JSON document. Each feature registers one
//! [`Feature`] on every shard. Clients reach it on any node through the `Management` API. The feature can in turn
//! reach its instances on other shards and nodes with [`call`], [`gather_nodes`] and [`gather_shards`]. Those calls
//! have a handler of their own, which no client can invoke.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_controller::command::{Command, CommandError, Mode};
use broker_metadata::session::Session;
use broker_metadata::view::Access;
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
pub type Reply = Result<Value, CommandError>;

/// The operations of one feature on one shard. The [`Context`] owns it, so it must not own the context.
pub trait Feature {
    /// Returns the cluster permission that a client needs for `action`, or `None` if [`Self::serve`] authorizes it.
    fn required_access(&self, action: &str) -> Option<Access> {
        Some(if matches!(action, "list" | "status" | "describe") { Access::Describe } else { Access::Alter })
    }

    /// Serves a client's request. The future may be dropped if the client disconnects.
    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply>;

    /// Serves a [`call`] from a shard of this cluster.
    fn serve_peer(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move { Err(request.unknown_action()) })
    }
}

/// One invocation of an operation.
pub struct Request {
    /// The shard that serves the request.
    pub context: Rc<Context>,
    /// The client's session, or the broker's own for a [`call`].
    pub session: Session,
    /// The key to which the client's work is charged, or `None` for a [`call`].
    pub client_key: Option<ClientKey>,
    /// The part of the operation's name that follows the feature.
    pub action: String,
    /// The arguments.
    pub body: Value,
}

impl Request {
    /// Returns a required string argument.
    pub fn text(&self, name: &str) -> Result<&str, CommandError> {
        self.body[name].as_str().ok_or_else(|| invalid(format!("The argument '{name}' must be a string.")))
    }

    /// Returns the error for an action that the feature does not have.
    pub fn unknown_action(&self) -> CommandError {
        unknown(&self.action)
    }

    /// Commits a metadata change on behalf of the client. This works on every node.
    pub async fn propose<C: Command>(&self, command: C) -> Result<C::Response, CommandError> {
        let control = &self.context.control;
        let control =
            self.client_key.map_or_else(|| control.clone(), |key| control.on_behalf_of(key, &self.session));
        let outcome = control.propose(vec![command], Mode::Apply).await?.pop();
        outcome.unwrap_or_else(|| {
            Err(CommandError::new(ErrorCode::UnknownServerError, "The command has no outcome."))
        })
    }
}

/// The features of one shard, by name.
#[derive(Default)]
pub struct Operations(RefCell<BTreeMap<&'static str, Rc<dyn Feature>>>);

impl Operations {
    /// Routes the operations `name/*` to `feature`.
    pub fn register(&self, name: &'static str, feature: Rc<dyn Feature>) {
        assert!(self.0.borrow_mut().insert(name, feature).is_none(), "a shard registers a feature once");
    }

    fn find(&self, operation: &str) -> Result<(Rc<dyn Feature>, String), CommandError> {
        let (name, action) = operation.split_once('/').ok_or_else(|| unknown(operation))?;
        let feature = self.0.borrow().get(name).cloned().ok_or_else(|| unknown(operation))?;
        Ok((feature, action.to_owned()))
    }
}

/// Returns an `INVALID_REQUEST` error.
pub fn invalid(message: impl Into<String>) -> CommandError {
    CommandError::new(ErrorCode::InvalidRequest, message)
}

/// Authorizes and serves a client's request.
pub async fn serve_client(
    context: &Rc<Context>,
    session: Session,
    client_key: ClientKey,
    operation: &str,
    body: &[u8],
) -> Reply {
    let (feature, action) = context.operations.find(operation)?;
    let access = feature.required_access(&action);
    if let Some(access) = access {
        context.shard.with_view(&session, |view| view.authorize_cluster(access))?;
    }
    let limit =
        if access == Some(Access::Alter) { OPERATION_BYTES_MAX } else { UNPRIVILEGED_OPERATION_BYTES_MAX };
    if body.len() > limit {
        return Err(invalid(format!("The request has {} bytes, but the limit is {limit}.", body.len())));
    }
    let body = serde_json::from_slice(body)
        .map_err(|error| invalid(format!("The request is not JSON: {error}.")))?;
    feature
        .serve(Request { context: Rc::clone(context), session, client_key: Some(client_key), action, body })
        .await
}

/// Invokes [`Feature::serve_peer`] on a shard of any node, once that shard has this shard's metadata.
///
/// # Errors
/// Fails with `BROKER_NOT_AVAILABLE` if there is no response. The call may have been served nevertheless.
pub async fn call(context: &Rc<Context>, to: ShardAddress, operation: &str, body: &Value) -> Reply {
    let request = encode_request(operation, body)?;
    decode_reply(to, rpc::call(context, to, request).await.as_deref())
}

/// Makes a [`call`] to the first shard of every live node, and waits a limited time for the replies.
pub async fn gather_nodes(
    context: &Rc<Context>,
    operation: &str,
    body: &Value,
) -> Vec<(ShardAddress, Reply)> {
    gather(context, rpc::live_nodes(context), operation, body).await
}

/// Makes a [`call`] to every shard of every live node, and waits a limited time for the replies.
pub async fn gather_shards(
    context: &Rc<Context>,
    operation: &str,
    body: &Value,
) -> Vec<(ShardAddress, Reply)> {
    gather(context, rpc::live_shards(context), operation, body).await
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
    // A shard that is still starting has not registered its features.
    let (feature, action) = context.operations.find(&operation).ok()?;
    let request = Request { context, session: Session::INTERNAL, client_key: None, action, body };
    let reply =
        feature.serve_peer(request).await.and_then(|body| encode(&Value::Array(vec![0.into(), body])));
    Some(reply.unwrap_or_else(|error| json!([error.code.code(), error.message]).to_string().into()))
}

#[inline(never)]
fn gather<'a>(
    context: &'a Rc<Context>,
    targets: Vec<ShardAddress>,
    operation: &str,
    body: &Value,
) -> LocalBoxFuture<'a, Vec<(ShardAddress, Reply)>> {
    let request = encode_request(operation, body);
    Box::pin(async move {
        let requests = match request {
            Ok(request) => targets.into_iter().map(|to| (to, request.clone())).collect(),
            Err(error) => return targets.into_iter().map(|to| (to, Err(error.clone()))).collect(),
        };
        let responses = rpc::gather(context, requests, GATHER_TIMEOUT).await;
        responses
            .into_iter()
            .map(|(from, response)| (from, decode_reply(from, response.as_deref())))
            .collect()
    })
}

fn encode_request(operation: &str, body: &Value) -> Result<OperationRequest, CommandError> {
    encode(&json!([operation, body])).map(OperationRequest)
}

fn decode_reply(from: ShardAddress, response: Option<&Bytes>) -> Reply {
    let decoded = response.and_then(|response| serde_json::from_slice::<(i16, Value)>(response).ok());
    let (code, body) = decoded.ok_or_else(|| no_response(from.node))?;
    if code == 0 {
        return Ok(body);
    }
    let code = ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError);
    Err(CommandError::new(code, body.as_str().unwrap_or_default()))
}

/// Encodes a message to another shard.
fn encode(message: &Value) -> Result<Bytes, CommandError> {
    let (text, limit) = (message.to_string(), OPERATION_CALL_BYTES_MAX);
    if text.len() > limit {
        let message = format!("A message between nodes has {} bytes, but the limit is {limit}.", text.len());
        return Err(CommandError::new(ErrorCode::MessageTooLarge, message));
    }
    Ok(text.into())
}

fn no_response(node: NodeId) -> CommandError {
    CommandError::new(ErrorCode::BrokerNotAvailable, format!("Node {} did not respond.", node.0))
}

fn unknown(operation: &str) -> CommandError {
    invalid(format!("This broker does not have the operation '{operation:.100}'."))
}
