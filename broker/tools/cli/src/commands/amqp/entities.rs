//! The commands for exchanges and bindings.

use broker_client::error::CliError;
use broker_client::{output, suggestion};
use serde_json::{Value, json};

use super::api::{Api, Target, exchange_name};
use super::kinds::{BINDING, EXCHANGE, Kind, QUEUE};
use super::{Result, remove, routes, show, table};
use crate::args::amqp::entities::{BindArgs, BindingCommand, DeclareArgs, ExchangeCommand};

pub(super) fn exchange(api: &mut Api<'_>, command: &ExchangeCommand) -> Result {
    match command {
        ExchangeCommand::List(list) => show::list(api, &EXCHANGE, list),
        ExchangeCommand::Describe { name } => show::describe_exchange(api, name),
        ExchangeCommand::Declare { common, kind, internal, alternate_exchange } => {
            let body = json!({ "type": kind, "internal": internal });
            declare(api, &EXCHANGE, common, body, &json!({ "alternate-exchange": alternate_exchange }))
        }
        ExchangeCommand::Delete { exchange, if_unused } => {
            let target = api.object(&EXCHANGE, &exchange.name)?.with_flag("if-unused", *if_unused);
            routes::warn_of_sources(api, EXCHANGE.noun, &exchange.name);
            let bindings = ["source", "destination"]
                .map(|side| api.object(&EXCHANGE, &exchange.name).map(|it| it.join(&["bindings", side])));
            remove(api, &target, exchange.consent, |api| {
                let count = |side: &Result<Target>| {
                    Some(show::items(&api.get(side.as_ref().ok()?).ok()?).len() as u64)
                };
                let bindings = output::pluralize_if_known(bindings.iter().map(count).sum(), "binding");
                match api.get(&target).unwrap_or_default()["messages_delayed"].as_u64() {
                    Some(count) => format!(
                        " with {bindings} and {}",
                        output::pluralize(count as usize, "delayed message")
                    ),
                    None => format!(" with {bindings}"),
                }
            })
        }
    }
}

pub(super) fn bind(api: &mut Api<'_>, args: &BindArgs) -> Result {
    let target = binding_target(api, args)?;
    api.post(
        "create",
        &target,
        &json!({ "routing_key": args.key, "arguments": table(&args.table.arguments) }),
    )?;
    output::print_message(&format!("created {target}"))
}

pub(super) fn unbind(api: &mut Api<'_>, args: &BindArgs, id: Option<&str>) -> Result {
    let (target, arguments) = (binding_target(api, args)?, table(&args.table.arguments));
    let is_selected = |binding: &&Value| match id {
        Some(id) => binding["properties_key"] == id,
        None => binding["routing_key"] == args.key && binding["arguments"] == arguments,
    };
    let bindings = api.get(&target)?;
    let found = show::items(&bindings).iter().find(is_selected).and_then(|it| it["properties_key"].as_str());
    let found = found.ok_or_else(|| {
        let nearest =
            api.suggest(if args.to_exchange { EXCHANGE.noun } else { QUEUE.noun }, &args.destination);
        let advice = suggestion::or_advice(nearest, "see `corelane amqp binding list`");
        CliError::NotFound(format!(
            "cannot remove {target}: no binding has this {}{advice}",
            if id.is_some() { "ID" } else { "routing key (--key) and these arguments (--arg)" }
        ))
    })?;
    let target = target.join(&[found]);
    api.delete("remove", &target)?;
    output::print_message(&format!("removed {target}"))
}

pub(super) fn list_bindings(api: &mut Api<'_>, command: &BindingCommand) -> Result {
    let BindingCommand::List { list, exchange, queue } = command;
    let target = match (exchange, queue) {
        (None, None) => api.collection(&BINDING).with_flag("declared_only", true),
        (Some(exchange), None) => api.object(&EXCHANGE, exchange)?.join(&["bindings", "source"]),
        (None, Some(queue)) => api.object(&QUEUE, queue)?.join(&["bindings"]),
        (Some(exchange), Some(queue)) => bindings_between(api, exchange, &QUEUE, queue)?,
    };
    show::list_at(api, &BINDING, target, list)
}

/// Declares a queue or an exchange. The members of `options` that are not null become arguments, unless `--arg`
/// has the same name.
pub(super) fn declare(
    api: &mut Api<'_>,
    kind: &Kind,
    args: &DeclareArgs,
    mut body: Value,
    options: &Value,
) -> Result {
    let options = options.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    let options = options.map(|(name, value)| (name.clone(), value.clone()));
    body["arguments"] = options.chain(args.table.arguments.iter().cloned()).collect();
    body["durable"] = (!args.transient).into();
    body["auto_delete"] = args.auto_delete.into();
    let target = api.object(kind, &args.name)?;
    let is_new = api.put("declare", &target, &body)?;
    if ["x-dead-letter-exchange", "alternate-exchange"].iter().any(|key| body["arguments"].get(key).is_some())
    {
        routes::warn_of_dead_end(api, kind.noun, &args.name);
    }
    output::print_message(&if is_new {
        format!("declared {target}")
    } else {
        format!("{target} already exists")
    })
}

fn binding_target(api: &Api<'_>, args: &BindArgs) -> Result<Target> {
    bindings_between(
        api,
        &args.exchange,
        if args.to_exchange { &EXCHANGE } else { &QUEUE },
        &args.destination,
    )
}

fn bindings_between(api: &Api<'_>, source: &str, kind: &Kind, name: &str) -> Result<Target> {
    let source = exchange_name(source);
    let description = format!("the binding from exchange '{source}' to {}", api.object(kind, name)?);
    let path = [BINDING.path, api.vhost(), "e", source, &kind.noun[..1], exchange_name(name)];
    Ok(Target::new(&path, &description))
}
