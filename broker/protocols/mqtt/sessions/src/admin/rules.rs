//! The operations `mqtt-rule/*`. Listing requires `Describe` on the cluster, and changes require `Alter`.

use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use broker_controller::command::CommandError;
use broker_controller::commands::forwards::TransferForwards;
use broker_controller::commands::messaging::{VhostChange, find_vhost};
use broker_messaging::auth::User;
use broker_messaging::publish::rules::{self, Progress};
use broker_messaging::{Messaging, host};
use broker_metadata::access::forwards::Owner;
use broker_metadata::messaging::rule::{Authority, Direction, Rule};
use broker_metadata::records::access::ForwardId;
use broker_metadata::session::Principal;
use broker_server::operations::{self, Feature, Reply, Request, invalid};
use futures_util::future::LocalBoxFuture;
use reactor::resource::ClientKey;
use serde_json::{Value, json};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::{ErrorCode, Uuid};

struct RuleAdmin(Weak<Messaging>);

/// The ID of a rule, and the fields of its [`Progress`] on one shard.
type Report = ([u8; 16], u64, u64, u64);

pub(super) fn register(messaging: &Rc<Messaging>) {
    messaging.context.operations.register("mqtt-rule", Rc::new(RuleAdmin(Rc::downgrade(messaging))));
}

impl Feature for RuleAdmin {
    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            let messaging = self.0.upgrade().ok_or(crate::SessionError::Unavailable)?;
            match request.action.as_str() {
                "list" => list(&messaging, request.body["vhost"].as_str()).await,
                "to-kafka" => {
                    let key_level = serde_json::from_value(request.body["key_level"].clone());
                    let key_level = key_level.map_err(|_| invalid("The level of the key is invalid."))?;
                    create(&messaging, &request, Direction::ToKafka { key_level }).await
                }
                "from-kafka" => {
                    let partitions_from_end =
                        if request.body["from_beginning"] == true { 0 } else { u32::MAX };
                    create(&messaging, &request, Direction::ToMqtt { partitions_from_end }).await
                }
                "transfer" => {
                    let forwards = vec![ForwardId::of_rule(&*find(&messaging, &request)?)];
                    let to = request.body["owner"].as_str().map(str::to_owned);
                    request.propose(TransferForwards { forwards, to }).await?;
                    Ok(json!({ "created": false }))
                }
                "delete" => {
                    let name = find(&messaging, &request)?.name.as_str().into();
                    commit(&messaging, &request, VhostChange::DeleteRule(name)).await
                }
                _ => Err(request.unknown_action()),
            }
        })
    }

    fn serve_peer(self: Rc<Self>, _: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            let messaging = self.0.upgrade().ok_or(crate::SessionError::Unavailable)?;
            let progress = rules::local_progress(&messaging).await;
            Ok(progress.iter().map(|(id, it)| json!([id, it.partitions, it.stalled, it.lag])).collect())
        })
    }
}

async fn create(messaging: &Rc<Messaging>, request: &Request, direction: Direction) -> Reply {
    let (vhost, kafka_topic) = (request.text("vhost")?, request.text("kafka_topic")?);
    find_vhost(&messaging.topology().image, vhost).map_err(to_error)?;
    let rule = Rule {
        id: [0; 16],
        vhost: vhost.to_owned(),
        name: request.text("name")?.to_owned(),
        direction,
        mqtt_topic: request.text("mqtt_topic")?.to_owned(),
        kafka_topic: kafka_topic.to_owned(),
        // The controller reports a missing topic.
        topic_id: messaging.topology().image.topic(kafka_topic).map_or([0; 16], |topic| topic.id.0),
        owner: owner_in(messaging, request)?,
    };
    rule.validate().map_err(invalid)?;
    check_owner(messaging, &rule)?;
    let reply = commit(messaging, request, VhostChange::CreateRule(Box::new(rule))).await?;
    let rule = find(messaging, request)?;
    let queue = messaging.topology().queue_by_id(&Uuid(rule.id)).cloned();
    if let Some(queue) = queue.filter(|_| !rule.is_to_kafka()) {
        // Once every partition has stored where it starts, no later record can be missed.
        host::status(messaging, &queue, false).await.map_err(|_| {
            let message =
                "The rule exists, but has not started on all partitions. Repeat the command to wait for it.";
            CommandError::new(ErrorCode::RequestTimedOut, message)
        })?;
    }
    Ok(reply)
}

async fn list(messaging: &Messaging, vhost: Option<&str>) -> Reply {
    let (image, mut totals) = (messaging.context.shard.image(), BTreeMap::<_, Progress>::new());
    vhost.map(|name| find_vhost(&image, name)).transpose().map_err(to_error)?;
    let vhosts = image.messaging().vhosts().filter(|it| vhost.is_none_or(|name| it.name == name));
    let listed: Vec<_> = vhosts.flat_map(|vhost| vhost.rules.values()).collect();
    if listed.iter().any(|rule| !rule.is_to_kafka()) {
        for (_, reply) in
            operations::gather_shards(&messaging.context, "mqtt-rule/progress", &Value::Null).await
        {
            let reports = reply.ok().and_then(|reply| serde_json::from_value::<Vec<Report>>(reply).ok());
            for (id, partitions, stalled, lag) in reports.unwrap_or_default() {
                let total = totals.entry(id).or_default();
                total.partitions += partitions;
                total.stalled += stalled;
                total.lag += lag;
            }
        }
    }
    let mut rows = Vec::new();
    for rule in listed {
        rows.push(row(messaging, rule, totals.remove(&rule.id).unwrap_or_default()));
        reactor::yield_if_needed().await;
    }
    Ok(rows.into())
}

fn row(messaging: &Messaging, rule: &Rule, progress: Progress) -> Value {
    let image = messaging.context.shard.image();
    let partitions =
        || image.topic_by_id(&Uuid(rule.topic_id)).into_iter().flat_map(|topic| &topic.partitions);
    let (direction, key, available) = match rule.direction {
        Direction::ToKafka { key_level } => (
            "to-kafka",
            Some(key_level.map_or_else(|| "topic".to_owned(), |level| format!("level {level}"))),
            partitions().filter(|partition| image.live_leader(partition).is_some()).count(),
        ),
        Direction::ToMqtt { .. } => ("from-kafka", None, progress.partitions as usize),
    };
    let missing = partitions().count().saturating_sub(available);
    let (state, reason) = match rules::pause_reason(messaging, Uuid(rule.id)) {
        Some(reason) => ("paused", Some(reason)),
        None if missing > 0 => ("stalled", Some(format!("unavailable partitions: {missing}"))),
        None if progress.stalled > 0 => {
            ("stalled", Some("a session coordinator is unavailable, or a disk or quota is full".to_owned()))
        }
        None => ("running", None),
    };
    json!({
        "vhost": rule.vhost,
        "name": rule.name,
        "direction": direction,
        "mqtt_topic": rule.mqtt_topic,
        "kafka_topic": rule.kafka_topic,
        "key": key,
        "owner": rule.owner.user,
        "state": state,
        "lag": (missing == 0 && !rule.is_to_kafka()).then_some(progress.lag),
        "reason": reason,
    })
}

fn find(messaging: &Messaging, request: &Request) -> Result<Arc<Rule>, CommandError> {
    let (topology, vhost) = (messaging.topology(), request.text("vhost")?);
    let rule =
        find_vhost(&topology.image, vhost).map_err(to_error)?.rules.get(request.text("name")?).cloned();
    rule.ok_or_else(|| {
        super::not_found(format!(
            "The virtual host '{vhost}' has no such rule; see `corelane mqtt rule list`."
        ))
    })
}

fn owner_in(messaging: &Messaging, request: &Request) -> Result<Authority, CommandError> {
    let (context, user) = (&messaging.context, request.body["owner"].as_str());
    let owner = Authority::of(&context.shard.image(), &context.config, &request.session, user);
    Principal::from_user_name(&owner.user).map_err(|_| invalid("The rule needs an owner."))?;
    Ok(owner)
}

fn check_owner(messaging: &Messaging, rule: &Rule) -> Result<(), CommandError> {
    let (image, forward) = (messaging.context.shard.image(), ForwardId::of_rule(rule));
    let owner = Owner::new(&image, &messaging.context.config.administrators, &forward, &rule.owner);
    owner.and_then(|owner| owner.check_rule(rule)).map_err(|denial| {
        CommandError::new(ErrorCode::PolicyViolation, format!("The owner lacks a permission: {denial}."))
    })
}

async fn commit(messaging: &Rc<Messaging>, request: &Request, change: VhostChange) -> Reply {
    let user = User::of_kafka_client(
        request.session.clone(),
        request.client_key.unwrap_or(ClientKey::UNKNOWN),
        true,
    );
    let is_new = rules::commit(messaging, &user, request.text("vhost")?, change).await.map_err(to_error)?;
    Ok(json!({ "created": is_new }))
}

fn to_error(exception: Exception) -> CommandError {
    let code = match exception.code {
        ReplyCode::NotFound => ErrorCode::ResourceNotFound,
        ReplyCode::PreconditionFailed => ErrorCode::InvalidRequest,
        ReplyCode::NotImplemented => ErrorCode::UnsupportedVersion,
        _ => ErrorCode::UnknownServerError,
    };
    CommandError::new(code, exception.reason)
}
