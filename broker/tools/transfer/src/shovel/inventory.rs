//! Selects the queues to drain through the source's management API.
//!
//! AMQP can neither list queues nor read their settings, and some settings make it unsafe to consume from a queue.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_client::error::CliError;
use broker_client::output::pluralize;
use broker_command_line::CommandLine;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use wire_tls::https;

use super::args::ShovelArgs;
use super::connection::explain;
use super::endpoint::{self, Endpoint};
use super::limits::{CONNECT_TIMEOUT, LISTING_BYTES_MAX, LISTING_TIMEOUT};
use super::report::{DeliveryLimit, Queue, State, Status};

/// Returns the selected queues. Fails if a named queue cannot be drained, or if a delivery limit endangers messages.
pub(super) fn list(source: &Endpoint, args: &ShovelArgs) -> Result<Vec<Queue>, CliError> {
    // With statistics, RabbitMQ reports the settings of its last sample instead of the current ones.
    let mut queues: Vec<_> =
        fetch(source, args, "disable_stats=true&enable_queue_totals=true")?.iter().map(parse).collect();
    queues.retain(|queue| args.all || args.queues.contains(&queue.name));
    queues.sort_by(|a, b| (&a.vhost, &a.name).cmp(&(&b.vhost, &b.name)));
    for name in &args.queues {
        let Some(queue) = queues.iter().find(|queue| queue.name == *name) else {
            let vhost = source.vhost.as_deref().unwrap_or_default();
            return Err(CliError::Failed(format!("the source has no queue '{name}' in vhost '{vhost}'")));
        };
        if let State::Skipped(reason) = queue.status().state {
            return Err(CliError::Failed(format!("cannot drain {queue}: {reason}")));
        }
    }
    if queues.iter().any(|queue| queue.delivery_limit == DeliveryLimit::Unknown) {
        add_sampled_limits(source, args, &mut queues)?;
    }
    if !args.allow_delivery_limit {
        check_delivery_limits(&queues)?;
    }
    Ok(queues)
}

/// Takes the unknown delivery limits from the source's statistics, which are a few seconds old. RabbitMQ before 4.2.5
/// reports neither the limit nor the policies of a queue anywhere else.
fn add_sampled_limits(source: &Endpoint, args: &ShovelArgs, queues: &mut [Queue]) -> Result<(), CliError> {
    let overview = get(source, args, "overview")?;
    // RabbitMQ 3 has no default limit, and does not report the effective one.
    let has_no_default =
        overview["rabbitmq_version"].as_str().is_some_and(|version| version.starts_with("3."));
    for row in
        fetch(source, args, "columns=name,vhost,type,arguments,delivery_limit,effective_policy_definition")?
    {
        let sampled = parse(&row);
        let Ok(index) =
            queues.binary_search_by_key(&(&sampled.vhost, &sampled.name), |it| (&it.vhost, &it.name))
        else {
            continue;
        };
        let is_unlimited = has_no_default && !row["effective_policy_definition"].is_null();
        if queues[index].delivery_limit == DeliveryLimit::Unknown {
            queues[index].delivery_limit = match sampled.delivery_limit {
                DeliveryLimit::Unknown if is_unlimited => DeliveryLimit::Unlimited,
                limit => limit,
            };
        }
    }
    Ok(())
}

fn check_delivery_limits(queues: &[Queue]) -> Result<(), CliError> {
    let limited = || queues.iter().filter(|queue| queue.delivery_limit != DeliveryLimit::Unlimited);
    let Some(queue) = limited().min_by_key(|queue| queue.delivery_limit) else { return Ok(()) };
    let risk = "Each interruption of the shovel counts as a delivery, and the source drops or dead-letters the messages \
                that exceed the limit. Pass --allow-delivery-limit to accept that.";
    Err(CliError::Failed(match queue.delivery_limit {
        DeliveryLimit::Deliveries(limit) => format!(
            "nothing was moved, because the source limits the deliveries of {}; the lowest limit is {limit}, on \
             {queue}. {risk} If the source is RabbitMQ and the limit is its default, you can lift it instead, which \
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
             queue is new, and check that the source collects statistics. {risk}"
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
    let limits = [
        &row["delivery_limit"],
        &row["arguments"]["x-delivery-limit"],
        &row["effective_policy_definition"]["delivery-limit"],
    ];
    let text = |key: &str| row[key].as_str().unwrap_or_default().to_owned();
    let remaining = row["messages"].as_u64().unwrap_or(0);
    Queue {
        vhost: text("vhost"),
        name: text("name"),
        delivery_limit: match limits.into_iter().filter_map(Value::as_u64).min() {
            _ if row["type"] != "quorum" => DeliveryLimit::Unlimited,
            Some(limit) => DeliveryLimit::Deliveries(limit),
            None if row["delivery_limit"].is_null() => DeliveryLimit::Unknown,
            None => DeliveryLimit::Unlimited,
        },
        status: Status { state, moved: 0, moved_bytes: 0, remaining }.into(),
    }
}

fn fetch(source: &Endpoint, args: &ShovelArgs, query: &str) -> Result<Vec<Value>, CliError> {
    let vhost =
        source.vhost.as_ref().map(|vhost| format!("/{}", utf8_percent_encode(vhost, NON_ALPHANUMERIC)));
    match get(source, args, &format!("queues{}?{query}", vhost.unwrap_or_default()))? {
        Value::Array(rows) => Ok(rows),
        _ => Err(CliError::Failed(
            "the source's response is not a list of queues; check --from-management".to_owned(),
        )),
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

    /// Publishing to such a queue appends to its topic, so moving it would repeat records for every other reader.
    #[test]
    fn queue_that_reads_a_topic_is_skipped() {
        let queue = |arguments| parse(&json!({ "name": "jobs", "arguments": arguments }));
        assert!(matches!(queue(json!({ "x-source": "orders" })).status().state, State::Skipped(_)));
        assert!(matches!(queue(json!({ "x-max-length": 5 })).status().state, State::Unfinished));
    }
}
