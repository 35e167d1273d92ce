// The list "Needs attention" and the backlogs of all protocols, as `corelane status` prints them.

import { commandLine } from "./call.js";
import { onwardRoute } from "./records.js";
import { PROTOCOL_COLUMN, kindLabel, labeledLink, protocolBadge, resourceLink, resourceRoute } from "./resources.js";
import { chart, count, duration, h, patch, seconds, table } from "./view.js";

/** The number of entries that are shown until the user asks for all. */
const ENTRIES_SHOWN = 5;
/** The symptoms that have stopped messages, or soon will. The others are trends. */
const URGENT = ["disk-filling", "forward-paused", "dead-end", "commit-waiting", "stuck", "nearly-full"];

function since(startMs) {
  const [start, ageMs] = [new Date(startMs), Math.max(1000, Date.now() - startMs)];
  const time = start.toLocaleString([], { dateStyle: ageMs > 12 * 36e5 ? "medium" : undefined, timeStyle: "short" });
  return `Since ${time} (${duration(ageMs - (ageMs % (ageMs < 6e4 ? 1e3 : 6e4)))})`;
}

/** Returns a command line with a button that copies it. */
function copyableCommand(line) {
  // An option must not follow `--`, which may also occur in a quoted name.
  const end = [...line.matchAll(/'[^']*'|"(?:\\.|[^"\\])*"| -- |$/g)].find(([text]) => text === " -- " || !text).index;
  const code = h("code", {}, line.slice(0, end) + commandLine([]).slice("corelane".length) + line.slice(end));
  function onclick({ target }) {
    getSelection().selectAllChildren(code);
    // Unlike navigator.clipboard, this also works over plain HTTP.
    if (document.execCommand("copy")) target.textContent = "Copied";
  }
  return h("div", { class: "command" }, code, h("button", { type: "button", "aria-label": `Copy ${line}`, onclick }, "Copy"));
}

/** Links to a record in the Records tab, which unlike its trace needs no right on the cluster. */
function recordLink(id) {
  const [, topic, partition, offset] = id.match(/^(.+)-(\d+)-(\d+)$/);
  return h("a", { href: onwardRoute({ topic, partition, offset }) }, id);
}

function entry(row) {
  const subject = [h("span", {}, kindLabel(row)), resourceLink(row), row.protocol && protocolBadge(row)];
  return h(
    "li",
    { class: "entry", "data-urgent": URGENT.includes(row.symptom) },
    h("div", { class: "subject" }, subject.filter(Boolean)),
    h("small", {}, since(row.since_ms)),
    h("p", {}, h("b", {}, row.summary[0].toUpperCase() + row.summary.slice(1)), row.detail && `: ${row.detail}`),
    h("p", { hidden: !row.client }, row.symptom === "no-consumers" ? "Last client: " : "Client: ", row.client),
    h("p", { hidden: !row.record }, "First unfinished record: ", row.record ? recordLink(row.record) : ""),
    h("p", { hidden: !row.remedy }, row.remedy),
    copyableCommand(row.command),
  );
}

/** Returns the list "Needs attention". `show(status)` fills it, and hides it if the status has no such list. */
export function attentionPanel() {
  const [heading, list, note] = [h("h2", {}, "Needs attention"), h("ul"), h("small")];
  const more = h("button", { type: "button", "aria-pressed": "false" });
  const node = h("section", { class: "attention", hidden: true }, heading, list, h("div", { class: "bar" }, more, note));
  node.show = (status) => {
    node.hidden = !status?.attention;
    if (node.hidden) return;
    const { attention: rows, omitted, missing_nodes: missing = [] } = status;
    node.classList.toggle("quiet", !rows.length);
    heading.hidden = list.hidden = !rows.length;
    patch(list, rows.slice(0, more.ariaPressed === "true" ? Infinity : ENTRIES_SHOWN).map(entry));
    [more.hidden, more.textContent] = [rows.length <= ENTRIES_SHOWN, `Show all ${count(rows.length)}`];
    more.onclick = () => {
      more.ariaPressed = more.ariaPressed !== "true";
      node.show(status);
    };
    const notes = [
      !rows.length && status.health === "healthy" && !missing.length && "Nothing needs attention.",
      status.health === "unavailable" && "The backlogs in unavailable partitions are missing or old.",
      ...(status.unchecked ?? []).map((part) => `Not checked: ${part}.`),
      omitted > 0 && `Entries that are not listed: ${count(omitted)}.`,
      ...missing.map((id) => `The report of node ${id} is missing.`),
    ];
    note.textContent = notes.filter(Boolean).join(" ");
  };
  return node;
}

/** The entries about the resource of the current page. `show(status)` updates them, and `show()` follows a navigation. */
export const ownAttention = h("section", { class: "attention", hidden: true }, h("h2", {}, "Needs attention"), h("ul"));
let latestEntries = [];
ownAttention.show = (status) => {
  if (status) latestEntries = status.attention ?? [];
  const rows = latestEntries.filter((row) => `${location.hash}/`.startsWith(`${resourceRoute(row)}/`));
  ownAttention.hidden = !rows.length;
  patch(ownAttention.lastChild, rows.slice(0, ENTRIES_SHOWN).map(entry));
};

/** Returns a table for the `backlogs` of the status. */
export const backlogTable = () =>
  table(
    "Largest backlogs",
    [{ key: "name", show: labeledLink }, PROTOCOL_COLUMN, { key: "messages", bar: true }, "lag_seconds", "consumers"],
    { empty: "No backlog was reported.", narrow: ["messages", "lag_seconds"] },
  );

/**
 * Returns a chart of a backlog in messages and seconds. `show(history, isKnown)` takes the array that `--history` prints,
 * and whether the current backlog is known. The history lacks the partitions that could not be measured.
 */
export function backlogChart(title = "Backlog") {
  const node = chart(title, ["Messages", "Time lag"], [count, seconds]);
  const showSamples = node.show;
  node.show = (history, current) => {
    const samples = (history ?? []).map((point) => ({ at: point.at_ms, values: [point.messages, point.lag_seconds] }));
    // The latest sample is some seconds old, so the figures that the page shows replace it.
    if (current && samples.length) samples.at(-1).values = current.lag == null ? [] : [current.lag, current.lag_seconds];
    showSamples(samples);
  };
  return node;
}
