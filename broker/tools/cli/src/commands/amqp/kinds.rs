//! The kinds of objects, with their paths in the management API and the fields that the commands print.

/// A key of the output, with the dotted path of its value in the management API's object.
pub(super) type Field = (&'static str, &'static str);

/// How the paths of a kind contain the virtual host.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// Not at all: `KIND` and `KIND/NAME`.
    Cluster,
    /// `KIND/VHOST` and `KIND/VHOST/NAME`.
    Vhost,
}

/// A kind of object.
pub(super) struct Kind {
    /// The subcommand of `corelane amqp`, or `queue`.
    pub(super) noun: &'static str,
    /// The text that precedes an object's name in messages.
    pub(super) label: &'static str,
    /// The first segment of its paths.
    pub(super) path: &'static str,
    pub(super) scope: Scope,
    /// The columns of its table. Rows are sorted by the first [`Self::key_columns`] of them.
    pub(super) columns: &'static [Field],
    pub(super) key_columns: usize,
    /// The further fields in `describe` and in the JSON output.
    pub(super) details: &'static [Field],
}

impl Kind {
    pub(super) fn fields(&self) -> impl Iterator<Item = &'static Field> + use<> {
        self.columns.iter().chain(self.details)
    }
}

const VHOST_NAME: Field = ("vhost", "vhost");
const READY: Field = ("ready", "messages_ready");
const UNACKED: Field = ("unacked", "messages_unacknowledged");
const PUBLISH_RATE: Field = ("publish_per_second", "message_stats.publish_details.rate");
const DELIVER_RATE: Field = ("deliver_per_second", "message_stats.deliver_get_details.rate");
const ACK_RATE: Field = ("ack_per_second", "message_stats.ack_details.rate");
const REDELIVER_RATE: Field = ("redeliver_per_second", "message_stats.redeliver_details.rate");
const ARGUMENTS: Field = ("arguments", "arguments");

pub(super) const QUEUE: Kind = Kind {
    noun: "queue",
    label: "queue",
    path: "queues",
    scope: Scope::Vhost,
    columns: &[
        VHOST_NAME,
        ("queue", "name"),
        ("type", "type"),
        ("state", "state"),
        ("lag", "messages"),
        ("lag_seconds", "lag_seconds"),
        READY,
        ("in_flight", "messages_unacknowledged"),
        ("consumers", "consumers"),
        PUBLISH_RATE,
        DELIVER_RATE,
        ACK_RATE,
        ("dead_letters", "dead_letters"),
    ],
    key_columns: 2,
    details: &[
        REDELIVER_RATE,
        ("awaiting_redelivery", "messages_awaiting_redelivery"),
        ("size_bytes", "message_bytes"),
        ("overflow_bytes", "message_bytes_paged_out"),
        ("dead", "message_stats.dead_letter"),
        ("dead_letters_waiting", "messages_dlx"),
        ("dead_letter_queue", "dead_letter_queue"),
        ("expired_message_ttl_ms", "expired_message_ttl"),
        ("delivery_limit", "delivery_limit"),
        ("redelivery_delay", "redelivery_delay"),
        ("jms", "jms"),
        ("durable", "durable"),
        ("protected", "protected"),
        ("durability", "durability"),
        ("replication", "replication"),
        ("auto_delete", "auto_delete"),
        ("exclusive", "exclusive"),
        ARGUMENTS,
        ("policy", "policy"),
        ("policy_definition", "effective_policy_definition"),
        ("ignored_policies", "ignored_policies"),
        ("topic", "topic"),
        ("node", "node"),
        ("replicas", "members"),
    ],
};

pub(super) const EXCHANGE: Kind = Kind {
    noun: "exchange",
    label: "exchange",
    path: "exchanges",
    scope: Scope::Vhost,
    columns: &[
        VHOST_NAME,
        ("exchange", "name"),
        ("type", "type"),
        ("durable", "durable"),
        ("in_per_second", "message_stats.publish_in_details.rate"),
        ("out_per_second", "message_stats.publish_out_details.rate"),
        ("delayed", "messages_delayed"),
        ("unroutable_dropped", "message_stats.drop_unroutable"),
        ("unroutable_returned", "message_stats.return_unroutable"),
    ],
    key_columns: 2,
    details: &[
        ("auto_delete", "auto_delete"),
        ("internal", "internal"),
        ARGUMENTS,
        ("policy", "policy"),
        ("state", "state"),
    ],
};

pub(super) const BINDING: Kind = Kind {
    noun: "binding",
    label: "binding",
    path: "bindings",
    scope: Scope::Vhost,
    columns: &[
        VHOST_NAME,
        ("exchange", "source"),
        ("to", "destination_type"),
        ("destination", "destination"),
        ("routing_key", "routing_key"),
        ARGUMENTS,
    ],
    key_columns: 5,
    details: &[("id", "properties_key")],
};

pub(super) const CONSUMER: Kind = Kind {
    noun: "consumer",
    label: "consumer",
    path: "consumers",
    scope: Scope::Vhost,
    columns: &[
        ("vhost", "queue.vhost"),
        ("queue", "queue.name"),
        ("client", "client_name"),
        ("user", "channel_details.user"),
        ("address", "client_address"),
        ("tag", "consumer_tag"),
        UNACKED,
        ("prefetch", "prefetch_count"),
        ("seconds_since_ack", "seconds_since_ack"),
        ("active", "active"),
        ("selector", "arguments.x-corelane-selector"),
    ],
    key_columns: 6,
    details: &[
        ("connection", "channel_details.connection_name"),
        ("channel", "channel_details.number"),
        ("manual_ack", "ack_required"),
        ("exclusive", "exclusive"),
        ARGUMENTS,
    ],
};

pub(super) const VHOST: Kind = Kind {
    noun: "vhost",
    label: "vhost",
    path: "vhosts",
    scope: Scope::Cluster,
    columns: &[
        ("vhost", "name"),
        ("default_queue_type", "default_queue_type"),
        READY,
        UNACKED,
        PUBLISH_RATE,
        DELIVER_RATE,
        ("description", "description"),
    ],
    key_columns: 1,
    details: &[("tags", "tags")],
};

pub(super) const POLICY: Kind = Kind {
    noun: "policy",
    label: "policy",
    path: "policies",
    scope: Scope::Vhost,
    columns: &[
        VHOST_NAME,
        ("policy", "name"),
        ("pattern", "pattern"),
        ("apply_to", "apply-to"),
        ("priority", "priority"),
        ("definition", "definition"),
        ("ignored_by", "ignored_by"),
    ],
    key_columns: 2,
    details: &[],
};
