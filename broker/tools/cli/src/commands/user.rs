//! `corelane user`: manages SCRAM users. Passwords are hashed on the client for both SCRAM mechanisms and are
//! never sent to the broker.

use std::io::Write as _;

use broker_client::client_settings;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use reactor::blocking::random_bytes;
use serde_json::json;
use wire::kafka::ErrorCode;
use wire::kafka::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use wire::kafka::describe_user_scram_credentials::{DescribeUserScramCredentialsRequest, UserName};
use wire::scram::{Hash, ITERATIONS_MIN, SALT_BYTES, to_alphanumeric};

use crate::args::user::{PasswordArgs, UserCommand};

pub(crate) fn run(command: &UserCommand) -> Result<(), CliError> {
    let mut connection = Connection::open(client_settings::server())?;
    let not_found = |name| CliError::Failed(format!("user {name} does not exist; see `corelane user list`"));
    match command {
        UserCommand::List => {
            let names = |hashes: Vec<Hash>| hashes.iter().map(|hash| hash.name()).collect::<Vec<_>>();
            let users = describe(&mut connection, None)?.into_iter();
            output::list(
                users.map(|(name, hashes)| json!({ "user": name, "mechanisms": names(hashes) })).collect(),
                &["user", "mechanisms"],
            )?;
        }
        UserCommand::Create(args @ PasswordArgs { name, .. }) => {
            if !describe(&mut connection, Some(name))?.is_empty() {
                return Err(CliError::Failed(format!(
                    "user {name} already exists; use `corelane user password` to change the password"
                )));
            }
            set_password(&mut connection, args)?;
            report(&format!("created user {name}"))?;
        }
        UserCommand::Password(args @ PasswordArgs { name, .. }) => {
            describe(&mut connection, Some(name))?.pop().ok_or_else(|| not_found(name))?;
            set_password(&mut connection, args)?;
            report(&format!("changed the password of user {name}"))?;
        }
        UserCommand::Delete { name, .. } => {
            for hash in describe(&mut connection, Some(name))?.pop().ok_or_else(|| not_found(name))?.1 {
                let deletions =
                    vec![ScramCredentialDeletion { name: name.as_str().into(), mechanism: hash.code() }];
                alter(
                    &mut connection,
                    &AlterUserScramCredentialsRequest { deletions, upsertions: Vec::new() },
                )?;
            }
            report(&format!(
                "deleted user {name}; existing connections stay open until they must re-authenticate \
                 (connections.max.reauth.ms)"
            ))?;
        }
    }
    Ok(())
}

/// Prints a result message. In text mode it goes to standard error, because standard output is reserved for
/// the password.
pub(crate) fn report(message: &str) -> Result<(), CliError> {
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
pub(crate) fn choose_password(args: &PasswordArgs) -> Result<String, CliError> {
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

fn alter(connection: &mut Connection, request: &AlterUserScramCredentialsRequest) -> Result<(), CliError> {
    let result = connection
        .call(request)?
        .results
        .pop()
        .ok_or_else(|| CliError::Protocol("the response contains no result for the user".to_owned()))?;
    CliError::check(|| format!("user {}", result.user), result.error_code, result.error_message.as_deref())
}
