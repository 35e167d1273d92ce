//! RabbitMQ's management HTTP API.
#![forbid(unsafe_code)]

use std::rc::Rc;

use broker_messaging::Messaging;
use broker_model::config::listener::ListenerId;
use broker_server::net::admission::AcceptRateLimiter;
use reactor::TcpListener;

/// Starts the task that accepts HTTP connections on a listener.
pub fn spawn_acceptor(
    _messaging: &Rc<Messaging>,
    _id: ListenerId,
    _listener: Rc<TcpListener>,
    _rate_limiter: Rc<Option<AcceptRateLimiter>>,
) {
    todo!()
}
