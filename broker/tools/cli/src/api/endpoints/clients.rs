//! The endpoints of connections, and of the quotas and namespaces that limit clients.

use super::{Endpoint, INT_MAX, LIMIT, UNKNOWN_USER, USER};
use crate::api::parameter::Kind::{Boolean, Integer, Name, OneOf, Settings, Text};
use crate::api::parameter::{Parameter, argument, option};

const PROTOCOLS: &[&str] = &["kafka", "amqp", "mqtt", "stomp", "rocketmq", "management"];

const REASON: Parameter = option("reason", Name, "The reason that AMQP, MQTT 5 and STOMP clients receive.");
const OF_USER: Parameter = option("user", Name, "The user, or * for all users without their own quota.");
const OF_CLIENT_ID: Parameter =
    option("client_id", Text, "The client ID, or * for all without their own quota.");
const NAMESPACE: Parameter = argument("namespace", Name, "The name of the namespace.");
const PARTITIONS: Parameter =
    option("partitions", Name, "The number of partitions, such as 500, or unlimited.");
const STORAGE: Parameter = option("storage", Name, "The size of all records, such as 500GB, or unlimited.");
const METADATA: Parameter = option("metadata", Name, "The memory for metadata, such as 16MiB, or unlimited.");
const PRODUCE: Parameter =
    option("produce", Name, "The produce rate per node, such as 50MB/s, or unlimited.");
const CONSUME: Parameter =
    option("consume", Name, "The consume rate per node, such as 50MB/s, or unlimited.");
const DEFAULTS: Parameter =
    option("defaults", Settings, "Settings to copy into new topics.").passed_as("default");

pub(super) const CONNECTIONS: &[Endpoint] = &[
    Endpoint {
        id: "listConnections",
        route: "GET /v1/connections",
        command: "connection list",
        summary: "List the client connections of all protocols",
        response: "[Connection]",
        parameters: &[
            argument("contains", Text, "A part of the address, user or client ID, or a whole ID.").optional(),
            option("protocol", OneOf(PROTOCOLS), "Lists only the connections of this protocol."),
            option("vhost", Name, "Lists only the connections to this virtual host."),
            LIMIT,
        ],
    },
    Endpoint {
        id: "listClientLoad",
        route: "GET /v1/client-load",
        command: "connection top",
        summary: "List the current traffic and throttling of clients or users",
        response: "[ClientLoad]",
        parameters: &[
            argument("contains", Text, "A part of the user or client ID.").optional(),
            option("protocol", OneOf(PROTOCOLS), "Counts only the clients of this protocol."),
            option("by", OneOf(&["client", "user"]), "Whether an item is a client ID of a user, or a user."),
            option(
                "sort",
                OneOf(&["total", "in", "out", "throttled"]),
                "The figure to sort by, largest first.",
            ),
            LIMIT,
        ],
    },
    Endpoint {
        id: "closeConnection",
        route: "DELETE /v1/connections/{id}",
        command: "connection close",
        summary: "Close a connection",
        response: "Closed",
        parameters: &[argument("id", Name, "The ID of the connection."), REASON],
    },
    Endpoint {
        id: "closeUserConnections",
        route: "DELETE /v1/users/{user}/connections",
        command: "connection close",
        summary: "Close all connections of a user",
        response: "Closed",
        parameters: &[USER.passed_as("user"), REASON],
    },
];

pub(super) const QUOTAS: &[Endpoint] = &[
    Endpoint {
        id: "listQuotas",
        route: "GET /v1/quotas",
        command: "quota list",
        summary: "List the quotas of users and client IDs",
        response: "[Quota]",
        parameters: &[],
    },
    Endpoint {
        id: "setQuotas",
        route: "PATCH /v1/quotas",
        command: "quota set",
        summary: "Set quotas for a user, a client ID or a combination of both",
        response: "Message",
        parameters: &[
            OF_USER,
            OF_CLIENT_ID,
            option("produce", Name, "The produce rate per node, such as 10MB/s."),
            option("consume", Name, "The consume rate per node, such as 10MB/s."),
            option("request_percentage", Integer(1, INT_MAX), "The CPU time, as a percentage of one core."),
            option("mutation_rate", Integer(1, INT_MAX), "The partitions created or deleted per second."),
            UNKNOWN_USER,
        ],
    },
    Endpoint {
        id: "deleteQuotas",
        route: "DELETE /v1/quotas",
        command: "quota delete",
        summary: "Delete the quotas of a user, a client ID or a combination of both",
        response: "Message",
        parameters: &[OF_USER, OF_CLIENT_ID],
    },
];

pub(super) const NAMESPACES: &[Endpoint] = &[
    Endpoint {
        id: "listNamespaces",
        route: "GET /v1/namespaces",
        command: "namespace list",
        summary: "List namespaces with their usage and quotas",
        response: "[Namespace]",
        parameters: &[],
    },
    Endpoint {
        id: "createNamespace",
        route: "POST /v1/namespaces",
        command: "namespace create",
        summary: "Create a namespace",
        response: "Message",
        parameters: &[
            NAMESPACE,
            PARTITIONS,
            STORAGE,
            METADATA,
            PRODUCE,
            CONSUME,
            DEFAULTS,
            option("adopt", Boolean, "Takes over the existing topics and the virtual host of this name."),
        ],
    },
    Endpoint {
        id: "describeNamespace",
        route: "GET /v1/namespaces/{namespace}",
        command: "namespace describe",
        summary: "Describe a namespace",
        response: "Namespace",
        parameters: &[NAMESPACE],
    },
    Endpoint {
        id: "changeNamespace",
        route: "PATCH /v1/namespaces/{namespace}",
        command: "namespace alter",
        summary: "Change the quotas and topic defaults of a namespace",
        response: "Message",
        parameters: &[
            NAMESPACE,
            PARTITIONS,
            STORAGE,
            METADATA,
            PRODUCE,
            CONSUME,
            DEFAULTS,
            option("unset_default", Name, "A topic default to remove."),
        ],
    },
    Endpoint {
        id: "deleteNamespace",
        route: "DELETE /v1/namespaces/{namespace}",
        command: "namespace delete",
        summary: "Delete an empty namespace",
        response: "Message",
        parameters: &[NAMESPACE],
    },
];
