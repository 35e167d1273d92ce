//! `corelane quota`: manages byte rate quotas for users and client IDs (KIP-546).

use serde_json::{Value, json};
use wire::kafka::alter_client_quotas::{AlterClientQuotasRequest, EntityData, EntryData, OpData};
use wire::kafka::describe_client_quotas::DescribeClientQuotasRequest;
use wire::kafka::types::Float64;

use super::connection::Connection;
use super::error::CliError;
use super::{client_settings, output};
use crate::args::settings::{QuotaCommand, QuotaEntityArgs};

const RATES: [&str; 2] = ["producer_byte_rate", "consumer_byte_rate"];
/// The command-line name of the default entity, which applies to everyone without a specific quota.
const DEFAULT: &str = "*";
/// The escaped name of an entity that is literally called `*`.
const LITERAL_STAR: &str = r"\*";

pub(super) fn run(command: &QuotaCommand) -> Result<(), CliError> {
    let mut connection = Connection::open(client_settings::server())?;
    match command {
        QuotaCommand::List => {
            output::list(describe(&mut connection)?, &["user", "client_id", RATES[0], RATES[1]])
        }
        QuotaCommand::Set { of, produce, consume } => {
            let rates = RATES.into_iter().zip([*produce, *consume]);
            let ops = rates.filter_map(|(key, rate)| {
                Some(OpData { key: key.into(), value: Float64(rate?), remove: false })
            });
            alter(&mut connection, of, ops.collect())?;
            output::print_message("quota set")
        }
        QuotaCommand::Delete(of) => {
            let matches_entity = |row: &Value| {
                row["user"].as_str() == of.user.as_deref()
                    && row["client_id"].as_str() == of.client_id.as_deref()
            };
            if !describe(&mut connection)?.iter().any(matches_entity) {
                return Err(CliError::Failed("no matching quota; see `corelane quota list`".to_owned()));
            }
            alter(
                &mut connection,
                of,
                RATES.map(|key| OpData { key: key.into(), value: Float64(0.0), remove: true }).into(),
            )?;
            output::print_message("quota deleted")
        }
    }
}

fn describe(connection: &mut Connection) -> Result<Vec<Value>, CliError> {
    let response = connection.call(&DescribeClientQuotasRequest::default())?;
    CliError::check(
        || "cannot describe quotas".to_owned(),
        response.error_code,
        response.error_message.as_deref(),
    )?;
    let rows = response.entries.into_iter().flatten().map(|entry| {
        let mut row = json!({ "user": null, "client_id": null, RATES[0]: null, RATES[1]: null });
        for component in entry.entity {
            row[component.entity_type.replace('-', "_")] = component
                .entity_name
                .as_deref()
                .map_or(DEFAULT, |name| if name == DEFAULT { LITERAL_STAR } else { name })
                .into();
        }
        for quota in entry.values {
            row[&*quota.key] = (quota.value.0 as i64).into();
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
