//! `corelane mqtt`: manages MQTT sessions, retained messages and rules.
//!
//! The commands invoke the operations `mqtt/*`.

mod rule;

use std::collections::BTreeSet;

use broker_client::client_settings;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, PagedList, note, pluralize};
use broker_operations::mqtt::{
    ClearRetained, DeleteSession, DescribeSession, ListRetained, ListSessions, RetainedSelector,
    SessionSelector,
};
use broker_operations::to_json;

use crate::args::mqtt::{MqttArgs, MqttCommand, RetainedCommand, SessionArgs, SessionCommand};
use crate::operation;

type Result<T = ()> = std::result::Result<T, CliError>;

const DEFAULT_VHOST: &str = "/";
const SESSION_COLUMNS: [&str; 11] = [
    "vhost",
    "client_id",
    "user",
    "state",
    "persistent",
    "subscriptions",
    "queued",
    "size_bytes",
    "lag_seconds",
    "percent_full",
    "expires_in_ms",
];
const SUBSCRIPTION_COLUMNS: [&str; 5] = ["filter", "qos", "no_local", "retain_as_published", "identifier"];
const RETAINED_COLUMNS: [&str; 5] = ["topic", "qos", "size_bytes", "expires_in_ms", "preview"];

pub(crate) fn run(args: &MqttArgs) -> Result {
    let (connection, vhost) = (&mut Connection::open(client_settings::server())?, args.vhost.as_deref());
    match &args.verb {
        MqttCommand::Session(command) => session(connection, vhost, command),
        MqttCommand::Retained(command) => retained(connection, vhost.unwrap_or(DEFAULT_VHOST), command),
        MqttCommand::Rule(command) => rule::run(connection, vhost, command),
    }
}

fn session(connection: &mut Connection, vhost: Option<&str>, command: &SessionCommand) -> Result {
    let select = |SessionArgs { client_id, user }: &SessionArgs| SessionSelector {
        vhost: vhost.unwrap_or(DEFAULT_VHOST).to_owned(),
        client_id: client_id.clone(),
        user: user.clone(),
    };
    match command {
        SessionCommand::List(limit) => {
            let request =
                ListSessions { vhost: vhost.map(str::to_owned), count: limit.count, ..Default::default() };
            let sessions = operation::call_on(connection, &request, "list sessions")?;
            if sessions.has_more && limit.count != Some(sessions.rows.len()) {
                note(&format!("only the first {} sessions are listed", sessions.rows.len()));
            }
            output::list(sessions.rows.iter().map(to_json).collect(), &SESSION_COLUMNS)
        }
        SessionCommand::Describe(session) => {
            let purpose = format!("describe session '{}'", session.client_id);
            let session = operation::call_on(connection, &DescribeSession(select(session)), &purpose)?;
            let keys =
                [&SESSION_COLUMNS[..], &["queued_limit", "size_limit_bytes", "in_flight", "node", "will"]]
                    .concat();
            output::print(&to_json(&session), |json| {
                output::sections([
                    output::fields(json, &keys),
                    output::table(&to_json(&session.filters), &SUBSCRIPTION_COLUMNS),
                ])
            })
        }
        SessionCommand::Delete { session, consent } => {
            let client_id = &session.client_id;
            let purpose = format!("delete session '{client_id}'");
            let effect = || {
                let found = operation::call_on(connection, &DescribeSession(select(session)), &purpose)?;
                let queued = pluralize(found.queued as usize, "queued message");
                Ok(format!("{purpose} with {} and {queued}", pluralize(found.subscriptions, "subscription")))
            };
            if !output::confirm_effect(*consent, effect)? {
                return Ok(());
            }
            operation::call_on(connection, &DeleteSession(select(session)), &purpose)?;
            output::print_message(&format!("deleted session '{client_id}'"))
        }
    }
}

fn retained(connection: &mut Connection, vhost: &str, command: &RetainedCommand) -> Result {
    let first_page =
        |filter: &str| RetainedSelector { vhost: vhost.to_owned(), filter: filter.to_owned(), after: None };
    match command {
        RetainedCommand::List { filter, limit } => {
            let (mut list, mut remaining) = (PagedList::default(), limit.count.unwrap_or(usize::MAX));
            let mut request = ListRetained(first_page(filter));
            loop {
                let mut page = operation::call_on(connection, &request, "list retained messages")?;
                page.rows.truncate(remaining);
                remaining -= page.rows.len();
                list.add(page.rows.iter().map(to_json).collect(), &RETAINED_COLUMNS)?;
                if remaining == 0 || page.next.is_none() {
                    return list.finish();
                }
                request.0.after = page.next;
            }
        }
        RetainedCommand::Clear { filters, consent } => {
            let effect = || {
                // Filters can overlap.
                let mut topics = BTreeSet::new();
                for filter in filters {
                    for_each_page(first_page(filter), |selector| {
                        let page = operation::call_on(
                            connection,
                            &ListRetained(selector),
                            "count retained messages",
                        )?;
                        topics.extend(page.rows.into_iter().map(|row| row.topic));
                        Ok(page.next)
                    })?;
                }
                Ok(format!("clear {} in vhost '{vhost}'", pluralize(topics.len(), "retained message")))
            };
            if !output::confirm_effect(*consent, effect)? {
                return Ok(());
            }
            let mut cleared = 0;
            for filter in filters {
                for_each_page(first_page(filter), |selector| {
                    let page =
                        operation::call_on(connection, &ClearRetained(selector), "clear retained messages")?;
                    cleared += page.cleared;
                    Ok(page.next)
                })?;
            }
            let noun = if cleared == 1 { "message" } else { "messages" };
            output::print_message(&format!("cleared {cleared} retained {noun}"))
        }
    }
}

/// Calls `visit` with the selector of each page. It returns the topic after which the next page starts.
fn for_each_page(
    first: RetainedSelector,
    mut visit: impl FnMut(RetainedSelector) -> Result<Option<String>>,
) -> Result {
    let RetainedSelector { vhost, filter, mut after } = first;
    loop {
        after = visit(RetainedSelector { vhost: vhost.clone(), filter: filter.clone(), after })?;
        if after.is_none() {
            return Ok(());
        }
    }
}
