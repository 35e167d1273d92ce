// The page "Find a message". It starts a search in a topic or queue, and shows what became of a record with
// `corelane search --trace`.

import { command, commandLine, option, runCommand } from "./call.js";
import { recordActions, reviveRecord } from "./record-actions.js";
import { CONTENT_COLUMNS, ID_COLUMN, STATE_COLUMN, TIME_COLUMN, openButton, searchRoute, toRow } from "./records.js";
import { RECORD_ID, labeledLink } from "./resources.js";
import { field, formValues, h, link, optionalColumn, patch, route, table } from "./view.js";

/** The kind of resource for each `type` in a trace, other than consumer groups. */
const READER_KINDS = { share: "share-group", amqp: "queue", rule: "rule" };

/** Returns the section that starts a search in a topic, or in the topic that stores an AMQP queue. */
function lookUpSection() {
  const fields = [
    { name: "kind", label: "Look in", choices: ["Topic", "AMQP queue"] },
    { name: "source", label: "Name", required: true, size: 16 },
    { name: "vhost", label: "Virtual host", placeholder: "/", size: 10 },
    { name: "message_id", label: "Message ID", placeholder: "any", size: 16 },
    { name: "key", label: "Key", placeholder: "any", size: 12 },
  ];
  const form = h("form", { class: "bar" }, fields.map(field), h("button", { type: "submit" }, "Find"));
  const errorBox = h("p", { class: "error", role: "alert" });
  form.oninput = () => void (form.elements.vhost.parentNode.hidden = form.elements.kind.value === "Topic");
  form.oninput();
  async function topicOf({ kind, source, vhost }) {
    if (kind === "Topic") return source;
    const { stderr, values } = await runCommand(command("queue describe", [source], "--protocol", "amqp", option("--vhost", vhost)));
    if (values[0]?.topic) return values[0].topic;
    throw new Error(values.length ? "A temporary queue cannot be searched. Select Peek on its page instead." : stderr);
  }
  async function find(entered) {
    const [topic, { key, message_id: id }] = [await topicOf(entered), entered];
    // Delayed records and half messages are hidden, and not every user may search for those.
    const probe = command("search", [topic], "--hidden", "--from", "end", "--time-limit-ms", 1000);
    const hidden = Boolean(key || id) && (await runCommand(probe)).code === 0;
    location.hash = searchRoute(topic, { "msg-id": id, key, hidden });
  }
  form.onsubmit = () => {
    find(formValues(form)).catch((error) => (errorBox.textContent = error.message));
    return false;
  };
  return h("section", {}, h("h2", {}, "Search by message ID or key"), form, errorBox);
}

/** Returns the page that shows what became of the record with the ID `TOPIC-PARTITION-OFFSET`. */
export function where(id) {
  const input = { name: "record", label: "Record ID", placeholder: "orders-3-1042", required: true, size: 32 };
  const form = h("form", { class: "bar" }, field({ ...input, value: id }), h("button", { type: "submit" }, "Show"));
  form.onsubmit = () => {
    location.hash = route("where", formValues(form).record.trim());
    return false;
  };
  const help = "A record ID consists of the topic, the partition and the offset. The Records tab of a topic finds it.";
  const story = h("div", { class: "stack" }, h("small", {}, help));
  const actions = { title: "Record", show: (row) => [openButton(row), ...recordActions(row, row.queues)] };
  const records = table("Records", [actions, ID_COLUMN, TIME_COLUMN, STATE_COLUMN, ...CONTENT_COLUMNS], { narrow: ["key", "value"] });
  const reader = ({ type, vhost, group: name }) => labeledLink({ kind: READER_KINDS[type] ?? "group", vhost, name });
  const groups = table("Groups and queues", [
    { key: "group", title: "Reader", show: reader },
    { key: "topic", show: (row) => link("topics", row.topic) },
    STATE_COLUMN,
    "deliveries",
    { key: "detail", show: (row) => (row.dead_letter ? ["as ", link("where", row.dead_letter)] : row.detail) },
    optionalColumn("dead", { title: "Actions", show: ({ group, dead }) => dead && reviveRecord(group, dead, toRow(dead)) }),
  ]);
  records.hidden = groups.hidden = true;
  async function refresh(read) {
    if (!id) return;
    if (!RECORD_ID.test(id))
      throw new Error(`${id} is not a record ID such as orders-3-1042. To find a message ID, use the topic's Records tab.`);
    const args = command("search", [], option("--id", id), "--trace");
    const [{ trace: report }] = await read(args);
    const sentences = [...report.records.map((record) => record.description), ...report.notes];
    patch(story, [h("pre", {}, commandLine(args)), ...sentences.map((sentence) => h("p", {}, sentence))]);
    [records.hidden, groups.hidden] = [false, !report.groups.length];
    const holders = report.groups.filter(({ type, state }) => type === "amqp" && state === "ready");
    const queues = holders.map(({ vhost, group: name }) => ({ vhost, name }));
    records.show(report.records.map((record) => ({ ...toRow(record), queues })));
    const last = report.records.at(-1);
    const isDead = ({ type, state }) => type === "share" && state === "dead";
    groups.show(report.groups.map((row) => ({ ...row, dead: isDead(row) ? last : null })));
  }
  const trace = h("section", {}, h("h2", {}, "See what became of a record"), form, story);
  return { title: "Find a message", parts: id ? [trace, records, groups] : [lookUpSection(), trace], refresh };
}
