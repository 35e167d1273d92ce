//! `corelane queue create`: declares an AMQP queue, or sets up a share group with its settings, dead-letter topic and
//! start offsets. The options decide which. If they suit both, an existing share group is changed.
//!
//! For a share group, the later steps are validated before the first one changes anything. Every step is idempotent, so the
//! command can be repeated after a failure. The start offsets come last, because they create the queues, which must not
//! expire or deliver records under the wrong settings.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_client::cluster::Cluster;
use broker_client::consumer_group::{self, ROCKETMQ};
use broker_client::error::CliError;
use broker_client::output::{self, pluralize};
use broker_client::position::{Position, Target};
use broker_client::queue_settings::{self, DEAD_LETTER_TOPIC};
use broker_client::router::Router;
use broker_client::share_group::{self, ShareGroup};
use broker_client::{configs, operation, record_filter, units};
use broker_command_line::CommandLine;
use broker_config::share_config::{BACKLOG_LIMIT, BACKOFF};
use broker_metadata::topic_name;
use broker_operations::forwards::DeadLetterTopic;
use wire::kafka::{ErrorCode, Str};

use super::resolve::{Queue, api, find, selected_vhost};
use crate::args::CreateTopicArgs;
use crate::args::queues::{AmqpQueueOptions, CreateQueueArgs, QueueName, ShareGroupOptions};
use crate::commands::{amqp, config, topic};

/// The topic setting that allows share groups to write dead letters to a topic.
const ACCEPTS_DEAD_LETTERS: &str = "errors.deadletterqueue.group.enable";
/// With the broker's limit of five deliveries, a record outlasts an outage of about six minutes.
const DEFAULT_BACKOFF: &str = "1s,10s,1m,5m";
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn run(args: &CreateQueueArgs) -> Result<(), CliError> {
    let QueueName { name, scope } = &args.queue;
    let vhost = selected_vhost(scope)?;
    let is_amqp = vhost.is_some() || args.amqp != AmqpQueueOptions::default();
    let is_shared = scope.protocol.as_deref() == Some("kafka") || args.share != ShareGroupOptions::default();
    if is_amqp && is_shared {
        let reason = "the options of AMQP queues cannot be used with the options of share groups; see --help";
        return Err(CliError::Usage(reason.to_owned()));
    }
    let pop =
        || CliError::Usage(format!("a RocketMQ consumer creates the POP group {name} with its first pop"));
    if scope.protocol.as_deref() == Some(ROCKETMQ) {
        return Err(pop());
    }
    if is_shared {
        return create_share_group(name, &args.share, args.delivery_limit);
    }
    let cluster = &mut Cluster::connect_default()?;
    if !is_amqp {
        match find(cluster, name, scope)? {
            Ok(Queue::Share(_)) => return create_share_group(name, &args.share, args.delivery_limit),
            Ok(Queue::Pop(_)) => return Err(pop()),
            // The name of a share group that the user wants to change may be misspelled.
            Err(_) if args.delivery_limit.is_some() => {
                return Err(consumer_group::not_found(
                    cluster,
                    name,
                    "to create a queue, add --topic or --type",
                ));
            }
            Ok(Queue::Amqp(_)) | Err(_) => {}
        }
    }
    let created = amqp::queues::create(&mut api(cluster, vhost.unwrap_or("/"))?, args);
    if let Some(source) = args.amqp.source.as_deref().filter(|_| created.is_err()) {
        cluster.require_topics(&[source])?;
    }
    created
}

fn create_share_group(
    id: &str,
    args: &ShareGroupOptions,
    delivery_limit: Option<u32>,
) -> Result<(), CliError> {
    let from = Position::parse(args.from.as_deref().unwrap_or("beginning"))?;
    args.filter
        .as_deref()
        .filter(|text| !text.is_empty())
        .map(record_filter::parse_for_broker)
        .transpose()?;
    let mut router = Router::connect(RETRY_TIMEOUT)?;
    let existing = router.retry(|router| ShareGroup::find(&mut router.cluster, id))?;
    if existing.is_some() && args.new {
        return Err(CliError::Failed(format!("share group {id} already exists; choose another name")));
    }
    if existing.is_none() {
        share_group::check_name_is_free(&mut router.cluster, id)?;
        if args.topics.is_empty() {
            return Err(consumer_group::not_found(&mut router.cluster, id, "specify a --topic to create it"));
        }
        if args.filter.is_none() {
            warn_of_stored_filter(&mut router.cluster, id);
        }
    }
    let mut starts = Vec::new();
    for name in &args.topics {
        let offsets = router.retry(|router| {
            let topic = router.topic(name)?;
            Target::Uniform(from).resolve(&mut router.cluster, &topic, None)
        })?;
        let is_new = !existing.as_ref().is_some_and(|group| group.has_queue_on(name));
        if is_new && existing.as_ref().is_some_and(|group| !group.members.is_empty()) {
            return Err(CliError::Failed(format!(
                "cannot add {name} to group {id}: the group has active members; stop its consumers first"
            )));
        }
        if let Some(filter) = args.filter.as_deref().filter(|_| is_new) {
            broker_transfer::search::check_broker_filter(name, filter);
        }
        starts.push((name, is_new.then_some(offsets)));
    }
    let (requested, args) = (args, &with_defaults(&mut router.cluster, id, args)?);
    let explain_default = |_: &CliError| {
        if let (None, Some(name)) = (&requested.dead_letter_topic, &args.dead_letter_topic) {
            output::note(&output::sanitize(&format!(
                "the group's dead-letter topic would be {name}; choose another with --dead-letter-topic NAME, or none \
                 with --dead-letter-topic ''"
            )));
        }
    };
    let missing_topic = match args.dead_letter_topic.as_deref() {
        None | Some("") => None,
        Some(name) if args.topics.iter().any(|topic| topic == name) => {
            let error = own_dead_letter_topic(name);
            explain_default(&error);
            return Err(error);
        }
        Some(name) => {
            (!has_dead_letter_topic(&mut router, name).inspect_err(explain_default)?).then_some(name)
        }
    };

    let pairs = group_settings(args, delivery_limit, existing.is_none(), from)?;
    if pairs.is_empty() && starts.is_empty() {
        return Err(CliError::Usage(format!(
            "share group {id} exists; specify a --topic or a setting to change"
        )));
    }
    if let Some(name) = missing_topic {
        create_dead_letter_topic(&mut router.cluster, name, true).inspect_err(explain_default)?;
    }
    if !pairs.is_empty() {
        config::alter(&queue_settings::target(id), &pairs, &[]).inspect_err(|error| {
            if matches!(error, CliError::Rejected { code, .. } if *code == ErrorCode::TopicAuthorizationFailed.code()) {
                explain_default(error);
            }
        })?;
    }
    if !starts.is_empty() {
        lift_backlog_limit(&mut router.cluster, id)?;
    }
    if let Some(name) = missing_topic {
        let created =
            create_dead_letter_topic(&mut router.cluster, name, false).inspect_err(explain_default)?;
        output::print_message(&created)?;
    }
    create_queues(&mut router, id, starts)
}

/// Creates the group's queues on each topic that has start offsets.
fn create_queues(
    router: &mut Router,
    id: &str,
    starts: Vec<(&String, Option<BTreeMap<i32, i64>>)>,
) -> Result<(), CliError> {
    for (name, offsets) in starts {
        let Some(offsets) = offsets else {
            output::print_message(&format!("group {id} already reads {name} and keeps its position"))?;
            continue;
        };
        let topic = Str::from(name.as_str());
        let offsets: Vec<_> =
            offsets.into_iter().map(|(index, offset)| ((topic.clone(), index), offset)).collect();
        router.retry(|router| share_group::set_start_offsets(&mut router.cluster, id, &offsets))?;
        let partitions = pluralize(offsets.len(), "partition");
        output::print_message(&format!("created a queue for group {id} on {name} with {partitions}"))?;
        note_explicit_retention(&mut router.cluster, name);
    }
    Ok(())
}

fn create_dead_letter_topic(cluster: &mut Cluster, name: &str, dry_run: bool) -> Result<String, CliError> {
    let options = CreateTopicArgs {
        names: Vec::new(),
        partitions: -1,
        replicas: -1,
        // A dead letter may be the only copy of its record, and is larger than the record.
        configs: vec![
            format!("{ACCEPTS_DEAD_LETTERS}=true"),
            "retention.ms=-1".to_owned(),
            format!("max.message.bytes={}", i32::MAX),
        ],
        view_of: None,
        filter: None,
        if_not_exists: true,
        dry_run,
    };
    topic::create_quietly(cluster, name, &options)
}

/// Warns if a new group inherits a filter, which was stored in advance or left behind by 0.1.0.
fn warn_of_stored_filter(cluster: &mut Cluster, id: &str) {
    let settings = queue_settings::fetch(cluster, id).unwrap_or_default();
    let stored = settings.iter().find(|it| it.name == "share.filter").and_then(|it| it.value.as_deref());
    if let Some(filter) = stored.filter(|filter| !filter.is_empty()) {
        output::note(&output::sanitize(&format!(
            "warning: the stored setting share.filter={filter} applies, so the group skips all other records"
        )));
    }
}

/// Says so if a `retention.ms` that a user has set applies to the new queue, since only the default waits for it.
fn note_explicit_retention(cluster: &mut Cluster, topic: &str) {
    // The user may not be allowed to read the topic's settings.
    let settings = configs::describe(cluster, &configs::config_target(topic)).unwrap_or_default();
    let explicit =
        settings.iter().find(|it| it.name == "retention.ms" && it.config_source != config::SOURCE_DEFAULT);
    if let Some(retention_ms) = explicit.and_then(|it| it.value.as_deref()).filter(|value| *value != "-1") {
        output::note(&output::sanitize(&format!(
            "{topic} has retention.ms={retention_ms}, which also deletes records that the group has not finished"
        )));
    }
}

/// Adds a backoff and a dead-letter topic to options that name a topic, unless they or the group already decide on these.
/// Kafka gets no defaults, because it has no backoff.
fn with_defaults(
    cluster: &mut Cluster,
    id: &str,
    args: &ShareGroupOptions,
) -> Result<ShareGroupOptions, CliError> {
    let mut args = args.clone();
    if args.topics.is_empty() || !operation::is_supported(cluster.bootstrap())? {
        return Ok(args);
    }
    let mut stored = queue_settings::fetch(cluster, id)?;
    stored.retain(|setting| setting.config_source == config::SOURCE_GROUP);
    let is_stored = |name: &str| stored.iter().any(|setting| setting.name == name);
    let is_given = |name: &str| {
        args.configs.iter().any(|pair| config::parse_key_value(pair).is_ok_and(|(key, _)| key == name))
    };
    let (has_backoff, has_topic) = (is_given(BACKOFF) || is_stored(BACKOFF), is_given(DEAD_LETTER_TOPIC));
    if args.backoff.is_none() && !has_backoff {
        args.backoff = Some(DEFAULT_BACKOFF.to_owned());
    }
    if args.dead_letter_topic.is_some() || has_topic {
        return Ok(args);
    }
    let request = DeadLetterTopic { group: id.to_owned() };
    let name = match operation::call_on(cluster.bootstrap(), &request, "name the dead-letter topic") {
        // 0.1.0 lacks the operation. Any other cause also fails the change of the settings.
        Err(CliError::Rejected { .. }) => topic_name::dead_letter_topic(id, "", "", |_| false),
        other => other?,
    };
    // An earlier run may have stored the default, and failed to create its topic.
    let is_unfinished = queue_settings::dead_letter_topic(&stored) == Some(name.as_str())
        && cluster.require_topics(&[name.as_str()]).is_err();
    if is_unfinished || !is_stored(DEAD_LETTER_TOPIC) {
        args.dead_letter_topic = Some(name);
    } else if let Some(name) =
        queue_settings::dead_letter_topic(&stored).filter(|name| args.topics.iter().any(|it| it == name))
    {
        return Err(own_dead_letter_topic(name));
    }
    Ok(args)
}

fn own_dead_letter_topic(name: &str) -> CliError {
    CliError::Usage(format!("{name} cannot be its own dead-letter topic"))
}

/// Makes the group keep a backlog of any size, unless its settings already decide on that, or the broker has no such limit.
fn lift_backlog_limit(cluster: &mut Cluster, id: &str) -> Result<(), CliError> {
    if !operation::is_supported(cluster.bootstrap())? {
        return Ok(());
    }
    let settings = queue_settings::fetch(cluster, id)?;
    if !settings.iter().any(|it| it.name == BACKLOG_LIMIT && it.config_source != config::SOURCE_GROUP) {
        return Ok(());
    }
    match config::alter_quietly(&queue_settings::target(id), &[format!("{BACKLOG_LIMIT}=false")], &[]) {
        // During a rolling upgrade, the controller may not know the setting yet.
        Err(error @ CliError::Rejected { .. }) => {
            output::note(&output::sanitize(&format!("the group's backlog keeps its limit: {error}")));
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Returns whether the dead-letter topic exists. Fails if it exists but does not accept dead letters.
fn has_dead_letter_topic(router: &mut Router, name: &str) -> Result<bool, CliError> {
    if router.retry(|router| router.find_topic(name))?.is_none() {
        return Ok(false);
    }
    let settings = configs::describe(&mut router.cluster, &configs::config_target(name))?;
    let setting = settings.iter().find(|setting| setting.name == ACCEPTS_DEAD_LETTERS);
    if setting.is_some_and(|setting| setting.value.as_deref() == Some("true")) {
        return Ok(true);
    }
    Err(CliError::Failed(format!(
        "topic {name} does not accept dead letters; allow them with `{}`",
        CommandLine::new("corelane topic alter")
            .name(name)
            .flags(&format!("--config {ACCEPTS_DEAD_LETTERS}=true"))
    )))
}

/// Returns the group settings that the options stand for, as `key=value`. `--config` overrides the others.
fn group_settings(
    args: &ShareGroupOptions,
    delivery_limit: Option<u32>,
    is_new: bool,
    from: Position,
) -> Result<Vec<String>, CliError> {
    let delivery_limit = delivery_limit.map(|limit| limit.to_string());
    let backoff = match args.backoff.as_deref() {
        Some("none") => Some(""),
        preset @ (None | Some("rocketmq")) => preset,
        Some(delays) if delays.split(',').all(is_duration) => Some(delays),
        Some(other) => {
            return Err(invalid(
                "--backoff",
                other,
                "delays with units such as 1s,10s,5m, rocketmq, or none",
            ));
        }
    };
    if let Some(text) = args.lock_duration.as_deref().filter(|text| !is_duration(text)) {
        return Err(invalid("--lock-duration", text, "a duration with a unit, such as 30s or 10m"));
    }
    let dead_letter_topic = args.dead_letter_topic.as_deref();
    let implied = [
        ("share.auto.offset.reset", (is_new && from == Position::Beginning).then_some("earliest")),
        // Otherwise the group would also receive the copies that an interrupted redrive has aborted.
        ("share.isolation.level", is_new.then_some("read_committed")),
        ("share.delivery.count.limit", delivery_limit.as_deref()),
        ("share.redelivery.backoff.ms", backoff),
        ("share.ordering", args.ordering.as_deref()),
        ("share.priority", args.priority.as_deref()),
        ("share.filter", args.filter.as_deref()),
        ("share.record.lock.duration.ms", args.lock_duration.as_deref()),
        (DEAD_LETTER_TOPIC, dead_letter_topic),
        (
            "errors.deadletterqueue.copy.record.enable",
            dead_letter_topic.filter(|name| !name.is_empty()).map(|_| "true"),
        ),
    ];
    let explicit = args.configs.iter().map(|pair| config::parse_key_value(pair));
    let explicit = explicit.collect::<Result<Vec<_>, _>>()?;
    let implied = implied.into_iter().filter(|(name, _)| explicit.iter().all(|(key, _)| key != name));
    let implied = implied.filter_map(|(name, value)| Some(format!("{name}={}", value?)));
    Ok(implied.chain(args.configs.iter().cloned()).collect())
}

fn is_duration(text: &str) -> bool {
    units::parse_duration_ms(text).is_some()
}

fn invalid(option: &str, value: &str, expected: &str) -> CliError {
    CliError::Usage(format!("invalid value '{value}' for {option}: expected {expected}"))
}
