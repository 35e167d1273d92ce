//! How a crate declares the requests that it serves.

use std::any::Any;
use std::cell::OnceCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use broker_shard::rpc::{ShardRequest, ShardResponse};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;

use super::encoding::Message;
use crate::context::Context;

/// A request that is being served. It results in `None` if there is no response.
pub type Serving<T> = LocalBoxFuture<'static, Option<T>>;

/// The requests that one layer of the broker serves on every shard.
pub trait Service: 'static {
    /// An enum with a variant for each [`Request`].
    type Request: Message;
    /// An enum with a variant for each response.
    type Response: Message;

    /// How long a call from this node waits for its caller's metadata. With `None`, such a call is never lost.
    /// Calls from other nodes always have the limit of [`CoreService`](super::CoreService).
    const METADATA_TIMEOUT: Option<Duration> = None;

    /// Passes a request to its handler. Returns `None` if this shard cannot serve it.
    ///
    /// Mark the implementation `#[inline(never)]`. The handlers are then compiled once, and not in every crate that
    /// makes a call (decision 0037).
    fn dispatch(context: Rc<Context>, request: Self::Request) -> Option<Serving<Self::Response>>;

    /// Converts a request to the form in which it travels to another node. Returns `None` if it is too large.
    fn encode(request: Self::Request) -> Option<ShardRequest>;

    /// Converts what another node has sent back. Returns `None` unless it is a response of this service.
    fn decode(response: ShardResponse) -> Option<Self::Response>;
}

/// A request with its own response type. [`rpc_requests!`](crate::rpc_requests) implements it.
pub trait Request {
    /// The service that handles the request.
    type Service: Service;
    /// The response.
    type Response;

    /// Puts the request in its variant.
    fn wrap(self) -> <Self::Service as Service>::Request;

    /// Takes the response out of its variant. Returns `None` for any other variant.
    fn extract(response: <Self::Service as Service>::Response) -> Option<Self::Response>;
}

/// Implements [`Request`] for the variants of a service's enums. A request's variant may hold it in a `Box`.
///
/// After the service, each line has the form `Requests::Variant(Type) => Responses::Variant(Type),`.
#[macro_export]
macro_rules! rpc_requests {
    ($service:ty: $($requests:ident::$sent:ident($request:ty) => $responses:ident::$received:ident($response:ty),)+) => {
        $(impl $crate::rpc::Request for $request {
            type Service = $service;
            type Response = $response;

            fn wrap(self) -> $requests {
                $requests::$sent(self.into())
            }

            fn extract(response: $responses) -> Option<$response> {
                if let $responses::$received(response) = response { Some(response) } else { None }
            }
        })+
    };
}

/// Lets a service with responses of type `R` carry the requests of one that is defined in a crate above it.
pub struct ServiceSlot<R>(OnceCell<Registration<R>>);

struct Registration<R> {
    /// The reference is weak, because the state owns the [`Context`].
    state: Weak<dyn Any>,
    dispatch: ArchiveDispatcher<R>,
}

type ArchiveDispatcher<R> = fn(Rc<Context>, &[u8], fn(Bytes) -> R) -> Option<Serving<R>>;

impl<R> Default for ServiceSlot<R> {
    fn default() -> Self {
        Self(OnceCell::new())
    }
}

impl<R: 'static> ServiceSlot<R> {
    /// Sets the service, and its state on this shard.
    pub fn register<S: Service>(&self, state: &Rc<impl Any>) {
        let dispatch: ArchiveDispatcher<R> = |context, request, wrap| {
            let serving = S::dispatch(context, S::Request::from_archive(request)?)?;
            Some(Box::pin(async move { serving.await?.to_archive().map(wrap) }))
        };
        let state = Rc::downgrade(state);
        assert!(self.0.set(Registration { state, dispatch }).is_ok(), "a shard registers a service once");
    }

    /// Returns the service's state, unless the shard has stopped.
    pub fn get<T: Any>(&self) -> Option<Rc<T>> {
        self.0.get()?.state.upgrade()?.downcast().ok()
    }

    /// Like [`Service::dispatch`], for the [archive](Message::to_archive) of a request. `wrap` receives the archive of
    /// the response.
    pub fn dispatch(
        &self,
        context: &Rc<Context>,
        request: &[u8],
        wrap: fn(Bytes) -> R,
    ) -> Option<Serving<R>> {
        (self.0.get()?.dispatch)(Rc::clone(context), request, wrap)
    }
}
