//! The commands for virtual hosts, users and permissions.

use broker_client::error::CliError;
use broker_client::output;
use serde_json::json;

use super::api::Api;
use super::kinds::{PERMISSION, USER, VHOST};
use super::{Result, remove, show};
use crate::args::amqp::access::{PermissionCommand, UserCommand, VhostCommand};
use crate::commands::user;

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
            remove(api, &api.object(&VHOST, &vhost.name)?, vhost.yes, " with all its queues and messages")
        }
    }
}

pub(super) fn user(api: &mut Api<'_>, command: &UserCommand) -> Result {
    match command {
        UserCommand::List(list) => show::list(api, &USER, list),
        UserCommand::Create { user, tags } => {
            let target = api.object(&USER, &user.name)?;
            if api.exists(&target)? {
                return Err(CliError::Failed(format!(
                    "{target} already exists; use `corelane amqp user tags` or `corelane user password` to change it"
                )));
            }
            let password = user::choose_password(user)?;
            api.put("create", &target, &json!({ "password": password, "tags": tags }))?;
            user::report(&format!(
                "created {target}; grant access with `corelane user grant` or `corelane amqp permission set`"
            ))
        }
        UserCommand::Tags { name, tags } => {
            let target = api.object(&USER, name)?;
            // The request would otherwise create a user without a password.
            api.get(&target)?;
            api.put("change", &target, &json!({ "tags": tags }))?;
            output::print_message(&format!("set the tags of {target} to [{}]", tags.join(", ")))
        }
        UserCommand::Delete(user) => {
            user::check_pauses_nothing(&user.name)?;
            remove(api, &api.object(&USER, &user.name)?, user.yes, ", also for Kafka clients")
        }
    }
}

pub(super) fn permission(api: &mut Api<'_>, command: &PermissionCommand) -> Result {
    match command {
        PermissionCommand::List(list) => show::list(api, &PERMISSION, list),
        PermissionCommand::Set { user, configure, write, read, all } => {
            let default = if *all { ".*" } else { "" };
            let [configure, write, read] =
                [configure, write, read].map(|it| it.as_deref().unwrap_or(default));
            let target = api.object(&PERMISSION, user)?;
            api.put("set", &target, &json!({ "configure": configure, "write": write, "read": read }))?;
            output::print_message(&format!(
                "set {target}: configure '{configure}', write '{write}', read '{read}'"
            ))
        }
        PermissionCommand::Delete(user) => remove(api, &api.object(&PERMISSION, &user.name)?, user.yes, ""),
    }
}
