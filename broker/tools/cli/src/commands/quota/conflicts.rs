//! Warns of a quota that does not limit the clients that it names.
//!
//! Only the most specific quota applies, and the user counts before the client ID. A quota on a user therefore overrides
//! one on a client ID, although the latter looks more specific.

use std::collections::BTreeMap;

use broker_client::connection::Connection;
use broker_client::operation;
use broker_client::output::{note, pluralize, sanitize};
use broker_command_line::CommandLine;
use broker_metadata::client_quotas::Quota;
use broker_operations::connections::List;
use serde_json::Value;

use super::DEFAULT;
use crate::args::settings::QuotaEntityArgs;

/// The number of overrides of one quota that are described.
const NOTES_MAX: usize = 3;
/// The protocols whose clients have only the byte rate quotas of their user.
const USER_ONLY_PROTOCOLS: [&str; 3] = ["amqp", "mqtt", "stomp"];

/// The user and the client ID of a quota, as they are written on the command line.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Entity<'a> {
    user: Option<&'a str>,
    client_id: Option<&'a str>,
}

/// Describes where the `quotas` that were set on `target` override others or are overridden. `rows` are all quotas.
pub(super) fn note_overrides(rows: &[Value], target: &QuotaEntityArgs, quotas: &[Quota]) {
    let target = Entity { user: target.user.as_deref(), client_id: target.client_id.as_deref() };
    for quota in quotas {
        let rates: BTreeMap<_, _> = rows
            .iter()
            .map(|row| (Entity { user: row["user"].as_str(), client_id: row["client_id"].as_str() }, row))
            .filter_map(|(entity, row)| Some((entity, row[quota.name()].as_f64()?)))
            .collect();
        let pairs = rates.keys().flat_map(|other| [(target, *other), (*other, target)]);
        let mut notes = pairs.filter_map(|(loser, winner)| describe_override(*quota, loser, winner, &rates));
        notes.by_ref().take(NOTES_MAX).for_each(|text| note(&sanitize(&text)));
        if let more @ 1.. = notes.count() {
            note(&format!("{} of this kind; see `corelane quota list`", pluralize(more, "more override")));
        }
    }
}

/// Warns if `target` names a connected client to whose protocol one of the `quotas` does not apply.
pub(super) fn note_exempt_clients(connection: &mut Connection, target: &QuotaEntityArgs, quotas: &[Quota]) {
    let (user, client_id) = (named(target.user.as_deref()), named(target.client_id.as_deref()));
    let Some(text) = client_id.or(user.filter(|_| quotas.iter().any(|quota| !quota.is_byte_rate()))) else {
        return;
    };
    let request = List { text: Some(text.to_owned()), ..List::default() };
    let Ok(page) = operation::call_on(connection, &request, "list connections") else { return };
    let exempt = page.items.iter().find(|row| {
        USER_ONLY_PROTOCOLS.contains(&row.protocol.as_str())
            && user.is_none_or(|user| row.user == user)
            && client_id.is_none_or(|client_id| row.client_id == client_id)
    });
    if let Some(row) = exempt {
        note(&sanitize(&format!(
            "'{text}' is connected with {}, to which only the produce and consume quotas of its user '{}' apply",
            row.protocol.to_uppercase(),
            row.user
        )));
    }
}

/// Returns a warning if `winner` overrides `loser` for all of its clients, or for a client ID that it names.
fn describe_override(
    quota: Quota,
    loser: Entity<'_>,
    winner: Entity<'_>,
    rates: &BTreeMap<Entity<'_>, f64>,
) -> Option<String> {
    let (rate, kind) = (rates.get(&loser)?, quota.name());
    let matches_any_client = named(winner.client_id).is_none();
    let hides_all = match (loser.user, loser.client_id) {
        (None, client_id) => {
            winner.user == Some(DEFAULT) && (matches_any_client || winner.client_id == client_id)
        }
        (user, None) => winner.user == user && winner.client_id == Some(DEFAULT),
        _ => false,
    };
    let hides_for_user = named(loser.client_id).is_some()
        && named(loser.user).is_none()
        && named(winner.user).is_some()
        && matches_any_client;
    let remedy = Entity { user: winner.user, client_id: loser.client_id };
    let effect = match (hides_all, hides_for_user) {
        (true, _) => "never applies".to_owned(),
        (_, true) if !rates.contains_key(&remedy) => format!("does not apply to user '{}'", winner.user?),
        _ => return None,
    };
    let warning = format!("the {kind} of {loser} {effect}, because that of {winner} takes precedence");
    let (Some(user), Some(client_id), false) = (remedy.user, remedy.client_id, rates.contains_key(&remedy))
    else {
        return Some(warning);
    };
    let command =
        CommandLine::new("corelane quota set").option("--user", user).option("--client-id", client_id);
    Some(format!("{warning}; to apply it, run `{}`", command.option(option_of(quota), rate)))
}

impl std::fmt::Display for Entity<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts = [("user", self.user), ("client ID", self.client_id)];
        let parts: Vec<_> =
            parts.iter().filter_map(|(kind, name)| Some(format!("{kind} '{}'", (*name)?))).collect();
        formatter.write_str(&parts.join(" with "))
    }
}

/// Returns the name of a component, unless it is the default.
fn named(component: Option<&str>) -> Option<&str> {
    component.filter(|name| *name != DEFAULT)
}

fn option_of(quota: Quota) -> &'static str {
    match quota {
        Quota::ProducerByteRate => "--produce",
        Quota::ConsumerByteRate => "--consume",
        Quota::RequestPercentage => "--request-percentage",
        Quota::ControllerMutationRate => "--mutation-rate",
    }
}
