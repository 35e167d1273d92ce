//! The metrics of a shard's MQTT connections, sessions and retained messages.

use broker_messaging::publish::rules::Rules;
use reactor::metrics::{Counter, Gauge};

use crate::types::Usage;

/// What an [`MqttSnapshot`] is read from.
pub(crate) struct Sources<'a> {
    pub(crate) counters: &'a Counters,
    pub(crate) rules: &'a Rules,
    pub(crate) fenced_by_queues: u64,
    pub(crate) usage: Usage,
    pub(crate) retained_messages: usize,
    pub(crate) retained_bytes: usize,
}

reactor::metrics! {
    /// The MQTT counters of one shard.
    #[derive(Debug, Default)]
    pub struct Counters {
        connections: Gauge => Mqtt Summed "corelane_mqtt_connections"
            "open MQTT connections"
            "";
        waiting_publishers: Gauge => Mqtt Summed "corelane_mqtt_waiting_publishers"
            "connections whose publishes wait for disk space, a storage quota or memory"
            "stays above 0: check the disks and `corelane namespace list`, and drain or delete the largest sessions";
        received: Counter => Mqtt Summed "corelane_mqtt_received_messages_total"
            "PUBLISH packets from clients"
            "";
        rejected: Counter => Mqtt Summed "corelane_mqtt_rejected_messages_total"
            "received messages that were not permitted or could not be stored"
            "grows: look for `rejected MQTT request` in the log, and check disks and queue length limits";
        sent: Counter => Mqtt Summed "corelane_mqtt_sent_messages_total"
            "PUBLISH packets to clients"
            "";
        withheld: Counter => Mqtt Summed "corelane_mqtt_withheld_messages_total"
            "deliveries that the subscriber may not read or that exceed its maximum packet size"
            "";
        denied: Counter => Mqtt Summed "corelane_mqtt_denied_total"
            "publishes and subscriptions to topics for which the user has no permission"
            "grows: a device is misconfigured; the log names its user and topic";
        dropped_messages: Counter => Mqtt Summed "corelane_mqtt_dropped_messages_total"
            "messages that a subscriber missed because its own queue was at its limit, or because it was too slow at QoS 0"
            "grows: a subscriber is too slow, or has been offline for too long";
        expired_messages: Counter => Mqtt Summed "corelane_mqtt_expired_messages_total"
            "queued messages that expired before their delivery"
            "";
        evicted_payloads: Counter => Mqtt Summed "corelane_mqtt_evicted_payloads_total"
            "deliveries whose payload is read from the session in parts, because `mqtt_inboxes` had no room for it"
            "";
        spilled_bytes: Counter => Mqtt Summed "corelane_mqtt_spilled_bytes_total"
            "bytes written to move queued messages out of memory"
            "";
        expired_sessions: Counter => Mqtt Summed "corelane_mqtt_expired_sessions_total"
            "persistent sessions that ended because they were offline for too long"
            "";
        fenced: Counter => Mqtt Summed "corelane_mqtt_fenced_messages_total"
            "late copies that sessions or the retained store refused because their connection or rule leader had been replaced"
            "";
        wills: Counter => Mqtt Summed "corelane_mqtt_wills_total"
            "will messages that were published"
            "jumps: many clients have lost their connections";
        retained_rejected: Counter => Mqtt Summed "corelane_mqtt_retained_rejected_total"
            "messages that were not retained because of a limit or a full disk"
            "grows: delete some with `corelane mqtt retained clear`";
    }
    also {}
    /// The MQTT metrics of one shard at a point in time.
    #[derive(Debug, Default)]
    pub struct MqttSnapshot of (mqtt: &Sources<'_>) counted in *mqtt.counters, {
        sessions: usize = mqtt.usage.sessions => Mqtt Summed "corelane_mqtt_sessions"
            "sessions that this node coordinates, connected or offline"
            "keeps growing: clients leave persistent sessions behind under random client IDs";
        subscriptions: usize = mqtt.usage.subscriptions => Mqtt Summed "corelane_mqtt_subscriptions"
            "subscriptions of these sessions"
            "";
        queued_messages: usize = mqtt.usage.queued_messages => Mqtt Summed "corelane_mqtt_queued_messages"
            "messages that these sessions have not acknowledged"
            "keeps growing: find the session with `corelane mqtt session list`";
        queued_bytes: u64 = mqtt.usage.queued_bytes => Mqtt Summed "corelane_mqtt_queued_bytes"
            "size of the queued messages, counted for each session, as for storage quotas"
            "";
        paged_messages: usize = mqtt.usage.paged_messages => Mqtt Summed "corelane_mqtt_paged_messages"
            "queued messages that are only on disk"
            "";
        nearly_full_sessions: usize = mqtt.usage.nearly_full_sessions => Mqtt Summed "corelane_mqtt_nearly_full_sessions"
            "sessions at 80% or more of the limit of their backlog"
            "above 0: find them with `corelane mqtt session list`";
        session_bytes: usize = mqtt.usage.bytes => Mqtt Summed "corelane_mqtt_session_bytes"
            "estimated memory of these sessions and their messages"
            "";
        stalled_lanes: usize = mqtt.usage.stalled_lanes => Mqtt Summed "corelane_mqtt_stalled_lanes"
            "pairs of session coordinators between which wills, QoS 2 or shared messages have not moved for a second"
            "stays above 0: look for `__mqtt_sessions` in `corelane status`";
        waiting_wills: usize = mqtt.usage.waiting_wills => Mqtt Summed "corelane_mqtt_waiting_wills"
            "copies of wills that a rule, a queue or the retained store has yet to store"
            "stays above 0: look for a paused rule, a full queue or rejected retained messages";
        fenced_by_queues: u64 = mqtt.fenced_by_queues => Mqtt Summed "corelane_mqtt_fenced_queue_messages_total"
            "late copies that queues or Kafka topics refused because their connection had been replaced"
            "";
        rule_stalls: usize = mqtt.rules.stalled_count() => Mqtt Summed "corelane_mqtt_rule_stalled_partitions"
            "partitions whose next record a rule has been unable to pass to MQTT for 5 seconds"
            "above 0: check `corelane status`, disks and namespace quotas";
        to_kafka: u64 = mqtt.rules.sent_to_kafka.get() => Mqtt Summed "corelane_mqtt_to_kafka_messages_total"
            "messages that rules have sent to Kafka topics"
            "";
        from_kafka: u64 = mqtt.rules.sent_to_mqtt.get() => Mqtt Summed "corelane_mqtt_from_kafka_messages_total"
            "records that rules have published to MQTT topics"
            "";
        retained_messages: usize = mqtt.retained_messages => Mqtt Summed "corelane_mqtt_retained_messages"
            "retained messages of the whole cluster, on the node that leads `__mqtt_retained`"
            "";
        retained_bytes: usize = mqtt.retained_bytes => Mqtt Summed "corelane_mqtt_retained_bytes"
            "estimated memory of the retained messages"
            "";
    }
}
