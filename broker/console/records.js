// The records of a topic: the newest, or those from a place on, of a key.

import { closer, dialog } from "./action.js";
import { PLACES, command, commandLine, option } from "./call.js";
import { field, h, table, valuesOf } from "./view.js";

const RECORDS_MAX = 200;
const BYTES_IN_A_ROW = 200;
const BYTES_SHOWN_MAX = 1 << 18;
const FORMS = { name: "form", label: "Show as", choices: ["Text", "JSON", "Hex"] };

/** Only its white space changes: a number keeps all its digits. */
function indented(text) {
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

/** What is no UTF-8 is always hex. */
function decoded(record, name, form, most) {
  const [text, binary] = [record[name], record[`${name}_base64`]];
  if (text === null) return null;
  const whole = text ?? atob(binary);
  const [some, more] = [whole.slice(0, most), whole.length > most ? "…" : ""];
  if (!binary && form !== "Hex") return (form === "JSON" ? indented(some) : some) + more;
  const bytes = binary ? Array.from(some, (each) => each.charCodeAt(0)) : [...new TextEncoder().encode(some)];
  return bytes.map((byte, at) => byte.toString(16).padStart(2, "0") + (at % 16 === 15 ? "\n" : " ")).join("") + more;
}

const time = (ms) => (ms < 0 ? null : new Date(ms).toJSON()?.replace("T", " ").slice(0, -1));

function open(record, form) {
  const [choice, parts] = [field({ ...FORMS, value: form }), h("div", { class: "stack" })];
  choice.oninput = () => {
    const all = [["Key", record, "key"], ["Value", record, "value"], ...record.headers.slice(0, RECORDS_MAX).map((each) => [`Header ${each.key}`, each, "value"])];
    parts.replaceChildren(...all.map(([title, of, name]) => {
      const text = decoded(of, name, choice.control.value, BYTES_SHOWN_MAX);
      return h("div", {}, h("small", {}, title, text === null ? ": none" : text ? "" : ": empty"), h("pre", {}, text));
    }));
  };
  dialog(`Offset ${record.offset} of partition ${record.partition}`, choice, parts, h("div", {}, closer("Close")));
  choice.oninput();
}

export function records(name) {
  const fields = [
    { name: "from", label: "From offset or time", placeholder: "newest; or 17, 2h, today", title: PLACES, size: 26 },
    { name: "key", label: "Key", placeholder: "any", size: 12 },
    { name: "partition", label: "Partition", type: "number", min: 0, max: 999999, placeholder: "all" },
    FORMS,
  ];
  const follow = h("button", { type: "button", "aria-pressed": "false" }, "Follow");
  const [form, line] = [h("form", { class: "bar" }, fields.map(field), h("button", { type: "submit" }, "Search"), follow), h("pre")];
  const code = (key, none) => ({ key, show: (row) => (row[key] === null ? h("small", {}, none) : h("code", {}, row[key])) });
  const opener = ({ record }) => h("button", { "aria-label": `Open offset ${record.offset} of partition ${record.partition}`, onclick: () => open(record, valuesOf(form).form) }, "Open");
  const all = table("Records", [{ title: "Record", show: opener }, { key: "time", title: "Time (UTC)" }, "partition", "offset", code("key", "none"), code("value", "tombstone")]);
  let [asked, found] = [valuesOf(form), []];
  function draw() {
    const as = valuesOf(form).form;
    const short = (record, name) => decoded(record, name, as, BYTES_IN_A_ROW);
    all.show(found.map((record) => ({ ...record, record, time: time(record.timestamp), key: short(record, "key"), value: short(record, "value") })));
  }
  function search(follows) {
    if (follows) form.elements.from.value = "";
    [asked, follow.ariaPressed] = [{ ...valuesOf(form), follows }, follows];
    dispatchEvent(new Event("changed"));
    return false;
  }
  form.onsubmit = () => search(false);
  follow.onclick = () => (asked.follows ? (follow.ariaPressed = asked.follows = false) : search(true));
  form.elements.form.oninput = draw;
  async function refresh(read, topic) {
    const isNewest = !asked.from && (asked.follows || !asked.key);
    const newest = asked.key ? "1m" : -Math.ceil(RECORDS_MAX / (asked.partition ? 1 : topic.partitions.length));
    const place = isNewest ? option("--from", newest) : [...option("--from", asked.from), "--count", RECORDS_MAX];
    const words = command("consume", [name], "--exit", place, option("--key", asked.key), option("--partition", asked.partition));
    line.textContent = commandLine(words);
    found = await read(words);
    found.sort((a, b) => (isNewest ? -1 : 1) * (a.timestamp - b.timestamp || a.offset - b.offset));
    draw();
  }
  return { parts: [h("section", {}, form, line), all], refresh, rests: () => !asked.follows };
}
