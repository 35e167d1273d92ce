//! A client's request, and the means to respond to it exactly once.

use std::rc::Rc;

use broker_ledger::Budget;
use broker_shard::budgets::permit::RequestPermit;
use bytes::Bytes;
use reactor::Priority;
use tracing::info;
use wire_rocketmq::{Command, Encoding, FLAG_RESPONSE, Fields, LANGUAGE_JAVA, request_code, response_code};

use crate::client::{Client, Kind};
use crate::limits::{LATE_ERROR_DELAY, REMARK_BYTES_MAX, REQUEST_OVERHEAD_BYTES};
pub(crate) use crate::outcome::{Failure, Outcome};

/// The ordinal of `V5_0_0` in RocketMQ's `MQVersion`.
const VERSION_5_0: i32 = 413;

/// A decoded request.
pub(crate) struct Request {
    pub(crate) client: Rc<Client>,
    pub(crate) command: Command,
    /// The memory of a send's frame. Any other request is charged to its task, and its permit starts out empty.
    pub(crate) permit: RequestPermit,
}

/// A response that is not an error. The default one reports success.
#[derive(Default)]
pub(crate) struct Response {
    pub(crate) code: i32,
    pub(crate) fields: Fields,
    pub(crate) body: Bytes,
}

/// Completes a request. Dropping it unused closes the connection, so that the client is not left waiting.
pub(crate) struct Responder {
    client: Rc<Client>,
    kind: Kind,
    code: i32,
    opaque: i32,
    encoding: Encoding,
    mode: Mode,
    is_done: bool,
}

/// When the client gets its response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Immediate,
    /// An error is sent only after the client has timed out, because the client would misread it.
    LateErrors,
    OneWay,
}

impl Mode {
    fn of(command: &Command) -> Self {
        let is_java = command.language == LANGUAGE_JAVA;
        match command.code {
            _ if command.is_oneway() => Self::OneWay,
            // Older clients take any error for "no offset", and start at the end of the queue.
            request_code::QUERY_CONSUMER_OFFSET if !is_java || command.version < VERSION_5_0 => {
                Self::LateErrors
            }
            // The Go client takes any response for success, and commits past the message or drops all of its queues.
            request_code::CONSUMER_SEND_MSG_BACK | request_code::GET_CONSUMER_LIST_BY_GROUP if !is_java => {
                Self::LateErrors
            }
            _ => Self::Immediate,
        }
    }
}

impl Request {
    /// Returns the responder. Call this exactly once for each request.
    pub(crate) fn responder(&self) -> Responder {
        self.responder_as(Kind::of(self.command.code))
    }

    /// Like [`Self::responder`], but counts the request against the connection's limit for `kind`.
    pub(crate) fn responder_as(&self, kind: Kind) -> Responder {
        let Command { code, opaque, encoding, .. } = self.command;
        self.client.request_started(kind);
        let (client, mode) = (Rc::clone(&self.client), Mode::of(&self.command));
        Responder { client, kind, code, opaque, encoding, mode, is_done: false }
    }
}

impl Response {
    /// Returns a successful response without a body.
    pub(crate) fn with_fields(fields: Fields) -> Self {
        Self { fields, ..Self::default() }
    }

    /// Returns a successful response without fields.
    pub(crate) fn with_body(body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..Self::default() }
    }
}

impl Responder {
    /// Queues the response, unless the request is one-way. A failure is also counted and logged.
    pub(crate) fn send(mut self, result: Outcome<Response>) {
        self.is_done = true;
        match result {
            Ok(_) if self.mode == Mode::OneWay => {}
            Ok(Response { code, fields, body }) => {
                self.client.output.write(Command { fields, body, ..self.response(code) });
            }
            Err(failure) => self.fail(failure),
        }
    }

    fn response(&self, code: i32) -> Command {
        Command { opaque: self.opaque, flag: FLAG_RESPONSE, ..Command::new(code, self.encoding) }
    }

    fn fail(&self, failure: Failure) {
        let remark = &failure.remark[..failure.remark.floor_char_boundary(REMARK_BYTES_MAX)];
        let is_empty_lookup = match failure.code {
            response_code::TOPIC_NOT_EXIST => self.code == request_code::GET_ROUTEINFO_BY_TOPIC,
            response_code::QUERY_NOT_FOUND => self.code != request_code::CONSUMER_SEND_MSG_BACK,
            code => code == response_code::CONSUMER_NOT_ONLINE,
        };
        if !is_empty_lookup {
            self.report(failure.code, remark);
        }
        let response = Command { remark: Some(remark.to_owned()), ..self.response(failure.code) };
        match self.mode {
            Mode::OneWay => {}
            Mode::LateErrors if !is_empty_lookup => send_late(Rc::clone(&self.client), response),
            Mode::Immediate | Mode::LateErrors => {
                self.client.output.write(response);
            }
        }
    }

    fn report(&self, response: i32, reason: &str) {
        let (client, metrics) = (&self.client, &self.client.metrics);
        metrics.failed_requests.add(1);
        metrics.failed_oneway_requests.add(u64::from(self.mode == Mode::OneWay));
        metrics.unsupported_requests.add(u64::from(response == response_code::REQUEST_CODE_NOT_SUPPORTED));
        if client.context().shard.log_limiter.allows() {
            let request = request_code::name(self.code).unwrap_or("unknown");
            info!(peer = %client.peer().address(), request, response, reason, "RocketMQ request failed");
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if !self.is_done {
            self.client.peer().liveness.mark_closed();
        }
        self.client.metrics.requests.add(1);
        self.client.request_finished(self.kind);
    }
}

/// Sends `response` after [`LATE_ERROR_DELAY`]. Without memory for that, closes the connection, which is also safe.
fn send_late(client: Rc<Client>, response: Command) {
    let parked = client.context().shard.ledger.pool(Budget::Parked).memory();
    let Some(memory) = parked.try_reserve(client.key(), REQUEST_OVERHEAD_BYTES) else {
        return client.peer().liveness.mark_closed();
    };
    let send = async move {
        if reactor::timeout(LATE_ERROR_DELAY, client.peer().liveness.closed()).await.is_err() {
            client.output.write(response);
        }
        drop(memory);
    };
    reactor::spawn(Priority::Latency, "rocketmq-late-error", send).detach();
}
