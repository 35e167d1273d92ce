//! `corelane queue dead-letters`: shows the latest dead letters of a topic, newest first. `corelane half parked`
//! does the same for a parking topic, and has a null `topic` if there is none.
//!
//! The JSON output is one object with `topic`, `cursor` (null unless there may be older dead letters) and
//! `dead_letters`. Each of those is a record as in `consume --json`, without its `__dlq.errors.*` headers and
//! with these further fields:
//!
//! - `group`, `delivery_count`, `message` and `origin` (`topic`, `partition`, `offset`), which come from those
//!   headers and are null if the record lacks them.
//! - `reason`: `rejected`, `delivery-limit`, `expired`, `undecided`, or else the same as `message`.
//! - `content`: `copied` if the dead letter holds the key, value and headers, `origin` if they were read from
//!   the origin, or `missing` if that failed. In the last case, `error` says why.
//! - `redriven`: whether a redrive has passed the dead letter, or null if the user may not see that.
//!
//! For a group without a dead-letter topic, the command shows the dead records that the broker lists. `topic` is
//! then null, and each entry has only `group`, `origin`, `content`, `error` and the record's key, value and headers.
//!
//! For an AMQP queue, `topic` is null too. The entries are messages as in `queue peek`, oldest first, with the `queue` that
//! holds them, and the `reason` and `timestamp` of their death.

use std::cell::RefCell;
use std::time::Duration;

use broker_client::dead_letter::{self, HEADER_PREFIX, Origin, OriginReader};
use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use broker_client::position::now_ms;
use broker_client::router::Router;
use broker_client::share_group::ShareGroup;
use broker_client::{json_record, queue_settings};
use broker_command_line::CommandLine;
use broker_metadata::topic_name::parking_topic;
use broker_transfer::args::SearchArgs;
use broker_transfer::redrive::checkpoint;
use broker_transfer::search;
use serde_json::{Value, json};
use wire::kafka::record::Record;

use super::resolve::{Queue, api, resolve};
use super::{pop_dead_letter_topic, waiting_dead_letters};
use crate::args::half::ParkedArgs;
use crate::args::queues::{DeadLettersArgs, QueueScope};
use crate::commands::amqp;
use crate::commands::amqp::api::Api;

/// How long an origin may be unreadable before its dead letter is shown without it.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// The fields that hold the contents of a record.
const CONTENT_FIELDS: [&str; 6] = ["amqp", "key", "key_base64", "value", "value_base64", "headers"];

pub(super) fn run(args: &DeadLettersArgs) -> Result<(), CliError> {
    let mut router = Router::connect(RETRY_TIMEOUT)?;
    let mut columns =
        vec!["record", "age_ms", "group", "origin", "reason", "deliveries", "redriven", "key", "value"];
    columns.retain(|column| *column != "group" || args.name.is_none());
    if let Some(topic) = &args.topic {
        return show_topic(args, &mut router, topic, args.name.as_deref(), &columns);
    }
    let name = args.name.as_deref().unwrap_or_default();
    let group = match resolve(&mut router.cluster, name, &args.scope)? {
        Queue::Amqp(vhost) => return show_amqp(args, &mut api(&mut router.cluster, &vhost)?, name),
        Queue::Share(group) => group,
        Queue::Pop(_) => {
            let topic = pop_dead_letter_topic(name);
            if router.retry(|router| router.find_topic(&topic))?.is_none() {
                return print_page(Vec::new(), &[]);
            }
            return show_topic(
                args,
                &mut router,
                &topic,
                None,
                &["record", "age_ms", "redriven", "key", "value"],
            );
        }
    };
    let settings = queue_settings::fetch(&mut router.cluster, name)?;
    let Some(topic) = queue_settings::dead_letter_topic(&settings) else {
        return show_revivable(args, &mut router, &group);
    };
    if !output::is_json() {
        waiting_dead_letters(&group).for_each(|problem| note(&output::sanitize(&problem)));
    }
    show_topic(args, &mut router, topic, Some(name), &columns)
}

/// Runs `corelane half parked`.
pub(crate) fn show_parked(args: &ParkedArgs) -> Result<(), CliError> {
    let (mut router, topic) = (Router::connect(RETRY_TIMEOUT)?, parking_topic(&args.topic));
    if router.retry(|router| router.find_topic(&topic))?.is_none() {
        router.retry(|router| router.topic(&args.topic))?;
        let page = json!({ "topic": null, "cursor": null, "dead_letters": [] });
        return output::print(&page, |_| format!("{} has no parked half messages\n", args.topic));
    }
    let ParkedArgs { count, time_limit_ms, .. } = *args;
    let page = DeadLettersArgs {
        name: None,
        scope: QueueScope::default(),
        topic: None,
        count,
        time_limit_ms,
        cursor: args.cursor.clone(),
    };
    show_topic(
        &page,
        &mut router,
        &topic,
        None,
        &["record", "age_ms", "group", "origin", "redriven", "key", "value"],
    )
}

fn show_topic(
    args: &DeadLettersArgs,
    router: &mut Router,
    topic: &str,
    group: Option<&str>,
    columns: &[&str],
) -> Result<(), CliError> {
    let query = SearchArgs {
        topic: topic.to_owned(),
        headers: group.iter().map(|group| format!("{HEADER_PREFIX}group={group}")).collect(),
        from: "beginning".to_owned(),
        until: "end".to_owned(),
        newest_first: true,
        committed: true,
        count: args.count,
        time_limit_ms: args.time_limit_ms,
        cursor: args.cursor.clone(),
        ..SearchArgs::default()
    };
    let checkpoints = checkpoint::fetch(router, topic, false).ok();
    let reading = RefCell::new((router, OriginReader::for_dead_letters(topic, &[])));
    let render = |partition, record: &Record, _: Option<&str>| {
        let mut letter = describe(topic, partition, record);
        let (router, origins) = &mut *reading.borrow_mut();
        let is_redriven = checkpoints.as_ref().and_then(|checkpoints| {
            let checkpoint = checkpoints.get(&partition);
            checkpoint.map_or(Some(false), |checkpoint| checkpoint.is_done(router, origins, record).ok())
        });
        letter["redriven"] = is_redriven.into();
        Ok(letter.to_string().into_bytes())
    };
    let mut letters = Vec::new();
    let summary = search::find(&query, &render, &mut |rendered| {
        let mut letter: Value = serde_json::from_slice(rendered).unwrap_or_default();
        if letter["content"] == "missing" {
            let (router, origins) = &mut *reading.borrow_mut();
            add_original(&mut letter, router, origins);
        }
        let size_bytes = letter.to_string().len();
        letters.push(letter);
        Ok(size_bytes)
    })?;
    if output::is_json() {
        let page = json!({ "topic": topic, "cursor": summary.cursor, "dead_letters": letters });
        return output::print(&page, |_| String::new());
    }
    output::list(letters.iter().map(row).collect(), columns)?;
    if let Some(cursor) = summary.cursor {
        note(&format!("for older dead letters, add --cursor {cursor}"));
    }
    Ok(())
}

/// Shows the dead records of a group that has no dead-letter topic, by reading them from their origins.
fn show_revivable(args: &DeadLettersArgs, router: &mut Router, group: &ShareGroup) -> Result<(), CliError> {
    group.partitions().try_for_each(|(topic, partition)| group.check(topic, partition))?;
    let (id, mut letters, mut origins) = (group.id.as_str(), Vec::new(), OriginReader::default());
    for origin in group.revivable_origins().into_iter().take(args.count as usize) {
        let mut letter =
            json!({ "group": id, "origin": origin_json(&origin), "content": "missing", "error": null });
        add_original(&mut letter, router, &mut origins);
        letters.push(letter);
    }
    print_page(letters, &["origin", "key", "value"])?;
    if !output::is_json() {
        let revivable = pluralize(group.total(|queue| queue.revivable), "dead record");
        note(&format!(
            "group {id} has no dead-letter topic; `{}` would revive {revivable}, and `{}` one",
            CommandLine::new("corelane redrive").option("--group", id).flags("--dead"),
            CommandLine::new("corelane redrive").option("--queue", id).flags("--record ORIGIN")
        ));
    }
    Ok(())
}

fn show_amqp(args: &DeadLettersArgs, api: &mut Api<'_>, name: &str) -> Result<(), CliError> {
    if args.cursor.is_some() || args.time_limit_ms.is_some() {
        let reason = "--cursor and --time-limit-ms do not apply to an AMQP queue; use --count";
        return Err(CliError::Usage(reason.to_owned()));
    }
    let letters = amqp::queues::dead_letters(api, name, args.count as usize)?;
    print_page(letters, &["queue", "record", "age_ms", "reason", "value"])
}

/// Prints dead letters that are not in a topic.
fn print_page(letters: Vec<Value>, columns: &[&str]) -> Result<(), CliError> {
    if !output::is_json() {
        return output::list(letters.iter().map(row).collect(), columns);
    }
    output::print(&json!({ "topic": null, "cursor": null, "dead_letters": letters }), |_| String::new())
}

fn origin_json(origin: &Origin) -> Value {
    json!({ "topic": origin.topic, "partition": origin.partition, "offset": origin.offset })
}

/// Returns the JSON description of a dead letter, apart from what needs further requests.
fn describe(topic: &str, partition: i32, record: &Record) -> Value {
    let mut letter = to_json_without_description(topic, partition, record);
    let (origin, message) = (Origin::of(record), dead_letter::header(record, "message"));
    let has_content = origin.is_none() || dead_letter::has_copy(record);
    letter["content"] = if has_content { "copied" } else { "missing" }.into();
    letter["error"] = Value::Null;
    letter["origin"] = origin.as_ref().map(origin_json).into();
    letter["group"] = dead_letter::header(record, "group").into();
    letter["delivery_count"] =
        dead_letter::header(record, "delivery.count").and_then(|count| count.parse::<i64>().ok()).into();
    letter["reason"] = message.as_deref().map(reason).into();
    letter["message"] = message.into();
    letter
}

fn to_json_without_description(topic: &str, partition: i32, record: &Record) -> Value {
    let mut value = json_record::to_json(topic, partition, record);
    if let Some(headers) = value["headers"].as_array_mut() {
        headers.retain(|header| !header["key"].as_str().is_some_and(|name| name.starts_with(HEADER_PREFIX)));
    }
    value
}

/// Shortens the messages that Kafka and Corelane put into a dead letter.
fn reason(message: &str) -> &str {
    let reasons = [
        ("rejected", "rejected"),
        ("delivery count", "delivery-limit"),
        ("time to live", "expired"),
        ("stayed undecided", "undecided"),
    ];
    reasons.into_iter().find(|(phrase, _)| message.contains(phrase)).map_or(message, |(_, reason)| reason)
}

/// Fills in the key, value and headers of a dead letter from its origin, or the reason why that is impossible.
fn add_original(letter: &mut Value, router: &mut Router, origins: &mut OriginReader) {
    let origin = Origin {
        topic: letter["origin"]["topic"].as_str().unwrap_or_default().to_owned(),
        partition: letter["origin"]["partition"].as_i64().unwrap_or_default() as i32,
        offset: letter["origin"]["offset"].as_i64().unwrap_or_default(),
    };
    match origins.read(router, &origin) {
        Ok(Some(record)) => {
            let original = to_json_without_description(&origin.topic, origin.partition, &record);
            if let Some(fields) = letter.as_object_mut() {
                fields.retain(|name, _| !CONTENT_FIELDS.contains(&name.as_str()));
                let content = CONTENT_FIELDS.iter();
                fields.extend(
                    content.filter_map(|name| Some(((*name).to_owned(), original.get(name)?.clone()))),
                );
            }
            letter["content"] = "origin".into();
        }
        Ok(None) => letter["error"] = "the original record has been deleted".into(),
        Err(error) => letter["error"] = error.cause().into(),
    }
}

/// Converts a dead letter into a row of the table.
fn row(letter: &Value) -> Value {
    let shown = |name: &str| json_record::shown_field(letter, name);
    let origin = &letter["origin"];
    json!({
        "record": if letter["queue"].is_null() {
            format!("{}/{}", letter["partition"], letter["offset"]).into()
        } else {
            letter["record"].clone()
        },
        "age_ms": letter["timestamp"].as_i64().map(|timestamp| now_ms().saturating_sub(timestamp).max(0)),
        "origin": origin["topic"].as_str().map(|topic| format!("{topic}/{}/{}", origin["partition"], origin["offset"])),
        "queue": letter["queue"],
        "group": letter["group"],
        "reason": letter["reason"],
        "deliveries": letter["delivery_count"],
        "redriven": letter["redriven"],
        "key": shown("key"),
        "value": letter["error"].as_str().map(|error| format!("({error})")).or_else(|| shown("value")),
    })
}
