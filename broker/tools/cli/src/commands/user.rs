//! `corelane user`: manages users and their [`access`]. Passwords are hashed on the client for both SCRAM
//! mechanisms and are never sent to the broker.

mod access;

use std::io::Write as _;

use broker_client::cluster::Cluster;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_client::{client_settings, consumer_group, suggestion};
use broker_command_line::CommandLine;
use broker_operations::access::{
    ChangeKind, CheckUser, DiscardOldPassword, KeepOldPassword, List, Salt, Salts, User,
};
use broker_operations::{Reference, to_json};
use reactor::blocking::random_bytes;
use serde_json::json;
use wire::kafka::ErrorCode;
use wire::kafka::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use wire::kafka::describe_user_scram_credentials::{DescribeUserScramCredentialsRequest, UserName};
use wire::scram::{Hash, ITERATIONS_MIN, SALT_BYTES, to_alphanumeric};

use crate::args::user::{PasswordArgs, RemovalArgs, UserCommand};
use crate::operation;

pub(crate) fn run(command: &UserCommand) -> Result<(), CliError> {
    let connection = &mut Connection::open(client_settings::server())?;
    match command {
        UserCommand::List => print_list(connection),
        UserCommand::Create(args @ PasswordArgs { name, .. }) => {
            let current = list(connection, Some(name))?.pop().unwrap_or_default();
            if !current.mechanisms.is_empty() {
                return Err(CliError::Failed(format!(
                    "user {name} already exists; use `corelane user password` to change the password"
                )));
            }
            set_password(connection, args)?;
            let advice = if current.disabled {
                "; the name is disabled until you run `corelane user enable`"
            } else {
                ""
            };
            report(&format!("created user {name}{advice}"))
        }
        UserCommand::Password { args: args @ PasswordArgs { name, .. }, keep_old, discard_old } => {
            require_known(connection, name, false)?;
            let user = list(connection, Some(name))?.pop().ok_or_else(|| not_found(name))?;
            if *keep_old {
                return keep_old_password(connection, args, &user);
            }
            if *discard_old {
                return discard_old_password(connection, name);
            }
            set_password(connection, args)?;
            report(&format!(
                "changed the password of user {name}, and revoked the previous one (--keep-old would keep it); its \
                 connections stay open unless you run `corelane user disable`"
            ))
        }
        UserCommand::Describe { name, force } => access::describe(connection, name, *force),
        UserCommand::Grant { grant, role, force } => {
            access::grant(connection, grant, role.as_deref(), *force)
        }
        UserCommand::Revoke { grant, patterns, transfer_to, dry_run } => {
            access::revoke(connection, grant, *patterns, transfer_to.as_deref(), *dry_run)
        }
        UserCommand::Can(args) => access::can(connection, args),
        UserCommand::Disable(args) if operation::is_supported(connection)? => {
            access::remove(connection, ChangeKind::Disable, args)
        }
        UserCommand::Disable(_) => Err(unsupported("disabling a user")),
        UserCommand::Enable { name } => access::enable(connection, name),
        UserCommand::Delete(args) if operation::is_supported(connection)? => {
            access::remove(connection, ChangeKind::Delete, args)
        }
        UserCommand::Delete(args) => delete_credentials(connection, args),
    }
}

/// Fails if the broker does not know a user, and suggests a similar name. Kafka knows every name. `may_force` is whether
/// the command has the option `--force`.
pub(crate) fn require_known(
    connection: &mut Connection,
    name: &str,
    may_force: bool,
) -> Result<(), CliError> {
    let request = CheckUser { user: name.to_owned(), may_force };
    broker_client::operation::call_on_if_supported(connection, &request, "find the user").map(drop)
}

/// Fails if an object of a new rule does not exist, but one with a similar name does.
pub(crate) fn reject_misspelled(connection: &mut Connection, objects: &[Reference]) -> Result<(), CliError> {
    for object in objects.iter().filter(|object| !object.name.ends_with('*')) {
        let Reference { kind, name, .. } = object;
        let nearest = match kind.as_str() {
            "topic" | "queue" | "exchange" => suggestion::for_resource(connection, object.clone()),
            "group" => {
                let groups = consumer_group::list_visible(&mut Cluster::connect_default()?);
                let ids = || groups.iter().map(|group| group.group_id.as_str());
                if ids().any(|id| id == name) {
                    String::new()
                } else {
                    broker_config::did_you_mean(name, ids())
                }
            }
            _ => continue,
        };
        if !nearest.is_empty() {
            let message =
                format!("{kind} '{name}' does not exist{nearest} For a future {kind}, add --force.");
            return Err(CliError::NotFound(output::sanitize(&message)));
        }
    }
    Ok(())
}

fn print_list(connection: &mut Connection) -> Result<(), CliError> {
    let users = list(connection, None)?;
    let rows = if operation::is_supported(connection)? {
        users.iter().map(to_json).collect()
    } else {
        users.iter().map(|it| json!({ "user": it.user, "mechanisms": it.mechanisms })).collect()
    };
    let mut columns = vec!["user", "mechanisms", "tags", "administrator", "disabled"];
    columns.extend(users.iter().any(|user| user.has_access_key).then_some("has_access_key"));
    columns.extend(users.iter().any(|user| user.has_old_password).then_some("has_old_password"));
    output::list(rows, &columns)
}

/// Returns one user, if it exists, or all users for `None`. Kafka reports only the names and the mechanisms.
fn list(connection: &mut Connection, name: Option<&str>) -> Result<Vec<User>, CliError> {
    if operation::is_supported(connection)? {
        let request = List { user: name.map(str::to_owned), ..List::default() };
        return operation::collect_pages(request, |request| {
            operation::call_on(connection, request, "describe users")
        });
    }
    let users = describe(connection, name)?.into_iter().map(|(user, hashes)| {
        let mechanisms = hashes.iter().map(|hash| hash.name().to_owned()).collect();
        User { user, mechanisms, ..User::default() }
    });
    Ok(users.collect())
}

/// Deletes a user of Kafka.
fn delete_credentials(connection: &mut Connection, args: &RemovalArgs) -> Result<(), CliError> {
    let RemovalArgs { name, transfer_to: None, dry_run: false, .. } = args else {
        return Err(unsupported("--transfer-to or --dry-run"));
    };
    for hash in describe(connection, Some(name))?.pop().ok_or_else(|| not_found(name))?.1 {
        let deletions = vec![ScramCredentialDeletion { name: name.as_str().into(), mechanism: hash.code() }];
        alter(connection, &AlterUserScramCredentialsRequest { deletions, upsertions: Vec::new() })?;
    }
    output::print_message(&format!("deleted user {name}; this broker leaves its Kafka connections open"))
}

fn not_found(name: &str) -> CliError {
    CliError::NotFound(format!("user {name} does not exist; see `corelane user list`"))
}

fn unsupported(feature: &str) -> CliError {
    CliError::Failed(format!("{feature} requires a Corelane broker"))
}

/// Prints a result message. In text mode it goes to standard error, because standard output is reserved for
/// the password.
fn report(message: &str) -> Result<(), CliError> {
    if output::is_json() {
        return output::print_message(message);
    }
    note(message);
    Ok(())
}

/// Returns the SCRAM mechanisms of one user, or of all users for `None`. A user that does not exist is
/// omitted.
fn describe(connection: &mut Connection, name: Option<&str>) -> Result<Vec<(String, Vec<Hash>)>, CliError> {
    let users = name.map(|name| vec![UserName { name: name.into() }]);
    let response = connection.call(&DescribeUserScramCredentialsRequest { users })?;
    let context = || "cannot describe users".to_owned();
    CliError::check(context, response.error_code, response.error_message.as_deref())?;
    let found =
        response.results.iter().filter(|result| result.error_code != ErrorCode::ResourceNotFound.code());
    let found = found.map(|result| {
        CliError::check(context, result.error_code, result.error_message.as_deref())?;
        Ok((
            result.user.to_string(),
            result.credential_infos.iter().filter_map(|info| Hash::from_code(info.mechanism)).collect(),
        ))
    });
    found.collect()
}

/// Reads the password from its file, or generates and prints one.
fn choose_password(args: &PasswordArgs) -> Result<String, CliError> {
    if let Some(password) = &args.password {
        return Ok(password.clone());
    }
    if let Some(file) = &args.password_file {
        return client_settings::read_password(file);
    }
    // Print the generated password before it is set. Otherwise a failure to print would lock the user out.
    let password = to_alphanumeric(&random_bytes::<28>()?);
    let line = if output::is_json() { json!({ "password": password }).to_string() } else { password.clone() };
    writeln!(std::io::stdout(), "{line}").map_err(CliError::Io)?;
    Ok(password)
}

fn set_password(connection: &mut Connection, args: &PasswordArgs) -> Result<(), CliError> {
    let password = choose_password(args)?;
    // Kafka allows only one change per user in a request.
    for hash in Hash::ALL {
        let salt = to_alphanumeric(&random_bytes::<SALT_BYTES>()?);
        let upsertion = ScramCredentialUpsertion {
            name: args.name.as_str().into(),
            mechanism: hash.code(),
            iterations: ITERATIONS_MIN.get() as i32,
            salted_password: hash.salt_password(&password, salt.as_bytes(), ITERATIONS_MIN).into(),
            salt: salt.into(),
        };
        alter(
            connection,
            &AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions: vec![upsertion] },
        )?;
    }
    Ok(())
}

/// Sets a password that has the salts of the present one, so that SCRAM can accept both.
fn keep_old_password(connection: &mut Connection, args: &PasswordArgs, user: &User) -> Result<(), CliError> {
    let (name, purpose) = (&args.name, "rotate the password");
    let discard = CommandLine::new("corelane user password").name(name).flags("--discard-old");
    let advice = format!("once all clients have the new one, run `{discard}`");
    // The broker would refuse a generated password, which must then not be printed.
    if user.has_old_password && args.password.is_none() && args.password_file.is_none() {
        return Err(CliError::Failed(format!("user {name} already has two passwords; {advice}")));
    }
    let salts = operation::call_on(connection, &Salts { user: name.clone() }, purpose)?;
    let password = choose_password(args)?;
    let salted = |salt: Salt| {
        let salted = Hash::from_code(salt.mechanism)?.salt_password(&password, &salt.bytes, salt.iterations);
        Some((salt, salted))
    };
    let request =
        KeepOldPassword { user: name.clone(), passwords: salts.into_iter().filter_map(salted).collect() };
    report(&if operation::call_on(connection, &request, purpose)? {
        format!("changed the password of user {name}, and kept the old one valid; {advice}")
    } else {
        format!("user {name} already has this password")
    })
}

fn discard_old_password(connection: &mut Connection, name: &str) -> Result<(), CliError> {
    let request = DiscardOldPassword { user: name.to_owned() };
    report(&if operation::call_on(connection, &request, "discard the old password")? {
        format!("revoked the old password of user {name}; its connections stay open")
    } else {
        format!("user {name} has no old password")
    })
}

fn alter(connection: &mut Connection, request: &AlterUserScramCredentialsRequest) -> Result<(), CliError> {
    let result = connection
        .call(request)?
        .results
        .pop()
        .ok_or_else(|| CliError::Protocol("the response contains no result for the user".to_owned()))?;
    CliError::check(|| format!("user {}", result.user), result.error_code, result.error_message.as_deref())
}
