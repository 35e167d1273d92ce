//! The table of endpoints. Their paths, parameters and IDs are a stable interface, so only add to them.

mod clients;
mod cluster;
mod exchanges;
mod redrives;
mod shards;

use super::parameter::Kind::{
    Arguments, Boolean, Changes, Integer, LongText, Name, OneOf, Password, Settings, SomeOf, Text,
};
use super::parameter::{Parameter, argument, option};

/// One operation of the API.
#[derive(Debug)]
pub(super) struct Endpoint {
    /// The name of the operation in generated clients.
    pub(super) id: &'static str,
    /// The method and the path, in which `{name}` stands for a parameter.
    route: &'static str,
    /// The command with its fixed options. It is empty for the API's own description.
    pub(super) command: &'static str,
    pub(super) summary: &'static str,
    /// The type of the response, in the notation of `schemas`.
    pub(super) response: &'static str,
    /// The parameters. Positional arguments are in the command's order.
    pub(super) parameters: &'static [Parameter],
}

impl Endpoint {
    pub(super) fn method(&self) -> &'static str {
        self.route.split_once(' ').unwrap_or_default().0
    }

    pub(super) fn path(&self) -> &'static str {
        self.route.split_once(' ').unwrap_or_default().1
    }

    /// Returns the status of a successful response.
    pub(super) fn status(&self) -> u16 {
        if self.method() == "POST" { 201 } else { 200 }
    }

    /// Returns whether the [inputs](Self::inputs) are in a JSON body instead of the query.
    pub(super) fn has_body(&self) -> bool {
        !matches!(self.method(), "GET" | "DELETE")
    }

    pub(super) fn is_in_path(&self, parameter: &Parameter) -> bool {
        self.route.contains(&format!("{{{}}}", parameter.name))
    }

    /// Returns the parameters that are not part of the path.
    pub(super) fn inputs(&self) -> impl Iterator<Item = &Parameter> {
        self.parameters.iter().filter(|parameter| !self.is_in_path(parameter))
    }
}

pub(super) fn all() -> impl Iterator<Item = &'static Endpoint> {
    SECTIONS.iter().flat_map(|(_, endpoints)| *endpoints)
}

/// The endpoints by tag.
pub(super) const SECTIONS: &[(&str, &[Endpoint])] = &[
    ("topics", TOPICS),
    ("shards", shards::SHARDS),
    ("groups", GROUPS),
    ("queues", QUEUES),
    ("exchanges", exchanges::EXCHANGES),
    ("redrives", redrives::REDRIVES),
    ("connections", clients::CONNECTIONS),
    ("quotas", clients::QUOTAS),
    ("namespaces", clients::NAMESPACES),
    ("users", USERS),
    ("grants", GRANTS),
    ("cluster", cluster::CLUSTER),
];

const INT_MAX: i64 = i32::MAX as i64;
const ACL_OPERATIONS: &[&str] = &[
    "read",
    "write",
    "create",
    "delete",
    "alter",
    "describe",
    "describe-configs",
    "alter-configs",
    "cluster-action",
    "idempotent-write",
    "two-phase-commit",
    "all",
];

const TOPIC: Parameter = argument("topic", Name, "The name of the topic.");
const GROUP: Parameter = argument("group", Name, "The ID of the group.");
const QUEUE: Parameter = argument("queue", Name, "The name of the queue.");
const USER: Parameter = argument("user", Name, "The name of the user.");
const PASSWORD: Parameter = argument("password", Password, "The new password.");
const VHOST: Parameter = option("vhost", Name, "The virtual host; / by default.");
const CONTAINS: Parameter =
    argument("contains", Text, "Lists only the names that contain this text.").optional();
const LIMIT: Parameter =
    option("limit", Integer(1, INT_MAX), "The maximum number of items.").passed_as("count");
const DRY_RUN: Parameter = option("dry_run", Boolean, "Reports the effect without changing anything.");
const FORCE: Parameter = option(
    "force",
    Boolean,
    "Proceeds even for an unknown name or the last administrator, or if forwards would pause.",
);
const UNKNOWN_USER: Parameter =
    option("force", Boolean, "Accepts a user that the broker does not know, such as that of a certificate.");
const TRANSFER_TO: Parameter = option("transfer_to", Name, "The new owner of the forwards that would pause.");
const SETTING: Parameter = argument("setting", Name, "Lists only this setting.").optional();
const ALL: Parameter = option("all", Boolean, "Includes the settings that have their default value.");
const INITIAL_SETTINGS: Parameter =
    option("settings", Settings, "Settings by name. Values can have units, such as 7d.").passed_as("config");
const CHANGES: Parameter =
    argument("settings", Changes, "New values by name, applied atomically. Null resets a setting.");
const RIGHTS: Parameter =
    argument("rights", SomeOf(&["read", "write", "manage"]), "The rights on each named object.").optional();
const ON_TOPIC: Parameter = option("topic", Name, "A topic or view.");
const ON_GROUP: Parameter = option("group", Name, "A consumer group or share group.");
const ON_QUEUE: Parameter = option("queue", Name, "An AMQP or STOMP queue.");
const ON_EXCHANGE: Parameter = option("exchange", Name, "An exchange.");
const ON_MQTT_TOPIC: Parameter = option("mqtt_topic", Name, "An MQTT topic or filter.");
const ON_TRANSACTIONAL_ID: Parameter = option("transactional_id", Name, "A transactional ID.");
const ON_CLUSTER: Parameter = option("cluster", Boolean, "Selects the cluster as the object.");
const NEW_GROUP: Parameter = option("force", Boolean, "Proceeds even if the group does not exist yet.");
const PREFIX: Parameter = option("prefix", Boolean, "Treats the names as prefixes.");
const WHOLE_VHOST: Parameter =
    option("all", Boolean, "Selects all queues, exchanges and MQTT topics of the virtual host.");
const ROLE_NAMESPACE: Parameter =
    option("namespace", Name, "The namespace of a role. Pass it instead of rights.");
const TAGS: Parameter =
    option("tag", Name, "Management tags, separated by commas. Pass them instead of rights.");
const OPERATIONS: Parameter =
    argument("operations", SomeOf(ACL_OPERATIONS), "The operations. Each must apply to a named resource.");
const ACL_HOST: Parameter = option("host", Name, "The IP address or subnet of the clients.");
const RESET: &[Parameter] = &[
    GROUP,
    option("to", Name, "The new position: beginning, end, an offset, -N for the last N records, or a time."),
    option(
        "shift_by",
        Integer(-INT_MAX, INT_MAX),
        "Moves each offset by this number. Pass either this or `to`.",
    ),
    option("topic", Name, "Resets only this topic."),
    option("partition", Integer(0, INT_MAX), "Resets only this partition of the topic."),
    NEW_GROUP,
];
const ACL: &[Parameter] =
    &[USER, OPERATIONS, ON_TOPIC, ON_GROUP, ON_TRANSACTIONAL_ID, ON_CLUSTER, PREFIX, ACL_HOST];
const NEW_ACL: &[Parameter] =
    &[USER, OPERATIONS, ON_TOPIC, ON_GROUP, ON_TRANSACTIONAL_ID, ON_CLUSTER, PREFIX, ACL_HOST, UNKNOWN_USER];

const TOPICS: &[Endpoint] = &[
    Endpoint {
        id: "listTopics",
        route: "GET /v1/topics",
        command: "topic list",
        summary: "List topics in the order of their names",
        response: "[TopicSummary]",
        parameters: &[
            CONTAINS,
            option("after", Text, "Starts after this name, such as the last one of the previous page."),
            LIMIT,
            option("internal", Boolean, "Includes internal topics."),
        ],
    },
    Endpoint {
        id: "createTopic",
        route: "POST /v1/topics",
        command: "topic create",
        summary: "Create a topic or a view",
        response: "Message",
        parameters: &[
            TOPIC,
            option("partitions", Integer(1, INT_MAX), "The number of partitions; num.partitions by default."),
            option(
                "replicas",
                Integer(1, 32_767),
                "The replication factor; default.replication.factor by default.",
            ),
            INITIAL_SETTINGS,
            option("view_of", Name, "Creates a view of this topic. Requires filter."),
            option("filter", LongText, "The filter expression of a view."),
        ],
    },
    Endpoint {
        id: "describeTopic",
        route: "GET /v1/topics/{topic}",
        command: "topic describe",
        summary: "Describe a topic with its partitions, readers and writers",
        response: "Topic",
        parameters: &[TOPIC],
    },
    Endpoint {
        id: "deleteTopic",
        route: "DELETE /v1/topics/{topic}",
        command: "topic delete",
        summary: "Delete a topic and its records",
        response: "Message",
        parameters: &[
            TOPIC,
            option("force", Boolean, "Proceeds even if queues or other resources depend on the topic."),
        ],
    },
    Endpoint {
        id: "addPartitions",
        route: "POST /v1/topics/{topic}/partitions",
        command: "topic add-partitions",
        summary: "Add partitions to a topic",
        response: "Message",
        parameters: &[TOPIC, argument("count", Integer(1, INT_MAX), "The number of partitions to add.")],
    },
    Endpoint {
        id: "listTopicSettings",
        route: "GET /v1/topics/{topic}/settings",
        command: "config get",
        summary: "List the settings of a topic",
        response: "[Setting]",
        parameters: &[TOPIC.passed_as("topic"), SETTING, ALL],
    },
    Endpoint {
        id: "changeTopicSettings",
        route: "PATCH /v1/topics/{topic}/settings",
        command: "config set",
        summary: "Change the settings of a topic",
        response: "Message",
        parameters: &[TOPIC.passed_as("topic"), CHANGES],
    },
];

const GROUPS: &[Endpoint] = &[
    Endpoint {
        id: "listGroups",
        route: "GET /v1/groups",
        command: "group list",
        summary: "List consumer groups and share groups",
        response: "[GroupSummary]",
        parameters: &[],
    },
    Endpoint {
        id: "describeGroup",
        route: "GET /v1/groups/{group}",
        command: "group describe",
        summary: "Describe a group with its members, offsets and lag",
        response: "Group",
        parameters: &[GROUP],
    },
    Endpoint {
        id: "deleteGroup",
        route: "DELETE /v1/groups/{group}",
        command: "group delete",
        summary: "Delete a group that has no members",
        response: "Message",
        parameters: &[GROUP],
    },
    Endpoint {
        id: "previewOffsets",
        route: "GET /v1/groups/{group}/offsets/preview",
        command: "group reset --dry-run",
        summary: "Show where a reset would move the offsets of a group",
        response: "[OffsetChange]",
        parameters: RESET,
    },
    Endpoint {
        id: "resetOffsets",
        route: "PATCH /v1/groups/{group}/offsets",
        command: "group reset --yes",
        summary: "Reset the offsets of a group that has no members",
        response: "[OffsetChange]",
        parameters: RESET,
    },
    Endpoint {
        id: "listGroupSettings",
        route: "GET /v1/groups/{group}/settings",
        command: "config get",
        summary: "List the settings of a group",
        response: "[Setting]",
        parameters: &[GROUP.passed_as("group"), SETTING, ALL],
    },
    Endpoint {
        id: "changeGroupSettings",
        route: "PATCH /v1/groups/{group}/settings",
        command: "config set",
        summary: "Change the settings of a group",
        response: "Message",
        parameters: &[GROUP.passed_as("group"), CHANGES, NEW_GROUP],
    },
];

const QUEUES: &[Endpoint] = &[
    Endpoint {
        id: "listQueues",
        route: "GET /v1/queues",
        command: "queue list",
        summary: "List the queues of all protocols",
        response: "[QueueSummary]",
        parameters: &[
            CONTAINS,
            option(
                "protocol",
                OneOf(&["kafka", "amqp", "rocketmq"]),
                "Lists only the queues of this protocol.",
            ),
            option("vhost", Name, "Lists only the queues of this virtual host."),
            option("after", Text, "Starts after the AMQP queue of this name in `vhost`, or else in /."),
            LIMIT,
        ],
    },
    Endpoint {
        id: "createShareQueue",
        route: "PUT /v1/queues/kafka/{group}",
        command: "queue create --protocol=kafka",
        summary: "Set up a share group as a queue on a topic, or change it",
        response: "Message",
        parameters: &[
            GROUP,
            option("topic", Name, "The topic to process. A new group requires it."),
            option("from", Name, "Where to start: beginning (the default), end, an offset or a time."),
            option(
                "delivery_limit",
                Integer(1, 32_767),
                "The number of deliveries after which a record is dead.",
            ),
            option("backoff", Name, "The delays between deliveries, such as 1s,10s,5m."),
            option("dead_letter_topic", Text, "The topic for dead records, which is created if necessary."),
            INITIAL_SETTINGS,
        ],
    },
    Endpoint {
        id: "describeShareQueue",
        route: "GET /v1/queues/kafka/{group}",
        command: "queue describe --protocol=kafka",
        summary: "Describe the queues of a share group",
        response: "Group",
        parameters: &[GROUP],
    },
    Endpoint {
        id: "deleteShareQueue",
        route: "DELETE /v1/queues/kafka/{group}",
        command: "queue delete --protocol=kafka",
        summary: "Delete a share group that has no members",
        response: "Message",
        parameters: &[GROUP],
    },
    Endpoint {
        id: "purgeShareQueue",
        route: "DELETE /v1/queues/kafka/{group}/messages",
        command: "queue purge --protocol=kafka --yes",
        summary: "Skip the backlog of a share group that has no members",
        response: "Message",
        parameters: &[GROUP],
    },
    Endpoint {
        id: "declareQueue",
        route: "PUT /v1/queues/amqp/{queue}",
        command: "queue create --protocol=amqp",
        summary: "Declare a durable queue for AMQP and STOMP",
        response: "Message",
        parameters: &[
            QUEUE,
            VHOST,
            option(
                "type",
                OneOf(&["classic", "quorum", "stream"]),
                "The type; by default that of the virtual host.",
            ),
            option("source", Name, "An existing topic whose records the queue delivers."),
            option("arguments", Arguments, "Queue arguments, such as x-message-ttl.").passed_as("arg"),
        ],
    },
    Endpoint {
        id: "describeQueue",
        route: "GET /v1/queues/amqp/{queue}",
        command: "queue describe --protocol=amqp",
        summary: "Describe an AMQP queue",
        response: "AmqpQueue",
        parameters: &[QUEUE, VHOST],
    },
    Endpoint {
        id: "deleteQueue",
        route: "DELETE /v1/queues/amqp/{queue}",
        command: "queue delete --protocol=amqp",
        summary: "Delete an AMQP queue and its messages",
        response: "Message",
        parameters: &[
            QUEUE,
            VHOST,
            option("if_empty", Boolean, "Fails if the queue has messages."),
            option("if_unused", Boolean, "Fails if the queue has consumers."),
        ],
    },
    Endpoint {
        id: "purgeQueue",
        route: "DELETE /v1/queues/amqp/{queue}/messages",
        command: "queue purge --protocol=amqp --yes",
        summary: "Delete the ready messages of an AMQP queue",
        response: "Message",
        parameters: &[QUEUE, VHOST],
    },
];

const USERS: &[Endpoint] = &[
    Endpoint {
        id: "listUsers",
        route: "GET /v1/users",
        command: "user list",
        summary: "List users",
        response: "[User]",
        parameters: &[],
    },
    Endpoint {
        id: "createUser",
        route: "POST /v1/users",
        command: "user create",
        summary: "Create a user",
        response: "Message",
        parameters: &[USER, PASSWORD],
    },
    Endpoint {
        id: "describeUser",
        route: "GET /v1/users/{user}",
        command: "user describe",
        summary: "Describe a user with its grants, other rights and forwards",
        response: "User",
        parameters: &[USER, UNKNOWN_USER],
    },
    Endpoint {
        id: "deleteUser",
        route: "DELETE /v1/users/{user}",
        command: "user delete",
        summary: "Delete a user and close its connections",
        response: "AccessChange",
        parameters: &[USER, TRANSFER_TO, FORCE, DRY_RUN],
    },
    Endpoint {
        id: "changePassword",
        route: "PUT /v1/users/{user}/password",
        command: "user password",
        summary: "Change the password of a user",
        response: "Message",
        parameters: &[USER, PASSWORD, option("keep_old", Boolean, "Keeps the present password valid too.")],
    },
    Endpoint {
        id: "discardOldPassword",
        route: "DELETE /v1/users/{user}/old-password",
        command: "user password --discard-old",
        summary: "Revoke the old password of a user",
        response: "Message",
        parameters: &[USER],
    },
    Endpoint {
        id: "disableUser",
        route: "PUT /v1/users/{user}/disabled",
        command: "user disable",
        summary: "Disable a user in all protocols and close its connections",
        response: "AccessChange",
        parameters: &[USER, TRANSFER_TO, FORCE, DRY_RUN],
    },
    Endpoint {
        id: "enableUser",
        route: "DELETE /v1/users/{user}/disabled",
        command: "user enable",
        summary: "Enable a disabled user",
        response: "AccessChange",
        parameters: &[USER],
    },
];

const GRANTS: &[Endpoint] = &[
    Endpoint {
        id: "grant",
        route: "POST /v1/users/{user}/grants",
        command: "user grant",
        summary: "Grant rights on objects or prefixes, a role or tags",
        response: "AccessChange",
        parameters: &[
            USER,
            RIGHTS,
            ON_TOPIC,
            ON_GROUP,
            ON_QUEUE,
            ON_EXCHANGE,
            ON_MQTT_TOPIC,
            ON_TRANSACTIONAL_ID,
            VHOST,
            PREFIX,
            WHOLE_VHOST,
            ROLE_NAMESPACE,
            option("role", OneOf(&["read", "write", "admin"]), "The role in the namespace."),
            TAGS,
            UNKNOWN_USER,
        ],
    },
    Endpoint {
        id: "revoke",
        route: "DELETE /v1/users/{user}/grants",
        command: "user revoke",
        summary: "Revoke rights, a role or tags",
        response: "AccessChange",
        parameters: &[
            USER,
            RIGHTS,
            ON_TOPIC,
            ON_GROUP,
            ON_QUEUE,
            ON_EXCHANGE,
            ON_MQTT_TOPIC,
            ON_TRANSACTIONAL_ID,
            VHOST,
            PREFIX,
            WHOLE_VHOST,
            ROLE_NAMESPACE,
            TAGS,
            option("patterns", Boolean, "Removes RabbitMQ's permissions in the virtual host."),
            TRANSFER_TO,
            DRY_RUN,
        ],
    },
    Endpoint {
        id: "checkAccess",
        route: "GET /v1/users/{user}/can",
        command: "user can",
        summary: "Explain whether a user may perform an operation on one object",
        response: "[Decision]",
        parameters: &[
            USER,
            argument("operation", Name, "The operation, such as login, read, write or manage."),
            ON_TOPIC,
            ON_GROUP,
            ON_QUEUE,
            ON_EXCHANGE,
            ON_MQTT_TOPIC,
            ON_TRANSACTIONAL_ID,
            VHOST,
            ON_CLUSTER,
            option("host", Name, "The IP address of the user's client."),
            option("client_id", Name, "The MQTT client ID."),
            UNKNOWN_USER,
        ],
    },
    Endpoint {
        id: "listAcls",
        route: "GET /v1/acls",
        command: "acl list",
        summary: "List all ACLs, or the ACLs that apply to a user or to resources",
        response: "[Acl]",
        parameters: &[USER.optional(), ON_TOPIC, ON_GROUP, ON_TRANSACTIONAL_ID, ON_CLUSTER],
    },
    Endpoint {
        id: "createAllowAcls",
        route: "POST /v1/acls/allow",
        command: "acl allow",
        summary: "Create ALLOW ACLs",
        response: "Message",
        parameters: NEW_ACL,
    },
    Endpoint {
        id: "deleteAllowAcls",
        route: "DELETE /v1/acls/allow",
        command: "acl delete",
        summary: "Delete the matching ALLOW ACLs",
        response: "Message",
        parameters: ACL,
    },
    Endpoint {
        id: "createDenyAcls",
        route: "POST /v1/acls/deny",
        command: "acl deny",
        summary: "Create DENY ACLs",
        response: "Message",
        parameters: NEW_ACL,
    },
    Endpoint {
        id: "deleteDenyAcls",
        route: "DELETE /v1/acls/deny",
        command: "acl delete --deny",
        summary: "Delete the matching DENY ACLs",
        response: "Message",
        parameters: ACL,
    },
    Endpoint {
        id: "listForwards",
        route: "GET /v1/forwards",
        command: "forward list",
        summary: "List forwards with their owners and states",
        response: "[Forward]",
        parameters: &[option("owner", Name, "Lists only the forwards of this user.")],
    },
    Endpoint {
        id: "transferForwards",
        route: "PATCH /v1/forwards",
        command: "forward transfer",
        summary: "Give forwards to another owner, selected by one of id, from and unowned",
        response: "Message",
        parameters: &[
            argument("id", LongText, "The ID of one forward.").optional(),
            option("from", Name, "Selects all forwards of this user."),
            option("unowned", Boolean, "Selects all forwards without an owner."),
            argument("to", Name, "The new owner.").passed_as("to"),
        ],
    },
];
