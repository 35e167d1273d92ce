//! The `corelane user` commands that cover all protocols. Each invokes an operation `access/*`.

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, pluralize, sanitize};
use broker_operations::access::{Can, Change, ChangeKind, Decision, Describe, Outcome, Right};
use broker_operations::forwards::Forward;
use broker_operations::{Reference, to_json};
use serde_json::Value;
use wire::kafka::ErrorCode;

use crate::args::user::{CanArgs, GrantArgs, ObjectArgs, RemovalArgs};
use crate::operation;

const DEFAULT_VHOST: &str = "/";

type Result<T = ()> = std::result::Result<T, CliError>;

pub(super) fn grant(connection: &mut Connection, args: &GrantArgs) -> Result {
    let request = rights_change(ChangeKind::Grant, args)?;
    let outcome = operation::call_on(connection, &request, "grant the rights")?;
    print_change(&outcome, &request, &format!("granted {} to user {}", rights_text(&request), args.name))
}

pub(super) fn revoke(
    connection: &mut Connection,
    args: &GrantArgs,
    transfer_to: Option<&str>,
    dry_run: bool,
) -> Result {
    let transfer_to = transfer_to.map(str::to_owned);
    let request = Change { transfer_to, dry_run, ..rights_change(ChangeKind::Revoke, args)? };
    let outcome = operation::call_on(connection, &request, "revoke the rights")?;
    let (rights, user) = (rights_text(&request), &args.name);
    let message = if outcome.changed {
        format!("{} {rights} from user {user}", if dry_run { "would revoke" } else { "revoked" })
    } else {
        format!("user {user} has no grant of {rights}")
    };
    print_change(&outcome, &request, &message)
}

pub(super) fn enable(connection: &mut Connection, user: &str) -> Result {
    let request = Change::new(ChangeKind::Enable, user);
    let outcome = operation::call_on(connection, &request, &format!("enable user {user}"))?;
    let message =
        if outcome.changed { format!("enabled user {user}") } else { format!("user {user} is not disabled") };
    print_change(&outcome, &request, &message)
}

/// Disables or deletes a user.
pub(super) fn remove(connection: &mut Connection, kind: ChangeKind, args: &RemovalArgs) -> Result {
    let RemovalArgs { name: user, transfer_to, force, dry_run } = args;
    let (verb, scope) = match kind {
        ChangeKind::Delete => ("delete", "the connections that used its password"),
        _ => ("disable", "its connections"),
    };
    let purpose = format!("{verb} user {user}");
    let mut request =
        Change { transfer_to: transfer_to.clone(), force: *force, dry_run: true, ..Change::new(kind, user) };
    let preview = operation::call_on(connection, &request, &purpose)?;
    if *dry_run {
        return print_change(&preview, &request, &format!("would {purpose}"));
    }
    // The broker is about to refuse the deletion, and its error names only the first forward.
    if kind == ChangeKind::Delete && !force && !output::is_json() {
        output::write(forwards_text("would pause", &preview.paused, preview.paused_count).as_bytes())?;
    }
    request.dry_run = false;
    let address = connection.address().to_owned();
    let is_locked_out = || {
        Connection::open(&address).is_err_and(|error| error.has_code(&[ErrorCode::SaslAuthenticationFailed]))
    };
    let outcome = match operation::call_on(connection, &request, &purpose) {
        // A user that removes itself loses its connection before the response is sent.
        Err(CliError::Unreachable { .. }) if preview.is_caller && is_locked_out() => preview,
        outcome => outcome?,
    };
    print_change(&outcome, &request, &format!("{verb}d user {user} and closed {scope}"))
}

/// Fails if deleting `user` would pause forwards. It passes for a caller that may not preview the deletion.
pub(crate) fn check_pauses_nothing(user: &str) -> Result {
    let request = Change { dry_run: true, ..Change::new(ChangeKind::Delete, user) };
    let Ok(preview) = operation::call(&request, "preview the deletion") else { return Ok(()) };
    let paused = forwards_text("would pause", &preview.paused, preview.paused_count);
    if paused.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "deleting user {user} {paused}use `corelane user delete` with --transfer-to or --force"
    )))
}

pub(super) fn describe(connection: &mut Connection, user: &str, external: bool) -> Result {
    let request = Describe { user: user.to_owned(), external };
    let description = operation::call_on(connection, &request, &format!("describe user {user}"))?;
    output::print(&to_json(&description), |json| {
        let columns = ["effect", "operations", "kind", "vhost", "name", "protocols", "source"];
        let mut fields = vec!["user", "disabled", "administrator", "mechanisms", "tags"];
        fields.extend(description.summary.has_access_key.then_some("has_access_key"));
        output::sections([
            output::fields(json, &fields),
            output::table(&description.rights.iter().map(right_row).collect(), &columns),
            forwards_text("owns", &description.forwards, description.forwards_count),
            lines("note", &description.notes),
        ])
    })
}

pub(super) fn can(connection: &mut Connection, args: &CanArgs) -> Result {
    let mut objects = objects(&args.objects);
    objects.extend(args.cluster.then(|| Reference::new("cluster", None, "")));
    if args.operation == "login" {
        objects.push(Reference::new("vhost", None, args.objects.vhost.as_deref().unwrap_or(DEFAULT_VHOST)));
    }
    let [object] = &objects[..] else {
        return Err(CliError::Usage(
            "name one object, such as --topic T or --queue Q, or none for login".to_owned(),
        ));
    };
    let request = Can {
        user: args.name.clone(),
        operation: args.operation.clone(),
        object: object.clone(),
        host: args.host.map(|host| host.to_string()),
        client_id: args.client_id.clone(),
        protocol: args.protocol.clone(),
    };
    let decisions = operation::call_on(connection, &request, "check the operation")?;
    // A table would truncate the rule to the width of the terminal.
    let line = |Decision { protocol, operation, allowed, rule }: &Decision| {
        let operation = if operation == "login" { "log in" } else { operation.as_str() };
        let verdict = if *allowed { "allowed" } else { "not allowed" };
        sanitize(&format!("{protocol}: {verdict} to {operation} ({rule})")) + "\n"
    };
    output::print(&to_json(&decisions.items), |_| {
        decisions.items.iter().map(line).chain([lines("note", &decisions.notes)]).collect()
    })
}

fn rights_change(kind: ChangeKind, args: &GrantArgs) -> Result<Change> {
    let objects = objects(&args.objects);
    if objects.is_empty() {
        let flags = "--topic, --queue, --exchange, --mqtt-topic, --group or --transactional-id";
        return Err(CliError::Usage(format!("name an object with {flags}")));
    }
    if args.objects.vhost.is_some() && objects.iter().all(|object| object.vhost.is_none()) {
        return Err(CliError::Usage(
            "--vhost applies to queues, exchanges and MQTT topics; give a topic or group its full name"
                .to_owned(),
        ));
    }
    Ok(Change { rights: args.rights.clone(), objects, ..Change::new(kind, &args.name) })
}

fn objects(args: &ObjectArgs) -> Vec<Reference> {
    let vhost = Some(args.vhost.as_deref().unwrap_or(DEFAULT_VHOST));
    let kinds = [
        ("topic", None, &args.topic),
        ("queue", vhost, &args.queue),
        ("exchange", vhost, &args.exchange),
        ("mqtt-topic", vhost, &args.mqtt_topic),
        ("group", None, &args.group),
        ("transactional-id", None, &args.transactional_id),
    ];
    let mut objects = Vec::new();
    for (kind, vhost, names) in kinds {
        objects.extend(names.iter().map(|name| Reference::new(kind, vhost, name)));
    }
    objects
}

/// Returns a phrase such as "read on topic orders and group billing".
fn rights_text(request: &Change) -> String {
    let names: Vec<_> =
        request.objects.iter().map(|object| format!("{} {}", object.kind, object.name)).collect();
    format!("{} on {}", request.rights.join(","), names.join(" and "))
}

fn print_change(outcome: &Outcome, request: &Change, message: &str) -> Result {
    let (user, dry_run, mut json) = (&request.user, request.dry_run, to_json(outcome));
    json["message"] = message.into();
    output::print(&json, |_| {
        let (pause, transfer) =
            if dry_run { ("would pause", "would transfer") } else { ("paused", "transferred") };
        let paused = forwards_text(pause, &outcome.paused, outcome.paused_count);
        let offer = match (paused.is_empty(), dry_run) {
            (true, _) => String::new(),
            (false, true) => "to keep them running, add --transfer-to USER\n".to_owned(),
            (false, false) => {
                format!("to resume them, run `corelane forward transfer --from {user} --to USER`\n")
            }
        };
        [
            format!("{message}\n"),
            forwards_text(transfer, &outcome.transferred, outcome.transferred_count),
            paused,
            offer,
            lines("still allowed", &outcome.still_allowed_by),
            lines("note", &outcome.notes),
        ]
        .concat()
    })
}

/// Renders the IDs of `listed`, which are the first of `count` forwards. The text is empty if there are none.
fn forwards_text(verb: &str, listed: &[Forward], count: usize) -> String {
    if count == 0 {
        return String::new();
    }
    let ids: Vec<_> = listed.iter().map(|forward| sanitize(&forward.id)).collect();
    let rest = if ids.len() < count { "  ...\n" } else { "" };
    format!("{verb} {}:\n  {}\n{rest}", pluralize(count, "forward"), ids.join("\n  "))
}

/// Returns a table row in which the parts of the right's object are columns.
fn right_row(right: &Right) -> Value {
    let (mut row, Reference { kind, vhost, name }) = (to_json(right), right.object.clone());
    (row["kind"], row["vhost"], row["name"]) = (kind.into(), vhost.into(), name.into());
    row
}

fn lines(label: &str, texts: &[String]) -> String {
    texts.iter().map(|text| [label, ": ", &sanitize(text), "\n"].concat()).collect()
}
