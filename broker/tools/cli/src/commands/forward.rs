//! `corelane forward`: lists and transfers the definitions by which the broker moves messages for a user.
//!
//! With `--json`, `list` prints an array of `id`, `kind`, `vhost`, `source`, `target`, `owner`, `state`, `reason` and
//! `temporary`. The source and the target each have a `kind`, a `vhost` and a `name`.

use broker_client::error::CliError;
use broker_client::output;
use serde_json::{Value, json};

use crate::args::forwards::ForwardCommand;
use crate::operation;

const COLUMNS: [&str; 5] = ["id", "source", "target", "owner", "state"];

pub(crate) fn run(command: &ForwardCommand) -> Result<(), CliError> {
    match command {
        ForwardCommand::List { owner, state, vhost } => {
            list(&json!({ "owner": owner, "state": state, "vhost": vhost }))
        }
        ForwardCommand::Transfer { ids, from, unowned, to } => {
            let ids = (!ids.is_empty()).then_some(ids);
            transfer(&json!({ "ids": ids, "from": from, "unowned": unowned, "to": to }))
        }
    }
}

fn list(filters: &Value) -> Result<(), CliError> {
    let mut rows = operation::list("forwards/list", filters, "list forwards")?;
    for row in rows.iter_mut().filter(|_| !output::is_json()) {
        for end in ["source", "target"] {
            let [kind, name] = ["kind", "name"].map(|key| row[end][key].as_str().unwrap_or_default());
            let text = format!("{kind} {}", if name.is_empty() { "\"\"" } else { name });
            row[end] = text.into();
        }
    }
    let reason = rows.iter().any(|row| !row["reason"].is_null()).then_some("reason");
    output::list(rows, &[&COLUMNS[..], reason.as_slice()].concat())
}

fn transfer(body: &Value) -> Result<(), CliError> {
    let (mut count, mut purpose) = (0, "transfer forwards".to_owned());
    loop {
        let reply = operation::call("forwards/transfer", body, &purpose)?;
        count += reply["transferred"].as_array().map_or(0, Vec::len);
        if reply["has_more"] != true {
            let (forwards, owner) =
                (output::pluralize(count, "forward"), reply["owner"].as_str().unwrap_or_default());
            return output::print_message(&format!("transferred {forwards} to user '{owner}'"));
        }
        purpose = format!("transfer the forwards after the first {count}");
    }
}
