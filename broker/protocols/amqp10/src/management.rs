//! The pair of links through which RabbitMQ's clients declare queues, exchanges and bindings.
//!
//! A request has its method in `subject` and its path in `to`. The response has the status in `subject` and the
//! request's ID in `correlation-id` (the OASIS draft HTTP over AMQP). A pair serves one request at a time.

mod bindings;
mod request;
mod resources;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{LocalBoxFuture, select};
use reactor::sync::Notify;
use wire_amqp10::{
    Attach, DeliveryState, Outcome, Role, Sections, Value, condition, put_descriptor, put_list, put_map,
    section,
};

use self::request::{Rejection, Response};
use crate::failure::{Failure, Result};
use crate::limits::{MANAGEMENT_REQUEST_BYTES_MAX, MANAGEMENT_REQUESTS_MAX};
use crate::link::{Handler, Incoming, Link};
use crate::pairs::Pairs;
use crate::scope::Scope;

const ADDRESS: &str = "/management";
/// A body section with a null value. RabbitMQ's Python client writes it over the header of a request that has no body.
const MISPLACED_BODY: &[u8] = &[0x00, 0x53, 0x77, 0x40];

struct RequestLink {
    link: Rc<Link>,
    pairs: Rc<Pairs>,
    waiting: RefCell<VecDeque<Incoming>>,
    arrived: Notify,
}

struct ResponseLink {
    link: Rc<Link>,
    pairs: Rc<Pairs>,
}

/// Returns whether a client attaches to the management node. The link property `paired` does not show this, because
/// RabbitMQ's Python client sets it on every link.
pub(crate) fn is_management(attach: &Attach) -> bool {
    let address = match attach.role {
        Role::Sender => attach.target.as_ref().and_then(|target| target.address.as_deref()),
        Role::Receiver => attach.source.as_ref().and_then(|source| source.address.as_deref()),
    };
    address == Some(ADDRESS)
}

/// Accepts either link of a pair. Permissions are checked for each request.
pub(crate) fn attach(scope: &Scope, link: Rc<Link>, attach: Attach) -> Result<Rc<dyn Handler>> {
    if attach.source.as_ref().is_some_and(|source| !source.filter.is_empty()) {
        return Err(Failure::link(condition::NOT_IMPLEMENTED, "a management link cannot have a filter"));
    }
    let pairs = Rc::clone(&scope.pairs);
    link.accept(attach.source, attach.target);
    if attach.role == Role::Receiver {
        pairs.insert(&link);
        return Ok(Rc::new(ResponseLink { link, pairs }));
    }
    link.grant(MANAGEMENT_REQUESTS_MAX);
    Ok(Rc::new(RequestLink { link, pairs, waiting: RefCell::default(), arrived: Notify::default() }))
}

impl Handler for RequestLink {
    fn on_message(&self, mut request: Incoming) -> Result {
        if request.transaction.is_some() {
            return Err(Failure::link(
                condition::NOT_IMPLEMENTED,
                "a management request cannot be part of a transaction",
            ));
        }
        if request.payload.len() > MANAGEMENT_REQUEST_BYTES_MAX {
            let reason =
                format!("a management request can have at most {MANAGEMENT_REQUEST_BYTES_MAX} bytes");
            return Err(Failure::link(condition::MESSAGE_SIZE_EXCEEDED, reason));
        }
        self.link.hold(&mut request);
        self.waiting.borrow_mut().push_back(request);
        self.arrived.notify_all();
        Ok(())
    }

    fn run(self: Rc<Self>) -> LocalBoxFuture<'static, Result> {
        Box::pin(async move {
            while self.link.ending().is_none() {
                let next = self.waiting.borrow_mut().pop_front();
                if let Some(request) = next {
                    self.serve(request).await?;
                    reactor::yield_if_needed().await;
                } else {
                    select(pin!(self.arrived.notified()), pin!(self.link.ended())).await;
                }
            }
            Ok(())
        })
    }
}

impl RequestLink {
    async fn serve(&self, request: Incoming) -> Result {
        let payload = request.payload.strip_prefix(MISPLACED_BODY).unwrap_or(&request.payload);
        let (link, sections) = (&self.link, Sections::parse(payload)?);
        let responses = self.pairs.partner_of(link).ok_or_else(|| {
            let reason =
                format!("management link '{}' needs a receiving link with the same name", link.name());
            Failure::link(condition::PRECONDITION_FAILED, reason)
        })?;
        if !request.is_settled {
            link.dispose(request.id, DeliveryState { transaction: None, outcome: Some(Outcome::Accepted) });
        }
        // Waiting before the work means that no response is held outside the output's budget.
        select(pin!(responses.ready()), pin!(link.ended())).await;
        if link.ending().is_some() {
            return Ok(());
        }
        let response = match Box::pin(resources::serve(link.peer(), &sections)).await {
            Ok(response) => response,
            Err(Rejection::Status(status, reason)) => Response::new(status, Value::String(&reason)),
            Err(Rejection::Denied(reason)) => {
                return Err(Failure::session(condition::UNAUTHORIZED_ACCESS, reason));
            }
        };
        // The client may have withdrawn its credit meanwhile.
        select(pin!(responses.ready()), pin!(link.ended())).await;
        if link.ending().is_none() {
            if responses.ending().is_none() {
                responses.send_encoded(encode(sections.message_id().unwrap_or(Value::Null), &response));
            }
            link.grant(link.credit() + 1);
        }
        Ok(())
    }
}

impl Handler for ResponseLink {
    fn on_flow(&self, drain: bool) {
        if drain {
            self.link.finish_drain();
        }
    }

    fn run(self: Rc<Self>) -> LocalBoxFuture<'static, Result> {
        Box::pin(async move {
            self.link.ended().await;
            self.pairs.remove(&self.link);
            Ok(())
        })
    }
}

fn encode(request_id: Value<'_>, response: &Response) -> Vec<u8> {
    let (mut out, status) = (Vec::new(), response.status.to_string());
    put_descriptor(&mut out, section::PROPERTIES);
    put_list(&mut out, &mut |fields| {
        // The fourth field is `subject`, and the sixth is `correlation-id`.
        for field in [Value::Null, Value::Null, Value::Null, Value::String(&status), Value::Null, request_id]
        {
            fields.value(field);
        }
    });
    put_descriptor(&mut out, section::APPLICATION_PROPERTIES);
    put_map(&mut out, &mut |map| {
        map.value(Value::String("http:response")).value(Value::String("1.1"));
    });
    put_descriptor(&mut out, section::AMQP_VALUE);
    out.extend_from_slice(&response.body);
    out
}
