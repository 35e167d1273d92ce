//! `corelane link`: manages the links that mirror topics from other clusters (decision 0068).

use std::time::{Duration, Instant};

use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use serde_json::{Value, json};

use crate::args::link::{CreateLinkArgs, LinkCommand, MirrorArgs};
use crate::operation;

/// The pause between two attempts at a promotion.
const PROMOTION_INTERVAL: Duration = Duration::from_millis(500);
/// The number of obstacles to a promotion that an error lists.
const BLOCKERS_SHOWN_MAX: usize = 20;

pub(crate) fn run(command: &LinkCommand) -> Result<(), CliError> {
    match command {
        LinkCommand::Create(args) => create(args),
        LinkCommand::List => {
            let links = operation::call("link/list", &json!({}), "list links")?;
            let columns = ["link", "source", "state", "mirrors", "stopped", "skipped", "lag", "error"];
            output::list(links.as_array().cloned().unwrap_or_default(), &columns)
        }
        LinkCommand::Status(mirrors) => output::print(&call("status", "describe", mirrors, false)?, render),
        LinkCommand::Pause(mirrors) => print_count("paused", &call("pause", "pause", mirrors, false)?),
        LinkCommand::Resume { mirrors, skip_gap } => {
            print_count("resumed", &call("resume", "resume", mirrors, *skip_gap)?)
        }
        LinkCommand::Promote { mirrors, wait } => promote(mirrors, Duration::from_secs(*wait)),
        LinkCommand::Failover { mirrors, yes } => {
            output::confirm(*yes, "Stop copying for good, and give up the records that are not copied yet?")?;
            output::print(&call("failover", "fail over", mirrors, false)?, render)
        }
        LinkCommand::Delete(mirrors) => {
            let reply = call("delete", "delete", mirrors, false)?;
            match mirrors.topics {
                Some(_) => print_count("detached", &reply),
                None => output::print_message(&format!("deleted link {}", mirrors.name)),
            }
        }
    }
}

fn create(args: &CreateLinkArgs) -> Result<(), CliError> {
    let CreateLinkArgs { name, from, config, topics, groups, prefix, rate, acls } = args;
    let body = json!({
        "name": name, "from": from, "config": config, "topics": topics, "groups": groups, "prefix": prefix,
        "rate": rate.map(|rate| rate as u64), "acls": acls,
    });
    let reply = operation::call("link/create", &body, &format!("create link '{name}'"))?;
    if reply["matching"] == 0 {
        note(
            "no topic of the source matches yet; check --topics (a regular expression such as 'a|b') and the ACLs",
        );
    }
    output::print_message(&format!("created link {name}"))
}

fn promote(mirrors: &MirrorArgs, wait: Duration) -> Result<(), CliError> {
    let (started, mut noted) = (Instant::now(), None);
    loop {
        let reply = call("promote", "promote", mirrors, false)?;
        let Some(blockers) = reply["blockers"].as_array() else { return output::print(&reply, render) };
        let shown: Vec<_> = blockers
            .iter()
            .take(BLOCKERS_SHOWN_MAX)
            .filter_map(Value::as_str)
            .map(output::sanitize)
            .collect();
        if started.elapsed() >= wait {
            return Err(CliError::Failed(format!(
                "cannot promote link '{}' yet: {}",
                mirrors.name,
                shown.join("; ")
            )));
        }
        if let Some(first) =
            shown.into_iter().next().filter(|first| noted.as_ref() != Some(first) && !output::is_json())
        {
            note(&format!("waiting: {first}"));
            noted = Some(first);
        }
        std::thread::sleep(PROMOTION_INTERVAL);
    }
}

fn call(action: &str, verb: &str, mirrors: &MirrorArgs, skip_gap: bool) -> Result<Value, CliError> {
    let body = json!({ "name": mirrors.name, "topics": mirrors.topics, "skip_gap": skip_gap });
    operation::call(&format!("link/{action}"), &body, &format!("{verb} link '{}'", mirrors.name))
}

fn print_count(verb: &str, reply: &Value) -> Result<(), CliError> {
    let count = reply["topics"].as_array().map_or(0, Vec::len);
    output::print_message(&format!("{verb} {}", pluralize(count, "topic")))
}

fn render(status: &Value) -> String {
    let mut keys = vec![
        "link",
        "source",
        "state",
        "limit_byte_rate",
        "lag",
        "last_contact_ms",
        "offsets_age_ms",
        "error",
    ];
    keys.retain(|key| !status[*key].is_null());
    // The reasons follow the table, because it would truncate them.
    let reasons = |list: &str, key: &str| -> String {
        let rows = status[list].as_array().into_iter().flatten();
        let lines = rows.filter_map(|row| {
            Some(format!(
                "{key} {}: {}",
                row[key].as_str()?,
                row["reason"].as_str().or(row["note"].as_str())?
            ))
        });
        lines.map(|line| output::sanitize(&line) + "\n").collect()
    };
    output::sections([
        output::fields(status, &keys),
        output::table(&status["topics"], &["topic", "state", "partitions", "lag"]),
        output::table(&status["groups"], &["group", "state"]),
        reasons("topics", "topic") + &reasons("groups", "group"),
    ])
}
