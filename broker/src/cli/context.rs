//! `corelane context`: servers and logins under names, in `~/.config/corelane/contexts.json`.
//!
//! A context counts as a whole or not at all: its password never goes to another server.

use std::io::ErrorKind;
use std::path::{PathBuf, absolute};

use serde_json::{Value, json};

use super::error::CliError;
use super::{access, output};
use crate::args::ServerArgs;
use crate::args::host::ContextCommand;
use crate::args::security::SecurityArgs;

pub(super) fn run(command: &ContextCommand) -> Result<(), CliError> {
    let mut all = read()?;
    let done = match command {
        ContextCommand::List => return output::list(all, &["name", "in_use", "server", "tls", "sasl_user"]),
        ContextCommand::Set { name, server, security } => {
            let access = access::of(server, security)?;
            let whole = |path: &Option<PathBuf>| Some(absolute(path.as_ref()?).ok()?.display().to_string());
            let in_use = place_of(&all, name).is_ok_and(|at| all.remove(at)["in_use"] == true);
            all.push(json!({
                "name": name,
                "in_use": in_use,
                "server": server,
                "tls": access.tls.is_some(),
                "tls_ca": whole(&security.tls_ca),
                "tls_cert": whole(&security.tls_cert),
                "tls_key": whole(&security.tls_key),
                "sasl_user": security.sasl_user,
                "sasl_password_file": whole(&security.sasl_password_file),
                "sasl_mechanism": security.sasl_mechanism,
            }));
            format!("context {name} is kept, for --context {name} and `corelane context use {name}`")
        }
        ContextCommand::Use { name } => {
            let chosen = name.as_deref().map(|name| place_of(&all, name)).transpose()?;
            all.iter_mut().enumerate().for_each(|(at, each)| each["in_use"] = (Some(at) == chosen).into());
            name.as_ref()
                .map_or("no context is in use".to_owned(), |name| format!("context {name} is in use"))
        }
        ContextCommand::Delete { name } => {
            all.remove(place_of(&all, name)?);
            format!("deleted context {name}")
        }
    };
    let file = file().ok_or_else(|| CliError::Usage("contexts need HOME or XDG_CONFIG_HOME".to_owned()))?;
    let beside = file.with_extension(std::process::id().to_string());
    std::fs::create_dir_all(file.with_file_name(""))
        .and_then(|()| std::fs::write(&beside, format!("{:#}\n", Value::from(all))))
        .and_then(|()| std::fs::rename(&beside, &file))
        .map_err(CliError::of_file(&file))?;
    output::done(&done)
}

/// Where a command goes, and how it gets in. What it says itself of TLS and logins is stronger than a context.
pub(super) fn resolve(args: &ServerArgs) -> Result<(Option<String>, SecurityArgs), CliError> {
    let own = args.security.clone();
    let context = match (&args.context, &args.server) {
        (Some(name), Some(server)) => {
            return Err(CliError::Usage(format!(
                "both context {name} and server {server} are named, by options or by CORELANE_CONTEXT and CORELANE_BOOTSTRAP"
            )));
        }
        (None, Some(server)) => return Ok((Some(server.clone()), own)),
        (Some(name), None) => read().and_then(|mut all| Ok(all.remove(place_of(&all, name)?)))?,
        (None, None) => read()?.into_iter().find(|each| each["in_use"] == true).unwrap_or_default(),
    };
    let text = |key: &str| context[key].as_str().map(str::to_owned);
    let path = |key: &str| text(key).map(PathBuf::from);
    let security = SecurityArgs {
        tls: own.tls || context["tls"] == true,
        tls_ca: own.tls_ca.or(path("tls_ca")),
        tls_key: own.tls_key.or(path("tls_key").filter(|_| own.tls_cert.is_none())),
        tls_cert: own.tls_cert.or(path("tls_cert")),
        sasl_password_file: own
            .sasl_password_file
            .or(path("sasl_password_file").filter(|_| own.sasl_user.is_none())),
        sasl_user: own.sasl_user.or(text("sasl_user")),
        sasl_mechanism: own.sasl_mechanism.or(text("sasl_mechanism")),
    };
    Ok((text("server"), security))
}

/// The server of the context that was chosen.
pub(super) fn in_use() -> Option<String> {
    read().ok()?.iter().find(|each| each["in_use"] == true)?["server"].as_str().map(str::to_owned)
}

fn place_of(all: &[Value], name: &str) -> Result<usize, CliError> {
    let none = || CliError::Usage(format!("there is no context {name}; see `corelane context list`"));
    all.iter().position(|each| each["name"] == name).ok_or_else(none)
}

fn file() -> Option<PathBuf> {
    let folder = |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    Some(
        folder("XDG_CONFIG_HOME")
            .or_else(|| Some(folder("HOME")?.join(".config")))?
            .join("corelane/contexts.json"),
    )
}

fn read() -> Result<Vec<Value>, CliError> {
    let Some(file) = file() else { return Ok(Vec::new()) };
    let text = match std::fs::read(&file) {
        // Services have homes that they cannot enter.
        Err(error) if error.kind() == ErrorKind::NotFound || !file.exists() => return Ok(Vec::new()),
        text => text.map_err(CliError::of_file(&file))?,
    };
    let all = serde_json::from_slice::<Vec<Value>>(&text)
        .ok()
        .filter(|all| all.iter().all(|each| each["server"].is_string()));
    all.ok_or_else(|| {
        CliError::Usage(format!("{} is no list of contexts: repair or remove it", file.display()))
    })
}
