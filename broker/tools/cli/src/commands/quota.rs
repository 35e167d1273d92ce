//! `corelane quota`: manages quotas for users and client IDs (KIP-546).

mod conflicts;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::{client_settings, output};
use broker_metadata::client_quotas::Quota;
use serde_json::{Value, json};
use wire::kafka::alter_client_quotas::{AlterClientQuotasRequest, EntityData, EntryData, OpData};
use wire::kafka::describe_client_quotas::DescribeClientQuotasRequest;
use wire::kafka::types::Float64;

use super::user;
use crate::args::settings::{QuotaCommand, QuotaEntityArgs};

/// The command-line name of the default entity, which applies to everyone without a specific quota.
const DEFAULT: &str = "*";
/// The escaped name of an entity that is literally called `*`.
const LITERAL_STAR: &str = r"\*";

pub(crate) fn run(command: &QuotaCommand) -> Result<(), CliError> {
    let mut connection = Connection::open(client_settings::server())?;
    match command {
        QuotaCommand::List => {
            let columns = [&["user", "client_id"][..], &Quota::ALL.map(Quota::name)].concat();
            output::list(describe(&mut connection)?, &columns)
        }
        QuotaCommand::Set { of, produce, consume, request_percentage, mutation_rate, force } => {
            if !force {
                check_user(&mut connection, of, true)?;
            }
            let rates = [
                (Quota::ProducerByteRate, *produce),
                (Quota::ConsumerByteRate, *consume),
                (Quota::RequestPercentage, *request_percentage),
                (Quota::ControllerMutationRate, *mutation_rate),
            ];
            let ops = rates.into_iter().filter_map(|(quota, rate)| {
                Some(OpData { key: quota.name().into(), value: Float64(rate?), remove: false })
            });
            alter(&mut connection, of, ops.collect())?;
            let quotas: Vec<_> = rates.iter().filter_map(|(quota, rate)| rate.map(|_| *quota)).collect();
            // The quota is set, even if the caller may not describe the others or list connections.
            conflicts::note_overrides(&describe(&mut connection).unwrap_or_default(), of, &quotas);
            conflicts::note_exempt_clients(&mut connection, of, &quotas);
            output::print_message("quota set")
        }
        QuotaCommand::Delete(of) => {
            check_user(&mut connection, of, false)?;
            let matches_entity = |row: &Value| {
                row["user"].as_str() == of.user.as_deref()
                    && row["client_id"].as_str() == of.client_id.as_deref()
            };
            let Some(row) = describe(&mut connection)?.into_iter().find(matches_entity) else {
                return Err(CliError::NotFound("no matching quota; see `corelane quota list`".to_owned()));
            };
            // Remove only the quotas that are set, because a broker rejects the names that it lacks.
            let keys = Quota::ALL.map(Quota::name).into_iter().filter(|key| !row[*key].is_null());
            let ops = keys.map(|key| OpData { key: key.into(), value: Float64(0.0), remove: true });
            alter(&mut connection, of, ops.collect())?;
            output::print_message("quota deleted")
        }
    }
}

/// Fails if the entity has a user that the broker does not know, and that has no quota either.
fn check_user(connection: &mut Connection, of: &QuotaEntityArgs, may_force: bool) -> Result<(), CliError> {
    let Some(name) = of.user.as_deref().filter(|name| ![DEFAULT, LITERAL_STAR].contains(name)) else {
        return Ok(());
    };
    user::require_known(connection, name, may_force).or_else(|unknown| {
        let has_quota = describe(connection).is_ok_and(|rows| rows.iter().any(|row| row["user"] == name));
        if has_quota { Ok(()) } else { Err(unknown) }
    })
}

fn describe(connection: &mut Connection) -> Result<Vec<Value>, CliError> {
    let response = connection.call(&DescribeClientQuotasRequest::default())?;
    CliError::check(
        || "cannot describe quotas".to_owned(),
        response.error_code,
        response.error_message.as_deref(),
    )?;
    let rows = response.entries.into_iter().flatten().map(|entry| {
        let mut row = json!({ "user": null, "client_id": null });
        for quota in Quota::ALL {
            row[quota.name()] = Value::Null;
        }
        for component in entry.entity {
            row[component.entity_type.replace('-', "_")] = component
                .entity_name
                .as_deref()
                .map_or(DEFAULT, |name| if name == DEFAULT { LITERAL_STAR } else { name })
                .into();
        }
        for quota in entry.values {
            let value = quota.value.0;
            row[&*quota.key] = if value.fract() == 0.0 { (value as i64).into() } else { value.into() };
        }
        row
    });
    Ok(rows.collect())
}

fn alter(connection: &mut Connection, target: &QuotaEntityArgs, ops: Vec<OpData>) -> Result<(), CliError> {
    let entity =
        [("user", &target.user), ("client-id", &target.client_id)].into_iter().filter_map(|(kind, name)| {
            let name = name.as_deref()?;
            Some(EntityData {
                entity_type: kind.into(),
                entity_name: (name != DEFAULT)
                    .then(|| if name == LITERAL_STAR { DEFAULT } else { name }.into()),
            })
        });
    let entries = vec![EntryData { entity: entity.collect(), ops }];
    let result = CliError::single_result(
        connection.call(&AlterClientQuotasRequest { entries, validate_only: false })?.entries,
    )?;
    CliError::check(
        || "cannot change the quota".to_owned(),
        result.error_code,
        result.error_message.as_deref(),
    )
}
