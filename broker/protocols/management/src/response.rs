//! Responses, and failures with RabbitMQ's status codes and bodies.

use broker_server::operations::Gathered;
use bytes::Bytes;
use reactor::sync::Permit;
use serde_json::{Value, json};
use wire::amqp::{Exception, ReplyCode};

pub(crate) type Result<T = Response> = std::result::Result<T, Failure>;

/// The response to a request.
pub struct Response {
    /// The HTTP status code.
    pub status: u16,
    /// A JSON document, or no bytes.
    pub body: Bytes,
    /// The `Location` header of a new binding.
    pub(crate) location: Option<String>,
    /// The permit of a large response, which the transport keeps until it has sent the body.
    pub(crate) permit: Option<Permit>,
}

/// The reason why a request has failed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) status: u16,
    pub(crate) error: &'static str,
    pub(crate) reason: String,
}

impl Response {
    pub(crate) fn new(status: u16, body: impl Into<Bytes>) -> Self {
        Self { status, body: body.into(), location: None, permit: None }
    }

    pub(crate) fn json(value: &Value) -> Self {
        Self::new(200, value.to_string())
    }

    pub(crate) fn no_content() -> Self {
        Self::new(204, Bytes::new())
    }

    /// Returns the response to a `PUT` request.
    pub(crate) fn stored(is_new: bool) -> Self {
        Self::new(if is_new { 201 } else { 204 }, Bytes::new())
    }
}

impl Failure {
    pub(crate) fn new(status: u16, error: &'static str, reason: impl Into<String>) -> Self {
        Self { status, error, reason: reason.into() }
    }

    pub(crate) fn bad_request(reason: impl Into<String>) -> Self {
        Self::new(400, "bad_request", reason)
    }

    pub(crate) fn unsupported(feature: &str) -> Self {
        Self::bad_request(format!("Corelane does not support {feature}"))
    }

    pub(crate) fn not_authorized(reason: impl Into<String>) -> Self {
        Self::new(401, "not_authorised", reason)
    }

    /// Returns the failure for a path that names no object.
    pub(crate) fn not_found() -> Self {
        Self::new(404, "Object Not Found", "Not Found")
    }

    pub(crate) fn too_large(bytes_max: usize) -> Self {
        Self::new(
            413,
            "payload_too_large",
            format!("the JSON document or value is larger than {bytes_max} bytes"),
        )
    }

    pub(crate) fn unavailable(reason: impl Into<String>) -> Self {
        Self::new(503, "service_unavailable", reason)
    }

    /// Names the object to which the reason refers.
    pub(crate) fn about(self, subject: &str) -> Self {
        Self { reason: format!("{subject}: {}", self.reason), ..self }
    }
}

impl From<Exception> for Failure {
    fn from(Exception { code, reason }: Exception) -> Self {
        match code {
            ReplyCode::AccessRefused | ReplyCode::NotAllowed => Self::not_authorized(reason),
            ReplyCode::NotFound => Self::new(404, "not_found", reason),
            ReplyCode::InternalError | ReplyCode::ResourceError | ReplyCode::ConnectionForced => {
                Self::unavailable(reason)
            }
            _ => Self::bad_request(reason),
        }
    }
}

impl From<Failure> for Response {
    fn from(Failure { status, error, reason }: Failure) -> Self {
        Self::new(status, json!({ "error": error, "reason": reason }).to_string())
    }
}

/// Returns an answer to which every live node has contributed, or else fails with 503. RabbitMQ's clients would take
/// a partial list or sum for the whole.
pub(crate) fn complete<T>(gathered: Gathered<T>) -> Result<T> {
    gathered.complete().map_err(|error| Failure::unavailable(format!("{} Try again.", error.message)))
}
