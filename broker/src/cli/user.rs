//! `corelane user`: who may log in with a password. It is hashed here, for both mechanisms of SCRAM, and never sent.

use std::io::Write as _;

use reactor::blocking::random_bytes;
use serde_json::json;
use wire::kafka::ErrorCode;
use wire::kafka::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use wire::kafka::describe_user_scram_credentials::{DescribeUserScramCredentialsRequest, UserName};
use wire::scram::{Hash, ITERATIONS_MIN, SALT_BYTES, printable};

use super::connection::Connection;
use super::error::CliError;
use super::{access, note, output};
use crate::args::security::{PasswordArgs, UserCommand};

pub(super) fn run(command: &UserCommand) -> Result<(), CliError> {
    let mut connection = Connection::open(access::server())?;
    let none = |name| CliError::Unwell(format!("there is no user {name}; see `corelane user list`"));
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
                return Err(CliError::Unwell(format!(
                    "user {name} exists; `corelane user password` gives it another password"
                )));
            }
            set_password(&mut connection, args)?;
            tell(&format!("created user {name}"))?;
        }
        UserCommand::Password(args @ PasswordArgs { name, .. }) => {
            describe(&mut connection, Some(name))?.pop().ok_or_else(|| none(name))?;
            set_password(&mut connection, args)?;
            tell(&format!("user {name} has a new password"))?;
        }
        UserCommand::Delete { name, .. } => {
            for hash in describe(&mut connection, Some(name))?.pop().ok_or_else(|| none(name))?.1 {
                let deletions =
                    vec![ScramCredentialDeletion { name: name.as_str().into(), mechanism: hash.code() }];
                alter(
                    &mut connection,
                    &AlterUserScramCredentialsRequest { deletions, upsertions: Vec::new() },
                )?;
            }
            tell(&format!(
                "deleted user {name}; its connections go on until they must log in again (connections.max.reauth.ms)"
            ))?;
        }
    }
    Ok(())
}

/// As text, standard output is for the password alone.
fn tell(sentence: &str) -> Result<(), CliError> {
    if output::is_json() {
        return output::done(sentence);
    }
    note(sentence);
    Ok(())
}

/// One user if it is there, or all.
fn describe(connection: &mut Connection, name: Option<&str>) -> Result<Vec<(String, Vec<Hash>)>, CliError> {
    let users = name.map(|name| vec![UserName { name: name.into() }]);
    let answer = connection.call(&DescribeUserScramCredentialsRequest { users })?;
    let what = || "asking for users".to_owned();
    CliError::check(what, answer.error_code, answer.error_message.as_deref())?;
    let found = answer.results.iter().filter(|each| each.error_code != ErrorCode::ResourceNotFound.code());
    let found = found.map(|each| {
        CliError::check(what, each.error_code, each.error_message.as_deref())?;
        Ok((
            each.user.to_string(),
            each.credential_infos.iter().filter_map(|info| Hash::of_code(info.mechanism)).collect(),
        ))
    });
    found.collect()
}

fn set_password(connection: &mut Connection, args: &PasswordArgs) -> Result<(), CliError> {
    let password = if let Some(file) = &args.password_file {
        access::password(file)?
    } else {
        // First: one that is set and cannot be told locks its user out.
        let password = printable(&random_bytes::<28>()?);
        let line =
            if output::is_json() { json!({ "password": password }).to_string() } else { password.clone() };
        writeln!(std::io::stdout(), "{line}").map_err(CliError::Io)?;
        password
    };
    // Kafka takes one change of a user in a request.
    for hash in Hash::ALL {
        let salt = printable(&random_bytes::<SALT_BYTES>()?);
        let upsertion = ScramCredentialUpsertion {
            name: args.name.as_str().into(),
            mechanism: hash.code(),
            iterations: ITERATIONS_MIN.get() as i32,
            salted_password: hash.salted(&password, (salt.as_bytes(), ITERATIONS_MIN)).into(),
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
        .ok_or_else(|| CliError::Protocol("no word of the user".to_owned()))?;
    CliError::check(|| format!("user {}", result.user), result.error_code, result.error_message.as_deref())
}
