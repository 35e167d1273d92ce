//! The operations `mqtt-rule/*`. Listing requires `Describe` on the cluster, and changes require `Alter`.

use std::collections::BTreeMap;
use std::rc::Rc;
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
use broker_metadata::view::Access;
use broker_operations::mqtt_rule::{
    self as api, Changed, CreateFromKafka, CreateToKafka, Delete, List, State, Transfer,
};
use broker_server::operations::{Caller, Gathered, Reply, gather_shards, invalid, require_all};
use reactor::resource::ClientKey;
use serde_derive::{Deserialize, Serialize};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::{ErrorCode, Uuid};

use super::bind;

broker_operations::operations! {
    "mqtt-rule/progress": ListProgress => Vec<Report>;
}

/// Lists the progress of the rules from Kafka on one shard.
#[derive(Serialize, Deserialize)]
struct ListProgress {}

/// The ID of a rule, and the fields of its [`Progress`] on one shard.
type Report = ([u8; 16], u64, u64, u64);

/// A request for a rule in either direction.
struct NewRule {
    vhost: String,
    name: String,
    direction: Direction,
    mqtt_topic: String,
    kafka_topic: String,
    owner: Option<String>,
}

pub(super) fn register(messaging: &Rc<Messaging>) {
    let operations = &messaging.context.operations;
    operations.serve(Some(Access::Describe), bind(messaging, list));
    operations.serve(Some(Access::Alter), bind(messaging, create_to_kafka));
    operations.serve(Some(Access::Alter), bind(messaging, create_from_kafka));
    operations.serve(Some(Access::Alter), bind(messaging, transfer));
    operations.serve(Some(Access::Alter), bind(messaging, delete));
    operations.serve_peers(bind(messaging, list_progress));
}

async fn create_to_kafka(
    messaging: &Rc<Messaging>,
    caller: Caller,
    request: CreateToKafka,
) -> Reply<Changed> {
    let CreateToKafka { vhost, name, mqtt_topic, kafka_topic, key_level, owner } = request;
    let direction = Direction::ToKafka { key_level };
    create(messaging, &caller, NewRule { vhost, name, direction, mqtt_topic, kafka_topic, owner }).await
}

async fn create_from_kafka(
    messaging: &Rc<Messaging>,
    caller: Caller,
    request: CreateFromKafka,
) -> Reply<Changed> {
    let CreateFromKafka { vhost, name, mqtt_topic, kafka_topic, from_beginning, owner } = request;
    let direction = Direction::ToMqtt { partitions_from_end: if from_beginning { 0 } else { u32::MAX } };
    create(messaging, &caller, NewRule { vhost, name, direction, mqtt_topic, kafka_topic, owner }).await
}

async fn create(messaging: &Rc<Messaging>, caller: &Caller, new: NewRule) -> Reply<Changed> {
    let NewRule { vhost, name, direction, mqtt_topic, kafka_topic, owner } = new;
    find_vhost(&messaging.topology().image, &vhost).map_err(to_error)?;
    let rule = Rule {
        id: [0; 16],
        vhost: vhost.clone(),
        name: name.clone(),
        direction,
        mqtt_topic,
        // The controller reports a missing topic.
        topic_id: messaging.topology().image.topic(&kafka_topic).map_or([0; 16], |topic| topic.id.0),
        kafka_topic,
        owner: authority(caller, owner.as_deref())?,
    };
    rule.validate().map_err(invalid)?;
    check_owner(messaging, &rule)?;
    let reply = commit(messaging, caller, &vhost, VhostChange::CreateRule(Box::new(rule))).await?;
    let rule = find(messaging, &vhost, &name)?;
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

async fn transfer(messaging: &Rc<Messaging>, caller: Caller, request: Transfer) -> Reply<Changed> {
    let forwards = vec![ForwardId::of_rule(&*find(messaging, &request.vhost, &request.name)?)];
    caller.propose(TransferForwards { forwards, to: request.owner }).await?;
    Ok(Changed { created: false })
}

async fn delete(messaging: &Rc<Messaging>, caller: Caller, request: Delete) -> Reply<Changed> {
    let name = find(messaging, &request.vhost, &request.name)?.name.as_str().into();
    commit(messaging, &caller, &request.vhost, VhostChange::DeleteRule(name)).await
}

async fn list(messaging: &Rc<Messaging>, _: Caller, request: List) -> Reply<Vec<api::Rule>> {
    let vhost = request.vhost.as_deref();
    let (image, mut totals) = (messaging.context.shard.image(), BTreeMap::<_, Progress>::new());
    vhost.map(|name| find_vhost(&image, name)).transpose().map_err(to_error)?;
    let vhosts = image.messaging().vhosts().filter(|it| vhost.is_none_or(|name| it.name == name));
    let listed: Vec<_> = vhosts.flat_map(|vhost| vhost.rules.values()).collect();
    let mut silence = None;
    if listed.iter().any(|rule| !rule.is_to_kafka()) {
        let replies = gather_shards(&messaging.context, &ListProgress {}).await;
        let Gathered { found, missing_nodes } = Gathered::of_replies(&messaging.context, replies);
        silence = require_all(&missing_nodes).err();
        for reports in found {
            for (id, partitions, stalled, lag) in reports {
                let total = totals.entry(id).or_default();
                total.partitions += partitions;
                total.stalled += stalled;
                total.lag += lag;
            }
        }
    }
    let mut rows = Vec::new();
    for rule in listed {
        rows.push(row(messaging, rule, totals.remove(&rule.id).unwrap_or_default(), silence.as_ref()));
        reactor::yield_if_needed().await;
    }
    Ok(rows)
}

async fn list_progress(messaging: &Rc<Messaging>, _: Caller, _: ListProgress) -> Reply<Vec<Report>> {
    let progress = rules::local_progress(messaging).await;
    Ok(progress.into_iter().map(|(id, it)| (id, it.partitions, it.stalled, it.lag)).collect())
}

/// Describes a rule. `silence` names the nodes whose partitions `progress` lacks.
fn row(messaging: &Messaging, rule: &Rule, progress: Progress, silence: Option<&CommandError>) -> api::Rule {
    let image = messaging.context.shard.image();
    let partitions =
        || image.topic_by_id(&Uuid(rule.topic_id)).into_iter().flat_map(|topic| &topic.partitions);
    let (direction, key, available) = match rule.direction {
        Direction::ToKafka { key_level } => (
            api::Direction::ToKafka,
            Some(key_level.map_or_else(|| "topic".to_owned(), |level| format!("level {level}"))),
            partitions().filter(|partition| image.live_leader(partition).is_some()).count(),
        ),
        Direction::ToMqtt { .. } => (api::Direction::FromKafka, None, progress.partitions as usize),
    };
    let missing = partitions().count().saturating_sub(available);
    let (state, reason) = match rules::pause_reason(messaging, Uuid(rule.id)) {
        Some(reason) => (State::Paused, Some(reason)),
        None if missing > 0 => {
            let cause = silence.filter(|_| !rule.is_to_kafka()).map(|error| format!(". {}", error.message));
            (State::Stalled, Some(format!("unavailable partitions: {missing}{}", cause.unwrap_or_default())))
        }
        None if progress.stalled > 0 => (
            State::Stalled,
            Some("a session coordinator is unavailable, or a disk or quota is full".to_owned()),
        ),
        None => (State::Running, None),
    };
    api::Rule {
        vhost: rule.vhost.clone(),
        name: rule.name.clone(),
        direction,
        mqtt_topic: rule.mqtt_topic.clone(),
        kafka_topic: rule.kafka_topic.clone(),
        key,
        owner: rule.owner.user.clone(),
        state,
        lag: (missing == 0 && !rule.is_to_kafka()).then_some(progress.lag),
        reason,
    }
}

fn find(messaging: &Messaging, vhost: &str, name: &str) -> Reply<Arc<Rule>> {
    let rule = find_vhost(&messaging.topology().image, vhost).map_err(to_error)?.rules.get(name).cloned();
    rule.ok_or_else(|| {
        super::not_found(format!(
            "The virtual host '{vhost}' has no such rule; see `corelane mqtt rule list`."
        ))
    })
}

/// Returns the authority of `user`, or else of the caller.
fn authority(Caller { context, session, .. }: &Caller, user: Option<&str>) -> Reply<Authority> {
    let owner = Authority::of(&context.shard.image(), &context.config, session, user);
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

async fn commit(
    messaging: &Rc<Messaging>,
    caller: &Caller,
    vhost: &str,
    change: VhostChange,
) -> Reply<Changed> {
    let user =
        User::of_kafka_client(caller.session.clone(), caller.client_key.unwrap_or(ClientKey::UNKNOWN), true);
    let is_new = rules::commit(messaging, &user, vhost, change).await.map_err(to_error)?;
    Ok(Changed { created: is_new })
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
