//! The commands for virtual hosts.

use broker_client::output;
use serde_json::json;

use super::api::Api;
use super::kinds::VHOST;
use super::{Result, remove, show};
use crate::args::amqp::access::VhostCommand;

pub(super) fn vhost(api: &mut Api<'_>, command: &VhostCommand) -> Result {
    match command {
        VhostCommand::List(list) => show::list(api, &VHOST, list),
        VhostCommand::Create { name, description, default_queue_type } => {
            let target = api.object(&VHOST, name)?;
            let body = json!({ "description": description, "default_queue_type": default_queue_type });
            let verb = if api.put("create", &target, &body)? { "created" } else { "updated" };
            output::print_message(&format!("{verb} {target}"))
        }
        VhostCommand::Delete(vhost) => {
            let target = api.object(&VHOST, &vhost.name)?;
            remove(api, &target, vhost.consent, |api| {
                let count = api.get(&target).unwrap_or_default()["messages"].as_u64();
                format!(" with all its queues, which hold {}", output::pluralize_if_known(count, "message"))
            })
        }
    }
}
