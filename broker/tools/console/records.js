// The record browser of a topic. It searches all partitions with `corelane search`, one page at a time. The
// search is part of the URL, so it can be bookmarked and shared.

import { closeButton, dialog } from "./action.js";
import { FILTER_FIELD, POSITION_HINT, command, commandLine, option } from "./call.js";
import { inFormTerms } from "./field-labels.js";
import { recordActions } from "./record-actions.js";
import { count, field, h, link, route, table, formValues } from "./view.js";

/** The number of matches that one press of Search or Load more adds. */
const PAGE_RECORDS = 200;
/** Beyond these limits, Load more replaces the loaded records instead of adding to them. */
const [LOADED_RECORDS_MAX, LOADED_BYTES_MAX] = [2000, 32 << 20];
/** How long one command searches before the page shows its progress. */
const STEP_MS = 1000;
const HEADERS_SHOWN_MAX = 200;
/** The record headers that the member `amqp` of a record presents in decoded form. */
const AMQP_HEADERS = ["amqp", "amqp.exchange", "amqp.key"];
const [NEWEST, OLDEST, COMMITTED] = ["Newest first", "Oldest first", "Committed only"];
export const PREVIEW_BYTES_MAX = 200;
const DETAIL_BYTES_MAX = 1 << 18;
/** The first choice is the default. It shows text that is not JSON unchanged. */
export const FORMAT_FIELD = { name: "format", label: "Show as", choices: ["JSON", "Text", "Hex"] };
/** The states in which a record never reaches a consumer, or has failed in a group. */
const BAD_STATES = ["aborted", "canceled", "rolled-back", "abandoned", "parked", "dead", "dead-lettered", "dead-letter-waiting"];
/** The options of `corelane search` that select records by their contents. */
const CONDITIONS = ["value", "key", "msg-id", "header", "filter"];
/** A sentence for each `method` of a search that is not a plain scan. */
const METHODS = {
  "key-index": "The brokers used the key index.",
  "broker-scan": "The brokers scanned the log without a key index (index.keys).",
  "time-index": "The time index narrowed the scan.",
};

/** Pretty-prints JSON by changing only whitespace, so that large numbers keep all their digits. */
function prettyJson(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const line = (step) => "\n" + "  ".repeat(Math.min(20, (depth += step)));
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|\s+/g, (part) => {
    if (part === "{" || part === "[") return part + line(1);
    if (part === "}" || part === "]") return line(-1) + part;
    return part === "," ? part + line(0) : part === ":" ? ": " : part.trim();
  });
}

/**
 * Formats a record's key or value for display. Binary data is shown as hex, unless the schema registry has decoded it.
 * The Hex format always shows the stored bytes.
 */
export function formatField(record, name, format, maxLength) {
  const showsDecoded = record[`${name}_schema`]?.type && format !== "Hex";
  const [text, binary] = [record[name], showsDecoded ? undefined : record[`${name}_base64`]];
  if (text === null) return null;
  const whole = binary === undefined ? text : atob(binary);
  const [prefix, ellipsis] = [whole.slice(0, maxLength), whole.length > maxLength ? "…" : ""];
  if (!binary && format !== "Hex") return (format === "JSON" ? prettyJson(prefix) : prefix) + ellipsis;
  const bytes = binary ? Array.from(prefix, (char) => char.charCodeAt(0)) : [...new TextEncoder().encode(prefix)];
  return (
    bytes.map((byte, index) => byte.toString(16).padStart(2, "0") + (index % 16 === 15 ? "\n" : " ")).join("") +
    ellipsis
  );
}

export const time = (ms) => (ms < 0 ? null : new Date(ms).toJSON()?.replace("T", " ").slice(0, -1));

export const searchRoute = (topic, query) =>
  route("topics", topic, "records", new URLSearchParams(Object.entries(query).filter(([, value]) => value)).toString());

export const recordRoute = ({ topic, partition, offset }) =>
  searchRoute(topic, { partition: String(partition), from: String(offset), until: String(offset + 1) });

/** Returns the route to a partition's records from an offset on. */
export const onwardRoute = ({ topic, partition, offset }) =>
  searchRoute(topic, { partition: String(partition), from: String(offset), order: OLDEST });

/** Saves the exact bytes of a record's value as a file. */
function download(record) {
  const { value, value_base64: binary } = record;
  const bytes = binary === undefined ? value : Uint8Array.from(atob(binary), (char) => char.charCodeAt(0));
  const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  h("a", { href, download: `${record.topic}-${record.partition}-${record.offset}` }).click();
  URL.revokeObjectURL(href);
}

/** Returns a button that copies text. Browsers offer the clipboard only over HTTPS and on localhost. */
export function copyButton(name, text) {
  const onclick = ({ target }) => navigator.clipboard.writeText(text).then(() => (target.textContent = "Copied"));
  return navigator.clipboard && text != null ? h("button", { type: "button", onclick }, name) : null;
}

/** Names the schema of a key or value, or the reason why it was not decoded. */
function schemaNote(schema) {
  if (!schema) return "";
  return schema.error ? ` (not decoded: ${schema.error})` : ` (${schema.type} schema ${schema.id})`;
}

/** Returns the elements that show the properties and headers of an AMQP message. */
export function amqpProperties({ exchange, routing_key, redelivered, properties: { headers = {}, ...properties } }) {
  const sections = { Properties: { exchange, routing_key, redelivered, ...properties }, Headers: headers };
  return Object.entries(sections).flatMap(([title, members]) => {
    const present = Object.entries(members).filter(([, value]) => value !== undefined);
    const lines = present.map(([name, value]) => `${name}: ${JSON.stringify(value)}`);
    return lines.length ? h("div", {}, h("small", {}, title), h("pre", {}, lines.join("\n"))) : [];
  });
}

/** Opens a dialog with a record's key, value and headers, below the optional `details`. */
export function showRecord(record, details = "", format = "JSON") {
  const [choice, parts] = [field({ ...FORMAT_FIELD, value: format }), h("div", { class: "stack" })];
  let headersShown = HEADERS_SHOWN_MAX;
  choice.oninput = () => {
    const isDecoded = record.amqp && choice.control.value !== "Hex";
    const headers = record.headers.filter(({ key }) => !(isDecoded && AMQP_HEADERS.includes(key)));
    const sections = [
      ["Key", record, "key"],
      ["Value", record, "value"],
      ...headers.slice(0, headersShown).map((header) => [`Header ${header.key}`, header, "value"]),
    ];
    parts.replaceChildren(
      ...sections.map(([title, source, name]) => {
        const text = formatField(source, name, choice.control.value, DETAIL_BYTES_MAX);
        return h(
          "div",
          {},
          h("small", {}, title, text === null ? ": null" : text ? "" : ": empty", schemaNote(source[`${name}_schema`])),
          h("pre", {}, text),
        );
      }),
    );
    if (isDecoded) parts.children[1].after(...amqpProperties(record.amqp));
    if (headers.length <= headersShown) return;
    const more = h("button", { type: "button" }, "Show more headers");
    more.onclick = () => {
      headersShown += HEADERS_SHOWN_MAX;
      choice.oninput();
    };
    parts.append(h("div", { class: "bar" }, h("small", {}, `${count(headersShown)} of ${count(headers.length)} headers are shown.`), more));
  };
  dialog(
    `Record at offset ${record.offset} in partition ${record.partition}`,
    details,
    choice,
    parts,
    h(
      "div",
      { class: "bar" },
      closeButton("Close"),
      copyButton("Copy value", record.value),
      record.value !== null && h("button", { type: "button", onclick: () => download(record) }, "Download value"),
      (record.state ?? "visible") === "visible" && h("a", { href: recordRoute(record) }, "Link to this record"),
      h("a", { href: route("where", `${record.topic}-${record.partition}-${record.offset}`) }, "Where is it?"),
    ),
  );
  choice.oninput();
}

/** Returns the search form, filled in from the URL. */
function searchForm(...buttons) {
  const fields = [
    { name: "value", label: "Value contains", placeholder: "any", size: 22 },
    { name: "key", label: "Key", placeholder: "any", size: 10 },
    { name: "msg-id", label: "Message ID", placeholder: "any", size: 10 },
    { name: "header", label: "Header", placeholder: "name=value", size: 12 },
    { ...FILTER_FIELD, size: 28 },
    { name: "from", label: "From", placeholder: "17, 2h, today", title: POSITION_HINT, size: 14 },
    { name: "until", label: "Until", placeholder: "end", title: POSITION_HINT, size: 14 },
    { name: "partition", label: "Partition", type: "number", min: 0, max: 999999, placeholder: "all" },
    { name: "order", label: "Order", choices: [NEWEST, OLDEST] },
    { name: "isolation", label: "Transactions", choices: ["All records", COMMITTED] },
    { ...FORMAT_FIELD, choices: ["Text", "Hex"] },
  ];
  const saved = new URLSearchParams(new URLSearchParams(`query=${location.hash.split("/")[4] ?? ""}`).get("query"));
  const controls = fields.map((spec) => field({ ...spec, value: saved.get(spec.name) }));
  const checkbox = (name, label) => field({ name, label, type: "checkbox", checked: saved.has(name) });
  const [hidden, late] = [checkbox("hidden", "Include hidden records"), checkbox("include-late", "Include late records")];
  const form = h("form", { class: "bar" }, controls, hidden, late, h("button", { type: "submit" }, "Search"), buttons);
  // A user who enters a start expects to see the records that follow it.
  form.elements.from.oninput = ({ target }) => (form.elements.order.value = target.value ? OLDEST : NEWEST);
  return form;
}

function searchCommand(topic, query, ...options) {
  // In follow mode, a filter must not scan the whole topic at every refresh.
  const isFiltered = CONDITIONS.some((name) => query[name]);
  return command(
    "search",
    [topic],
    ...[...CONDITIONS, "until", "partition", "hidden", "include-late"].map((name) => option(`--${name}`, query[name])),
    option("--from", query.following && isFiltered ? "1m" : query.from),
    query.order === OLDEST ? "--oldest-first" : "--newest-first",
    option("--committed", query.isolation === COMMITTED),
    ...options,
  );
}

/** Returns a sentence for each kind of record that a search may have missed. */
function omissions(query, { matched, unsearched, cursor }) {
  const isLookup = (query.key || query["msg-id"]) && !query.hidden && !query.following;
  return [
    unsearched > 0 &&
      `Not searched: ${count(unsearched)} written later, which may be in the time range too. For a complete result, select “Include late records”.`,
    isLookup && !matched && !cursor && "To find delayed records, half messages and duplicates, select “Include hidden records”.",
  ].filter(Boolean);
}

/** Returns a column for a key or value, which shows `placeholder` in place of null. */
export const codeColumn = (key, placeholder) => ({
  key,
  show: (row) => (row[key] === null ? h("small", {}, placeholder) : h("code", {}, row[key])),
});

export const STATE_COLUMN = {
  key: "state",
  show: ({ state }) => h("span", { class: BAD_STATES.includes(state) && "bad" }, state),
};
export const ID_COLUMN = { key: "id", title: "ID", show: ({ id }) => link("where", id) };
export const TIME_COLUMN = { key: "time", title: "Time (UTC)" };
export const CONTENT_COLUMNS = [codeColumn("key", "null"), codeColumn("value", "tombstone")];

export function openButton({ record, format }) {
  const onclick = () => showRecord(record, h("p", {}, record.description), format?.() === "Hex" ? "Hex" : "JSON");
  return h("button", { "aria-label": `Open offset ${record.offset} of partition ${record.partition}`, onclick }, "Open");
}

/** Converts a record that `search`, `timers` or `half list` has printed into a table row. */
export const toRow = (record) => ({
  record,
  id: record.id,
  partition: record.partition,
  offset: record.offset,
  state: record.state,
  time: time(record.timestamp),
  ...previews(record, "Text"),
});

const previews = (record, format) => ({
  key: record.marker ? null : formatField(record, "key", format, PREVIEW_BYTES_MAX),
  value: record.marker ?? formatField(record, "value", format, PREVIEW_BYTES_MAX),
});

function recordTable(format, queues) {
  const open = { title: "Record", show: (row) => [openButton({ ...row, format }), ...recordActions(row, queues())] };
  const offset = { key: "offset", show: (row) => h("a", { href: route("where", row.id), title: row.id }, String(row.offset)) };
  const state = { ...STATE_COLUMN, isRelevant: (state) => state !== "visible" };
  return table("Records", [open, TIME_COLUMN, "partition", offset, state, ...CONTENT_COLUMNS], {
    empty: "No records.",
    narrow: ["key", "value"],
  });
}

export function records(name) {
  const follow = h("button", { type: "button", "aria-pressed": "false" }, "Follow");
  const [more, stop] = ["Load more", "Stop"].map((text) => h("button", { type: "button", hidden: true }, text));
  const [form, commandText, status] = [searchForm(follow), h("pre"), h("small", { role: "status" })];
  const format = () => form.elements.format.value;
  let queues = [];
  const list = recordTable(format, () => queues);
  let [query, found, progress, isContinuing, isStopped] = [formValues(form), [], null, false, false];
  /** The offsets of the topic when the first page was loaded, or null after any other search. */
  let loadedOffsets = null;
  /** Returns whether the list shows the newest records of the topic, which it then keeps doing. */
  const isLive = () => loadedOffsets !== null && !list.query().page && !list.query().text && !list.query().sortKey;

  function draw() {
    // Until a search has reported, an empty list would claim that nothing matches.
    list.hidden = !status.textContent;
    commandText.textContent = commandLine(searchCommand(name, query));
    list.show(found.map((record) => ({ ...toRow(record), ...previews(record, format()) })));
  }
  function search(following) {
    const { from, until, order, hidden, key } = form.elements;
    if (following) [from.value, until.value, order.value, hidden.checked] = ["", "", NEWEST, false];
    // The brokers search backward only by key or message ID.
    if (hidden.checked && !key.value && !form.elements["msg-id"].value) order.value = OLDEST;
    list.reset();
    history.replaceState(null, "", searchRoute(name, formValues(form)));
    [query, follow.ariaPressed] = [{ ...formValues(form), following }, following];
    // The earlier rows must not pass for matches if this search fails.
    [found, isContinuing, loadedOffsets, more.hidden, status.textContent] = [[], false, null, true, ""];
    draw();
    dispatchEvent(new Event("changed"));
    return false;
  }
  form.onsubmit = () => search(false);
  follow.onclick = () => (query.following ? (follow.ariaPressed = query.following = false) : search(true));
  stop.onclick = () => (isStopped = true);
  more.onclick = () => {
    [isContinuing, loadedOffsets] = [true, null];
    dispatchEvent(new Event("changed"));
  };
  form.elements.format.oninput = draw;

  /** Runs one step of the search, and returns the number of records that it found. */
  async function step(read, wanted) {
    const limits = ["--count", wanted, "--time-limit-ms", STEP_MS];
    const values = await read(searchCommand(name, query, limits, option("--cursor", progress.cursor))).catch((error) => {
      error.message = inFormTerms(error.message, form, (entered) => searchCommand(name, entered));
      throw error;
    });
    const summary = values.pop()?.search;
    if (!summary) throw new Error("The search did not finish. Search again, or select one partition.");
    found.push(...values);
    const [scanned, matched] = ["scanned", "matched"].map((key) => progress[key] + summary[key]);
    // A name is missing only if every step has missed it.
    const warnings = progress.warnings?.filter((warning) => summary.warnings.includes(warning)) ?? summary.warnings;
    const unsearched = progress.unsearched ?? summary.unsearched;
    progress = { scanned, matched, warnings, unsearched, cursor: summary.cursor, bytes: progress.bytes + JSON.stringify(values).length };
    const earlier = matched > found.length ? ` The first ${count(matched - found.length)} are no longer shown.` : "";
    const total = count(scanned + summary.remaining);
    status.replaceChildren(
      `Searched ${count(scanned)} of ${total} records and found ${count(matched)}.${earlier} ${METHODS[summary.method] ?? ""}`,
      ...[...warnings, ...omissions(query, progress)].map((warning) => h("strong", { class: "warning" }, ` ${warning[0].toUpperCase()}${warning.slice(1)}`)),
    );
    draw();
    return values.length;
  }
  async function refresh(read, topic) {
    queues = topic.amqp_queue == null ? [] : [{ vhost: topic.amqp_vhost, name: topic.amqp_queue }];
    const offsets = topic.partitions.map(({ start, end }) => `${start}-${end}`).join();
    if (offsets === loadedOffsets) return;
    const isNarrowed = query.order === OLDEST || [...CONDITIONS, "from", "until", "hidden"].some((name) => query[name]);
    const [wasLive, staysLive] = [isLive(), !isContinuing && !isNarrowed && !query.following];
    if (!isContinuing) [found, progress] = [[], { scanned: 0, matched: 0, bytes: 0 }];
    if (found.length >= LOADED_RECORDS_MAX || progress.bytes >= LOADED_BYTES_MAX) [found, progress.bytes] = [[], 0];
    if (!isContinuing && !query.following && !wasLive) {
      status.textContent = "";
      draw();
    }
    [isContinuing, isStopped, more.disabled] = [false, false, true];
    try {
      let wanted = PAGE_RECORDS - (await step(read, PAGE_RECORDS));
      while (wanted > 0 && progress.cursor && progress.bytes < LOADED_BYTES_MAX && !isStopped && !query.following) {
        stop.hidden = false;
        wanted -= await step(read, wanted);
      }
      if (staysLive) loadedOffsets = offsets;
    } finally {
      [stop.hidden, more.hidden, more.disabled] = [true, !progress.cursor || query.following, false];
    }
  }
  return {
    parts: [h("section", {}, form, commandText, h("div", { class: "bar" }, status, stop, more)), list],
    refresh,
    isPaused: () => !query.following && !isLive(),
  };
}
