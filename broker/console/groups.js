// What coordinators keep: groups with their lag, and transactions.

import { action } from "./action.js";
import { PLACES, command, option } from "./call.js";
import { address, chart, count, link, note, table, tiles } from "./view.js";

/** Of so many groups the list remembers the lag. */
const HISTORIES_MAX = 200;
const histories = new Map();
const historyOf = (id) => histories.get(id) ?? histories.set(id, []).get(id);

export function groups(id) {
  if (id !== undefined) return group(id);
  const all = table("All groups", [{ key: "group", show: (row) => link("groups", row.group) }, { key: "lag", bar: true }, "state", "members", "protocol", "topics"]);
  async function refresh(read) {
    const [rows] = await read(["group", "list"]);
    rows.sort((a, b) => b.lag - a.lag);
    for (const { group, lag } of rows) if (histories.size < HISTORIES_MAX || histories.has(group)) note(historyOf(group), [lag]);
    all.show(rows);
  }
  return { title: "Groups", parts: [all], refresh };
}

function group(id) {
  const [figures, lag] = [tiles(), chart("Lag", ["records"], count, historyOf(id))];
  const partitions = table("Partitions", [{ key: "topic", show: (row) => link("topics", row.topic) }, "partition", "position", "end", { key: "lag", bar: true }, "member"]);
  const members = table("Members", ["member", "instance_id", "client_id", "host", "partitions"]);
  const tools = [
    action("Reset", `Reset the positions of ${id}`, {
      warning: "Its consumers must be stopped. They will read records again, or leave some out.",
      fields: [
        { name: "place", label: "Go on at", placeholder: PLACES, required: true },
        { name: "topic", label: "Topic", placeholder: "all of the group" },
        { name: "partition", label: "Partition", type: "number", min: 0, placeholder: "all" },
      ],
      words: (to, shown) =>
        shown
          ? command("group reset", [id], option("--to", shown.map((row) => `${row.topic}/${row.partition}=${row.new_position}`).join()), "--yes")
          : command("group reset", [id], option("--to", to.place), option("--topic", to.topic), option("--partition", to.partition), "--dry-run"),
      preview: ["topic", "partition", "position", "new_position", "change"],
    }),
    action("Delete", `Delete ${id}`, { warning: "Its positions are gone for good.", words: () => command("group delete", [id]), then: address("groups") }),
  ];
  async function refresh(read) {
    const [told] = await read(command("group describe", [id]));
    figures.show({ State: told.state, Lag: count(told.lag), Members: count(told.members.length), Protocol: told.protocol });
    lag.add(told.lag);
    partitions.show(told.partitions);
    members.show(told.members);
  }
  return { title: id, tools, parts: [figures, lag, partitions, members], refresh };
}

export function transactions() {
  const warning = "What it has written is never shown as committed, and its producer must begin anew.";
  const abort = ({ id, state }) => state === "Ongoing" && action("Abort", `Abort the transaction of ${id}`, { warning, words: () => command("transactions abort", [id]) });
  const all = table("Transactional ids", ["id", "state", { key: "open_for_ms", bar: true }, "timeout_ms", "topics", { title: "Actions", show: abort }]);
  async function refresh(read) {
    const [rows] = await read(["transactions", "list"]);
    all.show(rows.map((row) => ({ ...row, topics: row.topics.map((each) => each.topic) })).sort((a, b) => b.open_for_ms - a.open_for_ms));
  }
  return { title: "Transactions", parts: [all], refresh };
}
