// The consumer group and transaction pages.

import { action } from "./action.js";
import { backlogChart } from "./attention.js";
import { POSITION_HINT, command, option, runCommand } from "./call.js";
import { PREVIEW_BYTES_MAX, formatField, onwardRoute } from "./records.js";
import { protectionTile, protectionTools } from "./settings.js";
import { TIME_HELP, count, duration, h, link, route, seconds, table, tiles } from "./view.js";

const LAG_COLUMNS = [{ key: "lag", bar: true }, "lag_seconds"];

export function groups(id) {
  if (id !== undefined) return group(id);
  const name = { key: "group", show: (row) => link(row.protocol === "share" ? "queues" : "groups", row.group) };
  const list = table("Consumer groups", [name, ...LAG_COLUMNS, "state", "members", "protocol", "topics"], {
    narrow: ["lag", "lag_seconds"],
  });
  async function refresh(read) {
    const [rows] = await read(["group", "list"]);
    list.show(rows.sort((a, b) => b.lag - a.lag));
  }
  return { title: "Groups", parts: [list], refresh };
}

/** Returns the link to the first record that a group has not finished in a partition, and the action that skips it. */
function nextRecord(id, { topic, partition, position, lag, in_flight }) {
  // POP consumers, which have records in flight, do not read in order.
  if (!(lag > 0) || position == null || in_flight !== undefined) return "";
  const resetTo = (offset) => () => command("group reset", [id], option("--to", `${topic}/${partition}=${offset}`), "--yes");
  const skip = action("Skip", `Skip the first record from offset ${position} of ${topic}-${partition}`, {
    warning: "The group never receives this record. Stop its consumers first.",
    args: resetTo(position + 1),
    count: { describe: ([[row]]) => `The committed offset changes from ${row.position} to ${row.new_position}.` },
    // The committed offset may be that of a transaction marker, or of a record that was deleted.
    async prepare() {
      const range = ["--partition", partition, "--from", position, "--count", 1, "--time-limit-ms", 2000];
      const { stderr, values: [record] } = await runCommand(command("search", [topic], range));
      if (!record?.id) return { details: h("p", { class: "warning" }, `The record cannot be shown. ${stderr}`) };
      const value = formatField(record, "value", "Text", PREVIEW_BYTES_MAX) ?? "tombstone";
      return { args: resetTo(record.offset + 1), details: h("p", {}, `${record.id}: `, h("code", {}, value)) };
    },
  });
  return [skip, h("a", { href: onwardRoute({ topic, partition, offset: position }) }, "Show")];
}

function group(id) {
  const [summary, lag] = [tiles(), backlogChart()];
  const topic = { key: "topic", show: (row) => link("topics", row.topic) };
  const next = { title: "Next record", show: (row) => nextRecord(id, row) };
  const partitions = table("Partitions", [topic, "partition", "position", "end", ...LAG_COLUMNS, next, "since_commit_ms", "member"], {
    narrow: ["partition", "lag"],
  });
  const popped = table("POP consumption", ["topic", "partition", "ready", "in_flight", "blocked"], {
    narrow: ["partition", "ready", "in_flight"],
  });
  popped.hidden = true;
  const members = table("Members", ["member", "instance_id", "client_id", "host", "partitions"], {
    narrow: ["client_id", "host"],
  });
  const tools = [
    action("Reset offsets", `Reset offsets of ${id}`, {
      warning: "Stop the group's consumers first. After the reset they may reprocess or skip records.",
      fields: [
        { name: "position", label: "Reset to", placeholder: POSITION_HINT, help: TIME_HELP, required: true },
        { name: "topic", label: "Topic", placeholder: "all topics of the group" },
        { name: "partition", label: "Partition", type: "number", min: 0, placeholder: "all" },
      ],
      args: (form, previewRows) =>
        previewRows
          ? command(
              "group reset",
              [id],
              option("--to", previewRows.map((row) => `${row.topic}/${row.partition}=${row.new_position}`).join()),
              "--yes",
            )
          : command(
              "group reset",
              [id],
              option("--to", form.position),
              option("--topic", form.topic),
              option("--partition", form.partition),
              "--dry-run",
            ),
      preview: ["topic", "partition", "position", "new_position", "change"],
    }),
    action("Delete", `Delete ${id}`, {
      warning: "The group's committed offsets are deleted permanently.",
      count: true,
      args: () => command("group delete", [id]),
      redirect: route("groups"),
    }),
  ];
  const protection = protectionTools(id, (verb) => command(`queue ${verb}`, [id], "--protocol", "rocketmq"), [...tools]);
  tools.unshift(...protection.buttons);
  async function refresh(read) {
    const [description] = await read(command("group describe", [id], "--history"));
    if (description.protocol === "share") return location.replace(route("queues", id));
    summary.show({
      State: description.state,
      Lag: count(description.lag),
      "Time lag": seconds(description.lag_seconds),
      "Last commit": description.since_commit_ms == null ? "–" : `${duration(description.since_commit_ms)} ago`,
      Members: count(description.members.length),
      Protocol: description.protocol,
      ...protectionTile(description),
    });
    protection.show(description.protected);
    lag.show(description.history, description);
    partitions.show(description.partitions);
    const poppedRows = description.partitions.filter((row) => "in_flight" in row);
    popped.show(poppedRows);
    popped.hidden = !poppedRows.length;
    members.show(description.members);
  }
  return { title: id, tools, parts: [summary, lag, partitions, popped, members], refresh };
}

export function transactions() {
  const warning =
    "The transaction's records will never be visible to read_committed consumers, and its producer must be reinitialized.";
  const abort = ({ id, state }) =>
    state === "Ongoing" &&
    action("Abort", `Abort the transaction of ${id}`, { warning, args: () => command("transactions abort", [id]) });
  const columns = [
    { key: "id", title: "Transactional ID" },
    "state",
    { key: "open_for_ms", bar: true },
    "timeout_ms",
    "topics",
    { title: "Actions", show: abort },
  ];
  const list = table("Transactional IDs", columns, { narrow: ["open_for_ms"] });
  async function refresh(read) {
    const [rows] = await read(["transactions", "list"]);
    list.show(
      rows
        .map((row) => ({ ...row, topics: row.topics.map((item) => item.topic) }))
        .sort((a, b) => b.open_for_ms - a.open_for_ms),
    );
  }
  return { title: "Transactions", parts: [list], refresh };
}
