//! `corelane apply`: makes the definitions of a cluster equal to those of a file.
//!
//! One request exports the cluster, and only the differences go back: first all together in a dry run, which validates
//! and orders them, and then in pages. Nothing is remembered between runs, so a rerun finishes an interrupted one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use broker_client::args::ServerArgs;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, pluralize};
use broker_client::{client_settings, operation};
use broker_operations::backup::{Apply, Change, ChangeOutcome, Export, Losses};
use clap::Args;
use serde_json::{Value, json};

use super::definition::Definition;
use super::diff::{self, Action, Difference};
use super::export::{PAGE_DEFINITIONS, fetch};
use super::file;
use super::schema::SCHEMA;
use super::yaml::Problem;

/// Arguments of `corelane apply`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  corelane backup export cluster.yaml --no-secrets
  corelane apply cluster.yaml --prune --diff
  corelane apply cluster.yaml --prune")]
#[expect(clippy::struct_excessive_bools, reason = "each is a command-line flag")]
pub struct ApplyArgs {
    /// Definitions in YAML or JSON, or - for standard input
    #[arg(required_unless_present = "schema")]
    pub file: Option<PathBuf>,
    /// Only validate the file and show the changes; exits with 1 if there are any
    #[arg(long)]
    pub diff: bool,
    /// Also delete what the file does not define
    #[arg(long)]
    pub prune: bool,
    /// Allow changes that can delete messages, such as deleting a topic or shortening its retention
    #[arg(long)]
    pub delete_messages: bool,
    /// Print the JSON Schema of the file
    #[arg(long, conflicts_with = "file")]
    pub schema: bool,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

/// A difference that the dry run has accepted.
type Step<'a> = (&'a Difference, Losses);

/// Runs `corelane apply`.
pub fn run(args: &ApplyArgs) -> Result<(), CliError> {
    let Some(path) = &args.file else { return output::write(SCHEMA.as_bytes()) };
    let by_key = |all: Vec<Definition>| all.into_iter().map(|it| (it.key(), it)).collect::<BTreeMap<_, _>>();
    let mut wanted = by_key(file::read(path)?);
    let connection = &mut Connection::open(client_settings::server())?;
    let mut current = by_key(fetch(connection, &Export { old_passwords: true })?);
    for (key, user) in &mut current {
        if let Some(old) = user.fields.remove("old_scram") {
            let advice = if wanted.get_mut(key).is_some_and(|user| file::remove_old_password(user, &old)) {
                "the file has that one, so update the secret before you run"
            } else {
                "to revoke it, run"
            };
            output::note(&output::sanitize(&format!(
                "the old password of {} is still valid; {advice} `corelane user password` with --discard-old",
                user.label()
            )));
        }
    }
    let users = wanted.iter_mut().filter(|(_, it)| it.kind() == "user");
    file::hash_passwords(users.map(|(key, user)| (user, current.get(key))).collect())?;
    let differences = diff::compare(&wanted, &current, args.prune).map_err(|all| file::invalid(path, all))?;
    let steps = validate(connection, path, &differences)?;
    warn_of_unknown_users(&steps, wanted.values().chain(current.values()));
    let lossy = steps.iter().filter(|(_, losses)| losses.count > 0).count();
    let is_refused = lossy > 0 && !args.delete_messages;
    if args.diff || is_refused {
        steps.iter().try_for_each(print_step)?;
    } else {
        execute(connection, &steps)?;
    }
    let [created, changed, deleted] = [Action::Create, Action::Change, Action::Delete]
        .map(|action| steps.iter().filter(|(difference, _)| difference.action == action).count());
    let unchanged = wanted.len() - created - changed;
    let missing = differences.iter().filter(|it| it.action == Action::Create).count();
    let others = current.len() - (wanted.len() - missing) - deleted;
    let summary = json!({
        "applied": !args.diff && !is_refused, "created": created, "changed": changed, "deleted": deleted,
        "unchanged": unchanged, "not_in_file": others,
    });
    output::print(&summary, |_| {
        let counts = if args.diff || is_refused {
            format!("{created} to create, {changed} to change, {deleted} to delete")
        } else {
            format!("{created} created, {changed} changed, {deleted} deleted")
        };
        let rest =
            if others > 0 { format!("; kept {others} that the file does not define") } else { String::new() };
        format!("{counts}, {unchanged} unchanged{rest}\n")
    })?;
    if is_refused {
        let count = pluralize(lossy, "change");
        let message =
            format!("nothing was changed; {count} can delete messages, which needs --delete-messages");
        return Err(CliError::Failed(message));
    }
    if args.diff && !steps.is_empty() {
        return Err(CliError::Failed(format!("the cluster differs from {}", path.display())));
    }
    Ok(())
}

/// Makes the dry run, and returns the differences that need a change, in the order of execution.
fn validate<'a>(
    connection: &mut Connection,
    path: &Path,
    differences: &'a [Difference],
) -> Result<Vec<Step<'a>>, CliError> {
    let changes = differences.iter().map(|it| change(it, usize::MAX)).collect::<Result<_, _>>()?;
    // Even without changes, this shows that the exporting node belongs to a majority.
    let report = operation::call_on(connection, &Apply { changes, dry_run: true }, "validate the changes")?;
    let (mut steps, mut problems) = (Vec::new(), Vec::new());
    for (index, outcome) in report.steps {
        let difference =
            differences.get(index).ok_or_else(|| CliError::Protocol("unknown change".to_owned()))?;
        let (line, label) = (difference.definition.line, || difference.definition.label());
        match outcome {
            ChangeOutcome::Changed(losses) => steps.push((difference, losses)),
            ChangeOutcome::Kept(reason) => {
                output::note(&output::sanitize(&format!("keeping {}: {reason}", label())));
            }
            ChangeOutcome::Rejected(reason) | ChangeOutcome::Unconfirmed(reason) => {
                let verb = if difference.action == Action::Delete { "cannot prune " } else { "" };
                problems.push(Problem { line, reason: format!("{verb}{}: {reason}", label()) });
            }
            ChangeOutcome::Unchanged | ChangeOutcome::Skipped => {}
        }
    }
    if !problems.is_empty() {
        return Err(file::invalid(path, problems));
    }
    for forward in &report.paused {
        output::note(&output::sanitize(&format!("the changes pause the forward {forward}")));
    }
    for forward in &report.dead_ends {
        output::note(&output::sanitize(&format!("warning: the forward {forward}")));
    }
    Ok(steps)
}

/// Warns of new rights for users that are not among `known`. That is no error, because a name needs no account.
fn warn_of_unknown_users<'a>(steps: &[Step<'_>], known: impl Iterator<Item = &'a Definition>) {
    let mut seen: BTreeSet<_> = known.filter(|it| it.kind() == "user").map(|it| it.text("name")).collect();
    for (Difference { definition, .. }, _) in steps.iter().filter(|(it, _)| it.action == Action::Create) {
        if let Some(user) =
            definition.field("user").as_str().filter(|user| *user != "*" && seen.insert(*user))
        {
            output::note(&output::sanitize(&format!(
                "warning: line {}: neither the file nor the cluster has a user '{user}'; that is fine for the name of \
                 a certificate or token",
                definition.line
            )));
        }
    }
}

/// Makes the changes, and prints each once the cluster has confirmed it.
fn execute(connection: &mut Connection, steps: &[Step<'_>]) -> Result<(), CliError> {
    let mut done = 0;
    for page in steps.chunks(PAGE_DEFINITIONS) {
        let changes = page.iter().map(|(it, losses)| change(it, losses.count)).collect::<Result<_, _>>()?;
        let (mut cause, mut unconfirmed) = (None, Vec::new());
        match operation::call_on(connection, &Apply { changes, dry_run: false }, "apply the changes") {
            Ok(report) => {
                for (step, (_, outcome)) in page.iter().zip(report.steps) {
                    match outcome {
                        ChangeOutcome::Changed(_) | ChangeOutcome::Unchanged => {
                            done += 1;
                            print_step(step)?;
                        }
                        ChangeOutcome::Rejected(reason) | ChangeOutcome::Kept(reason) => {
                            cause.get_or_insert(format!("{}: {reason}", step.0.definition.label()));
                        }
                        ChangeOutcome::Unconfirmed(reason) => {
                            cause.get_or_insert(reason);
                            unconfirmed.push(step);
                        }
                        ChangeOutcome::Skipped => {}
                    }
                }
            }
            Err(error) => (cause, unconfirmed) = (Some(error.to_string()), page.iter().collect()),
        }
        let Some(cause) = cause else { continue };
        let mut message = format!("{cause}\nmade {done} of {}", pluralize(steps.len(), "change"));
        if let Some((first, _)) = unconfirmed.first() {
            let (count, label) = (unconfirmed.len(), first.definition.label());
            // Writing to a `String` cannot fail.
            let _ = write!(message, ", and perhaps {count} more, starting with {label}");
        }
        let lines: Vec<_> = message.lines().map(output::sanitize).collect();
        return Err(CliError::Failed(format!("{}; run the command again to finish", lines.join("\n"))));
    }
    Ok(())
}

fn change(difference: &Difference, losses_max: usize) -> Result<Change, CliError> {
    let definition = difference.definition.to_broker().map_err(CliError::Protocol)?;
    Ok(Change { definition, delete: difference.action == Action::Delete, losses_max })
}

fn print_step((difference, losses): &Step<'_>) -> Result<(), CliError> {
    let (sign, action) = match difference.action {
        Action::Create => ('+', "create"),
        Action::Change => ('~', "change"),
        Action::Delete => ('-', "delete"),
    };
    let label = difference.definition.label();
    let fields: Value = difference
        .fields
        .iter()
        .map(|(path, (old, new))| (path.as_str(), json!({ "old": old, "new": new })))
        .collect();
    output::print(
        &json!({ "action": action, "definition": label, "fields": fields, "losses": losses }),
        |_| {
            let text = |value: &Value| match value {
                Value::Null => "(none)".to_owned(),
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            let fields = difference.fields.iter().map(|(path, (old, new))| match difference.action {
                Action::Create => format!("    {path}: {}", text(new)),
                _ => format!("    {path}: {} -> {}", text(old), text(new)),
            });
            let more = losses.count.saturating_sub(losses.examples.len());
            let holders = losses.examples.iter().cloned().chain((more > 0).then(|| format!("{more} more")));
            let warnings = holders.map(|holder| format!("    ! can delete messages of {holder}"));
            let lines = [format!("{sign} {label}")].into_iter().chain(fields).chain(warnings);
            lines.map(|line| output::sanitize(&line) + "\n").collect()
        },
    )
}
