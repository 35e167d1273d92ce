//! Warns of dead-letter routes and alternate exchanges that lead nowhere, or are about to.
//!
//! The warnings cover the forwards that the user may list. A failure to list them never fails the command.

use broker_client::operation;
use broker_client::output::{note, sanitize};
use broker_operations::forwards::{Forward, List};

use super::api::Api;
use super::kinds::EXCHANGE;

/// The number of forwards that one deletion warns of.
const NAMED_SOURCES_MAX: usize = 20;

/// Warns if the route of a queue, an exchange or a policy leads nowhere. `noun` is the kind of that object.
pub(super) fn warn_of_dead_end(api: &mut Api<'_>, noun: &str, name: &str) {
    let id = format!("{noun}:{}:{name}", api.vhost());
    // The list is sorted by ID, and this prefix precedes the wanted one.
    let mut after = id.clone();
    after.pop();
    let request = request(api.vhost(), Some(after));
    let page = operation::call_on(api.connection, &request, "list forwards");
    let mut forwards = page.into_iter().flat_map(|page| page.items);
    if let Some(Forward { reason: Some(reason), target, .. }) = forwards.find(|forward| forward.id == id) {
        let nearest = if target.kind == EXCHANGE.noun {
            api.suggest(EXCHANGE.noun, &target.name)
        } else {
            String::new()
        };
        note(&sanitize(&format!("warning: {noun} '{name}': {reason}{nearest}")));
    }
}

/// Names the objects that send their dead letters or unroutable messages to a queue or exchange that is to be deleted.
pub(super) fn warn_of_sources(api: &mut Api<'_>, noun: &str, name: &str) {
    let first = request(api.vhost(), None);
    let forwards =
        operation::collect_pages(first, |page| operation::call_on(api.connection, page, "list forwards"));
    let mut forwards = forwards.unwrap_or_default();
    forwards.retain(|it| it.target.kind == noun && it.target.name == name && it.kind != "binding");
    forwards.retain(|it| it.source.kind != noun || it.source.name != name);
    for Forward { source, .. } in forwards.iter().take(NAMED_SOURCES_MAX) {
        let subject = if source.kind == "pattern" { "the policy for" } else { source.kind.as_str() };
        note(&sanitize(&format!(
            "warning: {subject} '{}' forwards messages to {noun} '{name}', and may drop them without it",
            source.name
        )));
    }
    if forwards.len() > NAMED_SOURCES_MAX {
        note(&format!(
            "warning: so do {} more; see `corelane forward list`",
            forwards.len() - NAMED_SOURCES_MAX
        ));
    }
}

fn request(vhost: &str, after: Option<String>) -> List {
    List { owner: None, state: None, vhost: Some(vhost.to_owned()), after, limit: None }
}
