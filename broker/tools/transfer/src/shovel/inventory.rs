//! Selects the queues to drain through the source's management API.
//!
//! AMQP can neither list queues nor read their settings, and some settings make it unsafe to consume from a queue.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_client::error::CliError;
use broker_client::output::pluralize;
use broker_command_line::CommandLine;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use wire_tls::https;

use super::args::ShovelArgs;
use super::connection::explain;
use super::delivery_limit::{DeliveryLimit, Policies};
use super::endpoint::{self, Endpoint};
use super::limits::{CONNECT_TIMEOUT, LISTING_BYTES_MAX, LISTING_TIMEOUT};
use super::report::{Queue, State, Status};

/// Returns the selected queues. Fails if a named queue cannot be drained, or if a delivery limit endangers messages.
pub(super) fn list(source: &Endpoint, args: &ShovelArgs) -> Result<Vec<Queue>, CliError> {
    // With statistics, RabbitMQ reports the settings of its last sample instead of the current ones.
    let mut rows = fetch(source, args, "queues", "?disable_stats=true&enable_queue_totals=true")?;
    rows.retain(|row| args.all || args.queues.iter().any(|name| row["name"] == **name));
    rows.sort_by(|a, b| identity(a).cmp(&identity(b)));
    let mut queues: Vec<_> = rows.iter().map(parse).collect();
    for name in &args.queues {
        let Some(queue) = queues.iter().find(|queue| queue.name == *name) else {
            let vhost = source.vhost.as_deref().unwrap_or_default();
            return Err(CliError::Failed(format!("the source has no queue '{name}' in vhost '{vhost}'")));
        };
        if let State::Skipped(reason) = queue.status().state {
            return Err(CliError::Failed(format!("cannot drain {queue}: {reason}")));
        }
    }
    rows.iter().try_for_each(check_auto_delete_is_known)?;
    if queues.iter().any(|queue| queue.delivery_limit == DeliveryLimit::Unknown) {
        resolve_unknown_limits(source, args, &rows, &mut queues)?;
    }
    if !args.allow_delivery_limit {
        check_delivery_limits(&queues)?;
    }
    Ok(queues)
}

/// Takes the unknown delivery limits from the source's statistics and policies. `rows` has the row of each queue.
fn resolve_unknown_limits(
    source: &Endpoint,
    args: &ShovelArgs,
    rows: &[Value],
    queues: &mut [Queue],
) -> Result<(), CliError> {
    let columns = "?columns=name,vhost,type,arguments,delivery_limit,effective_policy_definition";
    let samples = fetch(source, args, "queues", columns)?;
    let samples: BTreeMap<_, _> = samples.iter().map(|row| (identity(row), row)).collect();
    let policies = Policies::new(
        &get(source, args, "overview")?,
        fetch(source, args, "policies", "")?,
        fetch(source, args, "operator-policies", "")?,
    );
    for (queue, row) in queues.iter_mut().zip(rows) {
        if queue.delivery_limit == DeliveryLimit::Unknown {
            let sampled = samples.get(&identity(row)).copied().unwrap_or(&Value::Null);
            queue.delivery_limit = policies.limit_of(row, sampled);
        }
    }
    Ok(())
}

/// Fails unless a row says whether its queue is auto-delete, because an interruption would delete such a queue.
fn check_auto_delete_is_known(row: &Value) -> Result<(), CliError> {
    if row["auto_delete"].is_boolean() {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "nothing was moved, because the source does not report whether {} is auto-delete; check that the queue \
         is running",
        parse(row)
    )))
}

fn check_delivery_limits(queues: &[Queue]) -> Result<(), CliError> {
    let movable = queues.iter().filter(|queue| !matches!(queue.status().state, State::Skipped(_)));
    let limited = || movable.clone().filter(|queue| queue.delivery_limit != DeliveryLimit::Unlimited);
    let Some(queue) = limited().min_by_key(|queue| queue.delivery_limit) else { return Ok(()) };
    let risk = "Each interruption of the shovel counts as a delivery, and the source drops or dead-letters the messages \
                that exceed the limit. Pass --allow-delivery-limit to accept that.";
    Err(CliError::Failed(match queue.delivery_limit {
        DeliveryLimit::Deliveries(limit) => format!(
            "nothing was moved, because the source limits the deliveries of {}; the lowest limit is {limit}, on \
             {queue}. {risk} If the source is RabbitMQ 4 and the limit is its default, you can lift it instead, which \
             can take a few seconds:\n  {}",
            pluralize(limited().count(), "queue"),
            CommandLine::new("rabbitmqctl set_operator_policy")
                .name("shovel")
                .name(".*")
                .name(r#"{"delivery-limit": -1}"#)
                .option("--vhost", &queue.vhost)
                .flags("--apply-to quorum_queues"),
        ),
        _ => format!(
            "nothing was moved, because the source does not report the delivery limit of {queue}. Try again if the \
             queue or a policy is new. Otherwise, check that the source collects statistics, and that the queue's \
             policies set delivery-limit to -1, or on RabbitMQ 3 do not set it. {risk}"
        ),
    }))
}

fn parse(row: &Value) -> Queue {
    let state = if row["exclusive"] == true {
        State::Skipped("it is exclusive to its connection")
    } else if row["auto_delete"] == true {
        State::Skipped("it is auto-delete, so an interruption would delete its messages")
    } else if row["type"] == "stream" {
        State::Skipped("it is a stream, which keeps consumed messages")
    } else if row["arguments"]["x-source"].is_string() {
        State::Skipped("it reads a topic (x-source), so copy that topic with a link")
    } else {
        State::Unfinished
    };
    let text = |key: &str| row[key].as_str().unwrap_or_default().to_owned();
    let remaining = row["messages"].as_u64().unwrap_or(0);
    Queue {
        vhost: text("vhost"),
        name: text("name"),
        delivery_limit: DeliveryLimit::reported(row),
        status: Status { state, moved: 0, moved_bytes: 0, remaining }.into(),
    }
}

/// Returns the virtual host and the name of a queue.
fn identity(row: &Value) -> (Option<&str>, Option<&str>) {
    (row["vhost"].as_str(), row["name"].as_str())
}

/// Lists the objects of one `kind` in the selected virtual hosts.
fn fetch(source: &Endpoint, args: &ShovelArgs, kind: &str, query: &str) -> Result<Vec<Value>, CliError> {
    let vhost =
        source.vhost.as_ref().map(|vhost| format!("/{}", utf8_percent_encode(vhost, NON_ALPHANUMERIC)));
    match get(source, args, &format!("{kind}{}{query}", vhost.unwrap_or_default()))? {
        Value::Array(rows) => Ok(rows),
        _ => Err(CliError::Failed(format!(
            "the source's response is not a list of {kind}; check --from-management"
        ))),
    }
}

/// Requests `path` from the source's management API.
fn get(source: &Endpoint, args: &ShovelArgs, path: &str) -> Result<Value, CliError> {
    let (host, _) = source.addresses[0].rsplit_once(':').unwrap_or_default();
    let base = match &args.from_management {
        Some(url) if url.contains('@') || !(url.starts_with("http://") || url.starts_with("https://")) => {
            return Err(CliError::Usage(
                "invalid --from-management: expected http[s]://HOST:PORT".to_owned(),
            ));
        }
        Some(url) => url.trim_end_matches('/').to_owned(),
        None if source.tls.is_some() => format!("https://{host}:15671"),
        None => format!("http://{host}:15672"),
    };
    let tls =
        base.starts_with("https").then(|| endpoint::source_properties(args)?.tls_config()).transpose()?;
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .max_redirects(0)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_global(Some(LISTING_TIMEOUT));
    let url = format!("{base}/api/{path}");
    let login = BASE64_STANDARD.encode(format!("{}:{}", source.user, source.password));
    let response =
        https::agent(config.build(), tls).get(url).header("Authorization", format!("Basic {login}")).call();
    let body = response.and_then(|mut it| it.body_mut().with_config().limit(LISTING_BYTES_MAX).read_to_vec());
    let reason = match body.map(|body| serde_json::from_slice(&body)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(_)) => "the response is not a list of queues; check --from-management".to_owned(),
        Err(ureq::Error::StatusCode(401 | 403)) => {
            format!(
                "check the password of '{}', and that it has permissions and the tag management",
                source.user
            )
        }
        Err(ureq::Error::StatusCode(404)) => {
            "not found; check the virtual host and --from-management".to_owned()
        }
        Err(error) => format!(
            "{}; check --from-management, and that the plugin rabbitmq_management is enabled",
            explain(source, error.into_io())
        ),
    };
    Err(CliError::Failed(format!("cannot list the source's queues at {base}: {reason}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn quorum_queue_without_a_reported_limit_is_refused() {
        let check = |row| check_delivery_limits(&[parse(&row)]).map_err(|error| error.to_string());
        assert!(check(json!({ "type": "quorum" })).unwrap_err().contains("does not report"));
        assert!(
            check(json!({ "type": "quorum", "delivery_limit": 20 })).unwrap_err().contains("limit is 20")
        );
        assert_eq!(check(json!({ "type": "quorum", "delivery_limit": "unlimited" })), Ok(()));
        assert_eq!(check(json!({ "type": "classic" })), Ok(()));
    }

    #[test]
    fn queue_that_may_be_auto_delete_is_refused() {
        assert!(check_auto_delete_is_known(&json!({ "type": "classic" })).is_err());
        assert!(check_auto_delete_is_known(&json!({ "type": "classic", "auto_delete": false })).is_ok());
    }

    /// Publishing to such a queue appends to its topic, so moving it would repeat records for every other reader.
    #[test]
    fn queue_that_reads_a_topic_is_skipped() {
        let queue = |arguments| parse(&json!({ "name": "jobs", "arguments": arguments }));
        assert!(matches!(queue(json!({ "x-source": "orders" })).status().state, State::Skipped(_)));
        assert!(matches!(queue(json!({ "x-max-length": 5 })).status().state, State::Unfinished));
    }
}
