//! Exports and imports definitions.

use std::fs::File;
use std::io::{IsTerminal as _, Write as _, stdin};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use broker_client::error::CliError;
use broker_client::input;
use broker_client::output::{self, note};
use serde_json::Value;

use super::api::{Api, Target, parse};
use super::{Result, show};
use crate::args::amqp::DefinitionsCommand;

/// The members of a document whose sizes are reported.
const SECTIONS: [&str; 7] = ["vhosts", "users", "permissions", "policies", "exchanges", "queues", "bindings"];

pub(super) fn run(api: &mut Api<'_>, command: &DefinitionsCommand) -> Result {
    let target = Target::new(&["definitions"], "the definitions").join(api.selected_vhost.as_slice());
    match command {
        DefinitionsCommand::Export { file } => {
            let document = api.get(&target)?;
            export(&document, path(file.as_deref()))?;
            warn_of_missing_passwords(&document);
            Ok(())
        }
        DefinitionsCommand::Import { file } => {
            let text = read(path(file.as_deref()))?;
            let document: Value = serde_json::from_str(&text)
                .map_err(|error| CliError::Failed(format!("the definitions are not valid JSON: {error}")))?;
            let response = api.send("POST", "import", &target.with_flag("report", true), text.into())?;
            let report = parse(&response.body)?;
            for warning in show::items(&report["warnings"]).iter().filter_map(Value::as_str) {
                note(&format!("warning: {}", output::sanitize(warning)));
            }
            output::print_message(&describe_import(&document, &report["skipped"]))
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
    output::print_message(&format!(
        "exported definitions to {} ({})",
        file.display(),
        summarize(document, &Value::Null)
    ))
}

fn read(file: Option<&Path>) -> Result<String> {
    if file.is_none() && stdin().is_terminal() {
        return Err(CliError::Usage(
            "name the file with the definitions, or pipe it to this command".to_owned(),
        ));
    }
    input::read_text(file)
}

fn warn_of_missing_passwords(document: &Value) {
    let users = show::items(&document["users"]).iter().filter(|user| user["password_hash"] == "");
    if let Some(names) = join_names(users.map(|user| &user["name"])) {
        note(&format!(
            "warning: these users are exported without a password: {names}; remove them before you import the \
             definitions into RabbitMQ, which would erase their passwords and replace their tags"
        ));
    }
}

fn describe_import(document: &Value, skipped: &Value) -> String {
    let mut lines = vec![format!("imported definitions ({})", summarize(document, skipped))];
    let [queues, bindings] = ["queues", "bindings"].map(|section| skipped[section].as_u64().unwrap_or(0));
    if queues > 0 || bindings > 0 {
        lines.push(format!("skipped server-named queues (queues: {queues}, bindings: {bindings})"));
    }
    if let Some(names) = join_names(show::items(&skipped["password_hashes"]).iter()) {
        lines.push(format!("kept the current passwords, but imported the tags and permissions, of: {names}"));
    }
    lines.join("\n")
}

/// Returns the names separated by commas, or `None` if there are none.
fn join_names<'a>(names: impl Iterator<Item = &'a Value>) -> Option<String> {
    let names: Vec<&str> = names.filter_map(Value::as_str).collect();
    (!names.is_empty()).then(|| output::sanitize(&names.join(", ")))
}

/// Lists the size of each section, minus the count that `skipped` has for it.
fn summarize(document: &Value, skipped: &Value) -> String {
    let present = SECTIONS.into_iter().filter(|section| document[section].is_array());
    let counts = present.map(|section| {
        let total = show::items(&document[section]).len() as u64;
        format!("{section}: {}", total.saturating_sub(skipped[section].as_u64().unwrap_or(0)))
    });
    counts.collect::<Vec<_>>().join(", ")
}
