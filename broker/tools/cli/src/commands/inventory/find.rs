//! `corelane find`: searches the names of all kinds of resources, and prints their references.

use broker_client::client_settings;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use serde_json::json;

use super::{find_sessions, groups, text};
use crate::args::inventory::FindArgs;
use crate::operation::{self, take_items};

pub(crate) fn run(args: &FindArgs) -> Result<(), CliError> {
    let connection = &mut Connection::open(client_settings::server())?;
    let (wanted, count) = (args.text.to_lowercase(), usize::from(args.count));
    let query = json!({ "text": wanted, "limit": count + 1 });
    let mut reply = operation::call_on(connection, "inventory/find", &query, "search the resources")?;
    let mut found = take_items(&mut reply["items"]);
    let mut sessions = find_sessions(connection, &reply, &query)?;
    found.extend(take_items(&mut sessions["sessions"]));
    let (groups, has_all_groups) = groups::references();
    found.extend(groups.into_iter().filter(|group| text(group, "name").to_lowercase().contains(&wanted)));
    found.sort_by_cached_key(|it| (text(it, "name").len(), text(it, "name").to_owned()));
    if !has_all_groups || sessions["complete"] == false {
        note("a coordinator did not respond, so groups or MQTT sessions may be missing");
    }
    if (found.len() > count || sessions["truncated"] == true) && !output::is_json() {
        note(&format!("showing the {count} shortest names; use a longer text to see others"));
    }
    found.truncate(count);
    output::list(found, &["kind", "vhost", "name"])
}
