//! Lets a crate above this one keep state on every shard and receive calls from other nodes.

use std::any::Any;
use std::cell::OnceCell;
use std::rc::{Rc, Weak};

use broker_config::ids::{NodeId, ShardId};
use broker_shard::transactions::{ShardRequest, ShardResponse};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;

use crate::context::Context;
use crate::transactions::calls;

/// The per-shard state of a higher layer.
pub trait Service: Any {
    /// Serves a request that another node has sent with [`call`]. Returns `None` if the request is malformed.
    fn serve(self: Rc<Self>, request: Bytes) -> LocalBoxFuture<'static, Option<Bytes>>;
}

/// Refers to a shard's service. The reference is weak, because the service owns the [`Context`].
#[derive(Default)]
pub struct ServiceSlot(OnceCell<Weak<dyn Service>>);

impl ServiceSlot {
    /// Sets the service.
    pub fn register<S: Service>(&self, service: &Rc<S>) {
        let service: Weak<S> = Rc::downgrade(service);
        assert!(self.0.set(service).is_ok(), "a shard registers its service once");
    }

    /// Returns the service, unless the shard has stopped.
    pub fn get<S: Service>(&self) -> Option<Rc<S>> {
        (self.0.get()?.upgrade()? as Rc<dyn Any>).downcast().ok()
    }

    pub(crate) async fn serve(&self, request: Bytes) -> Option<Bytes> {
        self.0.get()?.upgrade()?.serve(request).await
    }
}

/// Sends a request to the messaging service of a shard, which serves it once it has this shard's metadata. Returns
/// `None` if there is no response. The request may have been served nevertheless.
pub async fn call(context: &Rc<Context>, to: (NodeId, ShardId), request: Bytes) -> Option<Bytes> {
    match calls::call(context, to, ShardRequest::Messaging(Box::new(request))).await {
        ShardResponse::Messaging(response) => Some(*response),
        _ => None,
    }
}
