//! RabbitMQ 4.2's management HTTP API.
//!
//! [`Management::handle`] serves a request on the shard that received it, whatever its transport: HTTP on a management
//! listener, or the Kafka API `Management`, which Corelane's CLI and console use.
//!
//! A shard also serves producers and consumers. Long documents are therefore parsed and built one element at a time,
//! and only a few at once. Fields that describe the Erlang runtime are omitted, unless a known client requires them.
//!
//! See `design/messaging.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod api;
mod document;
mod http;
mod kafka;
mod limits;
mod listing;
mod operations;
mod pauses;
mod request;
mod response;
mod startup;
mod tables;

use std::rc::Rc;

use broker_admin::ConsoleClient;
use broker_messaging::Messaging;
use broker_messaging::auth::User;
use reactor::sync::{Permit, Semaphore};

pub use request::Request;
use response::Failure;
pub use response::Response;
pub use startup::StartupDefinitions;

/// The management API on one shard.
pub struct Management {
    messaging: Rc<Messaging>,
    console: Option<ConsoleClient>,
    /// Limits the large request bodies that HTTP clients may send at a time.
    uploads: Semaphore,
    /// Limits the responses that may be large, while they are built and sent.
    large_responses: Semaphore,
}

impl Management {
    /// Creates the API of a shard. With `console`, its listeners also serve the web console.
    pub fn new(messaging: &Rc<Messaging>, console: Option<ConsoleClient>) -> Rc<Self> {
        operations::register(messaging);
        Rc::new(Self {
            messaging: Rc::clone(messaging),
            console,
            uploads: Semaphore::new(limits::UPLOADS_MAX),
            large_responses: Semaphore::new(limits::LARGE_RESPONSES_MAX),
        })
    }

    /// Authorizes and serves the request of an authenticated user.
    pub async fn handle(&self, user: &User, request: &Request) -> Response {
        api::handle(self, user, request).await.unwrap_or_else(Response::from)
    }
}

/// Waits for a limited time for a permit of `semaphore`.
async fn wait_for_turn(semaphore: &Semaphore) -> Result<Permit, Failure> {
    reactor::timeout(limits::TURN_TIMEOUT, semaphore.acquire(1))
        .await
        .map_err(|_| Failure::unavailable("too many large requests are in progress; try again later"))
}
