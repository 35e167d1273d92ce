//! The metrics of MQTT connections, sessions and retained messages.

use reactor::metrics::{Metric, Section};

use super::families::{Family, Reader, sum, unlabeled};

/// Declares the sum of a snapshot field over all shards, with its name, help text and alert hint.
macro_rules! family {
    ($field:ident => $name:literal, $help:literal, $hint:literal) => {
        Family {
            metric: Metric { section: Section::Mqtt, name: $name, help: $help, alert_hint: $hint },
            read: Reader::Integer(|scrape| unlabeled(sum(scrape, |shard| shard.mqtt.$field))),
        }
    };
}

pub(super) const MQTT_FAMILIES: &[Family] = &[
    family! {
        connections => "corelane_mqtt_connections",
        "open MQTT connections",
        ""
    },
    family! {
        received => "corelane_mqtt_received_messages_total",
        "PUBLISH packets from clients",
        ""
    },
    family! {
        rejected => "corelane_mqtt_rejected_messages_total",
        "received messages that were not permitted or could not be stored",
        "grows: look for `rejected MQTT request` in the log, and check disks and queue length limits"
    },
    family! {
        sent => "corelane_mqtt_sent_messages_total",
        "PUBLISH packets to clients",
        ""
    },
    family! {
        withheld => "corelane_mqtt_withheld_messages_total",
        "deliveries that the subscriber may not read or that exceed its maximum packet size",
        ""
    },
    family! {
        denied => "corelane_mqtt_denied_total",
        "publishes and subscriptions to topics for which the user has no permission",
        "grows: a device is misconfigured; the log names its user and topic"
    },
    family! {
        sessions => "corelane_mqtt_sessions",
        "sessions that this node coordinates, connected or offline",
        "keeps growing: clients leave persistent sessions behind under random client IDs"
    },
    family! {
        subscriptions => "corelane_mqtt_subscriptions",
        "subscriptions of these sessions",
        ""
    },
    family! {
        queued_messages => "corelane_mqtt_queued_messages",
        "messages that these sessions have not acknowledged",
        "keeps growing: find the session with `corelane mqtt session list`"
    },
    family! {
        session_bytes => "corelane_mqtt_session_bytes",
        "estimated memory of these sessions and their messages",
        ""
    },
    family! {
        dropped_messages => "corelane_mqtt_dropped_messages_total",
        "messages that a subscriber lost because its backlog was at a limit",
        "grows: a subscriber is too slow, or has been offline for too long"
    },
    family! {
        expired_messages => "corelane_mqtt_expired_messages_total",
        "queued messages that expired before their delivery",
        ""
    },
    family! {
        wills => "corelane_mqtt_wills_total",
        "will messages that were published",
        "jumps: many clients have lost their connections"
    },
    family! {
        retained_messages => "corelane_mqtt_retained_messages",
        "retained messages of the whole cluster, on the node that leads `__mqtt_retained`",
        ""
    },
    family! {
        retained_bytes => "corelane_mqtt_retained_bytes",
        "estimated memory of the retained messages",
        ""
    },
    family! {
        retained_rejected => "corelane_mqtt_retained_rejected_total",
        "messages that were not retained because of a limit or a full disk",
        "grows: delete some with `corelane mqtt retained clear`"
    },
];
