//! How a crate declares the requests that it serves.

use std::any::{Any, TypeId};
use std::cell::OnceCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use broker_shard::rpc::{ServiceId, ShardRequest, ShardResponse};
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

    /// Identifies the service to other nodes.
    const ID: ServiceId;
    /// How long a call from this node waits for its caller's metadata. With `None`, such a call is never lost.
    /// Calls from other nodes always have the limit of [`CoreService`](super::CoreService).
    const METADATA_TIMEOUT: Option<Duration> = None;

    /// Passes a request to its handler. Returns `None` if this shard cannot serve it.
    ///
    /// Mark the implementation `#[inline(never)]`. The handlers are then compiled once, and not in every
    /// crate that makes a call.
    fn dispatch(context: Rc<Context>, request: Self::Request) -> Option<Serving<Self::Response>>;

    /// Converts a request to the form in which it travels to another node. Returns `None` if it is too large.
    fn encode(request: Self::Request) -> Option<ShardRequest> {
        Some(ShardRequest::Service(Self::ID, request.to_archive()?))
    }

    /// Converts what another node has sent back. Returns `None` if the request was not served.
    fn decode(response: ShardResponse) -> Option<Self::Response> {
        let ShardResponse::Service(archive) = response else { return None };
        Self::Response::from_archive(&archive)
    }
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

/// The services of one shard that are defined in crates above this one, with their state.
#[derive(Default)]
pub struct Services([OnceCell<Registration>; ServiceId::COUNT]);

struct Registration {
    /// The reference is weak, because the state owns the [`Context`].
    state: Weak<dyn Any>,
    state_type: TypeId,
    dispatch: ArchiveDispatcher,
}

type ArchiveDispatcher = fn(Rc<Context>, &[u8]) -> Option<Serving<ShardResponse>>;

impl Services {
    /// Adds a service, and its state on this shard.
    pub fn register<S: Service, T: Any>(&self, state: &Rc<T>) {
        let dispatch: ArchiveDispatcher = |context, request| {
            let serving = S::dispatch(context, S::Request::from_archive(request)?)?;
            Some(Box::pin(async move { serving.await?.to_archive().map(ShardResponse::Service) }))
        };
        let state: Weak<T> = Rc::downgrade(state);
        let registration = Registration { state, state_type: TypeId::of::<T>(), dispatch };
        assert!(self.0[S::ID as usize].set(registration).is_ok(), "a shard registers a service once");
    }

    /// Returns the state of type `T`, unless it is not registered yet or the shard has stopped.
    pub fn get<T: Any>(&self) -> Option<Rc<T>> {
        let found = self.0.iter().filter_map(OnceCell::get).find(|it| it.state_type == TypeId::of::<T>())?;
        found.state.upgrade()?.downcast().ok()
    }

    /// Like [`Service::dispatch`], for the [archive](Message::to_archive) of a request from another node.
    pub(super) fn dispatch(
        &self,
        context: &Rc<Context>,
        id: ServiceId,
        request: &[u8],
    ) -> Option<Serving<ShardResponse>> {
        (self.0[id as usize].get()?.dispatch)(Rc::clone(context), request)
    }
}
