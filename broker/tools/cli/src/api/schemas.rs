//! The stable members of the API's responses, which are the `--json` output of commands.
//!
//! A type is a JSON type such as `string`, the name of an object below, or `[TYPE]` for an array. With the suffix
//! `?`, a member can be null or absent. The tests in `broker/tests/e2e/admin-api/` check responses against them.

use serde_json::{Value, json};

/// The name, the type and the description of a member.
type Member<'a> = (&'a str, &'a str, &'a str);

const WARNINGS: Member<'static> = ("warnings", "[string]?", "Remarks, such as a node that did not respond.");

/// Returns the JSON Schemas of all objects, by name.
pub(super) fn components() -> Value {
    OBJECTS.iter().map(|(name, members)| (*name, of_object(members))).collect()
}

/// Returns the JSON Schema of a response body, which holds an array in `items`.
pub(super) fn of_body(type_name: &str) -> Value {
    if type_name.starts_with('[') {
        of_object(&[("items", type_name, "The results."), WARNINGS])
    } else {
        of_type(type_name)
    }
}

fn of_object(members: &[Member<'_>]) -> Value {
    let required = members.iter().filter(|member| !member.1.ends_with('?')).map(|member| member.0);
    let properties = members.iter().map(|&(name, type_name, description)| {
        let mut schema = of_type(type_name);
        schema["description"] = description.into();
        (name, schema)
    });
    json!({ "type": "object", "required": required.collect::<Value>(), "properties": properties.collect::<Value>() })
}

fn of_type(name: &str) -> Value {
    if let Some(inner) = name.strip_suffix('?') {
        json!({ "anyOf": [of_type(inner), { "type": "null" }] })
    } else if name.starts_with('[') {
        json!({ "type": "array", "items": of_type(name.trim_matches(['[', ']'])) })
    } else if name.starts_with(char::is_uppercase) {
        json!({ "$ref": format!("#/components/schemas/{name}") })
    } else {
        json!({ "type": name })
    }
}

const OBJECTS: &[(&str, &[Member<'static>])] = &[
    (
        "Error",
        &[
            ("error", "string", "The class of the failure, such as not_found."),
            ("message", "string", "The reason, for people."),
            ("details", "object?", "The output of the command before it failed."),
        ],
    ),
    ("Message", &[("message", "string", "The result, for people."), WARNINGS]),
    (
        "Reference",
        &[
            ("kind", "string", "The type of the resource, such as topic, queue or group."),
            ("vhost", "string?", "The virtual host."),
            ("name", "string?", "The name."),
        ],
    ),
    (
        "Setting",
        &[
            ("setting", "string", "The name."),
            ("value", "string?", "The value, unless it is unset or sensitive."),
            ("from", "string", "The source: topic, group, broker, cluster, start or default."),
            ("changeable", "boolean", "Whether it can change without a restart."),
            ("description", "string?", "The documentation."),
        ],
    ),
    (
        "TopicSummary",
        &[
            ("topic", "string", "The name."),
            ("partitions", "integer", "The number of partitions."),
            ("replicas", "integer?", "The replication factor."),
            ("records", "integer?", "The number of offsets between the starts and ends of the partitions."),
            ("size_bytes", "integer?", "The size on disk."),
            ("under_replicated", "integer?", "The number of partitions with a replica outside the ISR."),
            ("view_of", "string?", "The source of a view."),
        ],
    ),
    (
        "Topic",
        &[
            ("topic", "string", "The name."),
            ("id", "string", "The topic ID."),
            ("partitions", "[Partition]", "The partitions."),
            ("settings", "[Setting]", "The settings that the topic overrides."),
            ("protected", "boolean?", "Whether the topic is protected against deletion."),
            ("view_of", "string?", "The source of a view."),
            ("readers", "[Reference]?", "The groups, queues and other readers in all protocols."),
            ("writers", "[Reference]?", "The clients, exchanges and other writers in all protocols."),
            ("dependents", "[Reference]?", "The resources that a deletion would affect."),
            WARNINGS,
        ],
    ),
    (
        "Partition",
        &[
            ("partition", "integer", "The index."),
            ("start", "integer?", "The log start offset."),
            ("end", "integer?", "The high watermark."),
            ("leader", "integer?", "The ID of the leader."),
            ("replicas", "[integer]", "The IDs of the replicas."),
            ("in_sync", "[integer]?", "The ISR."),
        ],
    ),
    (
        "TopicShards",
        &[
            ("topic", "string", "The name."),
            ("pinned", "boolean", "Whether the topic is exempt from automatic moves."),
            ("shards", "[ShardReplicas]", "The shards that hold its replicas."),
        ],
    ),
    (
        "ShardReplicas",
        &[
            ("node", "integer", "The ID of the node."),
            ("shard", "integer", "The index of the shard within its node."),
            ("node_shards", "integer", "The node's number of shards."),
            ("disk", "integer", "The position of the shard's disk in log.dirs."),
            ("partitions", "[integer]", "The indexes of the partitions."),
        ],
    ),
    (
        "Move",
        &[
            ("timestamp", "integer", "When the move ended, in milliseconds since the Unix epoch."),
            ("topic", "string", "The name of the topic."),
            ("partition", "integer", "The index of the partition."),
            ("node", "integer", "The ID of the replica's node."),
            ("source", "integer", "The source shard."),
            ("target", "integer", "The target shard."),
            ("reason", "string", "The cause, such as operator or cpu."),
            ("pause_ms", "number?", "How long requests were held, if the replica has moved."),
            ("error", "string?", "Why the replica did not move."),
        ],
    ),
    (
        "GroupSummary",
        &[
            ("group", "string", "The group ID."),
            ("state", "string", "The state, such as Stable or Empty."),
            ("protocol", "string", "The group protocol, such as classic, consumer or share."),
            ("members", "integer", "The number of members."),
            ("lag", "integer?", "The total lag, in offsets."),
            ("lag_seconds", "integer?", "The age of the oldest unprocessed record."),
            ("committed_at_ms", "integer?", "The time of the last commit."),
            ("topics", "[string]", "The topics that the group reads."),
        ],
    ),
    (
        "Group",
        &[
            ("group", "string", "The group ID."),
            ("state", "string", "The state, such as Stable or Empty."),
            ("protocol", "string", "The group protocol, such as classic, consumer or share."),
            ("lag", "integer?", "The total lag, in offsets."),
            ("lag_seconds", "integer?", "The age of the oldest unprocessed record."),
            ("committed_at_ms", "integer?", "The time of the last commit."),
            ("members", "[Member]", "The members."),
            ("partitions", "[GroupPartition]", "The progress in each partition."),
            ("dead_letter_topic", "string?", "The dead-letter topic of a share group."),
        ],
    ),
    (
        "Member",
        &[
            ("member", "string", "The member ID."),
            ("client_id", "string", "The client ID."),
            ("host", "string", "The address of the client."),
        ],
    ),
    (
        "GroupPartition",
        &[
            ("topic", "string", "The topic."),
            ("partition", "integer", "The index."),
            ("position", "integer?", "The committed offset of a consumer group."),
            ("start_offset", "integer?", "The start offset of a share group."),
            ("lag", "integer?", "The lag, in offsets."),
            ("lag_seconds", "integer?", "The age of the oldest unprocessed record."),
        ],
    ),
    (
        "OffsetChange",
        &[
            ("topic", "string", "The topic."),
            ("partition", "integer", "The index."),
            ("position", "integer?", "The offset before the reset."),
            ("new_position", "integer", "The offset after the reset."),
        ],
    ),
    (
        "QueueSummary",
        &[
            ("queue", "string", "The name of the queue, or the ID of the share group."),
            ("protocol", "string", "The protocol, such as kafka or amqp."),
            ("vhost", "string?", "The virtual host."),
            ("topic", "string?", "The topic that stores the messages."),
            ("consumers", "integer?", "The number of consumers."),
            ("ready", "integer?", "The messages that wait for a consumer."),
            ("in_flight", "integer?", "The messages that are delivered but not acknowledged."),
        ],
    ),
    (
        "AmqpQueue",
        &[
            ("queue", "string", "The name."),
            ("vhost", "string", "The virtual host."),
            ("type", "string", "The type: classic, quorum or stream."),
            ("arguments", "object", "The arguments of the declaration."),
            ("protected", "boolean?", "Whether the queue is protected against deletion."),
            ("durability", "string?", "The durability of confirmed messages: fsync, async or memory."),
            ("replication", "string?", "Whether confirms wait for the followers: sync or async."),
            ("topic", "string?", "The topic that stores the messages."),
            ("consumers", "integer?", "The number of consumers."),
            ("ready", "integer?", "The messages that wait for a consumer."),
            ("in_flight", "integer?", "The messages that are delivered but not acknowledged."),
        ],
    ),
    (
        "User",
        &[
            ("user", "string", "The name."),
            ("disabled", "boolean", "Whether all protocols refuse the user."),
            ("administrator", "boolean", "Whether the user can administer the cluster."),
            ("mechanisms", "[string]", "The SCRAM mechanisms for which the user has a password."),
            ("has_old_password", "boolean", "Whether the previous password is still valid."),
            ("tags", "[string]", "The tags for the management API."),
            ("rights", "[Right]?", "The effective rights. A list of users omits them."),
            ("forwards", "[Forward]?", "The forwards that the user owns. A list of users omits them."),
        ],
    ),
    (
        "Right",
        &[
            ("object", "Reference", "The object or pattern."),
            ("operations", "[string]", "The operations."),
            ("effect", "string", "Whether the rule allows or denies them."),
            ("source", "string", "The origin of the rule, such as grant."),
        ],
    ),
    (
        "AccessChange",
        &[
            ("message", "string", "The result, for people."),
            ("closed_connections", "integer?", "The number of connections that disabling the user closes."),
            ("paused", "[Forward]", "The forwards that the change pauses."),
            ("transferred", "[Forward]", "The forwards that get a new owner."),
            ("still_allowed_by", "[string]", "The rules that still allow a revoked operation."),
            WARNINGS,
        ],
    ),
    (
        "Decision",
        &[
            ("protocol", "string", "The protocol."),
            ("allowed", "boolean", "Whether the operation is allowed."),
            ("rule", "string", "The rule that decides it."),
        ],
    ),
    (
        "Acl",
        &[
            ("user", "string", "The name of the user, or * for all."),
            ("permission", "string", "Allow or Deny."),
            ("operation", "string", "The operation, such as Read."),
            ("resource", "string", "The resource type, such as Topic."),
            ("name", "string", "The name of the resource."),
            ("prefix", "boolean", "Whether the name is a prefix."),
            ("host", "string", "The address or subnet of the clients, or * for all."),
        ],
    ),
    (
        "Forward",
        &[
            ("id", "string", "The ID, for a transfer."),
            ("kind", "string", "The type, such as view."),
            ("owner", "string?", "The user on whose authority the forward acts."),
            ("state", "string", "The state: running, paused or unowned."),
            ("reason", "string?", "The cause of a pause, or why the route leads nowhere."),
        ],
    ),
    (
        "Exchange",
        &[
            ("exchange", "string", "The name; amq.default for the default exchange."),
            ("vhost", "string", "The virtual host."),
            ("type", "string", "The type, such as direct or topic."),
            ("durable", "boolean", "Whether it survives a restart."),
            ("internal", "boolean", "Whether it accepts messages only from other exchanges."),
            ("arguments", "object", "The arguments of the declaration."),
        ],
    ),
    (
        "Binding",
        &[
            ("id", "string", "The ID among the bindings between the same source and destination."),
            ("vhost", "string", "The virtual host."),
            ("exchange", "string", "The source."),
            ("destination", "string", "The name of the destination."),
            ("to", "string", "The type of the destination: queue or exchange."),
            ("routing_key", "string", "The routing key or its pattern."),
            ("arguments", "object", "The arguments."),
        ],
    ),
    (
        "Redrive",
        &[
            ("redriven", "integer", "The messages that this request has redriven."),
            ("failed", "integer", "The messages that cannot be redriven."),
            ("unmatched", "integer", "The messages that do not match the filter."),
            ("remaining", "integer", "The messages that were not examined yet."),
            ("cursor", "string?", "Null at the end. Otherwise, repeat the request with this cursor."),
            WARNINGS,
        ],
    ),
    (
        "GroupRedrive",
        &[
            ("redriven", "integer?", "The records that this request has copied from the dead-letter topic."),
            ("remaining", "integer?", "The records of that topic that were not examined yet."),
            ("cursor", "string?", "Null at the end. Otherwise, repeat the request with this cursor."),
            ("revived", "integer?", "The records that a group without a dead-letter topic receives again."),
            WARNINGS,
        ],
    ),
    (
        "Connection",
        &[
            ("id", "string", "The ID, for closing the connection."),
            ("node", "integer", "The ID of the node."),
            ("protocol", "string", "The protocol, such as kafka or amqp."),
            ("address", "string", "The IP address and port of the client."),
            ("tls", "boolean", "Whether the connection is encrypted."),
            ("user", "string", "The user; empty until the client has authenticated."),
            ("client_id", "string", "The client ID, connection name or container ID."),
            ("vhost", "string?", "The virtual host."),
            ("unacked", "integer?", "The AMQP or STOMP deliveries that are not acknowledged."),
            ("age_ms", "integer", "The time since the connection was opened."),
            ("idle_ms", "integer", "The time since the connection was last active."),
            ("traffic_bytes", "integer", "The bytes received and sent."),
            ("in_byte_rate", "integer?", "The bytes received per second."),
            ("out_byte_rate", "integer?", "The bytes sent per second."),
            ("throttled_percent", "integer?", "The share of the time in which quotas paused it."),
        ],
    ),
    (
        "ClientLoad",
        &[
            ("user", "string", "The user; empty for connections that have not authenticated."),
            ("client_id", "string?", "The client ID; null in the sum of a user."),
            ("protocol", "string?", "The protocol; null in the sum of a user."),
            ("host", "string?", "The IP address of the connection with the most traffic."),
            ("connections", "integer", "The connections that were active, including closed ones."),
            ("in_byte_rate", "integer", "The bytes received per second."),
            ("out_byte_rate", "integer", "The bytes sent per second."),
            ("throttled_percent", "integer", "The share of the time in which quotas paused a connection."),
        ],
    ),
    (
        "Closed",
        &[
            ("message", "string", "The result, for people."),
            ("closed", "integer", "The number of closed connections."),
            WARNINGS,
        ],
    ),
    (
        "Quota",
        &[
            ("user", "string?", "The user, or * for the default."),
            ("client_id", "string?", "The client ID, or * for the default."),
            ("producer_byte_rate", "number?", "The bytes per second that may be produced."),
            ("consumer_byte_rate", "number?", "The bytes per second that may be consumed."),
            ("request_percentage", "number?", "The CPU time, as a percentage of one core."),
            ("controller_mutation_rate", "number?", "The partitions created or deleted per second."),
        ],
    ),
    (
        "Namespace",
        &[
            ("namespace", "string", "The name."),
            ("state", "string", "The state: ok, or full if it exceeds its storage quota."),
            ("partitions", "integer", "The number of partitions."),
            ("max_partitions", "integer?", "The quota for partitions."),
            ("storage_bytes", "integer", "The size of one copy of all records."),
            ("max_storage_bytes", "integer?", "The quota for storage_bytes."),
            ("metadata_bytes", "integer", "The memory of names, settings and AMQP definitions."),
            ("max_metadata_bytes", "integer?", "The quota for metadata_bytes."),
            ("producer_byte_rate", "integer?", "The quota for producing, per node."),
            ("consumer_byte_rate", "integer?", "The quota for consuming, per node."),
            ("defaults", "object?", "The settings of new topics. A list of namespaces omits them."),
        ],
    ),
    (
        "Node",
        &[
            ("node", "integer", "The ID."),
            ("address", "string?", "The advertised address."),
            ("rack", "string?", "The rack."),
            ("state", "string", "The state, such as up or down."),
            ("role", "string", "The role in the metadata quorum, such as controller or voter."),
            (
                "version",
                "string?",
                "The release. Like the figures below, it requires a response from the node.",
            ),
            ("uptime_ms", "integer?", "The time since the node started."),
            ("cores", "integer?", "The number of shards."),
            ("cpu_percent", "integer?", "The average load of those cores in the last five seconds."),
            ("memory_bytes", "integer?", "The resident memory."),
            ("memory_limit_bytes", "integer?", "The memory from which the budgets are derived."),
        ],
    ),
    (
        "Attention",
        &[
            ("attention", "[Symptom]", "The entries whose subjects the caller may describe."),
            ("omitted", "integer", "The number of further entries."),
            ("missing_nodes", "[integer]", "The nodes whose entries are missing."),
            WARNINGS,
        ],
    ),
    (
        "Symptom",
        &[
            ("symptom", "string", "The type of the symptom, such as stuck."),
            ("kind", "string", "The type of the subject, such as group or queue."),
            ("name", "string", "The name of the subject."),
            ("vhost", "string?", "The virtual host."),
            ("protocol", "string?", "The protocol."),
            ("client", "string?", "The client that causes the symptom."),
            ("since_ms", "integer", "When the symptom began, in milliseconds since the Unix epoch."),
            ("summary", "string", "The symptom, for people."),
            ("record", "string?", "The ID of the first record that a stuck consumer has not finished."),
            ("remedy", "string?", "How to end the symptom."),
            ("command", "string", "The command to run next."),
        ],
    ),
    (
        "Health",
        &[
            ("health", "string", "The verdict: healthy or degraded."),
            ("problems", "[string]", "The reasons for the verdict."),
            ("unchecked", "[string]", "What the verdict does not cover."),
            ("cluster", "string", "The cluster ID."),
            ("leaderless", "integer", "The number of partitions without a leader."),
            ("under_replicated", "integer", "The number of partitions with a replica outside the ISR."),
            ("brokers", "[Broker]", "The brokers."),
            WARNINGS,
        ],
    ),
    (
        "Broker",
        &[
            ("broker", "integer", "The ID."),
            ("address", "string", "The advertised address."),
            ("state", "string", "The state, such as up or down."),
            ("free_bytes", "integer?", "The free disk space."),
        ],
    ),
];
