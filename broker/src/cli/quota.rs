//! `corelane quota`: rates of users and client ids (KIP-546).

use serde_json::{Value, json};
use wire::kafka::alter_client_quotas::{AlterClientQuotasRequest, EntityData, EntryData, OpData};
use wire::kafka::describe_client_quotas::DescribeClientQuotasRequest;
use wire::kafka::types::Float64;

use super::connection::Connection;
use super::error::CliError;
use super::{access, output};
use crate::args::settings::{Limited, QuotaCommand};

const RATES: [&str; 2] = ["producer_byte_rate", "consumer_byte_rate"];
/// The name of each that has no quota of its own.
const DEFAULT: &str = "*";
/// Of one that is called so.
const STAR: &str = r"\*";

pub(super) fn run(command: &QuotaCommand) -> Result<(), CliError> {
    let mut connection = Connection::open(access::server())?;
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
            output::done("the quota is set")
        }
        QuotaCommand::Delete(of) => {
            let is_it = |row: &Value| {
                row["user"].as_str() == of.user.as_deref()
                    && row["client_id"].as_str() == of.client_id.as_deref()
            };
            if !describe(&mut connection)?.iter().any(is_it) {
                return Err(CliError::Unwell("there is no such quota; see `corelane quota list`".to_owned()));
            }
            alter(
                &mut connection,
                of,
                RATES.map(|key| OpData { key: key.into(), value: Float64(0.0), remove: true }).into(),
            )?;
            output::done("the quota is deleted")
        }
    }
}

fn describe(connection: &mut Connection) -> Result<Vec<Value>, CliError> {
    let answer = connection.call(&DescribeClientQuotasRequest::default())?;
    CliError::check(|| "asking for quotas".to_owned(), answer.error_code, answer.error_message.as_deref())?;
    let rows = answer.entries.into_iter().flatten().map(|entry| {
        let mut row = json!({ "user": null, "client_id": null, RATES[0]: null, RATES[1]: null });
        for each in entry.entity {
            row[each.entity_type.replace('-', "_")] = each
                .entity_name
                .as_deref()
                .map_or(DEFAULT, |name| if name == DEFAULT { STAR } else { name })
                .into();
        }
        for each in entry.values {
            row[&*each.key] = (each.value.0 as i64).into();
        }
        row
    });
    Ok(rows.collect())
}

fn alter(connection: &mut Connection, of: &Limited, ops: Vec<OpData>) -> Result<(), CliError> {
    let entity = [("user", &of.user), ("client-id", &of.client_id)].into_iter().filter_map(|(kind, name)| {
        let name = name.as_deref()?;
        Some(EntityData {
            entity_type: kind.into(),
            entity_name: (name != DEFAULT).then(|| if name == STAR { DEFAULT } else { name }.into()),
        })
    });
    let entries = vec![EntryData { entity: entity.collect(), ops }];
    let result =
        CliError::one(connection.call(&AlterClientQuotasRequest { entries, validate_only: false })?.entries)?;
    CliError::check(
        || "the quota is not changed".to_owned(),
        result.error_code,
        result.error_message.as_deref(),
    )
}
