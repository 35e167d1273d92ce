//! Converts the output or the error of a command into an HTTP response.

use broker_client::error::{CliError, is_retriable};
use broker_metrics::health::Verdict;
use serde_json::{Deserializer, Map, Value, json};
use wire::kafka::ErrorCode;

/// The status, the value of `error` and the meaning of each failure.
pub(super) const FAILURES: [(u16, &str, &str); 8] = [
    (400, "bad_request", "A parameter is missing, unknown or invalid."),
    (401, "unauthorized", "The credentials are missing or wrong."),
    (403, "forbidden", "The user lacks a permission, or the admin port does not admit the client."),
    (404, "not_found", "The resource does not exist."),
    (405, "method_not_allowed", "The path does not support the method."),
    (409, "conflict", "The resource already exists, or the state of the cluster does not allow the change."),
    (413, "too_large", "The body is too large."),
    (
        503,
        "unavailable",
        "The cluster or the API is temporarily unavailable. A change may have taken effect.",
    ),
];

/// A response with a JSON body.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) headers: Map<String, Value>,
    body: Value,
    /// The JSON text of the member `items`, which the body gets without parsing it.
    items: Option<String>,
}

impl Response {
    pub(super) fn new(status: u16, body: Value) -> Self {
        Self { status, headers: Map::new(), body, items: None }
    }

    /// Returns the body as JSON text.
    pub(super) fn text(&self) -> String {
        let body = self.body.to_string();
        match &self.items {
            None => body,
            Some(items) if body == "{}" => format!("{{\"items\":{items}}}"),
            Some(items) => format!("{{\"items\":{items},{}", &body[1..]),
        }
    }

    /// Returns one of the [`FAILURES`].
    pub(super) fn failure(status: u16, message: impl Into<String>) -> Self {
        let error = FAILURES.iter().find(|failure| failure.0 == status).map(|failure| failure.1);
        let response = Self::new(status, json!({ "error": error, "message": message.into() }));
        if status == 401 {
            response.with_header("www-authenticate", "Basic realm=\"Corelane\"")
        } else {
            response
        }
    }

    pub(super) fn with_header(mut self, name: &str, value: &str) -> Self {
        self.headers.insert(name.to_owned(), value.into());
        self
    }

    /// Returns the response to a command that has printed JSON values and notes.
    pub(super) fn of_command(
        success: u16,
        printed: &[u8],
        notes: Vec<String>,
        outcome: Result<(), CliError>,
    ) -> Self {
        let items = std::str::from_utf8(printed).ok().and_then(|text| text.strip_suffix('\n'));
        let items = items.filter(|text| {
            outcome.is_ok() && text.starts_with('[') && !printed[..text.len()].contains(&b'\n')
        });
        let mut body = if items.is_some() { Map::new() } else { merge(printed) };
        if !notes.is_empty() {
            body.insert("warnings".to_owned(), notes.into());
        }
        match outcome {
            Ok(()) | Err(CliError::Unhealthy { verdict: Verdict::Degraded, .. }) => {
                Self { items: items.map(str::to_owned), ..Self::new(success, body.into()) }
            }
            Err(error) => {
                let mut response = Self::failure(status_of(&error), error.cause());
                if !body.is_empty() {
                    response.body["details"] = body.into();
                }
                response
            }
        }
    }
}

/// Combines the values that a command has printed into one object. An array becomes `items`.
fn merge(printed: &[u8]) -> Map<String, Value> {
    let (mut body, mut messages) = (Map::new(), Vec::new());
    for value in Deserializer::from_slice(printed).into_iter::<Value>().map_while(Result::ok) {
        if let Value::Object(members) = value {
            messages.extend(members.get("message").and_then(Value::as_str).map(str::to_owned));
            body.extend(members);
        } else {
            body.insert("items".to_owned(), value);
        }
    }
    if messages.len() > 1 {
        body.insert("message".to_owned(), messages.join("; ").into());
    }
    body
}

fn status_of(error: &CliError) -> u16 {
    match error {
        CliError::Rejected { code, .. } => status_of_code(*code),
        CliError::Usage(_) => 400,
        CliError::AccessDenied(_) => 403,
        CliError::NotFound(_) => 404,
        CliError::Failed(_) => 409,
        _ => 503,
    }
}

fn status_of_code(code: i16) -> u16 {
    use ErrorCode as E;
    match ErrorCode::from_code(code) {
        Some(E::SaslAuthenticationFailed) => 401,
        Some(
            E::TopicAuthorizationFailed
            | E::GroupAuthorizationFailed
            | E::ClusterAuthorizationFailed
            | E::TransactionalIdAuthorizationFailed,
        ) => 403,
        Some(E::UnknownTopicOrPartition | E::GroupIdNotFound | E::ResourceNotFound) => 404,
        Some(
            E::TopicAlreadyExists
            | E::NonEmptyGroup
            | E::UnknownMemberId
            | E::OperationNotAttempted
            | E::PolicyViolation
            | E::SecurityDisabled
            | E::TopicDeletionDisabled
            | E::UnsupportedVersion,
        ) => 409,
        Some(E::UnknownServerError | E::BrokerNotAvailable) | None => 503,
        Some(_) if is_retriable(code) => 503,
        Some(_) => 400,
    }
}
