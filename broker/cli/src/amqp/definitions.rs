//! Exports and imports definitions.

use std::fs::File;
use std::io::{IsTerminal as _, Read as _, Write as _, stdin};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use serde_json::Value;

use super::api::{Api, Target};
use super::{Result, show};
use crate::args::amqp::DefinitionsCommand;
use crate::error::CliError;
use crate::output;

/// The members of a document whose sizes are reported.
const SECTIONS: [&str; 7] = ["vhosts", "users", "permissions", "policies", "exchanges", "queues", "bindings"];

pub(super) fn run(api: &mut Api<'_>, command: &DefinitionsCommand) -> Result {
    let target = Target::new(&["definitions"], "the definitions").join(api.selected_vhost.as_slice());
    match command {
        DefinitionsCommand::Export { file } => export(&api.get(&target)?, path(file.as_deref())),
        DefinitionsCommand::Import { file } => {
            let text = read(path(file.as_deref()))?;
            let document: Value = serde_json::from_slice(&text)
                .map_err(|error| CliError::Failed(format!("the definitions are not valid JSON: {error}")))?;
            api.send("POST", "import", &target, text.into())?;
            output::print_message(&format!("imported definitions ({})", summarize(&document)))
        }
    }
}

/// Treats the file name `-` as standard input or output.
fn path(file: Option<&Path>) -> Option<&Path> {
    file.filter(|file| *file != Path::new("-"))
}

fn export(document: &Value, file: Option<&Path>) -> Result {
    let Some(file) = file else { return output::print(document, |document| format!("{document:#}\n")) };
    // The document can contain password hashes.
    let opened = File::options().write(true).create(true).truncate(true).mode(0o600).open(file);
    let text = format!("{document:#}\n");
    opened.and_then(|mut opened| opened.write_all(text.as_bytes())).map_err(CliError::for_file(file))?;
    output::print_message(&format!("exported definitions to {} ({})", file.display(), summarize(document)))
}

fn read(file: Option<&Path>) -> Result<Vec<u8>> {
    match file {
        Some(file) => std::fs::read(file).map_err(CliError::for_file(file)),
        None if stdin().is_terminal() => {
            Err(CliError::Usage("name the file with the definitions, or pipe it to this command".to_owned()))
        }
        None => {
            let mut text = Vec::new();
            stdin().read_to_end(&mut text)?;
            Ok(text)
        }
    }
}

fn summarize(document: &Value) -> String {
    let present = SECTIONS.into_iter().filter(|section| document[section].is_array());
    let counts = present.map(|section| format!("{section}: {}", show::items(&document[section]).len()));
    counts.collect::<Vec<_>>().join(", ")
}
