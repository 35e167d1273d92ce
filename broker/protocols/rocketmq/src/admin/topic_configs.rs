//! Creates, grows, lists and deletes topics.

use std::rc::Rc;

use broker_command_line::CommandLine;
use broker_config::topic_config::MESSAGE_TYPE;
use broker_controller::commands::alter_configs::{
    AlterConfigs, ConfigChange, ConfigOperation, RESOURCE_TOPIC,
};
use broker_controller::commands::create_partitions::CreatePartitions;
use broker_controller::commands::delete_topic::DeleteTopic;
use broker_metadata::image::Topic;
use broker_metadata::view::Operation;
use serde_json::{Value, json};
use wire_rocketmq::response_code;

use super::cluster::{READ_WRITE, permission, queue_count};
use super::json::{Listing, parse, respond};
use crate::client::Client;
use crate::request::{Failure, Outcome, Request, Response};
use crate::{access, topics};

/// The settings that a client requests for a topic.
struct Update<'a> {
    name: &'a str,
    read_queues: i64,
    write_queues: i64,
    permission: i64,
    /// The changes to attributes, such as `("+message.type", "FIFO")`.
    attributes: Vec<(&'a str, &'a str)>,
}

/// Handles `UPDATE_AND_CREATE_TOPIC`.
pub(super) async fn update(request: &Request) -> Outcome<Response> {
    let fields = &request.command.fields;
    let attributes = fields.text("attributes").unwrap_or_default().split_terminator(',');
    let update = Update {
        name: fields.required_text("topic")?,
        read_queues: fields.required("readQueueNums")?,
        write_queues: fields.required("writeQueueNums")?,
        permission: fields.optional("perm")?.unwrap_or(READ_WRITE),
        attributes: attributes.map(|change| change.split_once('=').unwrap_or((change, ""))).collect(),
    };
    update.apply(&request.client).await.map(|()| Response::default())
}

/// Handles `UPDATE_AND_CREATE_TOPIC_LIST`. It stops at the first topic that fails.
pub(super) async fn update_list(request: &Request) -> Outcome<Response> {
    let body = parse(&request.command.body)?;
    let configs = body["topicConfigList"].as_array();
    for config in configs.ok_or_else(|| Failure::system("the body has no topicConfigList"))? {
        let attributes = config["attributes"].as_object().into_iter().flatten();
        let update = Update {
            name: config["topicName"].as_str().unwrap_or_default(),
            read_queues: config["readQueueNums"].as_i64().unwrap_or(0),
            write_queues: config["writeQueueNums"].as_i64().unwrap_or(0),
            permission: config["perm"].as_i64().unwrap_or(READ_WRITE),
            attributes: attributes
                .map(|(name, value)| (name.as_str(), value.as_str().unwrap_or("")))
                .collect(),
        };
        update.apply(&request.client).await?;
        reactor::yield_if_needed().await;
    }
    Ok(Response::default())
}

/// Handles `DELETE_TOPIC_IN_BROKER`, which also succeeds if the topic does not exist.
pub(super) async fn delete(request: &Request) -> Outcome<Response> {
    let (client, name) = (&request.client, request.command.fields.required_text("topic")?);
    let deleted = match access::topic(client, name, Operation::Describe) {
        Ok(topic) => topics::propose(client, DeleteTopic::Id(topic.id)).await.map_err(Failure::from),
        Err(failure) => Err(failure),
    };
    match deleted {
        Err(failure) if failure.code != response_code::TOPIC_NOT_EXIST => Err(failure),
        _ => Ok(Response::default()),
    }
}

/// Handles `GET_ALL_TOPIC_LIST_FROM_NAMESERVER` and `GET_TOPICS_BY_CLUSTER`.
pub(super) async fn list_names(request: &mut Request) -> Outcome<Response> {
    let (listing, cluster) = (Listing::array("topicList"), request.command.fields.text("cluster"));
    if cluster.is_some_and(|cluster| cluster != request.client.context().config.rocketmq.cluster_name) {
        return Ok(listing.finish());
    }
    listing.with_topics(request, &|name, _| Some(json!(name).to_string())).await
}

/// Handles `GET_ALL_TOPIC_CONFIG`. Clients that ask for a page accept a whole list without `totalTopicNum`.
pub(super) async fn list(request: &mut Request) -> Outcome<Response> {
    let client = Rc::clone(&request.client);
    let entry = |name: &str, topic: &Topic| Some(format!("{}:{}", json!(name), config(&client, name, topic)));
    Listing::table("topicConfigTable").with_topics(request, &entry).await
}

/// Handles `GET_TOPIC_CONFIG`.
pub(super) fn describe(request: &Request) -> Outcome<Response> {
    let (client, name) = (&request.client, request.command.fields.required_text("topic")?);
    let topic = access::topic(client, name, Operation::Describe)?;
    Ok(respond(&config(client, name, &topic)))
}

impl Update<'_> {
    async fn apply(&self, client: &Client) -> Outcome<()> {
        let (count, message_type) = (self.validate()?, self.message_type()?);
        let Ok(topic) = access::topic(client, self.name, Operation::Describe) else {
            return topics::create_topic(client, self.name, count, message_type, false).await;
        };
        let needs_timers =
            self.attributes.iter().any(|(_, value)| matches!(*value, "DELAY" | "TRANSACTION" | "MIXED"));
        if needs_timers && !topic.config.delay_enable {
            let reason = format!(
                "this message type needs `{}`",
                CommandLine::new("corelane topic alter")
                    .name(&topic.name)
                    .flags("--config delay.enable=true")
            );
            return Err(self.unsupported(&reason));
        }
        if let Some(value) = message_type.filter(|value| *value != topic.config.message_type) {
            let set = ConfigOperation { name: MESSAGE_TYPE.into(), operation: 0, value: Some(value.into()) };
            let change = ConfigChange::Incremental(vec![set]);
            let command =
                AlterConfigs { resource_type: RESOURCE_TOPIC, resource_name: topic.name.clone(), change };
            topics::propose(client, command).await?;
        }
        // The count is that of one RocketMQ broker, whereas the topic has the queues of all that it replaces.
        if count > queue_count(client, &topic) {
            let command = CreatePartitions { topic: topic.name.clone(), count, assignments: None };
            topics::propose(client, command).await?;
        }
        Ok(())
    }

    /// Returns the number of queues, or rejects a setting that would have no effect.
    fn validate(&self) -> Outcome<i32> {
        if self.read_queues != self.write_queues {
            return Err(self.unsupported("the numbers of read and write queues must be equal"));
        }
        if self.permission & READ_WRITE != READ_WRITE {
            return Err(self.unsupported("perm must be 6; restrict access with `corelane user grant`"));
        }
        let count = i32::try_from(self.write_queues).ok().filter(|count| *count > 0);
        count.ok_or_else(|| self.unsupported(&format!("it cannot have {} queues", self.write_queues)))
    }

    /// Returns the requested message type, if any, or rejects an attribute that would have no effect.
    fn message_type(&self) -> Outcome<Option<&str>> {
        let mut message_type = None;
        for attribute in &self.attributes {
            match *attribute {
                ("+message.type", value @ ("NORMAL" | "FIFO" | "DELAY" | "TRANSACTION" | "MIXED")) => {
                    message_type = Some(value);
                }
                // The proxy would reject every message for a topic of type `UNSPECIFIED`.
                ("+message.type", "UNSPECIFIED") | ("-message.type", _) => message_type = Some("MIXED"),
                ("+cleanup.policy", "DELETE") | ("+queue.type", "SimpleCQ") => {}
                (name, value) => {
                    let reason =
                        format!("the attribute {name}={value} is not supported; see `corelane topic`");
                    return Err(self.unsupported(&reason));
                }
            }
        }
        Ok(message_type)
    }

    fn unsupported(&self, reason: &str) -> Failure {
        let remark = format!("cannot update topic {}: {reason}", self.name);
        Failure::new(response_code::REQUEST_CODE_NOT_SUPPORTED, remark)
    }
}

fn config(client: &Client, name: &str, topic: &Topic) -> Value {
    let queues = queue_count(client, topic);
    json!({
        "topicName": name,
        "readQueueNums": queues,
        "writeQueueNums": queues,
        "perm": permission(topic),
        "topicFilterType": "SINGLE_TAG",
        "topicSysFlag": 0,
        "order": false,
        "attributes": {"message.type": topic.config.message_type},
    })
}
