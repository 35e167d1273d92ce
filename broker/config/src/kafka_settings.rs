//! Decides what happens to a key that Corelane has no setting for.
//!
//! A setting that affects security or durability must take effect or stop the startup. A Kafka setting
//! therefore belongs in [`IGNORED`] only if ignoring it grants no access and loses no records.

use crate::definition::{Check, Definition, Kind, Scope};
use crate::suggestion::is_within;
use crate::{security, topic_config};

/// Kafka settings, and variables of its container images, that are accepted but ignored. A trailing `*`
/// matches any suffix. The settings in [`TUNING`] are ignored as well.
static IGNORED: &[&str] = &[
    "add.partitions.to.txn.*",
    "advertised.port",
    "alter.log.dirs.replication.quota.*",
    "auto.include.jmx.reporter",
    "auto.leader.rebalance.enable",
    "broker.heartbeat.interval.ms",
    "broker.id.generation.enable",
    "confluent.*",
    "control.plane.listener.name",
    "controlled.shutdown.*",
    "controller.*",
    "cruise.control.*",
    "delegation.token.*",
    "delete.records.purgatory.purge.interval.requests",
    "early.start.listeners",
    "eligible.leader.replicas.enable",
    "enable.kraft",
    "fetch.purgatory.purge.interval.requests",
    "gc.log.opts",
    "group.consumer.assignor.offload.enable",
    "group.consumer.regex.refresh.interval.ms",
    "group.coordinator.*",
    "group.share.*",
    "group.streams.*",
    "heap.opts",
    "home",
    "host.name",
    "initial.broker.registration.timeout.ms",
    "inter.broker.password",
    "inter.broker.protocol.version",
    "inter.broker.user",
    "jmx.*",
    "jvm.performance.opts",
    "kafka.*",
    "kraft.*",
    "leader.imbalance.per.broker.percentage",
    "log.dir.failure.timeout.ms",
    "log.flush.offset.checkpoint.interval.ms",
    "log.flush.scheduler.interval.ms",
    "log.flush.start.offset.checkpoint.interval.ms",
    "log.initial.task.delay.ms",
    "log.message.format.version",
    "log.message.timestamp.difference.max.ms",
    "log.roll.jitter.hours",
    "log4j.*",
    "max.request.partition.size.limit",
    "metadata.*",
    "metric.reporters",
    "metrics.*",
    "num.replica.alter.log.dirs.threads",
    "offsets.commit.*",
    "offsets.load.buffer.size",
    "offsets.topic.compression.codec",
    "opts",
    "password.encoder.*",
    "port",
    "process.roles",
    "producer.purgatory.purge.interval.requests",
    "queued.max.request.bytes",
    "queued.max.requests",
    "quota.*",
    "remote.*",
    "replica.*",
    "replication.quota.*",
    "request.timeout.ms",
    "reserved.broker.max.id",
    "sasl.*",
    "security.inter.broker.protocol",
    "security.protocol",
    "server.max.startup.time.ms",
    "share.*",
    "socket.listen.backlog.size",
    "socket.receive.buffer.bytes",
    "socket.send.buffer.bytes",
    "ssl.*",
    "telemetry.*",
    "tools.log4j.loglevel",
    "transaction.abort.timed.out.transaction.cleanup.interval.ms",
    "transaction.remove.expired.transaction.cleanup.interval.ms",
    "transaction.state.log.load.buffer.size",
    "transaction.state.log.segment.bytes",
    "unclean.leader.election.interval.ms",
    "unstable.*",
    "version",
    "zookeeper.*",
];

/// Settings that ask for a protection or a feature that is missing, each with the error message. Any value
/// other than empty or `false` is rejected.
static REJECTED: &[(&str, &str)] = &[
    ("alter.config.policy.class.name", NO_POLICIES),
    ("create.topic.policy.class.name", NO_POLICIES),
    ("client.quota.callback.class", "custom Java classes are not supported; use `corelane quota` instead"),
    ("client.users", "users are not created from this variable; set bootstrap.user.name instead"),
    ("confluent.log.placement.constraints", "placement constraints are not implemented; use broker.rack"),
    ("confluent.tier.enable", "use remote.log.storage.system.enable and remote.log.storage.url instead"),
    ("delegation.token.master.key", NO_DELEGATION_TOKENS),
    ("delegation.token.secret.key", NO_DELEGATION_TOKENS),
    ("security.providers", "Java security providers are not supported"),
    ("transaction.two.phase.commit.enable", "two-phase commit (KIP-939) is not implemented"),
    ("zookeeper.metadata.migration.enable", "metadata cannot be migrated from ZooKeeper; use a link"),
];
const NO_POLICIES: &str = "Java policy classes are not supported, and ignoring this one would \
                           allow what it forbids; use ACLs instead";
const NO_DELEGATION_TOKENS: &str = "delegation tokens are not implemented";

/// Parts of a name that mark an unknown key as a misspelled security setting.
const SECURITY_WORDS: [&str; 9] = [
    "amqp.default.user",
    "amqp.loopback",
    "client.auth",
    "authoriz",
    "security.",
    "cluster.secret",
    "bootstrap.user",
    "rocketmq.acl",
    "rocketmq.cred",
];
/// Parts of a name that mark an unknown key as a misspelled replication setting.
const REPLICATION_WORDS: [&str; 4] = ["insync", "in.sync", "min.isr", "replication.factor"];
/// Parts of a name that mark a key as one that decides when records are deleted.
const RETENTION_WORDS: [&str; 3] = ["retention", "cleanup.policy", "compaction.lag"];

/// Kafka's dynamic broker settings that tune parts of Kafka that Corelane does not have. Tools set them
/// routinely, so they are validated, stored and reported.
pub static TUNING: &[Definition] = &[
    tuning("background.threads", Kind::Int, Check::AtLeast(1)),
    tuning("log.cleaner.io.buffer.load.factor", Kind::Double, Check::Any),
    tuning("log.cleaner.io.buffer.size", Kind::Int, Check::AtLeast(0)),
    tuning("log.cleaner.threads", Kind::Int, Check::AtLeast(1)),
    tuning("log.message.downconversion.enable", Kind::Boolean, Check::Any),
    tuning("log.roll.jitter.ms", Kind::Long, Check::AtLeast(0)),
    tuning("num.io.threads", Kind::Int, Check::AtLeast(1)),
    tuning("num.network.threads", Kind::Int, Check::AtLeast(1)),
    tuning("num.recovery.threads.per.data.dir", Kind::Int, Check::AtLeast(1)),
    tuning("num.replica.fetchers", Kind::Int, Check::AtLeast(1)),
    tuning("transaction.partition.verification.enable", Kind::Boolean, Check::Any),
];

const fn tuning(name: &'static str, kind: Kind, check: Check) -> Definition {
    let doc = "No effect: accepted for compatibility with Kafka's tools.";
    Definition { name, kind, check, scope: Scope::ClusterWide, doc, ..Definition::BASE }
}

/// Looks up a setting in [`TUNING`].
pub fn find_tuning(name: &str) -> Option<&'static Definition> {
    TUNING.iter().find(|definition| definition.name == name)
}

/// Why a key has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unused {
    /// It is a Kafka setting that does not apply to Corelane.
    Ignored,
    /// It is misspelled, or belongs to a plugin.
    Unknown,
}

/// Classifies a key that is not a Corelane setting.
///
/// # Errors
/// Returns the reason if ignoring the key could weaken security or durability.
pub(crate) fn classify(key: &str, value: &str) -> Result<Unused, String> {
    let value = value.trim();
    if let Some((_, reason)) = REJECTED.iter().find(|(rejected, _)| *rejected == key) {
        let is_off = value.is_empty() || value.eq_ignore_ascii_case("false");
        return if is_off { Ok(Unused::Ignored) } else { Err((*reason).to_owned()) };
    }
    let mentions = |words: &[&str]| words.iter().any(|word| key.contains(word));
    let unknown_security_setting =
        || Err("unknown security setting; ignoring it could allow unauthorized access".to_owned());
    if key.contains("client.auth") || security::is_unknown_setting(key) {
        return unknown_security_setting();
    }
    // A listener's prefix does not change what a setting is for.
    let listener_key = key.strip_prefix("listener.name.").and_then(|rest| Some(rest.split_once('.')?.1));
    let name = listener_key.unwrap_or(key);
    // A wildcard also covers settings that Corelane has, and must not hide their misspellings.
    let is_ignored = |pattern: &&str| *pattern == name || (matches(pattern, name) && !is_misspelled(name));
    if IGNORED.iter().any(is_ignored) || find_tuning(name).is_some() {
        return Ok(Unused::Ignored);
    }
    if listener_key.is_some() && key.contains(".max.connection") {
        return Err(
            "connection limits cannot be set per listener; remove the prefix to limit the node".to_owned()
        );
    }
    if let Some(synonym) = topic_config::find(key).and_then(|definition| definition.synonyms.first())
        && mentions(&RETENTION_WORDS)
    {
        let name = synonym.name;
        return Err(format!("this is a topic-level setting; use {name} to set the default for all topics"));
    }
    if mentions(&SECURITY_WORDS) {
        return unknown_security_setting();
    }
    if mentions(&RETENTION_WORDS) || mentions(&REPLICATION_WORDS) && value != "1" {
        return Err("unknown setting; ignoring it could lose records, so correct or remove it".to_owned());
    }
    Ok(Unused::Unknown)
}

/// Returns whether a single edit turns `key` into a setting. Kafka's own settings differ from them by more.
pub(crate) fn is_misspelled(key: &str) -> bool {
    crate::definitions()
        .any(|definition| is_within(key.as_bytes(), definition.name.as_bytes(), 1) && definition.name != key)
}

fn matches(pattern: &str, key: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == key, |prefix| key.starts_with(prefix))
}
