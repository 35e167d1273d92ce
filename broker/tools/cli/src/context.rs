//! `corelane context`: named connection settings, stored in `~/.config/corelane/contexts.json`.
//!
//! A context is used either entirely or not at all, so that its password is never sent to a different server.

use std::io::ErrorKind;
use std::path::{PathBuf, absolute};

use serde_json::{Value, json};

use super::error::CliError;
use super::{client_settings, output};
use crate::args::ServerArgs;
use crate::args::host::ContextCommand;
use crate::args::security::SecurityArgs;

pub(super) fn run(command: &ContextCommand) -> Result<(), CliError> {
    let mut contexts = read()?;
    let message = match command {
        ContextCommand::List => {
            return output::list(contexts, &["name", "in_use", "server", "tls", "sasl_user"]);
        }
        ContextCommand::Set { name, server, security } => {
            let access = client_settings::load(server, security)?;
            let absolute_path =
                |path: &Option<PathBuf>| Some(absolute(path.as_ref()?).ok()?.display().to_string());
            let in_use =
                index_of(&contexts, name).is_ok_and(|index| contexts.remove(index)["in_use"] == true);
            contexts.push(json!({
                "name": name,
                "in_use": in_use,
                "server": server,
                "tls": access.tls.is_some(),
                "tls_ca": absolute_path(&security.tls_ca),
                "tls_cert": absolute_path(&security.tls_cert),
                "tls_key": absolute_path(&security.tls_key),
                "command_config": absolute_path(&security.command_config),
                "sasl_user": security.sasl_user,
                "sasl_password_file": absolute_path(&security.sasl_password_file),
                "sasl_mechanism": security.sasl_mechanism,
            }));
            format!("saved context {name}; select it with --context {name} or `corelane context use {name}`")
        }
        ContextCommand::Use { name } => {
            let chosen = name.as_deref().map(|name| index_of(&contexts, name)).transpose()?;
            contexts
                .iter_mut()
                .enumerate()
                .for_each(|(index, context)| context["in_use"] = (Some(index) == chosen).into());
            name.as_ref()
                .map_or("cleared the current context".to_owned(), |name| format!("using context {name}"))
        }
        ContextCommand::Delete { name } => {
            contexts.remove(index_of(&contexts, name)?);
            format!("deleted context {name}")
        }
    };
    let file = contexts_path()
        .ok_or_else(|| CliError::Usage("contexts require HOME or XDG_CONFIG_HOME to be set".to_owned()))?;
    let temp_file = file.with_extension(std::process::id().to_string());
    std::fs::create_dir_all(file.with_file_name(""))
        .and_then(|()| std::fs::write(&temp_file, format!("{:#}\n", Value::from(contexts))))
        .and_then(|()| std::fs::rename(&temp_file, &file))
        .map_err(CliError::for_file(&file))?;
    output::print_message(&message)
}

/// Resolves the bootstrap server and security options of a command. Explicit TLS and SASL options override
/// those of the context.
pub(super) fn resolve(args: &ServerArgs) -> Result<(Option<String>, SecurityArgs), CliError> {
    let explicit = args.security.clone();
    let context = match (&args.context, &args.server) {
        (Some(name), Some(server)) => {
            return Err(CliError::Usage(format!(
                "both context {name} and server {server} are specified; use only one of --context \
                 (CORELANE_CONTEXT) and --server (CORELANE_BOOTSTRAP)"
            )));
        }
        (None, Some(server)) => return Ok((Some(server.clone()), explicit)),
        (Some(name), None) => {
            read().and_then(|mut contexts| Ok(contexts.remove(index_of(&contexts, name)?)))?
        }
        (None, None) => read()?.into_iter().find(|context| context["in_use"] == true).unwrap_or_default(),
    };
    let text = |key: &str| context[key].as_str().map(str::to_owned);
    let path = |key: &str| text(key).map(PathBuf::from);
    let security = SecurityArgs {
        tls: explicit.tls || context["tls"] == true,
        tls_ca: explicit.tls_ca.or(path("tls_ca")),
        tls_key: explicit.tls_key.or(path("tls_key").filter(|_| explicit.tls_cert.is_none())),
        tls_cert: explicit.tls_cert.or(path("tls_cert")),
        command_config: explicit.command_config.or(path("command_config")),
        sasl_password_file: explicit
            .sasl_password_file
            .or(path("sasl_password_file").filter(|_| explicit.sasl_user.is_none())),
        sasl_user: explicit.sasl_user.or(text("sasl_user")),
        sasl_mechanism: explicit.sasl_mechanism.or(text("sasl_mechanism")),
    };
    Ok((text("server"), security))
}

/// Returns the server of the current context, if one is selected.
pub(super) fn current_server() -> Option<String> {
    read().ok()?.iter().find(|context| context["in_use"] == true)?["server"].as_str().map(str::to_owned)
}

fn index_of(contexts: &[Value], name: &str) -> Result<usize, CliError> {
    let not_found = || CliError::Usage(format!("context {name} does not exist; see `corelane context list`"));
    contexts.iter().position(|context| context["name"] == name).ok_or_else(not_found)
}

fn contexts_path() -> Option<PathBuf> {
    let dir = |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    Some(
        dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config")))?.join("corelane/contexts.json"),
    )
}

fn read() -> Result<Vec<Value>, CliError> {
    let Some(file) = contexts_path() else { return Ok(Vec::new()) };
    let text = match std::fs::read(&file) {
        // Service accounts may have a home directory that they cannot access.
        Err(error) if error.kind() == ErrorKind::NotFound || !file.exists() => return Ok(Vec::new()),
        text => text.map_err(CliError::for_file(&file))?,
    };
    let contexts = serde_json::from_slice::<Vec<Value>>(&text)
        .ok()
        .filter(|contexts| contexts.iter().all(|context| context["server"].is_string()));
    contexts.ok_or_else(|| {
        CliError::Usage(format!("{} is not a valid contexts file; fix or delete it", file.display()))
    })
}
