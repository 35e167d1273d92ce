//! `corelane namespace`: manages the namespaces of tenants.

use broker_client::error::CliError;
use broker_client::{output, units};
use broker_metadata::namespaces::NamespaceQuota;
use broker_operations::namespace::{
    Alter, Create, DefaultChanges, Delete, Describe, List, Namespace, QuotaChanges,
};
use broker_operations::to_json;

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
    execute(command).map_err(|error| match command {
        NamespaceCommand::Describe { name }
        | NamespaceCommand::Alter { name, .. }
        | NamespaceCommand::Delete { name, .. }
            if error.to_string().contains("does not exist") =>
        {
            misspelled(name).unwrap_or(error)
        }
        _ => error,
    })
}

/// Returns an error with a suggestion, if `name` is close to that of a visible namespace.
fn misspelled(name: &str) -> Option<CliError> {
    let listed: Vec<_> = operation::call(&List {}, "list namespaces").ok()?.iter().map(to_json).collect();
    let nearest = broker_config::nearest(name, listed.iter().filter_map(|row| row["namespace"].as_str()))?;
    let message = format!("namespace {name} does not exist; did you mean '{nearest}'?");
    Some(CliError::NotFound(output::sanitize(&message)))
}

fn execute(command: &NamespaceCommand) -> Result<(), CliError> {
    match command {
        NamespaceCommand::List => {
            let namespaces = operation::call(&List {}, "list namespaces")?;
            output::list(namespaces.iter().map(to_json).collect(), &COLUMNS)
        }
        NamespaceCommand::Describe { name } => {
            print(&operation::call(&Describe { name: name.clone() }, &format!("describe namespace {name}"))?)
        }
        NamespaceCommand::Create { name, settings, adopt } => {
            let (quotas, defaults) = (quotas(settings), defaults(settings)?);
            let request = Create { name: name.clone(), quotas, defaults, adopt: *adopt };
            operation::call(&request, &format!("create namespace {name}"))?;
            output::print_message(&format!("created namespace {name}"))
        }
        NamespaceCommand::Alter { name, settings, unset_default } => {
            let (quotas, mut defaults) = (quotas(settings), defaults(settings)?);
            defaults.extend(unset_default.iter().map(|key| (key.clone(), None)));
            if quotas.is_empty() && defaults.is_empty() {
                return Err(CliError::Usage("nothing to change; specify a quota or a default".to_owned()));
            }
            operation::call(
                &Alter { name: name.clone(), quotas, defaults },
                &format!("alter namespace {name}"),
            )?;
            output::print_message(&format!("changed namespace {name}"))
        }
        NamespaceCommand::Delete { name, yes } => {
            output::confirm(*yes, &format!("Delete namespace {name} with its roles and its virtual host?"))?;
            operation::call(&Delete { name: name.clone() }, &format!("delete namespace {name}"))?;
            output::print_message(&format!("deleted namespace {name}"))
        }
    }
}

fn quotas(settings: &NamespaceSettingArgs) -> QuotaChanges {
    let limits = [
        (NamespaceQuota::Partitions, settings.partitions),
        (NamespaceQuota::StorageBytes, settings.storage),
        (NamespaceQuota::MetadataBytes, settings.metadata),
        (NamespaceQuota::ProducerByteRate, settings.produce),
        (NamespaceQuota::ConsumerByteRate, settings.consume),
    ];
    limits.into_iter().filter_map(|(quota, limit)| Some((quota.name().to_owned(), limit?.0))).collect()
}

fn defaults(settings: &NamespaceSettingArgs) -> Result<DefaultChanges, CliError> {
    let parse = |pair: &String| {
        let invalid = || CliError::Usage(format!("invalid value '{pair}' for --default: expected KEY=VALUE"));
        let (key, value) = pair.split_once('=').ok_or_else(invalid)?;
        let value =
            units::convert_unit(key, value).map_or_else(|| value.to_owned(), |number| number.to_string());
        Ok((key.to_owned(), Some(value)))
    };
    settings.defaults.iter().map(parse).collect()
}

fn print(namespace: &Namespace) -> Result<(), CliError> {
    let keys = [&COLUMNS[..], &["metadata_bytes", "max_metadata_bytes", "prefix", "defaults"]].concat();
    output::print(&to_json(namespace), |json| {
        output::sections([
            output::fields(json, &keys),
            output::table(&to_json(&namespace.users), &["user", "role"]),
        ])
    })
}
