// The Forwards page: the definitions by which the broker moves messages on the authority of an owner.

import { action } from "./action.js";
import { command, option } from "./call.js";
import { labeledLink } from "./resources.js";
import { h, link, table } from "./view.js";

/** The class of each state, with the most urgent first. */
const STATES = { paused: "bad", unowned: "warning", running: "good" };
const KINDS = { group: "dead letters", queue: "dead letters", rule: "MQTT rule" };
/** The owner of the definitions that the broker imported at startup. */
const BROKER = "(broker)";
const NEW_OWNER = { name: "to", label: "New owner", placeholder: "Yourself" };

export const FORWARD_STATE_COLUMN = {
  key: "state",
  show: ({ state, reason }) => [
    reason && state !== "paused" ? h("span", { class: "bad" }, "dead end") : h("span", { class: STATES[state] }, state ?? "–"),
    reason && h("small", { class: "wrapped" }, reason),
  ],
};

const transfer = (name, title, ids, ...options) =>
  action(name, title, {
    fields: [{ ...NEW_OWNER, help: "The new owner must be allowed to read the source and to write the target." }],
    args: (form) => command("forward transfer", ids, options, option("--to", form.to)),
  });

/** Returns a table for the rows of `corelane forward list`. */
export function forwardTable(title) {
  const end = (key, side) => ({ key, title: side, show: (row) => labeledLink(row[side.toLowerCase()]) });
  const columns = [
    end("from", "Source"),
    end("to", "Target"),
    "kind",
    { key: "owner", show: ({ owner }) => (owner && owner !== BROKER ? link("users", owner) : (owner ?? "–")) },
    FORWARD_STATE_COLUMN,
    { title: "Actions", show: ({ id, temporary }) => !temporary && transfer("Transfer", `Transfer ${id}`, [id]) },
  ];
  const node = table(title, columns, { empty: "No forwards.", narrow: ["state"] });
  const [showRows, urgency] = [node.show, ({ state, reason }) => (reason ? 0 : Object.keys(STATES).indexOf(state))];
  const toRow = (row) => ({ ...row, from: row.source.name, to: row.target.name, kind: KINDS[row.kind] ?? row.kind });
  node.show = (rows) => showRows(rows.map(toRow).sort((a, b) => urgency(a) - urgency(b)));
  return node;
}

export function forwards() {
  const list = forwardTable("All forwards");
  const adopt = transfer("Transfer unowned", "Transfer unowned forwards", [], "--unowned");
  const handOver = action("Transfer by owner", "Transfer by owner: all forwards of one user", {
    fields: [{ name: "from", label: "Current owner", required: true }, NEW_OWNER],
    args: (form) => command("forward transfer", [], option("--from", form.from), option("--to", form.to)),
  });
  const introduction = h(
    "p",
    { class: "notice" },
    "Views, dead letters, policies and MQTT rules move messages with their owner's rights, and pause without them. " +
      "An unowned forward has outlived its owner, and stays within its virtual host.",
  );
  adopt.hidden = handOver.hidden = true;
  async function refresh(read) {
    const [rows] = await read(["forward", "list"]);
    [adopt.hidden, handOver.hidden] = [!rows.some((row) => row.state === "unowned"), !rows.some((row) => row.owner)];
    list.show(rows);
  }
  return { title: "Forwards", tools: [adopt, handOver], parts: [introduction, list], refresh };
}
