//! `corelane forward`: lists and transfers the definitions by which the broker moves messages for a user.
//!
//! With `--json`, `list` prints an array of [`Forward`].

use broker_client::error::CliError;
use broker_client::output;
use broker_operations::forwards::{Forward, List, Transfer};
use broker_operations::{Reference, to_json};
use serde_json::Value;

use crate::args::forwards::ForwardCommand;
use crate::operation;

const COLUMNS: [&str; 5] = ["id", "source", "target", "owner", "state"];

pub(crate) fn run(command: &ForwardCommand) -> Result<(), CliError> {
    match command {
        ForwardCommand::List { owner, state, vhost } => list(List {
            owner: owner.clone(),
            state: state.clone(),
            vhost: vhost.clone(),
            after: None,
            limit: None,
        }),
        ForwardCommand::Transfer { ids, from, unowned, to } => {
            let ids = (!ids.is_empty()).then(|| ids.clone());
            transfer(&Transfer { ids, from: from.clone(), unowned: *unowned, to: to.clone() })
        }
    }
}

fn list(request: List) -> Result<(), CliError> {
    let forwards = operation::list(request, "list forwards")?;
    let reason = forwards.iter().any(|forward| forward.reason.is_some()).then_some("reason");
    output::list(forwards.iter().map(row).collect(), &[&COLUMNS[..], reason.as_slice()].concat())
}

fn row(forward: &Forward) -> Value {
    let mut row = to_json(forward);
    if !output::is_json() {
        let cell = |Reference { kind, name, .. }: &Reference| {
            format!("{kind} {}", if name.is_empty() { "\"\"" } else { name.as_str() })
        };
        if forward.reason.is_some() && forward.state != "paused" {
            row["state"] = "dead-end".into();
        }
        (row["source"], row["target"]) = (cell(&forward.source).into(), cell(&forward.target).into());
    }
    row
}

fn transfer(request: &Transfer) -> Result<(), CliError> {
    let (mut count, mut purpose) = (0, "transfer forwards".to_owned());
    loop {
        let batch = operation::call(request, &purpose)?;
        count += batch.transferred.len();
        if !batch.has_more {
            let forwards = output::pluralize(count, "forward");
            return output::print_message(&format!("transferred {forwards} to user '{}'", batch.owner));
        }
        purpose = format!("transfer the forwards after the first {count}");
    }
}
