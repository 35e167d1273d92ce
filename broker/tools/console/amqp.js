// The AMQP section, at #/amqp/TAB/VHOST/NAME. Without a name, a tab lists its objects; an empty VHOST selects all
// virtual hosts. Queues and connections have their own pages here, but are listed with those of other protocols.

import { action } from "./action.js";
import { bindAction, declareExchange, declareQueue, publishAction, unbindButton } from "./amqp-actions.js";
import { messages } from "./amqp-messages.js";
import { backlogChart } from "./attention.js";
import { command, option } from "./call.js";
import { closeConnection, connections } from "./clients.js";
import { redriveQueue } from "./dead-letters.js";
import { selector } from "./lists.js";
import { isDisabled } from "./menu.js";
import { messageRateChart } from "./overview.js";
import { queueList } from "./queues.js";
import { DEFAULT_EXCHANGE, asyncTiles, flowButton, queueListRoute } from "./resources.js";
import { routeTestButton } from "./route-test.js";
import { protectionTile, protectionTools } from "./settings.js";
import { chart, count, h, link, optionalColumn, route, seconds, size, statusLabel, table, tiles, warningCount } from "./view.js";

/** The two menu entries that have tabs. */
const SECTIONS = [
  { title: "AMQP", menu: "amqp", tabs: { overview, consumers } },
  { title: "Exchanges", menu: "amqp/exchanges", tabs: { exchanges, bindings } },
];
const VHOSTS_SHOWN_MAX = 500;

const objectLink = (tab, vhost, name) =>
  h("a", { class: "name", href: route("amqp", tab, vhost, name), title: name }, name);
const linkColumn = (key) => ({ key, show: (row) => objectLink(`${key}s`, row.vhost, row[key]) });
const rateColumn = (name) => ({ key: `${name.toLowerCase()}_per_second`, title: `${name}/s` });
const flagColumn = (key) => ({ key, show: (row) => (row[key] ? "yes" : "no") });
const perSecond = (rate) => (rate == null ? "–" : `${count(rate)}/s`);
const formatTable = (members) =>
  Object.entries(members ?? {})
    .map(([name, value]) => `${name}=${JSON.stringify(value)}`)
    .join(" ");

const RATES = ["Publish", "Deliver", "Ack"].map(rateColumn);
const STATE = { key: "state", show: (row) => statusLabel(row.state === "running", row.state) };
const CHANNEL_COLUMNS = ["channel", "consumers", "prefetch", "unacked", "unconfirmed"];
const CONSUMER_COLUMNS = [
  "client",
  "unacked",
  { key: "seconds_since_ack", title: "Since last ack", show: (row) => seconds(row.seconds_since_ack) },
  "prefetch",
  "user",
  "tag",
  ...["manual_ack", "active"].map(flagColumn),
  optionalColumn("selector"),
];
const CHANNEL_OPTIONS = { empty: "No channels.", narrow: ["channel", "unacked"] };
const CONSUMER_OPTIONS = { empty: "No consumers.", narrow: ["client", "unacked"] };
const BINDING_COLUMNS = [
  linkColumn("exchange"),
  { key: "destination", show: (row) => h("span", {}, objectLink(`${row.to}s`, row.vhost, row.destination), kind(row)) },
  "routing_key",
  { key: "arguments", show: (row) => h("span", { title: formatTable(row.arguments) }, formatTable(row.arguments) || "–") },
  { title: "Action", show: (row) => (row.exchange === DEFAULT_EXCHANGE ? "" : unbindButton(row)) },
];
const UNROUTABLE_COLUMNS = [
  { key: "unroutable_dropped", title: "Unroutable", show: (row) => warningCount(row.unroutable_dropped) },
  optionalColumn("unroutable_returned", { title: "Returned" }),
];
const INCOMING_COLUMNS = BINDING_COLUMNS.toSpliced(1, 1);
const kind = (binding) => binding.to === "exchange" && h("small", {}, " exchange");

export function amqp(requestedTab, vhost = "", name = "") {
  if (requestedTab === "queues") return name ? queue(vhost, name) : queueList("amqp", vhost);
  if (requestedTab === "connections") return name ? connection(vhost, name) : connections("amqp", vhost);
  if (requestedTab === "exchanges" && name) return exchange(vhost, name);
  const section = SECTIONS.find(({ tabs }) => Object.hasOwn(tabs, requestedTab));
  const [{ title, menu, tabs }, tab] = section ? [section, requestedTab] : [SECTIONS[0], "overview"];
  const links = Object.keys(tabs).map((key) =>
    h("a", { href: route("amqp", key, vhost), "aria-current": key === tab && "page" }, key[0].toUpperCase() + key.slice(1)),
  );
  const [page, vhosts] = [tabs[tab](vhost), tab === "overview" ? null : vhostSelector(tab, vhost)];
  return {
    title,
    menu,
    tools: page.tools,
    parts: [h("div", { class: "bar tabs" }, h("nav", { "aria-label": `${title} tabs` }, links), vhosts), ...page.parts],
    refresh: (read) => Promise.all([page.refresh(read), vhosts?.load(read)]),
  };
}

/** Returns the control that selects a virtual host. `load(read)` fills it once. */
function vhostSelector(tab, vhost) {
  const node = selector("Virtual host", vhost, (value) => route("amqp", tab, value));
  node.load = async (read) => {
    const [rows] = await read(["amqp", "vhost", "list", "--count", VHOSTS_SHOWN_MAX]);
    node.show(rows.map((row) => row.vhost));
    node.load = () => {};
  };
  return node;
}

/** Returns a table that the broker filters, sorts and pages. `load(read)` fetches the visible page. */
function listing(title, noun, vhost, columns, { options = [], ...rest } = {}) {
  const allColumns = vhost ? columns : columns.toSpliced(1, 0, { key: "vhost", title: "Virtual host" });
  const node = table(title, allColumns, { ...rest, isRemote: true });
  node.load = async (read) => {
    const { text, page, pageSize, sortKey, isDescending } = node.query();
    const paging = ["--page", page + 1, "--count", pageSize];
    const order = [...option("--sort", sortKey), ...option("--reverse", isDescending)];
    const args = command(`amqp ${noun} list`, text ? [text] : [], option("--vhost", vhost), options, paging, order);
    try {
      const [{ rows, matching }] = await read(args);
      node.show(rows, matching);
    } catch (error) {
      if (page === 0 || !error.message.includes("Page out of range")) throw error;
      // The list has become shorter, so return to its first page.
      node.show([], 0);
      await node.load(read);
    }
  };
  return node;
}

const listPage = (tools, ...lists) => ({
  tools,
  parts: lists,
  refresh: (read) => Promise.all(lists.map((list) => list.load(read))),
});

/** Returns a table of properties. `show(values)` takes an object of labels and values, and omits empty ones. */
function properties() {
  const value = { title: "Value", show: (row) => h("span", { class: "described" }, row.value) };
  const node = table("Properties", ["property", value]);
  const showRows = node.show;
  node.show = (values) =>
    showRows(Object.entries(values).flatMap(([property, value]) => (value ? [{ property, value }] : [])));
  return node;
}

const features = (object) =>
  [object.durable ? "durable" : "transient", ...["auto_delete", "exclusive", "internal"].filter((key) => object[key])]
    .join(", ")
    .replace("_", "-");

function overview() {
  const rates = messageRateChart("amqp", "stomp");
  const name = { key: "vhost", title: "Name", show: ({ vhost }) => h("a", { href: queueListRoute("", vhost) }, vhost) };
  const vhosts = listing("Virtual hosts", "vhost", "/", [name, "ready", "unacked", ...RATES.slice(0, 2), "description"], {
    narrow: ["ready", "unacked"],
  });
  const notEnabled = h(
    "section",
    {},
    h("h2", {}, "AMQP is not enabled"),
    h("p", {}, "Corelane can serve applications that were written for RabbitMQ. To accept them, restart it with:"),
    h("pre", {}, "corelane --enable amqp"),
    h("p", {}, "It then listens on port 5672 for AMQP 0-9-1 and 1.0, and on port 15672 for the management API."),
  );
  const noQueues = h(
    "section",
    {},
    h("h2", {}, "No AMQP queues yet"),
    h("p", {}, "Queues appear here when a RabbitMQ client declares them."),
    h("p", {}, "You can also select Declare AMQP queue, or import the definitions of a RabbitMQ cluster:"),
    h("pre", {}, "corelane amqp definitions import definitions.json"),
  );
  const parts = [notEnabled, noQueues, rates, vhosts];
  for (const part of parts) part.hidden = true;
  async function refresh(read) {
    const anyQueue = read(["queue", "list", "--protocol", "amqp", "--count", "1"]);
    const [[queues]] = await Promise.all([anyQueue, vhosts.load(read), rates.load()]);
    notEnabled.hidden = !isDisabled("amqp", "stomp") || queues.length > 0;
    noQueues.hidden = queues.length > 0 || !notEnabled.hidden;
    rates.hidden = vhosts.hidden = !queues.length;
  }
  return { tools: [declareQueue("")], parts, refresh };
}

function exchanges(vhost) {
  const rates = ["In", "Out"].map(rateColumn);
  const columns = [linkColumn("exchange"), "type", { title: "Features", show: features }, ...rates];
  columns.push(...UNROUTABLE_COLUMNS, optionalColumn("delayed"));
  const narrow = rates.map(({ key }) => key);
  return listPage([declareExchange(vhost)], listing("Exchanges", "exchange", vhost, columns, { narrow }));
}

function bindings(vhost) {
  const empty = "No bindings. The default exchange always routes to the queue that the routing key names.";
  const list = listing("Bindings", "binding", vhost, BINDING_COLUMNS, { empty, narrow: ["destination"] });
  return listPage([bindAction(vhost, {})], list);
}

function consumers(vhost) {
  const client = linkColumn("connection");
  return listPage(
    [],
    listing("Consumers", "consumer", vhost, [linkColumn("queue"), client, ...CONSUMER_COLUMNS], CONSUMER_OPTIONS),
  );
}

function queue(vhost, name) {
  const inVhost = (verb, ...options) => command(`queue ${verb}`, [name], option("--vhost", vhost), options);
  const [summary, backlog, details] = [tiles(), backlogChart(), properties()];
  const rates = chart("Message rates", ["Publish", "Deliver"], perSecond);
  const charts = h("div", { class: "charts" }, backlog, rates);
  const bound = listing("Bindings", "binding", vhost, INCOMING_COLUMNS, {
    options: option("--queue", name),
    narrow: ["routing_key"],
  });
  const consumers = table("Consumers", [linkColumn("connection"), ...CONSUMER_COLUMNS], CONSUMER_OPTIONS);
  const purge = action("Purge", `Purge ${name}`, {
    warning: "All ready messages are deleted permanently. Unacknowledged messages remain.",
    count: true,
    args: () => inVhost("purge", "--yes"),
  });
  const remove = action("Delete", `Delete ${name}`, {
    warning: "The queue and all its messages are deleted permanently, and its consumers are canceled.",
    count: true,
    args: () => inVhost("delete"),
    redirect: route("queues"),
  });
  const [redrive, find] = [redriveQueue(vhost, name), h("a", { class: "button", hidden: true }, "Find a message")];
  const protection = protectionTools(name, inVhost, [purge, remove]);
  const peeked = messages(vhost, name, find);
  async function refresh(read) {
    const [[queue]] = await Promise.all([read(inVhost("describe", "--history")), bound.load(read)]);
    // The dead-letter queue of a JMS queue is created for its first message.
    const holder = (name) => (queue.jms && queue.dead_letters === 0 ? name : objectLink("queues", vhost, name));
    const holders = () => queue.dead_letter_queues.flatMap((name) => [", ", holder(name)]).slice(1);
    summary.show({
      Ready: count(queue.ready),
      ...((queue.jms || queue.awaiting_redelivery > 0) && { "Awaiting redelivery": count(queue.awaiting_redelivery) }),
      Unacked: count(queue.in_flight),
      "Time lag": seconds(queue.lag_seconds),
      Consumers: count(queue.consumers),
      Size: size(queue.size_bytes),
      ...(!queue.topic && { "Overflow on disk": size(queue.overflow_bytes) }),
      ...(queue.dead_letter_queue && { "Dead letters": h("span", {}, warningCount(queue.dead_letters), h("small", {}, " in ", holders())) }),
      ...(queue.dead_end && { "Dead letters": h("small", {}, statusLabel(false, "reach no queue")) }),
      ...asyncTiles(queue),
      ...protectionTile(queue),
      State: STATE.show(queue),
    });
    backlog.show(queue.history, queue);
    rates.add(queue.publish_per_second, queue.deliver_per_second);
    consumers.show(queue.consumer_details);
    protection.show(queue.topic ? queue.protected : null);
    purge.hidden = redrive.hidden = queue.type === "stream";
    [find.hidden, find.href] = [!queue.topic, route("topics", queue.topic, "records")];
    const delay = queue.redelivery_delay;
    details.show({
      "Virtual host": vhost,
      Type: `${queue.type}, ${features(queue)}`,
      Arguments: formatTable(queue.arguments),
      Policy: queue.policy && `${queue.policy}: ${formatTable(queue.policy_definition)}`,
      "Ignored policies": queue.ignored_policies?.join("; "),
      "Delivery limit": queue.delivery_limit?.toString(),
      "Redelivery delay": delay && `${count(delay.initial_ms)} ms, doubling up to ${count(delay.max_ms)} ms`,
      "Dead-letter queue": queue.dead_letter_queue && holders(),
      Topic: queue.topic && link("topics", queue.topic),
      Node: queue.node,
      Replicas: queue.replicas?.join(", "),
    });
    await peeked.follow(queue);
  }
  return {
    title: name,
    menu: "queues",
    tools: [
      flowButton("queue", vhost, name),
      publishAction(vhost, { queue: name }),
      bindAction(vhost, { queue: name }),
      redrive,
      ...protection.buttons,
      purge,
      remove,
    ],
    parts: [summary, charts, peeked, bound, consumers, details],
    refresh,
  };
}

function exchange(vhost, name) {
  const inVhost = (verb) => command(`amqp exchange ${verb}`, [name], option("--vhost", vhost));
  const [summary, rates, details] = [tiles(), chart("Message rates", ["In", "Out"], perSecond), properties()];
  const outgoing = listing("Bindings from this exchange", "binding", vhost, BINDING_COLUMNS.slice(1), {
    options: option("--exchange", name),
    narrow: ["routing_key"],
    empty: "No bindings, so this exchange routes messages only to its alternate exchange, if it has one.",
  });
  const incoming = table("Bindings to this exchange", INCOMING_COLUMNS);
  incoming.hidden = true;
  const remove = action("Delete", `Delete ${name}`, {
    warning: "The exchange and its bindings are deleted. Clients that still publish to it receive an error.",
    count: true,
    args: () => inVhost("delete"),
    redirect: route("amqp", "exchanges", vhost),
  });
  const [publish, bind] = [publishAction(vhost, { exchange: name }), bindAction(vhost, { exchange: name })];
  [bind.hidden, remove.hidden] = [name === DEFAULT_EXCHANGE, name.startsWith("amq.")];
  async function refresh(read) {
    const [[exchange]] = await Promise.all([read(inVhost("describe")), outgoing.load(read)]);
    // An exchange has no figures until its first message, or while a node does not report its part.
    const figure = (key) => exchange[key] ?? (exchange.missing_nodes.length ? null : 0);
    summary.show({
      In: perSecond(figure("in_per_second")),
      Out: perSecond(figure("out_per_second")),
      "Unroutable, dropped": warningCount(figure("unroutable_dropped")),
      "Unroutable, returned": count(figure("unroutable_returned")),
    });
    rates.add(figure("in_per_second"), figure("out_per_second"));
    incoming.show(exchange.incoming_bindings);
    [incoming.hidden, publish.hidden] = [!exchange.incoming_bindings.length, exchange.internal];
    details.show({
      "Virtual host": vhost,
      Type: `${exchange.type}, ${features(exchange)}`,
      Arguments: formatTable(exchange.arguments),
      Policy: exchange.policy,
      ...(exchange.state && { State: statusLabel(false, exchange.state) }),
      ...(exchange.delayed != null && { "Delayed messages": count(exchange.delayed) }),
    });
  }
  const tools = [flowButton("exchange", vhost, name), routeTestButton(vhost, name), publish, bind, remove];
  return { title: name, menu: "amqp/exchanges", tools, parts: [summary, rates, outgoing, incoming, details], refresh };
}

function connection(vhost, name) {
  const details = properties();
  const channels = table("Channels", CHANNEL_COLUMNS, CHANNEL_OPTIONS);
  const consumers = table("Consumers", [linkColumn("queue"), ...CONSUMER_COLUMNS], CONSUMER_OPTIONS);
  let client;
  const close = closeConnection("Close connection", `Close connection ${name}`, () => client, route("connections"));
  close.hidden = true;
  async function refresh(read) {
    async function own(verb) {
      const [rows] = await read(command(verb, [name], option("--vhost", vhost)));
      return rows.filter((row) => row.connection === name);
    }
    const [[found], consumerRows] = await Promise.all(["connection list", "amqp consumer list"].map(own));
    client = found ?? client;
    channels.show(found?.channel_details ?? []);
    consumers.show(consumerRows);
    close.hidden = !found;
    if (!found) return details.show({ State: "closed" });
    details.show({
      State: client.blocked ? "blocked" : "running",
      "Virtual host": vhost,
      User: client.user,
      Protocol: client.protocol_version,
      Client: [client.client_id, client.product].filter(Boolean).join(", "),
      Node: String(client.node),
      TLS: client.tls ? "yes" : "no",
      Heartbeat: client.heartbeat_seconds ? `${client.heartbeat_seconds} s` : "off",
      Traffic: `${size(client.in_byte_rate)}/s in, ${size(client.out_byte_rate)}/s out`,
    });
  }
  return { title: name, menu: "connections", tools: [close], parts: [channels, consumers, details], refresh };
}
