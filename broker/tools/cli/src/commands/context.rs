//! `corelane context`: saves, selects, lists and deletes named connection settings.

use std::path::{PathBuf, absolute};

use broker_client::contexts::{contexts_path, index_of, read};
use broker_client::error::CliError;
use broker_client::{client_settings, output};
use broker_command_line::CommandLine;
use serde_json::{Value, json};

use crate::args::host::ContextCommand;

pub(crate) fn run(command: &ContextCommand) -> Result<(), CliError> {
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
            format!(
                "saved context {name}; select it with {} or `{}`",
                CommandLine::new("").option("--context", name),
                CommandLine::new("corelane context use").name(name)
            )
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
