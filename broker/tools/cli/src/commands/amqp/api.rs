//! A client of the management API, on top of the Kafka API `Management`. It turns failures into errors that say
//! what to do.

use std::fmt;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::sanitize;
use broker_client::suggestion;
use broker_command_line::CommandLine;
use broker_operations::Reference;
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use wire::kafka::ErrorCode;
use wire::kafka::management::{ManagementRequest, ManagementResponse};

use super::Result;
use super::kinds::{EXCHANGE, Kind, QUEUE, Scope};

/// The name that stands for the default exchange, whose real name is empty.
pub(super) const DEFAULT_EXCHANGE: &str = "amq.default";

/// The advice for a failure whose reason contains the given text.
const ADVICE: &[(&str, &str)] = &[
    ("Not management user", "this requires `corelane user grant USER --tag management`"),
    ("Not policymaker user", "this requires `corelane user grant USER --tag policymaker`"),
    ("Not administrator user", "this requires `corelane user grant USER --tag administrator`"),
    ("Not monitor user", "this requires `corelane user grant USER --tag monitoring`"),
    ("not authorised to access", "an administrator can allow it with `corelane user grant`"),
    ("for user '", "an administrator can allow it with `corelane user grant`"),
    ("inequivalent arg", "declare it with its current settings, or delete it first"),
    (
        "basic.get not supported by stream",
        "a stream keeps its messages, so read them with `corelane queue peek`",
    ),
    (
        "purge not supported by stream",
        "delete its messages with `corelane topic trim`, on the topic of the stream",
    ),
    ("not a valid message-ttl", "expected a number of milliseconds"),
];

/// A connection, with the virtual host that the command line selects.
pub(crate) struct Api<'a> {
    pub(super) connection: &'a mut Connection,
    /// The value of `--vhost`.
    pub(super) selected_vhost: Option<&'a str>,
}

/// The resource that a request addresses. It is displayed as a phrase such as `queue 'orders'`.
#[derive(Clone)]
pub(crate) struct Target {
    path: String,
    query: String,
    description: String,
    /// The [noun](Kind::noun) and the name, if it is a single object.
    object: Option<(&'static str, String)>,
    /// Whether it is an object that belongs to no virtual host.
    is_global: bool,
}

impl Target {
    /// Returns the resource with these path segments after `/api`.
    pub(crate) fn new(segments: &[&str], description: &str) -> Self {
        let description = sanitize(description);
        Self { path: "/api".to_owned(), query: String::new(), description, object: None, is_global: false }
            .join(segments)
    }

    /// Appends segments to the path.
    pub(crate) fn join(mut self, segments: &[&str]) -> Self {
        for segment in segments {
            self.path.push('/');
            self.path.extend(utf8_percent_encode(segment, NON_ALPHANUMERIC));
        }
        self
    }

    /// Adds a query parameter.
    pub(crate) fn with(mut self, name: &str, value: &str) -> Self {
        self.query.extend([if self.query.is_empty() { "?" } else { "&" }, name, "="]);
        self.query.extend(utf8_percent_encode(value, NON_ALPHANUMERIC));
        self
    }

    /// Adds a query parameter with the value `true` if `is_set`.
    pub(super) fn with_flag(self, name: &str, is_set: bool) -> Self {
        if is_set { self.with(name, "true") } else { self }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.description)
    }
}

impl<'a> Api<'a> {
    /// Fails if the broker lacks the API, as Kafka does.
    pub(crate) fn new(connection: &'a mut Connection, selected_vhost: Option<&'a str>) -> Result<Self> {
        if selected_vhost == Some("") {
            return Err(CliError::Usage(
                "--vhost must not be empty; the default virtual host is /".to_owned(),
            ));
        }
        if !connection.supports_extension::<ManagementRequest>()? {
            return Err(CliError::Failed(format!(
                "the broker at {} does not support AMQP; these commands need Corelane",
                connection.address()
            )));
        }
        Ok(Self { connection, selected_vhost })
    }

    /// Returns the virtual host of the objects that the command names.
    pub(super) fn vhost(&self) -> &'a str {
        self.selected_vhost.unwrap_or("/")
    }

    /// Returns the resource of one object.
    pub(super) fn object(&self, kind: &Kind, name: &str) -> Result<Target> {
        let name = if kind.noun == EXCHANGE.noun { exchange_name(name) } else { name };
        if name.is_empty() {
            return Err(CliError::Usage(format!("the {} name must not be empty", kind.noun)));
        }
        let (description, vhost) = (format!("{} '{name}'", kind.label), self.vhost());
        let target = match kind.scope {
            Scope::Cluster => Target::new(&[kind.path, name], &description),
            Scope::Vhost => {
                Target::new(&[kind.path, vhost, name], &format!("{description} in vhost '{vhost}'"))
            }
        };
        let is_global = matches!(kind.scope, Scope::Cluster);
        Ok(Target { object: Some((kind.noun, name.to_owned())), is_global, ..target })
    }

    /// Returns the resource of all objects of a kind, in the selected virtual host or else in all.
    pub(super) fn collection(&self, kind: &Kind) -> Target {
        let description = &format!("the {}", kind.path);
        match (kind.scope, self.selected_vhost) {
            (Scope::Cluster, _) | (_, None) => Target::new(&[kind.path], description),
            (Scope::Vhost, Some(vhost)) => Target::new(&[kind.path, vhost], description),
        }
    }

    pub(crate) fn get(&mut self, target: &Target) -> Result<Value> {
        parse(&self.send("GET", "read", target, Bytes::new())?.body)
    }

    /// Stores an object, and returns whether it is new.
    pub(crate) fn put(&mut self, action: &str, target: &Target, body: &Value) -> Result<bool> {
        Ok(self.send("PUT", action, target, body.to_string().into())?.status == 201)
    }

    pub(super) fn post(&mut self, action: &str, target: &Target, body: &Value) -> Result<Value> {
        parse(&self.send("POST", action, target, body.to_string().into())?.body)
    }

    pub(crate) fn delete(&mut self, action: &str, target: &Target) -> Result {
        self.send("DELETE", action, target, Bytes::new()).map(drop)
    }

    /// Sends a request that must succeed. `action` is the verb for the error message, such as `declare`.
    pub(super) fn send(
        &mut self,
        method: &str,
        action: &str,
        target: &Target,
        body: Bytes,
    ) -> Result<ManagementResponse> {
        let response = self.exchange(method, target, body)?;
        self.check(action, target, response)
    }

    fn exchange(&mut self, method: &str, target: &Target, body: Bytes) -> Result<ManagementResponse> {
        let path = format!("{}{}", target.path, target.query);
        self.connection.call(&ManagementRequest { method: method.into(), path: path.as_str().into(), body })
    }

    fn check(
        &mut self,
        action: &str,
        target: &Target,
        response: ManagementResponse,
    ) -> Result<ManagementResponse> {
        let context = format!("cannot {action} {target}");
        if response.status < 300 {
            return CliError::check(|| context, response.error_code, None).map(|()| response);
        }
        let failure = parse(&response.body)?;
        // As in RabbitMQ, the reason for an invalid policy has several lines.
        let raw_reason = failure["reason"].as_str().unwrap_or("unknown reason");
        let reason = sanitize(&raw_reason.trim_end().replace("\n\n", ": ").replace('\n', "; "));
        if response.status == 404
            && let Some(message) = self.explain_not_found(target, &reason)?
        {
            return Err(CliError::NotFound(message));
        }
        let advice = ADVICE.iter().find(|(text, _)| reason.contains(text));
        let advice = advice.map(|(_, advice)| format!("; {advice}")).unwrap_or_default();
        let mut message = missing_grant(action, raw_reason).unwrap_or_else(|| format!("{reason}{advice}"));
        if let Some((noun, name)) = missing_object(&reason) {
            message += &self.suggest(noun, name);
        }
        let code = match response.status {
            401 | 403 => return Err(CliError::AccessDenied(format!("{context}: {message}"))),
            404 => ErrorCode::ResourceNotFound,
            500.. => ErrorCode::BrokerNotAvailable,
            _ => ErrorCode::InvalidRequest,
        };
        Err(CliError::Rejected { context, code: code.code(), message: Some(message) })
    }

    /// Names the missing object, unless the reason names another one. The API reports a missing virtual host in the same
    /// way as a missing object in it.
    fn explain_not_found(&mut self, target: &Target, reason: &str) -> Result<Option<String>> {
        let probe = self.object(&EXCHANGE, DEFAULT_EXCHANGE)?.with_flag("disable_stats", true);
        if !target.is_global && self.exchange("GET", &probe, Bytes::new())?.status == 404 {
            let vhost = sanitize(self.vhost());
            return Ok(Some(format!("vhost '{vhost}' does not exist; see `corelane amqp vhost list`")));
        }
        let object = target.object.as_ref();
        let object =
            object.filter(|(noun, _)| !reason.contains('\'') || reason.starts_with(&format!("no {noun} ")));
        Ok(object.map(|(noun, name)| self.describe_missing(target, noun, name)))
    }

    /// Returns the message for an object that does not exist.
    pub(super) fn describe_missing(&mut self, target: &Target, noun: &str, name: &str) -> String {
        let parent = if noun == QUEUE.noun { "" } else { "amqp " };
        let advice = format!("see `corelane {parent}{noun} list`");
        format!("{target} does not exist{}", suggestion::or_advice(self.suggest(noun, name), &advice))
    }

    /// Returns `; did you mean 'x'?` if the name of a queue or an exchange looks misspelled, or else an empty string.
    pub(super) fn suggest(&mut self, noun: &str, name: &str) -> String {
        let wanted = Reference::new(noun, Some(self.vhost()), name);
        suggestion::for_resource(self.connection, wanted)
    }
}

/// Restates a denial on a queue or an exchange, which has RabbitMQ's words, with the grant that the user lacks.
/// `reason` must not be sanitized, because that changes names.
pub(super) fn missing_grant(action: &str, reason: &str) -> Option<String> {
    let (permission, rest) = reason.split_once(" access to ")?;
    let (object, user) = rest.strip_suffix('\'')?.rsplit_once("' refused for user '")?;
    let (object, vhost) = object.rsplit_once("' in vhost '")?;
    let (noun, name) = object.split_once(" '")?;
    let right = match (noun, permission.rsplit(' ').next()?) {
        ("exchange", _) if name == DEFAULT_EXCHANGE => return None,
        // A grant would take this name for a prefix, and so cover other objects.
        _ if name.ends_with('*') => return None,
        ("queue" | "exchange", "configure") => "manage",
        ("queue", "read") if action == "purge" => "manage",
        ("queue", "write") if !["publish to", "redrive"].contains(&action) => "manage",
        ("queue" | "exchange", right @ ("read" | "write")) => right,
        _ => return None,
    };
    let grant =
        CommandLine::new("corelane user grant").name(user).name(right).option(&format!("--{noun}"), name);
    let grant = if vhost == "/" { grant } else { grant.option("--vhost", vhost) };
    Some(sanitize(&format!("access to {noun} '{name}' refused for user '{user}'; this needs `{grant}`")))
}

/// Returns the noun and the name in a reason such as `no queue 'jobs' in vhost '/'`.
fn missing_object(reason: &str) -> Option<(&str, &str)> {
    reason.strip_prefix("no ")?.rsplit_once("' in vhost '")?.0.split_once(" '")
}

/// Returns the name of an exchange in paths and in the output.
pub(super) fn exchange_name(name: &str) -> &str {
    if name.is_empty() { DEFAULT_EXCHANGE } else { name }
}

/// Parses the body of a response. An empty body is `null`.
pub(super) fn parse(body: &[u8]) -> Result<Value> {
    if body.is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(body).map_err(|error| CliError::Protocol(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_grant_keeps_a_control_character_without_printing_it() {
        let reason = "read access to queue 'a\tb' in vhost '/' refused for user 'bob'";
        let message = missing_grant("get from", reason).unwrap();
        let grant = CommandLine::new("corelane user grant bob read").option("--queue", "a\tb");
        assert!(message.ends_with(&format!("`{grant}`")) && !message.contains('\t'), "{message}");
    }
}
