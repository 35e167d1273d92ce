// All topics, and one with its tabs.

import { action } from "./action.js";
import { PLACES, command, option } from "./call.js";
import { settingsOf } from "./nodes.js";
import { records } from "./records.js";
import { address, count, h, link, size, sum, table, tiles, verdict } from "./view.js";

/** Of so many the offsets and sizes are asked, unless somebody wants all. */
const TOPICS_AT_FIRST = 500;

const each = (name, lines) => lines.split("\n").flatMap((line) => option(name, line.trim()));

export function topics(name, tab) {
  if (name) return topic(name, tab);
  let [text, most] = ["", TOPICS_AT_FIRST];
  const again = (...now) => {
    [text, most] = now;
    dispatchEvent(new Event("changed"));
  };
  const more = h("button", { hidden: true, onclick: () => again(text, null) }, "There are more: load all");
  const columns = [{ key: "topic", show: (row) => link("topics", row.topic) }, "partitions", "replicas", "records", { key: "size_bytes", bar: true }];
  const all = table("All topics", columns, { tools: [more], onfilter: (wanted) => again(wanted, most) });
  const create = action("Create", "Create a topic", {
    fields: [
      { name: "topic", label: "Name", required: true },
      { name: "partitions", label: "Partitions", type: "number", min: 1, placeholder: "the broker's default" },
      { name: "replicas", label: "Replicas", type: "number", min: 1, placeholder: "the broker's default" },
      { name: "settings", label: "Settings, one a line", lines: 2, placeholder: "retention.ms=86400000" },
    ],
    words: (to) => command("topic create", [to.topic], option("--partitions", to.partitions), option("--replicas", to.replicas), each("--config", to.settings)),
  });
  async function refresh(read) {
    const [rows] = await read(command("topic list", [text], option("--count", most && most + 1)));
    more.hidden = !most || rows.length <= most;
    all.show(rows.slice(0, most ?? Infinity));
  }
  return { title: "Topics", tools: [create], parts: [all], refresh };
}

function partitions() {
  const inSync = (row) => verdict(row.in_sync.length === row.replicas.length, `${row.in_sync.length} of ${row.replicas.length}`);
  const leader = { key: "leader", show: (row) => row.leader ?? verdict(false, "none") };
  const all = table("Partitions", ["partition", "start", "end", { key: "size_bytes", bar: true }, leader, "replicas", { key: "in_sync", show: inSync }]);
  return { parts: [all], refresh: (_, topic) => all.show(topic.partitions) };
}

function topic(name, asked) {
  const tabs = { Records: records, Partitions: partitions, Settings: () => settingsOf(option("--topic", name)) };
  const chosen = Object.keys(tabs).find((tab) => tab.toLowerCase() === asked) ?? "Records";
  const links = Object.keys(tabs).map((tab) => h("a", { href: address("topics", name, tab.toLowerCase()), "aria-current": tab === chosen && "page" }, tab));
  const [figures, tab] = [tiles(), tabs[chosen](name)];
  async function refresh(read) {
    const [topic] = await read(command("topic describe", [name]));
    const total = (key) => (topic.partitions.some((row) => row[key] == null) ? null : sum(topic.partitions, (row) => row[key]));
    figures.show({
      Records: count(total("end") && total("end") - total("start")),
      Size: size(total("size_bytes")),
      Partitions: count(topic.partitions.length),
      Replicas: count(topic.partitions[0].replicas.length),
    });
    await tab.refresh(read, topic);
  }
  return { title: name, tools: tools(name), parts: [figures, h("nav", { "aria-label": "Of this topic" }, links), ...tab.parts], refresh, rests: tab.rests };
}

function tools(name) {
  const partition = (placeholder) => ({ name: "partition", label: "Partition", type: "number", min: 0, placeholder });
  return [
    action("Produce", `Produce a record to ${name}`, {
      fields: [
        { name: "key", label: "Key", placeholder: "none" },
        { name: "value", label: "Value", lines: 4 },
        { name: "headers", label: "Headers, one a line", lines: 2, placeholder: "name=value" },
        partition("by key"),
        { name: "tombstone", label: "An empty value is a tombstone", type: "checkbox" },
      ],
      words: (to) => command("produce", [name], "--whole", option("--key", to.key), each("--header", to.headers), option("--partition", to.partition), option("--tombstones", to.tombstone)),
      input: (to) => to.value,
    }),
    action("Add partitions", `Add partitions to ${name}`, {
      warning: "They cannot be taken away, and records with keys go to other partitions than before.",
      fields: [{ name: "more", label: "How many more", type: "number", min: 1, value: 1, required: true }],
      words: (to) => command("topic add-partitions", [name, to.more]),
    }),
    action("Trim", `Trim ${name}`, {
      warning: "The records are gone for good.",
      fields: [{ name: "before", label: "Delete all before", placeholder: PLACES, required: true }, partition("all")],
      words: (to, shown) =>
        shown
          ? command("topic trim", [name], option("--before", shown.map((row) => `${name}/${row.partition}=${row.new_start}`).join()), option("--id", shown[0]?.topic_id), "--yes")
          : command("topic trim", [name], option("--before", to.before), option("--partition", to.partition), "--dry-run"),
      preview: ["partition", "start", "new_start", "records_deleted"],
    }),
    action("Delete", `Delete ${name}`, { warning: "All its records are gone for good.", words: () => command("topic delete", [name]), then: address("topics") }),
  ];
}
