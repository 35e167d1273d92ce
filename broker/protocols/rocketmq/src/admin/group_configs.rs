//! Creates, configures, describes and deletes consumer groups.
//!
//! A group's settings are among its Kafka group configs, and only the values that differ from the defaults are stored. As in
//! `mqadmin`, a group counts as existing if its retry topic does.

use broker_config::group_config::rocketmq::{self as settings, GroupSettings, RequestMode, RetryPolicy};
use broker_config::resource::ResourceType;
use broker_config::topic_config::Overrides;
use broker_controller::command::{Command, CommandContext, Decision, DecisionResult};
use broker_controller::commands::alter_configs::{AlterConfigs, ConfigChange};
use broker_controller::commands::delete_share_settings::DeleteShareSettings;
use broker_metadata::access::audit;
use broker_metadata::image::Topic;
use broker_metadata::view::{Access, Operation, Resource};
use serde_json::{Value, json};
use wire::kafka::Str;
use wire_rocketmq::names::{self, RETRY_PREFIX};
use wire_rocketmq::response_code;

use super::json::{Listing, parse, respond};
use crate::calls::{self, Calls, DeleteGroup};
use crate::client::Client;
use crate::request::{Failure, Outcome, Request, Response};
use crate::{access, topics};

/// The fields that are stored as they are, each with the name of its setting.
const STORED_FIELDS: [(&str, &str); 4] = [
    ("consumeEnable", settings::CONSUME_ENABLE),
    ("consumeBroadcastEnable", settings::BROADCAST_ENABLE),
    ("consumeMessageOrderly", settings::CONSUME_ORDERLY),
    ("retryMaxTimes", settings::RETRIES_MAX),
];

/// The fields that are rejected unless they have their default values, each with the reason.
const FIXED_FIELDS: [(&str, &str); 4] = [
    ("retryQueueNums", "a retry topic has one queue"),
    ("notifyConsumerIdsChangedEnable", "consumers are always notified"),
    ("groupSysFlag", "there is no unit mode"),
    ("attributes", "there are no lite or priority topics"),
];

/// Edits the latest configs of a group. It needs no permission if that changes nothing.
struct EditGroup<F> {
    group: String,
    edit: F,
}

impl<F: Fn(&mut Overrides) + Send + 'static> Command for EditGroup<F> {
    type Response = ();

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let current = context.image.group_overrides(&self.group).cloned().unwrap_or_default();
        let mut edited = current.clone();
        (self.edit)(&mut edited);
        if edited == current {
            return Ok(Decision { records: Vec::new(), response: () });
        }
        let configs = edited.iter().map(|(name, value)| (name.as_str().into(), Some(value.as_str().into())));
        let alter = AlterConfigs {
            resource_type: ResourceType::Group as i8,
            resource_name: Str::from(self.group.as_str()),
            change: ConfigChange::Replace(configs.collect()),
        };
        alter.decide(context)
    }
}

/// Handles `UPDATE_AND_CREATE_SUBSCRIPTIONGROUP`.
pub(super) async fn update(request: &Request) -> Outcome<Response> {
    apply(&request.client, &parse(&request.command.body)?).await.map(|()| Response::default())
}

/// Handles `UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST`. It stops at the first group that fails.
pub(super) async fn update_list(request: &Request) -> Outcome<Response> {
    let body = parse(&request.command.body)?;
    let configs = body["groupConfigList"].as_array();
    for config in configs.ok_or_else(|| Failure::system("the body has no groupConfigList"))? {
        apply(&request.client, config).await?;
    }
    Ok(Response::default())
}

/// Handles `SET_MESSAGE_REQUEST_MODE`. Consumers adopt the mode at their next rebalance.
pub(super) async fn set_request_mode(request: &Request) -> Outcome<Response> {
    let (client, body) = (&request.client, parse(&request.command.body)?);
    let text = |name: &str| body[name].as_str().unwrap_or_default();
    let group = access::group(client, text("consumerGroup"), Access::AlterConfigs)?;
    if names::retry_group(text("topic")).is_some() {
        return Err(Failure::new(response_code::NO_PERMISSION, "a retry topic is always pulled"));
    }
    let topic = access::topic(client, text("topic"), Operation::Describe)?.name.to_string();
    let shared = body["popShareQueueNum"].as_i64().and_then(|count| u32::try_from(count).ok());
    let mode = match text("mode") {
        "" | "PULL" => RequestMode::Pull,
        "POP" => RequestMode::Pop(shared.unwrap_or(0)),
        other => return Err(Failure::system(format!("invalid mode '{other}': expected PULL or POP"))),
    };
    let edit = move |configs: &mut Overrides| {
        let others = GroupSettings(Some(&*configs)).request_modes().filter(|(name, _)| *name != topic);
        let modes = others.chain([(topic.as_str(), mode)]).map(|(name, mode)| format!("{name}:{mode}"));
        let value = modes.collect::<Vec<_>>().join(",");
        configs.insert(settings::REQUEST_MODES.to_owned(), value);
    };
    topics::propose(client, EditGroup { group, edit }).await?;
    Ok(Response::default())
}

/// Handles `DELETE_SUBSCRIPTIONGROUP`. `mqadmin` deletes the retry and dead-letter topics itself.
pub(super) async fn delete(calls: &Calls, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&request.client, &request.command.fields);
    let group = access::group(client, fields.required_text("groupName")?, Access::Delete)?;
    // RocketMQ 5 has renamed the field.
    if fields.is_true("cleanOffset") || fields.is_true("removeOffset") {
        let deleted =
            calls.coordinator(&group, client.key(), DeleteGroup(group.clone()), calls::deadline()).await;
        let (image, session) = (client.context().shard.image(), client.session());
        if deleted.as_ref().is_err_and(|failure| failure.remark.ends_with(Failure::PROTECTED_BACKLOG)) {
            audit::protected(&session, Resource::Group, &group);
        }
        deleted?;
        image.view_for(&session).audit_deletion("deleted", Resource::Group, &group);
        if let Some(command) = DeleteShareSettings::if_needed(&image, &group) {
            topics::propose(client, command).await?;
        }
    }
    let edit = |configs: &mut Overrides| configs.retain(|name, _| !name.starts_with(settings::PREFIX));
    topics::propose(client, EditGroup { group, edit }).await?;
    Ok(Response::default())
}

/// Handles `GET_ALL_SUBSCRIPTIONGROUP_CONFIG`.
pub(super) async fn list(request: &mut Request) -> Outcome<Response> {
    let image = request.client.context().shard.image();
    let entry = |topic: &str, _: &Topic| {
        let name = names::retry_group(topic)?;
        let stored = GroupSettings(image.group_overrides(&names::stored_group(name).ok()?));
        Some(format!("{}:{}", json!(name), config(name, stored)))
    };
    Listing::table("subscriptionGroupTable").with_topics(request, &entry).await
}

/// Handles `GET_SUBSCRIPTIONGROUP_CONFIG`. As in RocketMQ, an unknown group has the default configuration.
pub(super) fn describe(request: &Request) -> Outcome<Response> {
    let (client, name) = (&request.client, request.command.fields.required_text("group")?);
    let group = access::group(client, name, Access::Describe)?;
    Ok(respond(&config(name, GroupSettings(client.context().shard.image().group_overrides(&group)))))
}

/// Replaces the settings of a group, except for its request modes, and creates its retry topic.
async fn apply(client: &Client, requested: &Value) -> Outcome<()> {
    let name = requested["groupName"].as_str().unwrap_or_default();
    let group = access::group(client, name, Access::Read)?;
    let defaults = config(name, GroupSettings(None));
    let changed = |field: &str| Some(&requested[field]).filter(|it| !it.is_null() && **it != defaults[field]);
    for (field, reason) in FIXED_FIELDS {
        if let Some(value) = changed(field) {
            let remark = format!("{field}={value} is not supported; {reason}");
            return Err(Failure::new(response_code::REQUEST_CODE_NOT_SUPPORTED, remark));
        }
    }
    let mut values =
        STORED_FIELDS.map(|(field, setting)| (setting, changed(field).map(Value::to_string))).to_vec();
    let policy = parse_retry_policy(&requested["groupRetryPolicy"])?;
    values.push((settings::RETRY_POLICY, policy.as_ref().map(RetryPolicy::to_string)));
    let edit = move |configs: &mut Overrides| {
        for (setting, value) in &values {
            match value {
                Some(value) => configs.insert((*setting).to_owned(), value.clone()),
                None => configs.remove(*setting),
            };
        }
    };
    topics::propose(client, EditGroup { group, edit }).await?;
    topics::ensure_topic(client, &format!("{RETRY_PREFIX}{name}"), 1).await.map(drop)
}

/// Returns `None` for the default policy.
fn parse_retry_policy(policy: &Value) -> Outcome<Option<RetryPolicy>> {
    if policy["type"] == "EXPONENTIAL" {
        let number = |name: &str, default| policy["exponentialRetryPolicy"][name].as_i64().unwrap_or(default);
        return Ok(Some(RetryPolicy::Exponential {
            initial_ms: number("initial", 5_000),
            max_ms: number("max", 7_200_000),
            multiplier: number("multiplier", 2),
        }));
    }
    let Some(delays) = policy["customizedRetryPolicy"]["next"].as_array() else { return Ok(None) };
    match delays.iter().map(Value::as_i64).collect::<Option<Vec<_>>>() {
        Some(delays) if !delays.is_empty() => Ok(Some(RetryPolicy::Delays(delays))),
        _ => Err(Failure::system("a customized retry policy needs a list of delays in milliseconds")),
    }
}

fn config(group: &str, stored: GroupSettings<'_>) -> Value {
    let policy = match stored.retry_policy() {
        None => json!({"type": "CUSTOMIZED"}),
        Some(RetryPolicy::Delays(next)) => {
            json!({"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": next}})
        }
        Some(RetryPolicy::Exponential { initial_ms, max_ms, multiplier }) => json!({
            "type": "EXPONENTIAL",
            "exponentialRetryPolicy": {"initial": initial_ms, "max": max_ms, "multiplier": multiplier},
        }),
    };
    json!({
        "groupName": group,
        "consumeEnable": stored.may_consume(),
        "consumeBroadcastEnable": stored.may_broadcast(),
        "consumeMessageOrderly": stored.is_orderly(),
        "retryMaxTimes": stored.retries_max(),
        "groupRetryPolicy": policy,
        "retryQueueNums": 1,
        "notifyConsumerIdsChangedEnable": true,
        "groupSysFlag": 0,
        "attributes": {},
        // These have no effect in RocketMQ either, or none without slaves.
        "consumeFromMinEnable": true,
        "consumeTimeoutMinute": 15,
        "brokerId": 0,
        "whichBrokerWhenConsumeSlowly": 1,
    })
}
