//! Prints listings and descriptions, with the fields that [`super::kinds`] defines.

use std::collections::BTreeSet;

use broker_client::error::CliError;
use broker_client::operation;
use broker_client::output::{self, note};
use serde_json::{Value, json};

use super::api::{Api, Target, exchange_name};
use super::kinds::{BINDING, CONSUMER, EXCHANGE, Field, Kind, QUEUE};
use super::{Result, queues};
use crate::args::amqp::ListArgs;
use crate::commands::attention::history_table;

/// The number of bindings that a description shows in each direction.
const DESCRIBED_BINDINGS_MAX: u16 = 100;

/// Some rows of a listing.
struct Page {
    rows: Vec<Value>,
    /// The number of rows that match the filter, on all pages.
    matching: u64,
    pages: u64,
}

/// Prints the objects of a kind.
pub(super) fn list(api: &mut Api<'_>, kind: &Kind, args: &ListArgs) -> Result {
    list_at(api, kind, api.collection(kind), args)
}

/// Prints the objects of a kind that `target` selects.
pub(super) fn list_at(api: &mut Api<'_>, kind: &Kind, target: Target, args: &ListArgs) -> Result {
    let Page { rows, matching, pages } = fetch(api, kind, target, args)?;
    if args.page.is_some() && output::is_json() {
        let page = json!({ "rows": rows, "matching": matching, "page": args.page, "pages": pages });
        return output::print(&page, |_| String::new());
    }
    let shown = rows.len();
    output::list(rows, &keys(kind.columns))?;
    if (shown as u64) < matching && !output::is_json() {
        note(&format!("showing {shown} of {matching} {}; select others with --page", kind.path));
    }
    Ok(())
}

/// Prints a queue. Its `history` is null unless the user has asked for it.
pub(super) fn describe_queue(api: &mut Api<'_>, name: &str, history: &Value) -> Result {
    let target = api.object(&QUEUE, name)?;
    let queue = api.get(&target)?;
    note_missing_nodes([&queue]);
    if queue["stale"] == true {
        note("this broker has no controller, so the figures may be stale; see `corelane status`");
    }
    let mut description = row(QUEUE.fields(), &queue);
    description["protocol"] = "amqp".into();
    if description["dead_letter_queue"].is_null() {
        let mut route = queues::dead_letter_route(api, name).ok().flatten();
        if route.take_if(|route| route.is_empty()).is_some() {
            note(&format!("warning: the dead-letter route of {target} leads to no queue that you may see"));
            description["dead_end"] = true.into();
        }
        // Several queues may hold copies of the same dead letters, so their sum would be no count.
        if let Some([only]) = route.as_deref() {
            let holder = api.object(&QUEUE, only)?;
            let stored = api.get(&holder).ok().and_then(|holder| holder["messages"].as_u64());
            let waiting = description["dead_letters_waiting"].as_u64().unwrap_or(0);
            description["dead_letters"] = stored.map(|stored| stored + waiting).into();
        }
        description["dead_letter_queue"] = route.as_ref().map(|route| route.join(", ")).into();
        description["dead_letter_queues"] = route.unwrap_or_default().into();
    } else {
        description["dead_letter_queues"] = json!([description["dead_letter_queue"]]);
    }
    if !history.is_null() {
        description["history"] = history.clone();
    }
    add_bindings(api, &mut description, "bindings", target.join(&["bindings"]))?;
    description["consumer_details"] =
        items(&queue["consumer_details"]).iter().map(|it| row(CONSUMER.fields(), it)).collect();
    output::print(&description, |it| {
        let consumers = output::table(&it["consumer_details"], &keys(&CONSUMER.columns[2..]));
        output::sections([
            output::fields(it, &keys(QUEUE.columns.iter().filter(|(key, _)| !it[*key].is_null()))),
            consumers,
            queue_details(it),
            bindings_table(it, "bindings"),
            history_table(history),
        ])
    })
}

/// Returns the text of the details of a queue that have a value.
fn queue_details(description: &Value) -> String {
    let (mut details, mut shown) = (json!({}), Vec::new());
    for &(key, _) in QUEUE.details {
        let value = &description[key];
        let label = match key {
            "dead" => "total_died",
            "dead_letters_waiting" => "dead_not_yet_forwarded",
            _ => key,
        };
        let is_empty = value.is_null() || *value == json!({}) || (label != key && *value == 0);
        if !is_empty && (*value != false || key == "durable") {
            details[label] = value.clone();
            shown.push(label);
        }
    }
    output::fields(&details, &shown)
}

pub(super) fn describe_exchange(api: &mut Api<'_>, name: &str) -> Result {
    let target = api.object(&EXCHANGE, name)?;
    let exchange = api.get(&target)?;
    note_missing_nodes([&exchange]);
    let mut description = row(EXCHANGE.fields(), &exchange);
    description["missing_nodes"] = items(&exchange["missing_nodes"]).into();
    for (key, role) in [("bindings", "source"), ("incoming_bindings", "destination")] {
        add_bindings(api, &mut description, key, target.clone().join(&["bindings", role]))?;
    }
    output::print(&description, |it| {
        let fields = output::fields(it, &keys(EXCHANGE.fields()));
        output::sections([fields, bindings_table(it, "bindings"), bindings_table(it, "incoming_bindings")])
    })
}

/// Returns the elements of an array, or none for any other value.
pub(super) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// Adds the first bindings at `target` as `key`, and the number of those omitted as `KEY_omitted`.
fn add_bindings(api: &mut Api<'_>, description: &mut Value, key: &str, target: Target) -> Result {
    let first = ListArgs { count: Some(DESCRIBED_BINDINGS_MAX), ..ListArgs::default() };
    let page = fetch(api, &BINDING, target, &first)?;
    description[format!("{key}_omitted")] = page.matching.saturating_sub(page.rows.len() as u64).into();
    description[key] = page.rows.into();
    Ok(())
}

fn bindings_table(description: &Value, key: &str) -> String {
    let table = output::table(&description[key], &keys(&BINDING.columns[1..]));
    match description[format!("{key}_omitted")].as_u64() {
        Some(omitted @ 1..) => format!("{table}and {omitted} more; see `corelane amqp binding list`\n"),
        _ => table,
    }
}

fn fetch(api: &mut Api<'_>, kind: &Kind, target: Target, args: &ListArgs) -> Result<Page> {
    let first = args.sort.as_deref().map(|column| sort_field(kind, column)).transpose()?;
    let mut target = target
        .with("columns", &(paths(kind.fields()) + ",missing_nodes"))
        .with("sort", &paths(first.into_iter().chain(&kind.columns[..kind.key_columns])))
        .with_flag("sort_reverse", args.reverse)
        .with("contains", args.text.as_deref().unwrap_or_default());
    if args.page.is_some() || args.count.is_some() {
        let size = args.count.map(|count| count.to_string()).unwrap_or_default();
        target = target.with("page", &args.page.unwrap_or(1).to_string()).with("page_size", &size);
    }
    let response = api.get(&target)?;
    let objects = items(response.get("items").unwrap_or(&response));
    note_missing_nodes(objects);
    Ok(Page {
        rows: objects.iter().map(|object| row(kind.fields(), object)).collect(),
        matching: response["filtered_count"].as_u64().unwrap_or(objects.len() as u64),
        pages: response["page_count"].as_u64().unwrap_or(1),
    })
}

/// Reports the nodes whose figures some objects lack.
fn note_missing_nodes<'a>(objects: impl IntoIterator<Item = &'a Value>) {
    let ids = objects.into_iter().flat_map(|object| items(&object["missing_nodes"]));
    let nodes: BTreeSet<_> = ids.filter_map(|id| i32::try_from(id.as_i64()?).ok()).collect();
    operation::note_missing_nodes(nodes, "some details are unknown");
}

/// Finds a field by its JSON key or its heading.
fn sort_field(kind: &Kind, column: &str) -> Result<&'static Field> {
    let is_named = |key: &str| key == column || output::heading(key).eq_ignore_ascii_case(column);
    kind.fields().find(|(key, _)| is_named(key)).ok_or_else(|| {
        let expected = keys(kind.columns).join(", ");
        CliError::Usage(format!("invalid value '{column}' for --sort: expected one of {expected}"))
    })
}

/// Converts an object of the management API to the flat object that the commands print.
fn row<'a>(fields: impl IntoIterator<Item = &'a Field>, object: &Value) -> Value {
    let member = |&(key, path): &Field| {
        let value = match path.split('.').fold(object, |parent, name| &parent[name]) {
            Value::String(name) if key == "exchange" => exchange_name(name).into(),
            Value::String(_) if key == "type" && object["jms"] == true => "jms".into(),
            Value::Number(rate) if key.ends_with("_byte_rate") => {
                rate.as_f64().map(|rate| rate as i64).into()
            }
            other => other.clone(),
        };
        (key, value)
    };
    fields.into_iter().map(member).collect()
}

fn keys<'a>(fields: impl IntoIterator<Item = &'a Field>) -> Vec<&'static str> {
    fields.into_iter().map(|(key, _)| *key).collect()
}

fn paths<'a>(fields: impl IntoIterator<Item = &'a Field>) -> String {
    fields.into_iter().map(|(_, path)| *path).collect::<Vec<_>>().join(",")
}
