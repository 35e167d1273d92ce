//! The `corelane user` commands that cover all protocols. Each invokes an operation `access/*`.

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, pluralize, sanitize};
use broker_command_line::CommandLine;
use broker_operations::access::{Can, Change, ChangeKind, Decision, Describe, Outcome, Right};
use broker_operations::forwards::Forward;
use broker_operations::{Reference, to_json};
use serde_json::Value;
use wire::kafka::ErrorCode;

use crate::args::user::{CanArgs, GrantArgs, ObjectArgs, RemovalArgs};
use crate::operation;

const DEFAULT_VHOST: &str = "/";

type Result<T = ()> = std::result::Result<T, CliError>;

pub(super) fn grant(
    connection: &mut Connection,
    args: &GrantArgs,
    role: Option<&str>,
    force: bool,
) -> Result {
    if args.namespace.is_some() && role.is_none() {
        return Err(CliError::Usage("--namespace needs --role read, write or admin".to_owned()));
    }
    let request =
        Change { role: role.map(str::to_owned), force, ..rights_change(ChangeKind::Grant, args, false)? };
    if !force {
        super::reject_misspelled(connection, &request.objects)?;
    }
    let outcome = operation::call_on(connection, &request, "grant the rights")?;
    print_change(&outcome, &request, &format!("granted {} to user {}", rights_text(&request), args.name))
}

pub(super) fn revoke(
    connection: &mut Connection,
    args: &GrantArgs,
    patterns: bool,
    transfer_to: Option<&str>,
    dry_run: bool,
) -> Result {
    let transfer_to = transfer_to.map(str::to_owned);
    let request = Change { transfer_to, dry_run, ..rights_change(ChangeKind::Revoke, args, patterns)? };
    let outcome = operation::call_on(connection, &request, "revoke the rights")?;
    let verb = if dry_run { "would revoke" } else { "revoked" };
    let message = format!("{verb} {} from user {}", rights_text(&request), args.name);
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
    let verb = if kind == ChangeKind::Delete { "delete" } else { "disable" };
    let scope = |outcome: &Outcome| {
        let others = || "the connections that used its password".to_owned();
        outcome.closed_connections.map_or_else(others, |count| pluralize(count, "connection"))
    };
    let purpose = format!("{verb} user {user}");
    let mut request =
        Change { transfer_to: transfer_to.clone(), force: *force, dry_run: true, ..Change::new(kind, user) };
    let preview = operation::call_on(connection, &request, &purpose)?;
    if *dry_run {
        return print_change(&preview, &request, &format!("would {purpose} and close {}", scope(&preview)));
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
    print_change(&outcome, &request, &format!("{verb}d user {user} and closed {}", scope(&outcome)))
}

pub(super) fn describe(connection: &mut Connection, user: &str, force: bool) -> Result {
    let request = Describe { user: user.to_owned(), force };
    let description = operation::call_on(connection, &request, &format!("describe user {user}"))?;
    output::print(&to_json(&description), |json| {
        let columns = ["effect", "operations", "kind", "vhost", "name", "protocols", "source"];
        let mut fields = vec!["user", "disabled", "administrator", "mechanisms", "tags"];
        fields.extend(description.summary.has_access_key.then_some("has_access_key"));
        fields.extend(description.summary.has_old_password.then_some("has_old_password"));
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
        force: args.force,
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

/// Returns the change of either rights, a role, tags or RabbitMQ's `patterns`.
fn rights_change(kind: ChangeKind, args: &GrantArgs, patterns: bool) -> Result<Change> {
    let usage = |message: &str| Err(CliError::Usage(message.to_owned()));
    let (objects, vhost) = (granted_objects(args)?, args.objects.vhost.as_deref());
    let has_rights = !args.rights.is_empty() || !objects.is_empty() || args.prefix;
    let others = [args.namespace.is_some(), !args.tag.is_empty(), patterns];
    match others.into_iter().filter(|is_named| *is_named).count() {
        0 if objects.is_empty() => {
            return usage(
                "name an object with --topic, --queue, --exchange, --mqtt-topic, --group or --transactional-id, or use \
                 --all, --namespace or --tag",
            );
        }
        0 if args.rights.is_empty() => return usage("name the rights after the user, such as read,write"),
        0 => {}
        1 if !has_rights => {}
        _ => {
            return usage(
                "--namespace, --tag and --patterns each need a command of their own, without rights or objects",
            );
        }
    }
    if vhost.is_some() && !patterns && objects.iter().all(|object| object.vhost.is_none()) {
        return usage(
            "--vhost applies to queues, exchanges and MQTT topics; give a topic or group its full name",
        );
    }
    Ok(Change {
        rights: args.rights.clone(),
        objects,
        namespace: args.namespace.clone(),
        tags: args.tag.clone(),
        patterns_in: patterns.then(|| vhost.unwrap_or(DEFAULT_VHOST).to_owned()),
        ..Change::new(kind, &args.name)
    })
}

/// Returns the named objects, with the wildcards that `--prefix` and `--all` stand for.
fn granted_objects(args: &GrantArgs) -> Result<Vec<Reference>> {
    let mut objects = objects(&args.objects);
    if args.all && !objects.is_empty() {
        return Err(CliError::Usage(
            "--all covers a whole virtual host, so name no object with it".to_owned(),
        ));
    }
    for Reference { kind, name, .. } in objects.iter_mut().filter(|_| args.prefix) {
        // An empty variable in a script must not open everything.
        if name.is_empty() {
            return Err(CliError::Usage("a prefix must not be empty; for all names, use '*'".to_owned()));
        }
        let wildcard = if kind == "mqtt-topic" { '#' } else { '*' };
        if wildcard == '#' && !name.ends_with(['/', '#']) {
            return Err(CliError::Usage(
                "the prefix of MQTT topics must end with /, such as sensors/".to_owned(),
            ));
        }
        if !name.ends_with(wildcard) {
            name.push(wildcard);
        }
    }
    if args.all {
        let vhost = Some(args.objects.vhost.as_deref().unwrap_or(DEFAULT_VHOST));
        objects.extend(["queue", "exchange"].map(|kind| Reference::new(kind, vhost, "*")));
        if args.rights.iter().any(|right| right != "manage") {
            objects.push(Reference::new("mqtt-topic", vhost, "#"));
        }
    }
    Ok(objects)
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
    match (&request.namespace, &request.role, &request.patterns_in) {
        (Some(namespace), Some(role), _) => return format!("the role {role} in namespace {namespace}"),
        (Some(namespace), None, _) => return format!("the role in namespace {namespace}"),
        (None, _, Some(vhost)) => return format!("patterns in vhost {vhost}"),
        _ if !request.tags.is_empty() => return format!("the tag {}", request.tags.join(",")),
        _ => {}
    }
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
                format!(
                    "to resume them, run `{}`\n",
                    CommandLine::new("corelane forward transfer").option("--from", user).flags("--to USER")
                )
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
