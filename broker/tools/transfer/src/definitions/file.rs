//! Reads and writes files of definitions, and hashes the passwords to which they refer.

use std::collections::BTreeMap;
use std::path::Path;
use std::thread;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use broker_client::error::CliError;
use broker_client::output;
use reactor::blocking::random_bytes;
use serde_json::{Value, json};
use wire::scram::{Credential, Hash, ITERATIONS_MIN, SALT_BYTES, to_alphanumeric};
use wire_text::Text;

use super::definition::{Definition, HASHES};
use super::schema;
use super::yaml::{self, Content, Node, Problem};

/// The member that identifies the file, and holds the version of its format.
const FORMAT_KEY: &str = "corelane_definitions";
const FORMAT: u32 = 2;
const FILE_BYTES_MAX: u64 = 128 << 20;
/// The number of problems that one error lists.
const PROBLEMS_MAX: usize = 20;

/// Reads a file, or standard input for `-`. The field `password` of a user has the secret itself afterwards.
pub(super) fn read(path: &Path) -> Result<Vec<Definition>, CliError> {
    let text = if path == Path::new("-") {
        Text::read_from(std::io::stdin(), FILE_BYTES_MAX)
    } else {
        Text::read(path, FILE_BYTES_MAX)
    };
    let text = text.map_err(CliError::for_file(path))?;
    // The parser would take a NUL for the end. It reports undecodable bytes itself, because comments may have them.
    let checked = text.check(1, &text.unchecked().replace('\u{fffd}', ""));
    checked.map_err(|error| CliError::Usage(format!("{}: {error}", path.display())))?;
    let directory = path.parent().unwrap_or(path);
    let definitions = yaml::parse(&text).and_then(|root| convert(&root, directory));
    definitions.map_err(|problem| invalid(path, vec![problem]))
}

/// Returns the error for a file that has changed nothing. Line 0 stands for the file as a whole.
pub(super) fn invalid(path: &Path, mut problems: Vec<Problem>) -> CliError {
    problems.sort_by_key(|problem| problem.line);
    let lines = problems.iter().take(PROBLEMS_MAX).map(|Problem { line, reason }| {
        let place = if *line == 0 { String::new() } else { format!(":{line}") };
        output::sanitize(&format!("{}{place}: {}", path.display(), reason.trim().replace("\n\n", ": ")))
    });
    let more = (problems.len() > PROBLEMS_MAX).then(|| format!("and {} more", problems.len() - PROBLEMS_MAX));
    let lines: Vec<_> = lines.chain(more).collect();
    CliError::Usage(format!("nothing was changed:\n{}", lines.join("\n")))
}

/// Returns the text of a file. In JSON, each definition has one line, so that files can be compared.
pub(super) fn render(definitions: &[Definition], is_yaml: bool) -> String {
    let entries = definitions.iter().map(|definition| {
        let (kind, fields) = definition.to_file();
        let mut fields: Vec<_> = fields.iter().collect();
        let identity = definition.identity();
        fields.sort_by_key(|(name, _)| {
            identity.iter().position(|it| *it == name.as_str()).unwrap_or(usize::MAX)
        });
        if is_yaml {
            let mut entry = format!("\n  - {kind}:\n");
            for (name, value) in fields {
                yaml::write_member(&mut entry, 6, name, value);
            }
            entry.pop();
            return entry;
        }
        let members: Vec<_> = fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
        format!("{{\"{kind}\":{{{}}}}}", members.join(","))
    });
    let entries: Vec<_> = entries.map(|entry| yaml::escape_unprintable(&entry)).collect();
    if !is_yaml {
        return format!("{{\"{FORMAT_KEY}\":{FORMAT},\"definitions\":[\n{}\n]}}\n", entries.join(",\n"));
    }
    let list = if entries.is_empty() { " []".to_owned() } else { entries.concat() };
    format!("{FORMAT_KEY}: {FORMAT}\ndefinitions:{list}\n")
}

/// Replaces the passwords of users by hashes, on all cores. Each user comes with its current definition, if it has one.
pub(super) fn hash_passwords(mut users: Vec<(&mut Definition, Option<&Definition>)>) -> Result<(), CliError> {
    let per_thread = users.len().div_ceil(thread::available_parallelism().map_or(1, usize::from)).max(1);
    thread::scope(|scope| {
        let threads: Vec<_> = users
            .chunks_mut(per_thread)
            .map(|part| {
                scope.spawn(move || part.iter_mut().try_for_each(|(user, old)| hash_password(user, *old)))
            })
            .collect();
        threads
            .into_iter()
            .try_for_each(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Replaces the password of a user by hashes, unless the `current` user has that password. Brokers never see it.
fn hash_password(user: &mut Definition, current: Option<&Definition>) -> Result<(), CliError> {
    let Some(Value::String(password)) = user.fields.remove("password") else { return Ok(()) };
    if current.is_some_and(|current| verifies(current.field("scram"), &password)) {
        return Ok(());
    }
    let mut scram = Vec::new();
    for hash in Hash::ALL {
        let salt = to_alphanumeric(&random_bytes::<SALT_BYTES>()?).into_bytes();
        let salted = hash.salt_password(&password, &salt, ITERATIONS_MIN);
        let Credential { stored_key, server_key, .. } = Credential::new(hash, &salt, ITERATIONS_MIN, &salted);
        scram.push(json!({
            "mechanism": hash.name(), "iterations": ITERATIONS_MIN, "salt": BASE64.encode(salt),
            "stored_key": BASE64.encode(stored_key), "server_key": BASE64.encode(server_key),
        }));
    }
    user.fields.insert("scram".to_owned(), scram.into());
    Ok(())
}

/// Removes the password or the hashes of a user if they match the credentials `old`. Returns whether they did.
pub(super) fn remove_old_password(user: &mut Definition, old: &Value) -> bool {
    let is_old =
        user.field("scram") == old || user.field("password").as_str().is_some_and(|it| verifies(old, it));
    if is_old {
        user.fields.remove("password");
        user.fields.insert("scram".to_owned(), json!([]));
    }
    is_old
}

/// Returns whether a list of credentials is not empty, and all of them are those of `password`.
fn verifies(scram: &Value, password: &str) -> bool {
    scram
        .as_array()
        .filter(|all| !all.is_empty())
        .is_some_and(|all| all.iter().all(|it| credential(it).is_some_and(|it| it.verify_password(password))))
}

fn credential(scram: &Value) -> Option<Credential> {
    let binary = |name: &str| BASE64.decode(scram[name].as_str()?).ok();
    Some(Credential {
        hash: Hash::from_name(scram["mechanism"].as_str()?)?,
        iterations: std::num::NonZeroU32::new(u32::try_from(scram["iterations"].as_u64()?).ok()?)?,
        salt: binary("salt")?,
        stored_key: binary("stored_key")?,
        server_key: binary("server_key")?,
    })
}

fn convert(root: &Node, directory: &Path) -> Result<Vec<Definition>, Problem> {
    let members = match &root.content {
        Content::Map(members) if members.contains_key(FORMAT_KEY) => members,
        _ => {
            return Err(root.problem(format!(
                "expected the fields `{FORMAT_KEY}: {FORMAT}` and `definitions`; for RabbitMQ's definitions, use \
                 `corelane amqp definitions import`"
            )));
        }
    };
    let mut file = schema::read(root)?;
    let format = file[FORMAT_KEY].as_u64().unwrap_or_default();
    let (Value::Array(values), Some(Node { content: Content::List(nodes), .. })) =
        (file["definitions"].take(), members.get("definitions"))
    else {
        unreachable!("the schema requires a list of definitions")
    };
    let mut lines = BTreeMap::new();
    let definitions = values.into_iter().zip(nodes).map(|(value, node)| {
        let mut definition =
            Definition::from_file(value, format, node.line).map_err(|it| node.problem(it))?;
        if let Some(first) = lines.insert(definition.key(), node.line) {
            return Err(node.problem(format!("{} is already defined in line {first}", definition.label())));
        }
        read_password(&mut definition, directory).map_err(|reason| node.problem(reason))?;
        Ok(definition)
    });
    definitions.collect()
}

fn read_password(user: &mut Definition, directory: &Path) -> Result<(), String> {
    let Some(source) = user.fields.get("password") else { return Ok(()) };
    if HASHES.iter().any(|name| user.field(name).get(0).is_some()) {
        return Err("a user has either a password or hashes; remove scram and password_hash".to_owned());
    }
    // The errors omit the variable and the path, in whose place the password itself may have been written.
    let password = if let Some(name) = source["env"].as_str() {
        let value = std::env::var(name).unwrap_or_default();
        Some(value.trim_end_matches(['\r', '\n']).to_owned())
            .filter(|password| !password.is_empty())
            .ok_or("the variable with the password is empty or not set")?
    } else {
        let path = directory.join(source["file"].as_str().unwrap_or_default());
        wire_text::read_password(&path).map_err(|error| format!("cannot use the password file: {error}"))?
    };
    user.fields.insert("password".to_owned(), password.into());
    Ok(())
}
