//! Per-group settings (KIP-848, KIP-932, KIP-1071).
//!
//! A setting takes its default and range from the broker setting with the prefix `group.`, if there is one.
//! Only `deletion.protection` affects a classic group of Kafka consumers.

pub mod rocketmq;

use crate::definition::{Check, Definition, InvalidValue, Kind, Scope, elements};
use crate::share_config::{
    BACKLOG_LIMIT, BACKOFF, DEAD_LETTER_TOPIC, FILTER, OFFSET_RESET, parse_backoff, parse_offset_reset,
};
use crate::topic_config::DELETION_PROTECTION;

/// The definitions of all group settings.
#[rustfmt::skip]
pub static GROUP_CONFIG: &[Definition] = &[
    group_setting(DELETION_PROTECTION, Kind::Boolean, "false", Check::Any,
        "Whether requests to delete the group or its offsets, or to purge its queues, are rejected. It also \
         protects the topics in which the group has queues."),
    group_setting("consumer.session.timeout.ms", Kind::Int, "45000", Check::AtLeast(1),
        "The session timeout of the group's members. The broker's group.consumer.* settings define \
         the default and the range."),
    group_setting("consumer.heartbeat.interval.ms", Kind::Int, "5000", Check::AtLeast(1),
        "The heartbeat interval given to the group's members. The broker's group.consumer.* settings \
         define the default and the range."),
    group_setting("consumer.assignment.interval.ms", Kind::Int, "1000", Check::AtLeast(0),
        "The minimum time between two assignment computations. The broker's group.consumer.* settings \
         define the default and the range."),
    group_setting("share.session.timeout.ms", Kind::Int, "45000", Check::AtLeast(1),
        "The session timeout of share group members. The broker's group.share.* settings define the \
         default and the range."),
    group_setting("share.heartbeat.interval.ms", Kind::Int, "5000", Check::AtLeast(1),
        "The heartbeat interval of share group members. The broker's group.share.* settings define \
         the default and the range."),
    group_setting("share.assignment.interval.ms", Kind::Int, "100", Check::AtLeast(0),
        "The minimum time between two assignment computations for a share group. The broker's \
         group.share.* settings define the default and the range."),
    group_setting("share.record.lock.duration.ms", Kind::Int, "30000", Check::AtLeast(1),
        "How long a share group member may hold a record without acknowledging or renewing it. The \
         broker's group.share.* settings define the default and the range."),
    group_setting("share.delivery.count.limit", Kind::Int, "5", Check::AtLeast(1),
        "The number of deliveries after which a record that is not accepted is dead. The broker's \
         group.share.* settings define the default and the range."),
    group_setting("share.partition.max.record.locks", Kind::Int, "2000", Check::AtLeast(1),
        "The maximum number of records per partition that the members of a share group may hold at \
         once. Unlike in Kafka, finished records between them do not count."),
    group_setting("share.renew.acknowledge.enable", Kind::Boolean, "true", Check::Any,
        "Whether a share group member may renew its acquisition lock on a record."),
    group_setting("share.isolation.level", Kind::String, "read_uncommitted", Check::OneOf(&["read_committed", "read_uncommitted"]),
        "Whether a share group receives records of open and aborted transactions."),
    group_setting(OFFSET_RESET, Kind::String, "latest", Check::Any,
        "Where a share group starts reading a topic: earliest, latest, or a duration such as \
         by_duration:PT1H. If it is not set, a topic with retention.consumed is read from its start."),
    group_setting(BACKLOG_LIMIT, Kind::Boolean, "true", Check::Any,
        "Whether a share group loses its oldest records once those that only it keeps from being deleted are as \
         large as the free space. With false, which corelane queue create sets, producers wait for space instead."),
    group_setting(BACKOFF, Kind::String, "", Check::Any,
        "The delays in milliseconds before the second, third and later deliveries of a record; the \
         last one repeats. The value rocketmq stands for RocketMQ's 16 retries, from 10 seconds to \
         2 hours, and raises the default delivery limit to 17."),
    group_setting("share.ordering", Kind::String, "none", Check::OneOf(&["none", "key"]),
        "With key, a record is delivered only after the previous record with its key in the same \
         partition is accepted or dead. Records without a key are not ordered."),
    group_setting("share.priority", Kind::String, "none", Check::OneOf(&["none", "header", "partition"]),
        "With header, each partition delivers records with a higher x-priority header (0 to 31) \
         first. With partition, each broker delivers from its higher partitions first."),
    group_setting(FILTER, Kind::String, "", Check::Any,
        "A tag expression or SQL92 selector. The share group receives only the records that match \
         it, and archives the others. If it is empty, the group receives all records."),
    group_setting(DEAD_LETTER_TOPIC, Kind::String, "", Check::Any,
        "The topic that receives a dead letter for each record that is rejected, reaches the \
         delivery limit or expires. It must have errors.deadletterqueue.group.enable=true."),
    group_setting("errors.deadletterqueue.copy.record.enable", Kind::Boolean, "false", Check::Any,
        "Whether a dead letter contains the key, value and headers of its record. Otherwise it only \
         names the record's topic, partition and offset. On a topic with retention.consumed, the default is true."),
    group_setting("share.dead.letters.per.minute.max", Kind::Int, "1000", Check::AtLeast(-1),
        "How many records per partition and minute may become dead by reaching the delivery limit; -1 \
         means no limit. Further ones are retried a minute later, because mass failure suggests an \
         outage. Rejected and expired records do not count."),
    group_setting("streams.session.timeout.ms", Kind::Int, "45000", Check::AtLeast(1),
        "The session timeout of streams group members. The broker's group.streams.* settings \
         define the default and the range."),
    group_setting("streams.heartbeat.interval.ms", Kind::Int, "5000", Check::AtLeast(1),
        "The heartbeat interval of streams group members. The broker's group.streams.* settings \
         define the default and the range."),
    group_setting("streams.assignment.interval.ms", Kind::Int, "1000", Check::AtLeast(0),
        "The minimum time between two assignment computations for a streams group. The broker's \
         group.streams.* settings define the default and the range."),
    group_setting("streams.num.standby.replicas", Kind::Int, "0", Check::AtLeast(0),
        "The number of standby replicas for each stateful task of a streams group. The broker's \
         group.streams.* settings define the default and the maximum."),
    group_setting("streams.initial.rebalance.delay.ms", Kind::Int, "3000", Check::AtLeast(0),
        "How long the first assignment of an empty streams group waits for more members. The broker's \
         group.streams.initial.rebalance.delay.ms is the default."),
    group_setting(rocketmq::CONSUME_ENABLE, Kind::Boolean, "true", Check::Any,
        "Whether the group's RocketMQ consumers may pull or pop messages."),
    group_setting(rocketmq::BROADCAST_ENABLE, Kind::Boolean, "true", Check::Any,
        "Whether the group's RocketMQ push consumers may pull in broadcasting mode."),
    group_setting(rocketmq::CONSUME_ORDERLY, Kind::Boolean, "false", Check::Any,
        "Whether consumers that use RocketMQ's proxy receive the messages of each message group in order."),
    group_setting(rocketmq::RETRIES_MAX, Kind::Int, "16", Check::Between(0, i32::MAX as i64 - 1),
        "The number of retries before a message becomes a dead letter, for consumers that use RocketMQ's \
         proxy, and for other RocketMQ consumers that do not send their own maxReconsumeTimes."),
    group_setting(rocketmq::RETRY_POLICY, Kind::String, "", Check::Any,
        "The delays before the retries of consumers that use RocketMQ's proxy: a list of milliseconds, or \
         exponential:INITIAL_MS,MAX_MS,MULTIPLIER. If it is empty, RocketMQ's default applies."),
    group_setting(rocketmq::REQUEST_MODES, Kind::List, "", Check::Any,
        "Overrides rocketmq.request.mode for some topics, with entries TOPIC:pull, TOPIC:pop or TOPIC:pop:N. \
         With N, a consumer pops only from its own queues and from those of N other members."),
];

const fn group_setting(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    check: Check,
    doc: &'static str,
) -> Definition {
    Definition { name, kind, default: Some(default), check, scope: Scope::Group, doc, ..Definition::BASE }
}

/// Looks up the definition of a group setting by name.
pub fn find(name: &str) -> Option<&'static Definition> {
    GROUP_CONFIG.iter().find(|definition| definition.name == name)
}

/// Validates the value of a group setting.
pub fn check(definition: &Definition, value: &str) -> Result<(), InvalidValue> {
    definition.check(value)?;
    let allowed = match definition.name {
        // Unlike `view.filter`, this setting may be empty.
        FILTER if !value.trim().is_empty() => {
            return Definition { check: Check::Filter, ..*definition }.check(value);
        }
        OFFSET_RESET if parse_offset_reset(value).is_none() => {
            "either 'earliest', 'latest' or of the format 'by_duration:<PnDTnHnMn.nS>'"
        }
        BACKOFF if parse_backoff(value).is_none() => {
            "either 'rocketmq' or a list of delays in milliseconds, of at most 30 days each"
        }
        rocketmq::RETRY_POLICY if !value.is_empty() && rocketmq::RetryPolicy::parse(value).is_none() => {
            "either a list of delays in milliseconds or 'exponential:INITIAL_MS,MAX_MS,MULTIPLIER'"
        }
        rocketmq::REQUEST_MODES if elements(value).any(|it| rocketmq::parse_request_mode(it).is_none()) => {
            "a list of entries of the format 'TOPIC:pull', 'TOPIC:pop' or 'TOPIC:pop:N'"
        }
        _ => return Ok(()),
    };
    let reason = format!("The value must be {allowed}.");
    Err(InvalidValue { name: definition.name, value: value.to_owned(), reason, allowed: allowed.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_defaults_are_valid() {
        for definition in GROUP_CONFIG {
            check(definition, definition.default.unwrap()).unwrap();
        }
    }

    #[test]
    fn invalid_share_filter_is_rejected_with_its_position() {
        let check = |value| check(find(FILTER).unwrap(), value);
        assert!(check("paid||refunded").is_ok() && check(" ").is_ok());
        assert!(check("amount >").unwrap_err().to_string().contains("at position 9: expected"));
    }

    #[test]
    fn share_offset_reset_accepts_earliest_latest_or_duration() {
        let is_valid = |value: &str| check(find(OFFSET_RESET).unwrap(), value).is_ok();
        assert!(is_valid("earliest") && !is_valid("none") && !is_valid("by_duration"));
        for valid in ["P1D", "PT1H", "pt5m", "P2DT3H4M5.5S"] {
            assert!(is_valid(&format!("by_duration:{valid}")), "{valid}");
        }
        for invalid in ["", "P", "PT", "P1DT", "1H", "P1H", "PT1M1H", "PT-1H", "PT1.5H", "PT1Hx"] {
            assert!(!is_valid(&format!("by_duration:{invalid}")), "{invalid}");
        }
    }
}
