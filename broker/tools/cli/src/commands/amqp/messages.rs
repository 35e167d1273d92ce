//! Publishes and prints messages.

use std::io::{IsTerminal as _, Read as _, stdin};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_client::amqp_messages::{body_of, split};
use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use serde_json::{Value, json};
use wire_text::Text;

use super::api::{Api, exchange_name, parse};
use super::kinds::{EXCHANGE, QUEUE};
use super::{Result, table};
use crate::args::amqp::entities::PublishArgs;
use crate::args::queues::ReadArgs;

/// The size of the largest body whose Base64 form fits into a management request, which is limited to 16 MiB.
const BODY_BYTES_MAX: usize = 11 << 20;
/// The size of messages from which a response may have reached the broker's limit, which also counts their framing.
const FULL_RESPONSE_BYTES: u64 = 15 << 20;
const PERSISTENT: u8 = 2;

pub(super) fn publish(api: &mut Api<'_>, args: &PublishArgs) -> Result {
    let exchange = api.object(&EXCHANGE, args.exchange.as_deref().unwrap_or_default())?.join(&["publish"]);
    let queue = args.queue.as_deref().map(|name| api.object(&QUEUE, name)).transpose()?;
    let mut properties = table(&args.properties);
    if properties["delivery_mode"].is_null() {
        properties["delivery_mode"] = PERSISTENT.into();
    }
    if !args.headers.is_empty() {
        properties["headers"] = table(&args.headers);
    }
    let (key, body) = (args.queue.as_ref().unwrap_or(&args.key), read_body(args)?);
    let message = json!({
        "routing_key": key, "properties": properties,
        "payload": BASE64_STANDARD.encode(&body), "payload_encoding": "base64",
    });
    if api.post("publish to", &exchange, &message)?["routed"] == true {
        let destination = queue.as_ref().unwrap_or(&exchange);
        return output::print_message(&format!("published {} to {destination}", bytes(body.len())));
    }
    Err(match queue {
        Some(queue) => CliError::NotFound(api.describe_missing(&queue, QUEUE.noun, key)),
        None => CliError::Failed(format!(
            "the message was dropped, because {exchange} routes it to no queue with the key '{key}'; see \
             `corelane amqp binding list`"
        )),
    })
}

/// Converts a message of the management API to the JSON output, which has the body in the same fields as a record.
pub(super) fn to_json(message: Value) -> Value {
    let Value::Object(mut fields) = message else { return message };
    let is_base64 = fields.remove("payload_encoding").is_some_and(|encoding| encoding == "base64");
    let body = if is_base64 { "value_base64" } else { "value" };
    for (from, to) in [("payload", body), ("payload_bytes", "size_bytes")] {
        let value = fields.remove(from).unwrap_or_default();
        fields.insert(to.to_owned(), value);
    }
    fields.into()
}

fn read_body(args: &PublishArgs) -> Result<Vec<u8>> {
    let mut body = args.body.clone().unwrap_or_default().into_bytes();
    if args.body.is_none() {
        if stdin().is_terminal() {
            note("type the message body, and end it with Ctrl-D");
        }
        // Base64 in UTF-16 takes almost three bytes for each byte of the body.
        stdin().take(4 * BODY_BYTES_MAX as u64).read_to_end(&mut body)?;
    }
    if args.base64 {
        let text = Text::decode(&body).checked().map_err(|error| CliError::Usage(error.to_string()))?;
        let decoded = BASE64_STANDARD.decode(text.split_ascii_whitespace().collect::<String>());
        body = decoded.map_err(|_| CliError::Usage("the body is not valid Base64".to_owned()))?;
    }
    if body.len() > BODY_BYTES_MAX {
        return Err(CliError::Usage(format!(
            "the body is larger than {} MiB; publish it with an AMQP client",
            BODY_BYTES_MAX >> 20
        )));
    }
    Ok(body)
}

/// Prints the messages in a response of the management API, in JSON with one per line.
pub(super) fn print(api: &mut Api<'_>, response: &[u8], args: &ReadArgs) -> Result {
    let messages = split(response)?;
    if messages.is_empty() && !output::is_json() {
        // The user may be permitted to read the queue, but not to describe it.
        let target = api.object(&QUEUE, &args.queue.name)?;
        match api.get(&target).unwrap_or_default()["messages_awaiting_redelivery"].as_u64() {
            Some(count @ 1..) => note(&format!(
                "no message can be delivered now; the queue has {} waiting for redelivery",
                pluralize(count as usize, "message")
            )),
            _ => note("the queue has no ready messages"),
        }
    }
    let tree = |text: &&str| parse(text.as_bytes()).unwrap_or_default();
    let size =
        |it: Value| it["payload_bytes"].as_u64().unwrap_or(0) + it["properties"].to_string().len() as u64;
    // A peek does not report how many messages are left.
    if messages.len() < args.count.into()
        && messages.last().is_some_and(|last| tree(last)["message_count"] != 0)
        && messages.iter().map(tree).map(size).sum::<u64>() >= FULL_RESPONSE_BYTES
    {
        let count = pluralize(messages.len(), "message");
        note(&format!(
            "stopped after {count}, because a response holds about 16 MiB; the queue may have more"
        ));
    }
    let mut out = Vec::new();
    for (index, message) in messages.into_iter().enumerate() {
        if output::is_json() {
            serde_json::to_writer(&mut out, &to_json(parse(message.as_bytes())?))
                .map_err(std::io::Error::from)?;
            out.push(b'\n');
        } else if args.raw {
            out.extend_from_slice(&body_of(message)?);
            out.extend_from_slice(if args.count > 1 { "\n" } else { "" }.as_bytes());
        } else {
            out.extend((index > 0).then_some(b'\n'));
            out.extend_from_slice(render(&parse(message.as_bytes())?, body_of(message)?.len()).as_bytes());
        }
    }
    output::write(&out)
}

/// Renders the envelope and the properties of a message, followed by the `shown` bytes of its body.
fn render(message: &Value, shown: usize) -> String {
    let mut fields = message["properties"].as_object().cloned().unwrap_or_default();
    let properties: Vec<String> = fields.keys().cloned().collect();
    let size = message["payload_bytes"].as_u64().unwrap_or_default() as usize;
    let summary = [
        Some(bytes(size)),
        (shown < size).then(|| format!("truncated to {shown}")),
        (message["payload_encoding"] == "base64").then(|| "in Base64".to_owned()),
    ];
    let envelope = [
        ("exchange", exchange_name(message["exchange"].as_str().unwrap_or_default()).into()),
        ("routing_key", message["routing_key"].clone()),
        ("redelivered", message["redelivered"].clone()),
        ("body", summary.into_iter().flatten().collect::<Vec<_>>().join(", ").into()),
    ];
    fields.extend(envelope.map(|(key, value)| (key.to_owned(), value)));
    fields.extend(message.get("record").map(|record| ("record".to_owned(), record.clone())));
    let keys =
        ["exchange", "routing_key", "redelivered"].into_iter().chain(message.get("record").map(|_| "record"));
    let keys: Vec<&str> = keys.chain(properties.iter().map(String::as_str)).chain(["body"]).collect();
    let lines = message["payload"].as_str().unwrap_or_default().lines();
    let body: String = lines.map(|line| output::sanitize(&line.replace('\t', "    ")) + "\n").collect();
    output::fields(&fields.into(), &keys) + &body
}

fn bytes(count: usize) -> String {
    pluralize(count, "byte")
}
