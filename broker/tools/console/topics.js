// The topic list and the topic detail page.

import { action } from "./action.js";
import { POSITION_HINT, command, option, optionPerLine } from "./call.js";
import { records } from "./records.js";
import { asyncNote, asyncTiles, flowButton } from "./resources.js";
import { protectionTile, protectionTools, quantityField, quantityValue, settingsPanel } from "./settings.js";
import { leaderShards, shards } from "./shards.js";
import { halfMessages, timers } from "./timers.js";
import { deleteTopic, usage } from "./topic-usage.js";
import { TIME_HELP, RATE_COLUMNS, route, count, h, link, size, columnTotal, table, tiles, statusLabel } from "./view.js";

/** Number of topics whose offsets and sizes are loaded until the user asks for more. */
const INITIAL_TOPICS_MAX = 500;
/** Maximum number of topics that are loaded. The filter finds the others. */
const TOPICS_MAX = 20_000;

/** The retention fields of the form that creates a topic. */
const RETENTION = [
  ["retention_time", "Retention time", "retention.ms"],
  ["retention_size", "Retention size per partition", "retention.bytes"],
];

/** Summarizes the replication state of a topic's partitions. */
function replication({ leaderless, under_replicated }) {
  if (leaderless == null) return "unknown";
  if (leaderless) return statusLabel(false, `${count(leaderless)} without a leader`);
  return under_replicated
    ? h("span", { class: "warning" }, `${count(under_replicated)} under-replicated`)
    : statusLabel(true, "in sync");
}

/** Marks a view with its source. The filter is in the tooltip. */
const viewNote = ({ view_of, filter }) => (view_of ? h("small", { title: filter }, ` view of ${view_of}`) : "");


/** Links to the AMQP queue that stores its messages in a topic. */
const queueLink = ({ amqp_queue, amqp_vhost }, text) =>
  h("a", { href: route("amqp", "queues", amqp_vhost, amqp_queue), title: amqp_queue }, text);
const usageRoute = (topic) => route("topics", topic, "readers-and-writers");

function queueNote(row) {
  if (row.amqp_queue != null) return h("small", {}, " ", queueLink(row, "AMQP queue"));
  return row.amqp_queues && h("small", {}, " ", h("a", { href: usageRoute(row.topic) }, "read by AMQP"));
}

export function topics(name, tab) {
  if (name) return topic(name, tab);
  let [filter, limit] = ["", INITIAL_TOPICS_MAX];
  const reload = (...query) => {
    [filter, limit] = query;
    dispatchEvent(new Event("changed"));
  };
  const loadMore = h("button", { hidden: true, onclick: () => reload(filter, TOPICS_MAX) }, "Load more topics");
  const truncated = h("small", { hidden: true });
  const columns = [
    {
      key: "topic",
      show: (row) => h("span", {}, link("topics", row.topic), asyncNote(row), viewNote(row), queueNote(row)),
    },
    "partitions",
    "replicas",
    { key: "under_replicated", title: "State", show: replication },
    "records",
    "size_bytes",
    ...RATE_COLUMNS,
  ];
  const list = table("All topics", columns, {
    tools: [loadMore, truncated],
    narrow: ["under_replicated", "records"],
    onfilter: (text) => reload(text, limit),
  });
  const create = action("Create", "Create a topic", {
    fields: [
      { name: "topic", label: "Name", required: true },
      { name: "partitions", label: "Partitions", type: "number", min: 1, placeholder: "broker default" },
      { name: "replicas", label: "Replication factor", type: "number", min: 1, placeholder: "broker default" },
      ...RETENTION.map((names) => quantityField(...names)),
      { name: "settings", label: "Other settings (one per line)", lines: 2, placeholder: "cleanup.policy=compact" },
    ],
    args: (form) =>
      command(
        "topic create",
        [form.topic],
        option("--partitions", form.partitions),
        option("--replicas", form.replicas),
        ...RETENTION.map(([name, , setting]) => {
          const value = quantityValue(form, name, setting);
          return option("--config", value && `${setting}=${value}`);
        }),
        optionPerLine("--config", form.settings),
      ),
  });
  const createView = action("Create view", "Create a view", {
    fields: [
      { name: "topic", label: "Name", required: true },
      { name: "source", label: "Source topic", required: true },
      { name: "filter", label: "Filter", placeholder: "tag = 'paid' AND amount > 10", required: true, help: "The names in the filter are headers, not JSON fields." },
    ],
    args: (form) =>
      command("topic create", [form.topic], option("--view-of", form.source), option("--filter", form.filter)),
  });
  async function refresh(read) {
    const [rows] = await read(command("topic list", [filter], option("--count", limit + 1)));
    loadMore.hidden = limit === TOPICS_MAX || rows.length <= limit;
    truncated.hidden = rows.length <= limit;
    truncated.textContent = `Only the first ${count(limit)} names are listed and sorted. Filter to find others.`;
    list.show(rows.slice(0, limit));
  }
  return { title: "Topics", tools: [create, createView], parts: [list], refresh };
}

function partitions(name) {
  const inSync = (row) =>
    row.in_sync
      ? statusLabel(row.in_sync.length === row.replicas.length, `${row.in_sync.length} of ${row.replicas.length}`)
      : "unknown";
  const leader = { key: "leader", show: (row) => row.leader ?? (row.in_sync ? statusLabel(false, "none") : "unknown") };
  const columns = [
    "partition",
    "start",
    "end",
    "size_bytes",
    leader,
    { key: "shard", title: "Leader's shard" },
    "replicas",
    { key: "in_sync", show: inSync },
    ...RATE_COLUMNS,
  ];
  const list = table("Partitions", columns, { narrow: ["end", "size_bytes", "in_sync"] });
  async function refresh(read, topic) {
    const shardOf = await leaderShards(read, topic.view_of ?? name);
    list.show(topic.partitions.map((row) => ({ ...row, shard: shardOf(row) })));
  }
  return { parts: [list], refresh };
}

function topic(name, requestedTab) {
  const settings = () => settingsPanel(option("--topic", name), "topic");
  const tabs = {
    Records: records,
    "Readers and writers": usage,
    Timers: timers,
    "Half messages": halfMessages,
    Partitions: partitions,
    Shards: shards,
    Settings: settings,
  };
  const segment = (tab) => tab.toLowerCase().replaceAll(" ", "-");
  const chosen = Object.keys(tabs).find((tab) => segment(tab) === requestedTab) ?? "Records";
  const links = Object.keys(tabs).map((tab) =>
    h("a", { href: route("topics", name, segment(tab)), "aria-current": tab === chosen && "page" }, tab),
  );
  const hiddenRecordLinks = links.filter((node) => ["Timers", "Half messages"].includes(node.textContent));
  for (const node of hiddenRecordLinks) node.hidden = !node.ariaCurrent;
  const [summary, tab, writeTools] = [tiles(), tabs[chosen](name), recordTools(name)];
  const [remove, trim] = [deleteTopic(name), writeTools.find((node) => node.textContent === "Trim")];
  const protection = protectionTools(name, (verb) => command(`topic ${verb}`, [name]), [trim, remove]);
  const shardsLink = links.find((node) => node.textContent === "Shards");
  const usageLink = h("a", { href: usageRoute(name), hidden: true });
  async function refresh(read, isPaused) {
    // Finding the readers searches all groups and connections, so only their own tab repeats it.
    const skipsUsage = !usageLink.hidden && tabs[chosen] !== usage;
    const [topic] = await read(command("topic describe", [name], option("--no-usage", skipsUsage)));
    const total = (key) => columnTotal(topic.partitions, key);
    const rate = (key) => (total(key) == null ? "–" : `${size(total(key))}/s`);
    const contents = topic.view_of
      ? { "View of": link("topics", topic.view_of), Filter: h("small", {}, topic.filter ?? "–") }
      : {
          Records: count(total("end") && total("end") - total("start")),
          Size: size(total("size_bytes")),
          ...(total("remote_bytes") != null && { "In the bucket": size(total("remote_bytes")) }),
          ...(topic.settings.some((row) => row.setting === "durability" && row.value === "memory") && {
            Durability: "Memory only",
          }),
          ...asyncTiles(topic),
          ...protectionTile(topic),
          In: rate("in_byte_rate"),
          Out: rate("out_byte_rate"),
        };
    for (const node of [...writeTools, shardsLink]) node.hidden = Boolean(topic.view_of);
    protection.show(topic.view_of ? null : topic.protected);
    // The features are unknown without the right to describe the settings. Records stay pending after
    // delay.enable=false, so any value of that setting counts.
    const mayDelay = !topic.features || topic.settings.some((row) => row.setting === "delay.enable");
    for (const node of hiddenRecordLinks) node.hidden = Boolean(topic.view_of) || !(mayDelay || node.ariaCurrent);
    const users = (key, noun) => `${count(topic[key].length)} ${noun}${topic[key].length === 1 ? "" : "s"}`;
    usageLink.hidden = false;
    if (!skipsUsage) usageLink.textContent = `${users("writers", "writer")}, ${users("readers", "reader")}`;
    summary.show({
      ...contents,
      ...(topic.amqp_queue != null && { "AMQP queue": h("small", {}, queueLink(topic, topic.amqp_queue)) }),
      Partitions: count(topic.partitions.length),
      Replicas: count(topic.partitions[0].replicas.length),
    });
    if (!isPaused) await tab.refresh(read, topic);
  }
  return {
    title: name,
    tools: [flowButton("topic", "", name), ...writeTools, ...protection.buttons, remove],
    parts: [summary, h("div", { class: "bar tabs" }, h("nav", { "aria-label": "Topic tabs" }, links), usageLink), ...tab.parts],
    refresh,
    isPaused: tab.isPaused,
  };
}

/** Returns the actions that change the records or partitions of a topic, which a view does not have. */
function recordTools(name) {
  const partition = (placeholder) => ({ name: "partition", label: "Partition", type: "number", min: 0, placeholder });
  return [
    action("Produce", `Produce a record to ${name}`, {
      fields: [
        { name: "key", label: "Key", placeholder: "none" },
        { name: "value", label: "Value", lines: 4 },
        { name: "headers", label: "Headers (one per line)", lines: 2, placeholder: "name=value" },
        { name: "tag", label: "Tag", placeholder: "none" },
        { name: "message_id", label: "Message ID", placeholder: "none" },
        { name: "delay", label: "Deliver after or at", placeholder: "at once, or 30s, 2h, 2026-01-31T08:30 (UTC)", help: TIME_HELP },
        partition("by key"),
        { name: "tombstone", label: "Send an empty value as a tombstone", type: "checkbox" },
      ],
      args: (form) =>
        command(
          "produce",
          [name],
          "--whole",
          "--no-create",
          option("--key", form.key),
          optionPerLine("--header", form.headers),
          option("--tag", form.tag),
          option("--msg-id", form.message_id),
          option(/^\d+ ?[a-z]*$/.test(form.delay) ? "--delay" : "--at", form.delay),
          option("--partition", form.partition),
          option("--tombstones", form.tombstone),
        ),
      input: (form) => form.value,
      report: ([{ id, sent }]) =>
        id || sent ? [h("p", { class: "good" }, id ? `Done: record produced as ${id}.` : "Done: record produced.")] : [],
    }),
    action("Add partitions", `Add partitions to ${name}`, {
      warning: "Partitions cannot be removed later, and existing keys may map to different partitions.",
      fields: [{ name: "count", label: "Partitions to add", type: "number", min: 1, value: 1, required: true }],
      args: (form) => command("topic add-partitions", [name, form.count]),
    }),
    action("Trim", `Trim ${name}`, {
      warning: "The records are deleted permanently. Pending delayed records and half messages among them are never delivered.",
      fields: [
        { name: "before", label: "Delete records before", placeholder: POSITION_HINT, help: TIME_HELP, required: true },
        partition("all"),
      ],
      args: (form, previewRows) =>
        previewRows
          ? command(
              "topic trim",
              [name],
              option("--before", previewRows.map((row) => `${name}/${row.partition}=${row.new_start}`).join()),
              option("--id", previewRows[0]?.topic_id),
              "--yes",
            )
          : command(
              "topic trim",
              [name],
              option("--before", form.before),
              option("--partition", form.partition),
              "--dry-run",
            ),
      preview: ["partition", "start", "new_start", { key: "records_deleted", title: "Records deleted, at most" }],
    }),
  ];
}
