//! `corelane namespace`: manages the namespaces of tenants (decision 0070).

use broker_client::error::CliError;
use broker_client::{output, units};
use broker_metadata::namespaces::NamespaceQuota;
use serde_json::{Map, Value, json};

use crate::args::namespaces::{NamespaceCommand, NamespaceSettingArgs};
use crate::operation;

const COLUMNS: [&str; 8] = [
    "namespace",
    "state",
    "partitions",
    "max_partitions",
    "storage_bytes",
    "max_storage_bytes",
    "producer_byte_rate",
    "consumer_byte_rate",
];

pub(crate) fn run(command: &NamespaceCommand) -> Result<(), CliError> {
    match command {
        NamespaceCommand::List => {
            let rows = operation::call("namespace/list", &Value::Null, "list namespaces")?;
            output::list(rows.as_array().cloned().unwrap_or_default(), &COLUMNS)
        }
        NamespaceCommand::Describe { name } => output::print(&call("describe", name, json!({}))?, render),
        NamespaceCommand::Create { name, settings, adopt } => {
            call(
                "create",
                name,
                json!({ "quotas": quotas(settings), "defaults": defaults(settings)?, "adopt": adopt }),
            )?;
            output::print_message(&format!("created namespace {name}"))
        }
        NamespaceCommand::Alter { name, settings, unset_default } => {
            let (quotas, mut defaults) = (quotas(settings), defaults(settings)?);
            defaults.extend(unset_default.iter().map(|key| (key.clone(), Value::Null)));
            if quotas.is_empty() && defaults.is_empty() {
                return Err(CliError::Usage("nothing to change; specify a quota or a default".to_owned()));
            }
            call("alter", name, json!({ "quotas": quotas, "defaults": defaults }))?;
            output::print_message(&format!("changed namespace {name}"))
        }
        NamespaceCommand::Grant { name, user, role } => {
            call("grant", name, json!({ "user": user, "role": role }))?;
            output::print_message(&format!("granted {user} the role {role} in namespace {name}"))
        }
        NamespaceCommand::Revoke { name, user } => {
            call("revoke", name, json!({ "user": user }))?;
            output::print_message(&format!("revoked the role of {user} in namespace {name}"))
        }
        NamespaceCommand::Delete { name, yes } => {
            output::confirm(*yes, &format!("Delete namespace {name} with its roles and its virtual host?"))?;
            call("delete", name, json!({}))?;
            output::print_message(&format!("deleted namespace {name}"))
        }
    }
}

fn call(action: &str, name: &str, mut body: Value) -> Result<Value, CliError> {
    let object = if body.get("user").is_some() { "a role in namespace" } else { "namespace" };
    body["name"] = name.into();
    operation::call(&format!("namespace/{action}"), &body, &format!("{action} {object} {name}"))
}

fn quotas(settings: &NamespaceSettingArgs) -> Map<String, Value> {
    let limits = [
        (NamespaceQuota::Partitions, settings.partitions),
        (NamespaceQuota::StorageBytes, settings.storage),
        (NamespaceQuota::MetadataBytes, settings.metadata),
        (NamespaceQuota::ProducerByteRate, settings.produce),
        (NamespaceQuota::ConsumerByteRate, settings.consume),
    ];
    limits.into_iter().filter_map(|(quota, limit)| Some((quota.name().to_owned(), limit?.0.into()))).collect()
}

fn defaults(settings: &NamespaceSettingArgs) -> Result<Map<String, Value>, CliError> {
    let parse = |pair: &String| {
        let invalid = || CliError::Usage(format!("invalid value '{pair}' for --default: expected KEY=VALUE"));
        let (key, value) = pair.split_once('=').ok_or_else(invalid)?;
        let value =
            units::convert_unit(key, value).map_or_else(|| value.to_owned(), |number| number.to_string());
        Ok((key.to_owned(), Value::String(value)))
    };
    settings.defaults.iter().map(parse).collect()
}

fn render(namespace: &Value) -> String {
    let keys = [&COLUMNS[..], &["metadata_bytes", "max_metadata_bytes", "prefix", "defaults"]].concat();
    let has_users = namespace["users"].get(0).is_some();
    let users = if has_users { output::table(&namespace["users"], &["user", "role"]) } else { String::new() };
    output::sections([output::fields(namespace, &keys), users])
}
