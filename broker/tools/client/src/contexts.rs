//! Named connection settings, stored in `~/.config/corelane/contexts.json`.
//!
//! A context is used either entirely or not at all, so that its password is never sent to a different server.

use std::io::ErrorKind;
use std::path::PathBuf;

use serde_json::Value;

use crate::args::{SecurityArgs, ServerArgs};
use crate::error::CliError;

/// The maximum size of the contexts file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Resolves the bootstrap server and security options of a command. Explicit TLS and SASL options override
/// those of the context.
pub fn resolve(args: &ServerArgs) -> Result<(Option<String>, SecurityArgs), CliError> {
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
pub fn current_server() -> Option<String> {
    read().ok()?.iter().find(|context| context["in_use"] == true)?["server"].as_str().map(str::to_owned)
}

/// Returns the position of the context called `name`, which must exist.
pub fn index_of(contexts: &[Value], name: &str) -> Result<usize, CliError> {
    let not_found = || CliError::Usage(format!("context {name} does not exist; see `corelane context list`"));
    contexts.iter().position(|context| context["name"] == name).ok_or_else(not_found)
}

/// Returns the path of the contexts file, or `None` without a home directory.
pub fn contexts_path() -> Option<PathBuf> {
    let dir = |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    Some(
        dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config")))?.join("corelane/contexts.json"),
    )
}

/// Reads the saved contexts. A missing file counts as empty.
pub fn read() -> Result<Vec<Value>, CliError> {
    let Some(file) = contexts_path() else { return Ok(Vec::new()) };
    let text = match wire_text::read_to_string(&file, FILE_BYTES_MAX) {
        // Service accounts may have a home directory that they cannot access.
        Err(error) if error.kind() == ErrorKind::NotFound || !file.exists() => return Ok(Vec::new()),
        text => text.map_err(CliError::for_file(&file))?,
    };
    let contexts = serde_json::from_str::<Vec<Value>>(&text)
        .ok()
        .filter(|contexts| contexts.iter().all(|context| context["server"].is_string()));
    contexts.ok_or_else(|| {
        CliError::Usage(format!("{} is not a valid contexts file; fix or delete it", file.display()))
    })
}
