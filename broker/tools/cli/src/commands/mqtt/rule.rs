//! `corelane mqtt rule`: connects MQTT topics and Kafka topics, through the operations `mqtt-rule/*`.

use broker_client::connection::Connection;
use broker_client::output;
use serde_json::{Value, json};

use super::{DEFAULT_VHOST, Result, into_rows};
use crate::args::mqtt::RuleCommand;
use crate::operation;

const COLUMNS: [&str; 9] =
    ["vhost", "name", "direction", "mqtt_topic", "kafka_topic", "key", "owner", "state", "lag"];

pub(super) fn run(connection: &mut Connection, vhost: Option<&str>, command: &RuleCommand) -> Result {
    let mut call = |action: &str, verb: &str, name: &str, mut body: Value| {
        body["vhost"] = vhost.unwrap_or(DEFAULT_VHOST).into();
        body["name"] = name.into();
        operation::call_on(
            connection,
            &format!("mqtt-rule/{action}"),
            &body,
            &format!("{verb} rule '{name}'"),
        )
    };
    match command {
        RuleCommand::List => list(connection, vhost),
        RuleCommand::ToKafka { name, filter, topic, key_level, owner } => {
            let body = json!({ "mqtt_topic": filter, "kafka_topic": topic, "key_level": key_level, "owner": owner.owner });
            print_creation(name, &call("to-kafka", "create", name, body)?)
        }
        RuleCommand::FromKafka { name, topic, template, from_beginning, owner } => {
            let body = json!({
                "mqtt_topic": template,
                "kafka_topic": topic,
                "from_beginning": from_beginning,
                "owner": owner.owner,
            });
            print_creation(name, &call("from-kafka", "create", name, body)?)
        }
        RuleCommand::Transfer { name, owner } => {
            call("transfer", "transfer", name, json!({ "owner": owner.owner }))?;
            output::print_message(&format!("transferred rule '{name}'"))
        }
        RuleCommand::Delete { name, yes } => {
            output::confirm(*yes, &format!("Delete rule '{name}'? Its messages are no longer passed on."))?;
            call("delete", "delete", name, json!({}))?;
            output::print_message(&format!("deleted rule '{name}'"))
        }
    }
}

fn list(connection: &mut Connection, vhost: Option<&str>) -> Result {
    let rows = into_rows(operation::call_on(
        connection,
        "mqtt-rule/list",
        &json!({ "vhost": vhost }),
        "list rules",
    )?);
    let reason = rows.iter().any(|row| !row["reason"].is_null()).then_some("reason");
    output::list(rows, &[&COLUMNS[..], reason.as_slice()].concat())
}

fn print_creation(name: &str, reply: &Value) -> Result {
    let is_new = reply["created"] == true;
    output::print_message(&if is_new {
        format!("created rule '{name}'")
    } else {
        format!("rule '{name}' already exists")
    })
}
