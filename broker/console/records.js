// The record browser of a topic. Shows the latest records or those from a given offset or time, optionally
// filtered by key.

import { closeButton, dialog } from "./action.js";
import { POSITION_HINT, command, commandLine, option } from "./call.js";
import { field, h, table, formValues } from "./view.js";

const RECORDS_MAX = 200;
const PREVIEW_BYTES_MAX = 200;
const DETAIL_BYTES_MAX = 1 << 18;
const FORMAT_FIELD = { name: "format", label: "Show as", choices: ["Text", "JSON", "Hex"] };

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

/** Formats a record's key or value for display. Data that is not valid UTF-8 is always shown as hex. */
function formatField(record, name, format, maxLength) {
  const [text, binary] = [record[name], record[`${name}_base64`]];
  if (text === null) return null;
  const whole = text ?? atob(binary);
  const [prefix, ellipsis] = [whole.slice(0, maxLength), whole.length > maxLength ? "…" : ""];
  if (!binary && format !== "Hex") return (format === "JSON" ? prettyJson(prefix) : prefix) + ellipsis;
  const bytes = binary ? Array.from(prefix, (char) => char.charCodeAt(0)) : [...new TextEncoder().encode(prefix)];
  return (
    bytes.map((byte, index) => byte.toString(16).padStart(2, "0") + (index % 16 === 15 ? "\n" : " ")).join("") +
    ellipsis
  );
}

const time = (ms) => (ms < 0 ? null : new Date(ms).toJSON()?.replace("T", " ").slice(0, -1));

function showRecord(record, format) {
  const [choice, parts] = [field({ ...FORMAT_FIELD, value: format }), h("div", { class: "stack" })];
  choice.oninput = () => {
    const sections = [
      ["Key", record, "key"],
      ["Value", record, "value"],
      ...record.headers.slice(0, RECORDS_MAX).map((header) => [`Header ${header.key}`, header, "value"]),
    ];
    parts.replaceChildren(
      ...sections.map(([title, source, name]) => {
        const text = formatField(source, name, choice.control.value, DETAIL_BYTES_MAX);
        return h(
          "div",
          {},
          h("small", {}, title, text === null ? ": null" : text ? "" : ": empty"),
          h("pre", {}, text),
        );
      }),
    );
  };
  dialog(`Offset ${record.offset} of partition ${record.partition}`, choice, parts, h("div", {}, closeButton("Close")));
  choice.oninput();
}

export function records(name) {
  const fields = [
    {
      name: "from",
      label: "From offset or time",
      placeholder: "latest, or 17, 2h, today",
      title: POSITION_HINT,
      size: 26,
    },
    { name: "key", label: "Key", placeholder: "any", size: 12 },
    { name: "partition", label: "Partition", type: "number", min: 0, max: 999999, placeholder: "all" },
    FORMAT_FIELD,
  ];
  const follow = h("button", { type: "button", "aria-pressed": "false" }, "Follow");
  const [form, commandText] = [
    h("form", { class: "bar" }, fields.map(field), h("button", { type: "submit" }, "Search"), follow),
    h("pre"),
  ];
  const code = (key, placeholder) => ({
    key,
    show: (row) => (row[key] === null ? h("small", {}, placeholder) : h("code", {}, row[key])),
  });
  const openButton = ({ record }) =>
    h(
      "button",
      {
        "aria-label": `Open offset ${record.offset} of partition ${record.partition}`,
        onclick: () => showRecord(record, formValues(form).format),
      },
      "Open",
    );
  const list = table("Records", [
    { title: "Record", show: openButton },
    { key: "time", title: "Time (UTC)" },
    "partition",
    "offset",
    code("key", "null"),
    code("value", "tombstone"),
  ]);
  let [query, found] = [formValues(form), []];
  function draw() {
    const format = formValues(form).format;
    const preview = (record, name) => formatField(record, name, format, PREVIEW_BYTES_MAX);
    list.show(
      found.map((record) => ({
        ...record,
        record,
        time: time(record.timestamp),
        key: preview(record, "key"),
        value: preview(record, "value"),
      })),
    );
  }
  function search(following) {
    if (following) form.elements.from.value = "";
    [query, follow.ariaPressed] = [{ ...formValues(form), following }, following];
    dispatchEvent(new Event("changed"));
    return false;
  }
  form.onsubmit = () => search(false);
  follow.onclick = () => (query.following ? (follow.ariaPressed = query.following = false) : search(true));
  form.elements.format.oninput = draw;
  async function refresh(read, topic) {
    const isNewest = !query.from && (query.following || !query.key);
    const newest = query.key ? "1m" : -Math.ceil(RECORDS_MAX / (query.partition ? 1 : topic.partitions.length));
    const rangeArgs = isNewest ? option("--from", newest) : [...option("--from", query.from), "--count", RECORDS_MAX];
    const args = command(
      "consume",
      [name],
      "--exit",
      rangeArgs,
      option("--key", query.key),
      option("--partition", query.partition),
    );
    commandText.textContent = commandLine(args);
    found = await read(args);
    found.sort((a, b) => (isNewest ? -1 : 1) * (a.timestamp - b.timestamp || a.offset - b.offset));
    draw();
  }
  return { parts: [h("section", {}, form, commandText), list], refresh, isPaused: () => !query.following };
}
