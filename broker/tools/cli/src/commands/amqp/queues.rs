//! The `corelane queue` commands for an AMQP queue.

use broker_client::args::ConfirmArgs;
use broker_client::error::CliError;
use broker_client::operation;
use broker_client::output::{self, note, pluralize, sanitize};
use broker_command_line::CommandLine;
use broker_metadata::messaging::arguments::suggest_queue_argument;
use broker_operations::Reference;
use broker_operations::inventory::{ListDeadLetterQueues, ListQueues};
use serde_json::{Value, json};

use super::api::{Api, DEFAULT_EXCHANGE, Target, parse};
use super::kinds::QUEUE;
use super::{Result, entities, messages, remove, routes, show};
use crate::args::amqp::entities::{ArgumentArgs, DeclareArgs};
use crate::args::queues::{AmqpQueueOptions, CreateQueueArgs, ReadArgs};

/// The highest priority of a JMS message.
const JMS_PRIORITY_MAX: u8 = 9;
/// The number of messages of a dead-letter queue that are searched for the dead letters of one source.
const SEARCHED_MESSAGES_MAX: u16 = 10_000;

pub(crate) fn create(api: &mut Api<'_>, args: &CreateQueueArgs) -> Result {
    let options = &args.amqp;
    let common = DeclareArgs {
        name: args.queue.name.clone(),
        transient: options.transient,
        auto_delete: options.auto_delete,
        table: ArgumentArgs { arguments: options.arguments.clone() },
    };
    entities::declare(api, &QUEUE, &common, json!({}), &queue_arguments(options, args.delivery_limit))?;
    warn_of_unrelated_topic(api, &common.name);
    warn_of_misspellings(options);
    Ok(())
}

pub(crate) fn describe(api: &mut Api<'_>, name: &str, history: &Value) -> Result {
    show::describe_queue(api, name, history)
}

pub(crate) fn delete(
    api: &mut Api<'_>,
    name: &str,
    if_empty: bool,
    if_unused: bool,
    consent: ConfirmArgs,
) -> Result {
    let target = api.object(&QUEUE, name)?.with_flag("if-empty", if_empty).with_flag("if-unused", if_unused);
    check_unprotected(api, "delete", name)?;
    routes::warn_of_sources(api, QUEUE.noun, name);
    remove(api, &target, consent, |api| {
        let queue = api.get(&target).unwrap_or_default();
        let [messages, consumers] = [("messages", "message"), ("consumers", "consumer")]
            .map(|(key, noun)| output::pluralize_if_known(queue[key].as_u64(), noun));
        format!(" with {messages}, and cancel {consumers}")
    })
}

pub(crate) fn purge(api: &mut Api<'_>, name: &str, consent: ConfirmArgs) -> Result {
    let target = api.object(&QUEUE, name)?;
    check_unprotected(api, "purge", name)?;
    let backlog = |count: &Value| {
        format!("{} of {target}", output::pluralize_if_known(count.as_u64(), "ready message"))
    };
    let effect = || Ok(format!("purge {}", backlog(&api.get(&target)?["messages_ready"])));
    if !output::should_apply_effect(consent, effect)? {
        return Ok(());
    }
    let contents = target.clone().join(&["contents"]).with_flag("report", true);
    let report = parse(&api.send("DELETE", "purge", &contents, bytes::Bytes::new())?.body)?;
    output::print_message(&format!("purged {}", backlog(&report["message_count"])))
}

/// Fails if a queue is protected, so that no preview announces what the broker would reject.
fn check_unprotected(api: &mut Api<'_>, action: &str, name: &str) -> Result {
    if is_protected(api, name) {
        let target = api.object(&QUEUE, name)?;
        let remedy = CommandLine::new("corelane queue unprotect").name(name).option("--vhost", api.vhost());
        return Err(CliError::Failed(format!(
            "cannot {action} {target}: it is protected; run `{remedy}` first"
        )));
    }
    Ok(())
}

/// Returns whether a queue is known to be protected.
pub(crate) fn is_protected(api: &mut Api<'_>, name: &str) -> bool {
    let found = api.object(&QUEUE, name).and_then(|target| api.get(&target.with_flag("disable_stats", true)));
    found.is_ok_and(|queue| queue["protected"] == true)
}

/// Sets whether a queue is protected, and returns the words that name the queue.
pub(crate) fn protect(api: &mut Api<'_>, name: &str, is_protected: bool) -> Result<String> {
    let target = api.object(&QUEUE, name)?;
    let (method, action) = if is_protected { ("PUT", "protect") } else { ("DELETE", "unprotect") };
    api.send(method, action, &target.clone().join(&["protection"]), bytes::Bytes::new())?;
    Ok(target.to_string())
}

pub(crate) fn peek(api: &mut Api<'_>, args: &ReadArgs, truncate_bytes: Option<u64>) -> Result {
    let found = fetch_ready_text(api, &args.queue.name, args.count, truncate_bytes)?;
    messages::print(api, &found, args)
}

pub(crate) fn get(api: &mut Api<'_>, args: &ReadArgs, requeue: bool, reject: bool) -> Result {
    let ackmode = match (requeue, reject) {
        (true, _) => "ack_requeue_true",
        (_, true) => "reject_requeue_false",
        _ => "ack_requeue_false",
    };
    let target = api.object(&QUEUE, &args.queue.name)?.join(&["get"]);
    let request = json!({ "count": args.count, "ackmode": ackmode, "encoding": "auto" });
    let taken = api.send("POST", "get messages from", &target, request.to_string().into())?;
    messages::print(api, &taken.body, args)
}

/// Returns up to `count` ready messages that died in the queue `name`, from the queues on its dead-letter route.
pub(crate) fn dead_letters(api: &mut Api<'_>, name: &str, count: usize) -> Result<Vec<Value>> {
    let source = api.object(&QUEUE, name)?.with_flag("disable_stats", true);
    api.get(&source)?;
    let route = dead_letter_route(api, name)?;
    match &route {
        None => note(&format!("{source} has no dead-letter exchange, so it discards its dead messages")),
        Some(queues) if queues.is_empty() => {
            note(&format!("the dead-letter route of {source} leads to no queue that you may see"));
        }
        Some(_) => {}
    }
    let mut letters = Vec::new();
    for queue in route.into_iter().flatten() {
        let found = fetch_ready(api, &queue, SEARCHED_MESSAGES_MAX, None)?;
        let found = show::items(&found);
        let room = count - letters.len();
        letters.extend(found.iter().filter_map(|message| dead_letter(message, name, &queue)).take(room));
        if letters.len() == count {
            break;
        }
        let target = api.object(&QUEUE, &queue)?;
        if api.get(&target).unwrap_or_default()["messages_ready"].as_u64() > Some(found.len() as u64) {
            note(&format!("only the first {} messages of {target} were searched", found.len()));
        }
    }
    Ok(letters)
}

/// Returns the visible queues that receive the dead letters of a queue, or `None` if it has no dead-letter exchange.
pub(super) fn dead_letter_route(api: &mut Api<'_>, name: &str) -> Result<Option<Vec<String>>> {
    let request = ListDeadLetterQueues { queue: Reference::new(QUEUE.noun, Some(api.vhost()), name) };
    operation::call_on(api.connection, &request, &sanitize(&format!("follow the dead letters of {name}")))
}

/// Returns the queue that holds the dead letters of the queue `name`, or `None` if that is a dead-letter queue itself.
pub(super) fn dead_letter_queue(api: &mut Api<'_>, name: &str) -> Result<Option<String>> {
    let target = api.object(&QUEUE, name)?;
    // A queue that is down has no count, and may have consumers.
    let has_consumers = api.get(&target)?["consumers"] != 0;
    let route = dead_letter_route(api, name)?.filter(|route| route.iter().all(|queue| queue != name));
    if route.is_none() && !has_consumers {
        return Ok(None);
    }
    let first = fetch_ready(api, name, 1, Some(1))?;
    let death = &first[0]["properties"]["headers"]["x-death"][0];
    let has_dead_letter = death["queue"].as_str().is_some_and(|origin| origin != name);
    let problem = match route.as_deref() {
        None if has_dead_letter || first[0].is_null() => return Ok(None),
        None => "it has no dead-letter queue, and its own messages wait for its consumers".to_owned(),
        // In a retry loop, the messages that have expired in the other queue are live again.
        Some([queue])
            if dead_letter_route(api, queue)?.is_some_and(|back| back.iter().any(|it| it == name)) =>
        {
            if has_dead_letter && death["reason"] != "expired" {
                return Ok(None);
            }
            format!("it forms a retry loop with '{queue}'; name the queue that holds the failed messages")
        }
        Some(_) if has_dead_letter => return Ok(None),
        Some([queue]) => return Ok(Some(queue.clone())),
        Some([]) => "its dead letters are in no queue that you may see".to_owned(),
        Some(queues) => format!("its dead letters are in '{}'; name one of these", queues.join("' and '")),
    };
    Err(CliError::Failed(sanitize(&format!("cannot redrive {target}: {problem}"))))
}

fn fetch_ready(api: &mut Api<'_>, name: &str, count: u16, truncate_bytes: Option<u64>) -> Result<Value> {
    parse(&fetch_ready_text(api, name, count, truncate_bytes)?)
}

fn fetch_ready_text(
    api: &mut Api<'_>,
    name: &str,
    count: u16,
    truncate_bytes: Option<u64>,
) -> Result<bytes::Bytes> {
    let target = api.object(&QUEUE, name)?.join(&["peek"]).with("count", &count.to_string());
    let truncate = truncate_bytes.map(|bytes| bytes.to_string()).unwrap_or_default();
    Ok(api.send("GET", "read", &target.with("truncate", &truncate), bytes::Bytes::new())?.body)
}

/// Describes a message of `queue` as a dead letter, unless it did not die in `source`.
fn dead_letter(message: &Value, source: &str, queue: &str) -> Option<Value> {
    let deaths = show::items(&message["properties"]["headers"]["x-death"]);
    let death = deaths.iter().find(|death| death["queue"] == source)?;
    let mut letter = messages::to_json(message.clone());
    letter["queue"] = queue.into();
    letter["reason"] = death["reason"].as_str().map(|reason| reason.replace('_', "-")).into();
    letter["timestamp"] = death["time"].as_i64().map(|seconds| seconds.saturating_mul(1000)).into();
    Some(letter)
}

/// Warns if a topic has the name of the queue, but is not the topic that stores its messages.
fn warn_of_unrelated_topic(api: &mut Api<'_>, name: &str) {
    let vhost = Some(api.vhost().to_owned());
    let request = ListQueues { vhost, text: name.to_owned(), names_only: true, ..ListQueues::default() };
    let queues = operation::amqp_queues(api.connection, request).unwrap_or_default();
    if let Some(topic) = queues.into_iter().find(|it| it.queue == name).and_then(|it| it.unrelated_topic) {
        output::note(&format!(
            "warning: the queue does not receive the records of the existing topic {topic}; to consume them, delete the \
             queue and create it with {} (x-source)",
            CommandLine::new("").option("--source", &topic)
        ));
    }
}

/// Warns of misspelled names, which a declaration accepts as in RabbitMQ.
fn warn_of_misspellings(options: &AmqpQueueOptions) {
    for (name, _) in &options.arguments {
        let nearest = suggest_queue_argument(name);
        if !nearest.is_empty() {
            note(&sanitize(&format!("warning: the argument {name} has no effect{nearest}")));
        }
    }
}

/// Describes the ready messages that the limits of a policy may remove from existing queues, if there are any. The
/// count is an upper bound, since a queue may follow another policy.
pub(super) fn loss_by_policy(api: &mut Api<'_>, policy: &Value) -> Option<String> {
    let limits = &policy["definition"];
    let keys = ["max-length", "max-length-bytes", "message-ttl", "max-age", "expires"];
    if policy["apply-to"] == "exchanges" || keys.iter().all(|key| limits[key].is_null()) {
        return None;
    }
    let drops_head = limits["overflow"].as_str().is_none_or(|overflow| overflow == "drop-head");
    let at_risk = |queue: &Value| {
        let (ready, applied) = (queue["messages_ready"].as_u64()?, &queue["effective_policy_definition"]);
        let is_new = |key: &str| !limits[key].is_null() && limits[key] != applied[key];
        let is_tighter = |key: &str| {
            is_new(key) && applied[key].as_u64().is_none_or(|old| limits[key].as_u64() < Some(old))
        };
        let is_too_large = is_tighter("max-length-bytes")
            && queue["message_bytes"].as_u64() > limits["max-length-bytes"].as_u64();
        if is_tighter("message-ttl")
            || is_tighter("expires")
            || is_new("max-age")
            || (drops_head && is_too_large)
        {
            return Some(ready);
        }
        Some(
            limits["max-length"]
                .as_u64()
                .filter(|_| drops_head)
                .map_or(0, |length| ready.saturating_sub(length)),
        )
    };
    // The filter of a listing ignores case unless the pattern turns that off.
    let pattern = format!("(?-i){}", policy["pattern"].as_str()?);
    let listing = Target::new(&[QUEUE.path, api.vhost()], "the queues")
        .with("name", &pattern)
        .with_flag("use_regex", true);
    let (mut messages, mut queues) = (Some(0), 0);
    for number in 1_u64.. {
        let page = match api.get(&listing.clone().with("page", &number.to_string())) {
            Ok(page) => page,
            Err(CliError::AccessDenied(_) | CliError::Unreachable { .. }) => {
                return Some("an unknown number of ready messages".to_owned());
            }
            // The request that sets the policy reports an invalid pattern or virtual host.
            Err(_) => break,
        };
        for count in show::items(&page["items"]).iter().map(&at_risk).filter(|count| *count != Some(0)) {
            messages = messages.zip(count).map(|(sum, count)| sum + count);
            queues += 1;
        }
        if page["page_count"].as_u64() <= Some(number) {
            break;
        }
    }
    let bound = if messages.is_some() { "up to " } else { "" };
    let messages = output::pluralize_if_known(messages, "ready message");
    (queues > 0).then(|| format!("{bound}{messages} from {}", pluralize(queues, "queue")))
}

fn queue_arguments(args: &AmqpQueueOptions, delivery_limit: Option<u32>) -> Value {
    let is_jms = args.kind.as_deref() == Some("jms");
    // An application that declares the queue too calls the default exchange by its empty name.
    let exchange =
        args.dead_letter_exchange.as_deref().map(|name| if name == DEFAULT_EXCHANGE { "" } else { name });
    json!({
        "x-queue-type": if is_jms { Some("classic") } else { args.kind.as_deref() },
        "x-corelane-jms": is_jms.then_some(true),
        "x-message-ttl": args.message_ttl,
        "x-expires": args.expires,
        "x-max-length": args.max_length,
        "x-max-length-bytes": args.max_length_bytes,
        "x-overflow": args.overflow,
        "x-dead-letter-exchange": exchange,
        "x-dead-letter-routing-key": args.dead_letter_routing_key,
        "x-delivery-limit": delivery_limit,
        "x-max-priority": args.max_priority.or(is_jms.then_some(JMS_PRIORITY_MAX)),
        "x-single-active-consumer": args.single_active_consumer.then_some(true),
        "x-max-age": args.max_age.map(format_age),
        "x-source": args.source,
    })
}

/// Formats `x-max-age` in its largest whole unit. A redeclaration must use the same text, and applications
/// usually write `7D` rather than `604800s`.
fn format_age(ms: u64) -> String {
    let seconds = ms.div_ceil(1000);
    let units = [(86_400, 'D'), (3_600, 'h'), (60, 'm')];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds.is_multiple_of(*size)).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / size)
}
