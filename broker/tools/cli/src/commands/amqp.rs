//! `corelane amqp`: manages what AMQP clients use.
//!
//! Every command but `shovel` is one or a few requests to the management API, which [`api`] sends over a Kafka
//! connection. [`kinds`] has the columns of each kind of object, and [`show`] prints them.

mod access;
pub(crate) mod api;
mod definitions;
mod entities;
mod kinds;
mod messages;
pub(crate) mod queues;
pub(crate) mod redrive;
mod routes;
mod show;

use broker_client::args::ConfirmArgs;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::{client_settings, output};
use serde_json::{Value, json};

use self::api::{Api, Target};
use self::kinds::{CONSUMER, POLICY};
use crate::args::amqp::{AmqpArgs, AmqpCommand, Argument, DefinitionsCommand, ListCommand, PolicyCommand};

type Result<T = ()> = std::result::Result<T, CliError>;

pub(crate) fn run(args: &AmqpArgs) -> Result {
    if let AmqpCommand::Shovel(shovel) = &args.verb {
        return broker_transfer::shovel::run(shovel, args.vhost.as_deref(), &args.server);
    }
    let mut connection = Connection::open(client_settings::server())?;
    let api = &mut Api::new(&mut connection, args.vhost.as_deref())?;
    match &args.verb {
        AmqpCommand::Exchange(command) => entities::exchange(api, command),
        AmqpCommand::Bind(binding) => entities::bind(api, binding),
        AmqpCommand::Unbind { binding, id } => entities::unbind(api, binding, id.as_deref()),
        AmqpCommand::Binding(command) => entities::list_bindings(api, command),
        AmqpCommand::Publish(message) => messages::publish(api, message),
        AmqpCommand::Consumer(ListCommand::List(list)) => show::list(api, &CONSUMER, list),
        AmqpCommand::Vhost(command) => access::vhost(api, command),
        AmqpCommand::Policy(command) => policy(api, command),
        AmqpCommand::Definitions(command) => definitions::run(api, command),
        AmqpCommand::Shovel(_) => unreachable!("the shovel needs no Kafka connection"),
    }
}

/// Returns whether the command reads or writes a local file, or connects to a host that it names.
pub(crate) fn uses_local_resources(command: &AmqpCommand) -> bool {
    match command {
        AmqpCommand::Definitions(
            DefinitionsCommand::Export { file } | DefinitionsCommand::Import { file },
        ) => file.is_some(),
        AmqpCommand::Shovel(_) => true,
        _ => false,
    }
}

/// Returns a queue as the management API describes it, without statistics.
pub(crate) fn queue_definition(
    connection: &mut Connection,
    vhost: Option<&str>,
    name: &str,
) -> Result<Value> {
    let mut api = Api::new(connection, vhost)?;
    let target = api.object(&kinds::QUEUE, name)?.with_flag("disable_stats", true);
    api.get(&target)
}

fn policy(api: &mut Api<'_>, command: &PolicyCommand) -> Result {
    match command {
        PolicyCommand::List(list) => {
            show::list_at(api, &POLICY, api.collection(&POLICY).with_flag("ignored", true), list)
        }
        PolicyCommand::Set { name, pattern, definition, apply_to, priority, consent } => {
            let policy = json!({
                "pattern": pattern, "definition": table(definition), "apply-to": apply_to, "priority": priority,
            });
            let target = api.object(&POLICY, name)?;
            if !consent.yes {
                let loss = queues::loss_by_policy(api, &policy);
                if consent.dry_run {
                    let loss = loss.as_deref().unwrap_or("no messages now");
                    return output::print_message(&format!("would set {target}, which removes {loss}"));
                }
                if let Some(loss) = loss {
                    output::note(&format!("warning: this removes {loss}"));
                    output::confirm(false, &format!("Set {target}?"))?;
                }
            }
            let verb = if api.put("set", &target, &policy)? { "created" } else { "replaced" };
            // The policy is set, even if its author may not read it.
            let stored = api.get(&target.clone().with_flag("ignored", true)).unwrap_or_default();
            for queues in show::items(&stored["ignored_by"]).iter().filter_map(Value::as_str) {
                output::note(&format!(
                    "warning: the whole policy is ignored by {}",
                    output::sanitize(queues)
                ));
            }
            routes::warn_of_dead_end(api, POLICY.noun, name);
            output::print_message(&format!("{verb} {target}"))
        }
        PolicyCommand::Delete(policy) => {
            remove(api, &api.object(&POLICY, &policy.name)?, policy.consent, |_| String::new())
        }
    }
}

/// Deletes an object after confirmation. `loss` continues the question, and counts what else is deleted.
fn remove(
    api: &mut Api<'_>,
    target: &Target,
    consent: ConfirmArgs,
    loss: impl Fn(&mut Api<'_>) -> String,
) -> Result {
    let effect = || {
        // A user may be allowed to delete an object, but not to read it.
        if let Err(error @ CliError::NotFound(_)) = api.get(target) {
            return Err(error);
        }
        Ok(format!("delete {target}{}", loss(api)))
    };
    if !output::confirm_effect(consent, effect)? {
        return Ok(());
    }
    api.delete("delete", target)?;
    output::print_message(&format!("deleted {target}"))
}

/// Returns the JSON form of a field table.
fn table(arguments: &[Argument]) -> Value {
    arguments.iter().cloned().collect()
}
