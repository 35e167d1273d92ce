// The list of the queues of all protocols, at #/queues//PROTOCOL/VHOST, and the page of a share group.

import { action } from "./action.js";
import { declareQueue } from "./amqp-actions.js";
import { backlogChart } from "./attention.js";
import { FILTER_FIELD, POSITION_HINT, command, option, optionPerLine } from "./call.js";
import { deadLetters } from "./dead-letters.js";
import { cappedTable, selector } from "./lists.js";
import { usesAny } from "./menu.js";
import { onwardRoute } from "./records.js";
import { PROTOCOL_COLUMN, VHOST_COLUMN, asyncNote, protocolName, queueListRoute, resourceLink } from "./resources.js";
import { protectionTile, protectionTools, settingsPanel } from "./settings.js";
import { TIME_HELP, count, h, link, optionalColumn, patch, route, seconds, statusLabel, table, tiles } from "./view.js";

const topicColumn = { key: "topic", show: (row) => (row.topic ? link("topics", row.topic) : "–") };
/** The broker counts the records of a partition's backlog up to this length, and beyond it the offsets. */
const COUNTED_OFFSETS_MAX = 1000;
const estimateHint = (subject) =>
  h("small", { hidden: true }, `${subject} is an upper bound, which includes transaction markers and filtered records.`);
const isMeasured = (value) => value != null;

export const queues = (group, ...rest) => (group ? queue(group, ...rest) : queueList(...rest));

function queueName({ queue: name, vhost, type, state, durability, replication }) {
  const label = ["down", "paused", "unknown"].includes(state) ? statusLabel(false, state) : ["stream", "jms"].includes(type) && type;
  const target = resourceLink({ kind: { share: "share-group", pop: "group" }[type] ?? "queue", vhost, name });
  return [target, asyncNote({ durability, replication }), label && h("small", { class: "name" }, label)];
}

export function queueList(protocol = "", vhost = "") {
  const dead = (row) => [
    row.dead_letters_waiting > 0 && h("span", { class: "warning" }, `${count(row.dead_letters_waiting)} waiting + `),
    row.dead && row.group ? h("a", { href: route("queues", row.group, "dead-letters") }, count(row.dead)) : count(row.dead),
  ];
  const protocols = selector("Protocol", protocol, (value) => queueListRoute(value, ""), protocolName);
  const vhosts = selector("Virtual host", vhost, (value) => queueListRoute(protocol, value));
  const columns = [
    { key: "queue", show: queueName },
    PROTOCOL_COLUMN,
    VHOST_COLUMN,
    optionalColumn("topic", { ...topicColumn, title: "Reads topic" }),
    { key: "ready", bar: true },
    "in_flight",
    optionalColumn("in_backoff"),
    optionalColumn("blocked"),
    { key: "dead", title: "Died in total", show: dead },
    "lag_seconds",
    "consumers",
    { key: "publish_per_second", title: "In/s", isRelevant: isMeasured },
    { key: "deliver_per_second", title: "Out/s", isRelevant: isMeasured },
  ];
  const narrow = ["ready", "in_flight", "lag_seconds"];
  const estimate = estimateHint(`Above ${count(COUNTED_OFFSETS_MAX)}, Ready of a group`);
  const list = cappedTable("All queues", columns, { tools: [estimate, protocols, vhosts], empty: "No queues.", narrow });
  const [introduction, declare] = [emptyState(), declareQueue(vhost)];
  list.hidden = introduction.hidden = declare.hidden = true;
  async function refresh(read) {
    const rows = await list.load(read, "queue list", option("--protocol", protocol), option("--vhost", vhost));
    list.hidden = !rows.length && !protocol && !vhost && !list.query().text;
    [introduction.hidden, declare.hidden] = [!list.hidden, !vhost && !usesAny("amqp", "stomp")];
    protocols.show(protocol ? ["amqp", "kafka", "rocketmq"] : rows.map((row) => row.protocol));
    estimate.hidden = !rows.some((row) => row.group && row.ready > COUNTED_OFFSETS_MAX);
    vhosts.show(rows.map((row) => row.vhost));
    list.show(rows.map((row) => (row.owns_topic ? { ...row, topic: null } : row)).sort((a, b) => b.lag - a.lag));
  }
  return { title: "Queues", menu: "queues", tools: [createAction(), declare], parts: [introduction, list], refresh };
}

function emptyState() {
  return h(
    "section",
    {},
    h("h2", {}, "No queues yet"),
    h(
      "p",
      {},
      "For Kafka clients, a queue is a topic that a share group reads. Any number of consumers take records from it and acknowledge ",
      "each one. Failed records are retried, and can then go to a dead-letter topic.",
    ),
    h("p", {}, "Select Create share group to choose these settings, or start a share consumer with the default ones:"),
    h("pre", {}, "corelane consume orders --share-group billing"),
    h("p", {}, "The queues of AMQP and STOMP clients appear here as soon as they are declared."),
  );
}

function createAction() {
  const orders = {
    "Any order": [],
    "In order for each key": ["--ordering", "key"],
    "Highest x-priority header first": ["--priority", "header"],
    "Highest partition first": ["--priority", "partition"],
  };
  return action("Create share group", "Create share group", {
    fields: [
      { name: "group", label: "Share group", required: true },
      { name: "topic", label: "Topic", required: true },
      { name: "from", label: "Start at", value: "beginning", placeholder: POSITION_HINT, help: TIME_HELP },
      { ...FILTER_FIELD, title: null, help: "The broker evaluates the filter, so its names are headers, not JSON fields." },
      { name: "limit", label: "Delivery limit", type: "number", min: 1, placeholder: "broker default" },
      { name: "backoff", label: "Delays before retries", placeholder: "1s,10s,1m,5m; or none, or rocketmq" },
      { name: "dead_letter_topic", label: "Dead-letter topic", placeholder: "dlq. and the name of the group" },
      { name: "no_dead_letters", label: "No dead-letter topic", type: "checkbox" },
      { name: "order", label: "Delivery order", choices: Object.keys(orders) },
      {
        name: "settings",
        label: "Other settings (one per line)",
        lines: 2,
        placeholder: "share.record.lock.duration.ms=60000",
      },
    ],
    args: (form) =>
      command(
        "queue create",
        [form.group],
        "--new",
        option("--topic", form.topic),
        option("--from", form.from),
        option("--filter", form.filter.trim()),
        option("--delivery-limit", form.limit),
        option("--backoff", form.backoff),
        form.no_dead_letters ? ["--dead-letter-topic="] : option("--dead-letter-topic", form.dead_letter_topic),
        orders[form.order],
        optionPerLine("--config", form.settings),
      ),
  });
}

/** Links a partition's start offset to the oldest records that the group has not finished. */
function oldestRecord({ topic, partition, start_offset: offset }) {
  return offset == null ? "–" : h("a", { href: onwardRoute({ topic, partition, offset }), title: "Oldest unfinished record" }, count(offset));
}

function partitionsAndMembers() {
  const columns = [
    topicColumn,
    "partition",
    { key: "start_offset", show: oldestRecord },
    { key: "ready", bar: true },
    "in_flight",
    "in_backoff",
    "blocked",
    { key: "dead", title: "Died in total" },
    "lag_seconds",
  ];
  const estimate = estimateHint("Ready");
  const partitions = table("Partitions", columns, { tools: [estimate], narrow: ["partition", "ready", "in_flight"] });
  const members = table("Members", ["member", "client_id", "host", "topics", "partitions"], {
    empty: "No consumer is connected.",
    narrow: ["client_id", "host"],
  });
  const backlog = backlogChart();
  function refresh(_, description) {
    backlog.show(description.history, description);
    partitions.show(description.partitions);
    estimate.hidden = !description.partitions.some((row) => row.ready > COUNTED_OFFSETS_MAX);
    members.show(description.members);
  }
  return { parts: [backlog, partitions, members], refresh };
}

function shareSettings(group) {
  const { parts, show } = settingsPanel(option("--group", group), "group");
  return { parts, refresh: (_, description) => show(description.settings) };
}

/** Returns a panel that lists what holds records up, and is hidden if nothing does. */
function problemsPanel() {
  const list = h("ul");
  const heading = h("h2", { class: "warning" }, "This queue needs attention");
  const node = h("section", { class: "problems", role: "status", hidden: true }, heading, list);
  node.show = (problems) => {
    node.hidden = !problems.length;
    patch(
      list,
      problems.map((problem) => h("li", {}, problem)),
    );
  };
  return node;
}

function queue(group, requestedTab) {
  const tabs = [
    ["partitions", "Partitions", partitionsAndMembers],
    ["dead-letters", "Dead letters", deadLetters],
    ["settings", "Settings", shareSettings],
  ];
  const [chosen, , createTab] = tabs.find(([name]) => name === requestedTab) ?? tabs[0];
  const links = tabs.map(([name, title]) =>
    h("a", { href: route("queues", group, name), "aria-current": name === chosen && "page" }, title),
  );
  const [summary, problems, tab] = [tiles(), problemsPanel(), createTab(group)];
  async function refresh(read, isPaused) {
    const describe = (...options) => read(command("queue describe", [group], "--protocol", ...options));
    const [description] = await describe("kafka", "--history").catch(async (error) => {
      // A trace reports RocketMQ's POP consumers as a share group, but their page is that of their consumer group.
      await describe("rocketmq").catch(() => Promise.reject(error));
      return [];
    });
    if (!description) return location.replace(route("groups", group));
    const [total, waiting] = [(key) => count(description[key]), description.dead_letters_waiting];
    summary.show({
      Ready: total("ready"),
      "In flight": total("in_flight"),
      "In backoff": total("in_backoff"),
      "Died in total": [total("dead"), waiting > 0 && h("small", { class: "warning" }, ` + ${count(waiting)} waiting`)],
      "Time lag": seconds(description.lag_seconds),
      Consumers: count(description.members.length),
      ...protectionTile(description),
    });
    protection.show(description.protected);
    problems.show(description.problems);
    if (!isPaused) await tab.refresh(read, description);
  }
  const remove = action("Delete", `Delete ${group}`, {
    warning: "The group's delivery state and settings are deleted permanently. The records stay in their topics.",
    count: true,
    args: () => command("group delete", [group]),
    redirect: route("queues"),
  });
  const protection = protectionTools(group, (verb) => command(`queue ${verb}`, [group], "--protocol", "kafka"), [remove]);
  return {
    title: group,
    tools: [...protection.buttons, remove],
    parts: [summary, problems, h("nav", { "aria-label": "Queue tabs" }, links), ...tab.parts],
    refresh,
    isPaused: tab.isPaused,
  };
}
