// The Connections, Top clients, ACLs and Quotas pages.

import { action } from "./action.js";
import { UNKNOWN_USER_FIELD, command, option, session } from "./call.js";
import { cappedTable, selector } from "./lists.js";
import { PROTOCOL_COLUMN, VHOST_COLUMN, protocolName, resourceLink } from "./resources.js";
import { field, h, route, table, statusLabel } from "./view.js";

const HTTP_PROXY_CLIENT_ID = "corelane-http";
const CONSOLE_CLIENT_ID = "corelane-console";
/** The client ID or user of a row that adds up light clients. */
const OTHERS = "(others)";
const LOAD_COLUMNS = [
  { key: "in_byte_rate", title: "In" },
  { key: "out_byte_rate", title: "Out" },
  {
    key: "throttled_percent",
    title: "Throttled",
    show: ({ throttled_percent: percent }) => h("span", { class: percent > 0 && "warning" }, percent == null ? "–" : `${percent}%`),
  },
];
const RESOURCES = { Topic: "--topic", Group: "--group", TransactionalId: "--transactional-id", Cluster: "--cluster" };
const OPERATIONS = [
  "read",
  "write",
  "create",
  "delete",
  "alter",
  "describe",
  "describe-configs",
  "alter-configs",
  "idempotent-write",
  "cluster-action",
  "all",
];
const NO_AUTHORIZER =
  "Authorization is not enabled, so every client may do everything. To use ACLs, restart every node with --set authorizer.class.name=StandardAuthorizer --set super.users=User:NAME, where NAME is an administrator that can log in.";
const resourceArgs = (entry) => [
  ...option(RESOURCES[entry.resource], entry.resource === "Cluster" || entry.name),
  ...option("--prefix", entry.prefix),
  ...option("--host", entry.host),
];
/** Returns the options that identify a quota. An empty name is a valid name, distinct from an absent one. */
const quotaEntityArgs = (entry) =>
  [
    ["--user", entry.user],
    ["--client-id", entry.client_id],
  ].flatMap(([name, value]) => (value === "" ? [name, ""] : option(name, value)));

/** Sums up the open broker connections of `corelane http` processes, with one row for each host and user. */
function httpProxyRows(connections) {
  const rows = new Map();
  for (const { client_id, address, user, idle_ms, traffic_bytes } of connections) {
    if (client_id !== HTTP_PROXY_CLIENT_ID) continue;
    const proxy_host = address.replace(/:\d+$/, "");
    const key = `${proxy_host} ${user}`;
    const row = rows.get(key) ?? { proxy_host, user, broker_connections: 0, idle_ms, traffic_bytes: 0 };
    row.broker_connections += 1;
    row.idle_ms = Math.min(row.idle_ms, idle_ms);
    row.traffic_bytes += traffic_bytes;
    rows.set(key, row);
  }
  return [...rows.values()];
}

const addressLink = ({ address, vhost, connection }) =>
  connection && vhost ? h("a", { href: route("amqp", "connections", vhost, connection) }, address) : address;
const clientLink = ({ protocol, vhost, user, client_id: name }) =>
  resourceLink({ kind: protocol === "mqtt" && vhost && name ? "session" : "client", vhost, name, user });

/** Returns the button that closes a connection. `row()` returns its row in `connection list`. */
export const closeConnection = (name, title, row, redirect) =>
  action(name, title, {
    warning: "Its unacknowledged messages are delivered again, and its exclusive queues deleted. The client may reconnect.",
    fields: () => (row().vhost ? [{ name: "reason", label: "Reason", placeholder: "Closed by an operator" }] : []),
    args: (form) => command("connection close", [row().id], option("--reason", form.reason)),
    redirect,
  });

/** Returns the list of the connections of all protocols, at #/connections/PROTOCOL/VHOST/TEXT. */
export function connections(protocol = "", vhost = "", text = "") {
  const proxies = table("HTTP proxy users", [
    "user",
    "proxy_host",
    "broker_connections",
    "idle_ms",
    { key: "traffic_bytes", bar: true },
  ]);
  proxies.hidden = true;
  const protocols = selector("Protocol", protocol, (value) => route("connections", value, "", text), protocolName);
  const vhosts = selector("Virtual host", vhost, (value) => route("connections", protocol, value, text));
  const columns = [
    { key: "address", show: addressLink },
    PROTOCOL_COLUMN,
    { key: "client_id", show: clientLink },
    "user",
    VHOST_COLUMN,
    ...LOAD_COLUMNS.map((column) => ({ ...column, isRelevant: column.show && Boolean })),
    "node",
    "listener",
    "age_ms",
    "idle_ms",
    "traffic_bytes",
    { title: "Actions", show: (row) => closeConnection("Close", `Close ${row.address}`, () => row) },
  ];
  const title = text ? `Client connections that match ${text}` : "Client connections";
  // Any client can choose the console's ID, so its connections are only folded away.
  const own = field({ label: "Show the console's own", type: "checkbox", onchange: () => dispatchEvent(new Event("changed")) });
  const list = cappedTable(title, columns, { text, tools: [protocols, vhosts, own], empty: "No connections.", narrow: ["client_id"] });
  const byTraffic = (a, b) => b.traffic_bytes - a.traffic_bytes;
  const rateOf = (row) => row.in_byte_rate + row.out_byte_rate;
  async function refresh(read) {
    const all = await list.load(read, "connection list", option("--protocol", protocol), option("--vhost", vhost));
    const rows = all.filter((row) => own.control.checked || row.client_id !== CONSOLE_CLIENT_ID);
    protocols.show(protocol ? ["amqp", "kafka", "mqtt", "rocketmq", "stomp"] : rows.map((row) => row.protocol));
    vhosts.show(rows.map((row) => row.vhost));
    const proxyRows = httpProxyRows(rows);
    proxies.hidden = !proxyRows.length;
    proxies.show(proxyRows.sort(byTraffic));
    list.show(rows.sort((a, b) => rateOf(b) - rateOf(a) || byTraffic(a, b)));
  }
  return { title: "Connections", menu: "connections", parts: [proxies, list], refresh };
}

/** Returns the current traffic and throttling of each user and client, at #/top/PROTOCOL. */
export function topClients(protocol = "") {
  const protocols = selector("Protocol", protocol, (value) => route("top", value), protocolName);
  protocols.show(["amqp", "kafka", "management", "mqtt", "rocketmq", "stomp"]);
  const nameColumn = (key) => ({
    key,
    show: ({ [key]: name }) =>
      name && name !== OTHERS ? h("a", { class: "name", href: route("connections", protocol, "", name) }, name) : name || "–",
  });
  const options = { empty: "No client had traffic.", narrow: ["in_byte_rate", "out_byte_rate"] };
  const clients = table(
    "Load by client",
    [nameColumn("client_id"), "user", PROTOCOL_COLUMN, ...LOAD_COLUMNS, "connections", "host"],
    options,
  );
  const users = table("Load by user", [nameColumn("user"), ...LOAD_COLUMNS, "connections"], options);
  const legend = h("small", {}, "The last 5 seconds on all nodes. Throttled is the share of that time in which quotas paused a connection.");
  async function refresh(read) {
    const load = (by) => read(command("connection top", [], "--by", by, option("--protocol", protocol)));
    const [[clientRows], [userRows]] = await Promise.all(["client", "user"].map(load));
    clients.show(clientRows);
    users.show(userRows);
  }
  return { title: "Top clients", tools: [protocols], parts: [legend, clients, users], refresh };
}

export function acls() {
  const add = action("Add", "Add an ACL", {
    fields: [
      { name: "user", label: "User", placeholder: "* matches all users", required: true },
      { name: "permission", label: "Permission", choices: ["allow", "deny"] },
      { name: "operation", label: "Operations", checkboxes: OPERATIONS },
      { name: "resource", label: "Resource", choices: Object.keys(RESOURCES) },
      { name: "name", label: "Resource name", placeholder: "* matches all resources" },
      { name: "prefix", label: "Prefix match", type: "checkbox" },
      { name: "host", label: "Host", placeholder: "any; or an IP address or subnet" },
      UNKNOWN_USER_FIELD,
    ],
    args: (form) =>
      command(
        `acl ${form.permission}`,
        [form.user, OPERATIONS.filter((name) => form[`operation_${name}`]).join()],
        resourceArgs(form),
        option("--force", form.force),
      ),
  });
  const patternLabel = (acl) => acl.name + (acl.prefix ? "…" : "");
  const aclActions = (acl) =>
    action(
      "Delete",
      `Delete ACL: ${acl.permission} ${acl.user} ${acl.operation} on ${acl.resource} ${patternLabel(acl)} from ${acl.host}`,
      {
        warning: "The change takes effect immediately, including for connected clients.",
        args: () =>
          command(
            "acl delete",
            [acl.user, acl.operation],
            option("--deny", acl.permission === "Deny"),
            resourceArgs(acl),
          ),
      },
    );
  const permission = { key: "permission", show: (acl) => statusLabel(acl.permission === "Allow", acl.permission) };
  const list = table(
    "Kafka ACLs",
    [
      "user",
      permission,
      "operation",
      "resource",
      { key: "name", show: patternLabel },
      "host",
      { title: "Actions", show: aclActions },
    ],
    session.about.authorizer ? { tools: [add] } : { empty: NO_AUTHORIZER },
  );
  async function refresh(read) {
    list.show(session.about.authorizer ? (await read(["acl", "list"]))[0] : []);
  }
  return { title: "ACLs", parts: [list], refresh };
}

export function quotas() {
  const set = action("Set", "Set a quota", {
    fields: [
      { name: "user", label: "User", placeholder: "* sets the default for all users" },
      { name: "client", label: "Client ID", placeholder: "* sets the default for all client IDs" },
      { name: "produce", label: "Produce rate", placeholder: "10MiB/s" },
      { name: "consume", label: "Consume rate", placeholder: "50MiB/s" },
      { name: "request", label: "Request percentage", placeholder: "50 is half of one core" },
      { name: "mutation", label: "Mutation rate", placeholder: "Partitions created or deleted per second" },
      UNKNOWN_USER_FIELD,
    ],
    args: (form) =>
      command(
        "quota set",
        [],
        option("--user", form.user),
        option("--client-id", form.client),
        option("--produce", form.produce),
        option("--consume", form.consume),
        option("--request-percentage", form.request),
        option("--mutation-rate", form.mutation),
        option("--force", form.force),
      ),
  });
  const remove = (row) =>
    action("Delete", `Delete the quota of ${quotaEntityArgs(row).join(" ").replaceAll("--", "")}`, {
      args: () => command("quota delete", [], quotaEntityArgs(row)),
    });
  const rates = [
    { key: "producer_byte_rate", title: "Produce rate" },
    { key: "consumer_byte_rate", title: "Consume rate" },
    { key: "request_percentage", title: "Request percentage" },
    { key: "controller_mutation_rate", title: "Mutation rate" },
  ];
  const list = table("Client quotas (per broker)", ["user", "client_id", ...rates, { title: "Actions", show: remove }]);
  return {
    title: "Quotas",
    tools: [set],
    parts: [list],
    refresh: async (read) => list.show(...(await read(["quota", "list"]))),
  };
}
