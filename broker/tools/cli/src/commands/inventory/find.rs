//! `corelane find`: searches the names of all kinds of resources, and prints their references.

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_client::{client_settings, suggestion};
use broker_operations::inventory::Find;
use broker_operations::mqtt::FindSessions;
use broker_operations::{Reference, to_json};

use super::{find_sessions, groups};
use crate::args::inventory::FindArgs;
use crate::operation;

pub(crate) fn run(args: &FindArgs) -> Result<(), CliError> {
    let connection = &mut Connection::open(client_settings::server())?;
    let (wanted, count) = (args.text.to_lowercase(), usize::from(args.count));
    let request = Find { text: wanted.clone(), vhost: None, limit: Some(count + 1) };
    let found = operation::call_on(connection, &request, "search the resources")?;
    let mut rows: Vec<_> = found.items.iter().map(|it| (it.name.clone(), to_json(it))).collect();
    let (mut has_all_sessions, mut is_truncated) = (true, false);
    if found.may_list_sessions {
        let request = FindSessions { text: Some(wanted.clone()), ..FindSessions::default() };
        let found = find_sessions(connection, &request)?;
        rows.extend(found.sessions.iter().map(|it| (it.name.clone(), to_json(it))));
        (has_all_sessions, is_truncated) = (found.complete, found.truncated);
    }
    let (groups, has_all_groups) = groups::references();
    let matching = groups.iter().filter(|group| group.name.to_lowercase().contains(&wanted));
    rows.extend(matching.map(|it| (it.name.clone(), to_json(it))));
    rows.sort_by(|(a, _), (b, _)| (a.len(), *a != args.text, a).cmp(&(b.len(), *b != args.text, b)));
    if !has_all_groups || !has_all_sessions {
        note("a coordinator did not respond, so groups or MQTT sessions may be missing");
    }
    if (rows.len() > count || is_truncated) && !output::is_json() {
        note(&format!("showing the {count} shortest names; use a longer text to see others"));
    }
    if rows.is_empty() && !output::is_json() {
        let similar = ["topic", "queue", "exchange"]
            .map(|kind| suggestion::nearest(connection, Reference::new(kind, None, &args.text)));
        let names = similar.iter().flatten().chain(groups.iter().map(|group| &group.name));
        let nearest = broker_config::did_you_mean(&args.text, names.map(String::as_str));
        let advice =
            suggestion::or_advice(nearest, "to look for records, use `corelane search TOPIC --value TEXT`");
        note(&output::sanitize(&format!("no resource has such a name{advice}")));
        return Ok(());
    }
    output::list(rows.into_iter().take(count).map(|(_, row)| row).collect(), &["kind", "vhost", "name"])
}
