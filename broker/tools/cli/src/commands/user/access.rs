//! The `corelane user` commands that cover all protocols. Each invokes an operation `access/*`.

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, pluralize, sanitize};
use serde_json::{Value, json};
use wire::kafka::ErrorCode;

use crate::args::user::{CanArgs, GrantArgs, ObjectArgs, RemovalArgs};
use crate::operation;

const CHANGE: &str = "access/change";
const DEFAULT_VHOST: &str = "/";

type Result<T = ()> = std::result::Result<T, CliError>;

pub(super) fn grant(connection: &mut Connection, args: &GrantArgs) -> Result {
    let result = operation::call_on(connection, CHANGE, &rights_change("grant", args)?, "grant the rights")?;
    print_change(result, &args.name, &format!("granted {} to user {}", rights_text(args), args.name), false)
}

pub(super) fn revoke(
    connection: &mut Connection,
    args: &GrantArgs,
    transfer_to: Option<&str>,
    dry_run: bool,
) -> Result {
    let mut body = rights_change("revoke", args)?;
    body["transfer_to"] = transfer_to.into();
    body["dry_run"] = dry_run.into();
    let result = operation::call_on(connection, CHANGE, &body, "revoke the rights")?;
    let (rights, user) = (rights_text(args), &args.name);
    let message = if result["changed"] == true {
        format!("{} {rights} from user {user}", if dry_run { "would revoke" } else { "revoked" })
    } else {
        format!("user {user} has no grant of {rights}")
    };
    print_change(result, user, &message, dry_run)
}

pub(super) fn enable(connection: &mut Connection, user: &str) -> Result {
    let body = json!({ "change": "enable", "user": user });
    let result = operation::call_on(connection, CHANGE, &body, &format!("enable user {user}"))?;
    let message = if result["changed"] == true {
        format!("enabled user {user}")
    } else {
        format!("user {user} is not disabled")
    };
    print_change(result, user, &message, false)
}

/// Makes the change `disable` or `delete`. Returns `false` if the broker lacks the operation.
pub(super) fn remove(connection: &mut Connection, change: &str, args: &RemovalArgs) -> Result<bool> {
    let RemovalArgs { name: user, transfer_to, force, dry_run } = args;
    let purpose = format!("{change} user {user}");
    let mut body = json!({ "change": change, "user": user, "transfer_to": transfer_to, "force": force, "dry_run": true });
    let Some(preview) = operation::call_on_if_supported(connection, CHANGE, &body, &purpose)? else {
        return Ok(false);
    };
    if *dry_run {
        return print_change(preview, user, &format!("would {purpose}"), true).map(|()| true);
    }
    // The broker is about to refuse the deletion, and its error names only the first forward.
    if change == "delete" && !force && !output::is_json() {
        output::write(forwards_text(&preview, "paused", "would pause").as_bytes())?;
    }
    body["dry_run"] = false.into();
    let address = connection.address().to_owned();
    let is_locked_out = || {
        Connection::open(&address).is_err_and(|error| error.has_code(&[ErrorCode::SaslAuthenticationFailed]))
    };
    let result = match operation::call_on(connection, CHANGE, &body, &purpose) {
        // A user that removes itself loses its connection before the response is sent.
        Err(CliError::Unreachable { .. }) if preview["is_caller"] == true && is_locked_out() => preview,
        result => result?,
    };
    let scope = if change == "delete" { "the connections that used its password" } else { "its connections" };
    print_change(result, user, &format!("{change}d user {user} and closed {scope}"), false).map(|()| true)
}

/// Fails if deleting `user` would pause forwards. It passes for a caller that may not preview the deletion.
pub(crate) fn check_pauses_nothing(user: &str) -> Result {
    let body = json!({ "change": "delete", "user": user, "dry_run": true });
    let preview = operation::call(CHANGE, &body, "preview the deletion").unwrap_or_default();
    let paused = forwards_text(&preview, "paused", "would pause");
    if paused.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "deleting user {user} {paused}use `corelane user delete` with --transfer-to or --force"
    )))
}

pub(super) fn describe(connection: &mut Connection, user: &str, external: bool) -> Result {
    let purpose = format!("describe user {user}");
    let description = operation::call_on(
        connection,
        "access/describe",
        &json!({ "user": user, "external": external }),
        &purpose,
    )?;
    output::print(&description, |description| {
        let columns = ["effect", "operations", "kind", "vhost", "name", "protocols", "source"];
        let mut fields = vec!["user", "disabled", "administrator", "mechanisms", "tags"];
        fields.extend((description["has_access_key"] == true).then_some("has_access_key"));
        output::sections([
            output::fields(description, &fields),
            object_table(&description["rights"], &columns),
            forwards_text(description, "forwards", "owns"),
            lines("note", &description["notes"]),
        ])
    })
}

pub(super) fn can(connection: &mut Connection, args: &CanArgs) -> Result {
    let mut objects = objects(&args.objects);
    objects.extend(args.cluster.then(|| json!({ "kind": "cluster", "name": "" })));
    if args.operation == "login" {
        objects
            .push(json!({ "kind": "vhost", "name": args.objects.vhost.as_deref().unwrap_or(DEFAULT_VHOST) }));
    }
    let [object] = &objects[..] else {
        return Err(CliError::Usage(
            "name one object, such as --topic T or --queue Q, or none for login".to_owned(),
        ));
    };
    let body = json!({
        "user": args.name,
        "operation": args.operation,
        "object": object,
        "host": args.host.map(|host| host.to_string()),
        "client_id": args.client_id,
        "protocol": args.protocol,
    });
    let result = operation::call_on(connection, "access/can", &body, "check the operation")?;
    // A table would truncate the rule to the width of the terminal.
    let line = |row: &Value| {
        let [protocol, operation, rule] =
            ["protocol", "operation", "rule"].map(|key| sanitize(row[key].as_str().unwrap_or_default()));
        let operation = if operation == "login" { "log in" } else { &*operation };
        format!(
            "{protocol}: {} to {operation} ({rule})\n",
            if row["allowed"] == true { "allowed" } else { "not allowed" }
        )
    };
    output::print(&result["items"], |rows| {
        rows.as_array().into_iter().flatten().map(line).chain([lines("note", &result["notes"])]).collect()
    })
}

pub(super) fn upgrade_report() -> Result {
    let losses = operation::list("access/upgrade-report", &json!({}), "create the report")?;
    if losses.is_empty() && !output::is_json() {
        return output::print_message("no user loses access in cluster version 17");
    }
    output::print(&losses.into(), |rows| {
        object_table(rows, &["user", "operation", "kind", "vhost", "name", "rule"])
    })
}

fn rights_change(change: &str, args: &GrantArgs) -> Result<Value> {
    let objects = objects(&args.objects);
    if objects.is_empty() {
        let flags = "--topic, --queue, --exchange, --mqtt-topic, --group or --transactional-id";
        return Err(CliError::Usage(format!("name an object with {flags}")));
    }
    if args.objects.vhost.is_some() && objects.iter().all(|object| object["vhost"].is_null()) {
        return Err(CliError::Usage(
            "--vhost applies to queues, exchanges and MQTT topics; give a topic or group its full name"
                .to_owned(),
        ));
    }
    Ok(json!({ "change": change, "user": args.name, "rights": args.rights, "objects": objects }))
}

fn objects(args: &ObjectArgs) -> Vec<Value> {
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
        objects.extend(names.iter().map(|name| json!({ "kind": kind, "vhost": vhost, "name": name })));
    }
    objects
}

/// Returns a phrase such as "read on topic orders and group billing".
fn rights_text(args: &GrantArgs) -> String {
    let name =
        |object: &Value| ["kind", "name"].map(|key| object[key].as_str().unwrap_or_default()).join(" ");
    let names: Vec<_> = objects(&args.objects).iter().map(name).collect();
    format!("{} on {}", args.rights.join(","), names.join(" and "))
}

fn print_change(mut result: Value, user: &str, message: &str, dry_run: bool) -> Result {
    result["message"] = message.into();
    output::print(&result, |result| {
        let paused = forwards_text(result, "paused", if dry_run { "would pause" } else { "paused" });
        let offer = match (paused.is_empty(), dry_run) {
            (true, _) => String::new(),
            (false, true) => "to keep them running, add --transfer-to USER\n".to_owned(),
            (false, false) => {
                format!("to resume them, run `corelane forward transfer --from {user} --to USER`\n")
            }
        };
        [
            format!("{message}\n"),
            forwards_text(result, "transferred", if dry_run { "would transfer" } else { "transferred" }),
            paused,
            offer,
            lines("still allowed", &result["still_allowed_by"]),
            lines("note", &result["notes"]),
        ]
        .concat()
    })
}

/// Renders the forwards in the member `key`, if there are any.
fn forwards_text(result: &Value, key: &str, verb: &str) -> String {
    match result[format!("{key}_count")].as_u64().unwrap_or(0) as usize {
        0 => String::new(),
        count => {
            let rows = result[key].as_array().into_iter().flatten();
            let ids: Vec<_> = rows.map(|row| sanitize(row["id"].as_str().unwrap_or_default())).collect();
            let rest = if ids.len() < count { "  ...\n" } else { "" };
            format!("{verb} {}:\n  {}\n{rest}", pluralize(count, "forward"), ids.join("\n  "))
        }
    }
}

/// Renders rows with the members of their `object` as columns.
fn object_table(rows: &Value, columns: &[&str]) -> String {
    let mut rows = rows.clone();
    for row in rows.as_array_mut().into_iter().flatten() {
        for key in ["kind", "vhost", "name"] {
            row[key] = row["object"][key].take();
        }
    }
    output::table(&rows, columns)
}

fn lines(label: &str, texts: &Value) -> String {
    let texts = texts.as_array().into_iter().flatten().filter_map(Value::as_str);
    texts.map(|text| [label, ": ", &sanitize(text), "\n"].concat()).collect()
}
