//! The [RPCs](broker_server::rpc) that this crate serves. The layout of both enums is part of the peer format.

#[cfg(test)]
mod tests;

use std::future::ready;
use std::rc::Rc;

use broker_server::context::Context;
use broker_server::rpc::{Service, Serving};
use broker_shard::rpc::ServiceId;
use futures_util::FutureExt as _;
use rkyv::{Archive, Deserialize, Serialize};

use crate::consume::attachment::serve_recall;
use crate::consume::protocol::{Recall, Recalled};
use crate::transaction::protocol as commit;
use crate::{Messaging, changes, consume, host, publish, stats, temporary};

pub(crate) struct MessagingService;

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Request {
    Publish(publish::Request),
    Consume(consume::Request),
    Recall(Recall),
    Host(host::Request),
    Temporary(temporary::Request),
    Stats(stats::Request),
    Barrier(changes::Request),
    Commit(Box<commit::Request>),
}

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Response {
    Publish(publish::Response),
    Consume(consume::Response),
    Recalled(Recalled),
    Host(host::Response),
    Temporary(temporary::Response),
    Stats(stats::Response),
    Barrier(()),
    Commit(commit::Response),
}

broker_server::rpc_requests! { MessagingService:
    Request::Publish(publish::Request) => Response::Publish(publish::Response),
    Request::Consume(consume::Request) => Response::Consume(consume::Response),
    Request::Recall(Recall) => Response::Recalled(Recalled),
    Request::Host(host::Request) => Response::Host(host::Response),
    Request::Temporary(temporary::Request) => Response::Temporary(temporary::Response),
    Request::Stats(stats::Request) => Response::Stats(stats::Response),
    Request::Barrier(changes::Request) => Response::Barrier(()),
    Request::Commit(commit::Request) => Response::Commit(commit::Response),
}

impl Service for MessagingService {
    type Request = Request;
    type Response = Response;

    const ID: ServiceId = ServiceId::Messaging;

    #[inline(never)]
    fn dispatch(context: Rc<Context>, request: Request) -> Option<Serving<Response>> {
        let messaging = context.services.get::<Messaging>()?;
        Some(match request {
            Request::Publish(request) => boxed(publish::serve(messaging, request).map(Response::Publish)),
            Request::Consume(request) => boxed(consume::serve(messaging, request).map(Response::Consume)),
            Request::Recall(recall) => boxed(ready(Response::Recalled(serve_recall(&messaging, recall)))),
            Request::Host(request) => boxed(host::serve(messaging, request).map(Response::Host)),
            Request::Temporary(request) => {
                boxed(temporary::serve(messaging, request).map(Response::Temporary))
            }
            Request::Stats(request) => boxed(stats::serve(messaging, request).map(Response::Stats)),
            Request::Barrier(request) => boxed(changes::serve(messaging, request).map(Response::Barrier)),
            Request::Commit(request) => {
                boxed(host::intents::serve(messaging, *request).map(Response::Commit))
            }
        })
    }
}

fn boxed(response: impl Future<Output = Response> + 'static) -> Serving<Response> {
    Box::pin(response.map(Some))
}
