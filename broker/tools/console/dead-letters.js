// The dead letters of a share group, the parked half messages of a topic, and the actions that deliver them
// and the dead letters of AMQP queues again.

import { action } from "./action.js";
import { FILTER_FIELD, command, option } from "./call.js";
import { OTHER_GROUPS_WARNING, UNDECIDED_WARNING, redriveRecord, reviveRecord } from "./record-actions.js";
import { PREVIEW_BYTES_MAX, codeColumn, formatField, recordRoute, showRecord, time } from "./records.js";
import { count, h, link, patch, route, sum, table } from "./view.js";

/** The number of dead letters that one command loads. */
const PAGE_RECORDS = 50;
/** How long one command searches or redrives. */
const STEP_MS = 2000;
const REASONS = { rejected: "Rejected", "delivery-limit": "Delivery limit", expired: "Expired", undecided: "Undecided" };
const DEAD_LETTERS = {
  title: "Dead letters",
  columns: ["reason", "deliveries"],
  targets: "their original topics, including those of other groups that use this dead-letter topic",
  effect: OTHER_GROUPS_WARNING,
};
const PARKED = {
  title: "Parked half messages",
  columns: ["group"],
  targets: "their topic",
  effect: UNDECIDED_WARNING,
};
const REDRIVE_FIELDS = [
  { name: "rate", label: "Records per second", type: "number", min: 1, value: 100, placeholder: "unlimited" },
  { name: "skip", label: "Skip records that cannot be redriven", type: "checkbox" },
];
const CONTENT_COLUMNS = [codeColumn("key", "null"), codeColumn("value", "tombstone")].map((column) => ({
  ...column,
  show: (row) => (row.letter.content === "missing" ? h("small", {}, "unavailable") : column.show(row)),
}));
const TOPIC_HINT = "The topic must exist and have errors.deadletterqueue.group.enable=true.";

const records = (number) => `${count(number)} ${number === 1 ? "record" : "records"}`;
const originText = ({ topic, partition, offset }) => `${topic}-${partition}, offset ${offset}`;

/** Describes the progress of a redrive. `failureColumns` identify a record among the `failures`. */
function redriveProgress({ redriven, failed, unmatched, expired, remaining, cursor, failures }, failureColumns) {
  const done = redriven + failed + unmatched;
  const failureTable = table("Records that were not redriven", [...failureColumns, "reason"]);
  failureTable.show(failures);
  const others = [failed && `${count(failed)} failed`, unmatched && `${count(unmatched)} did not match the filter`];
  others.push(expired && `${count(expired)} expired and were left`);
  const text = `${[`Redrove ${records(redriven)}`, ...others.filter(Boolean)].join("; ")}.`;
  return [
    cursor && h("progress", { value: done, max: done + remaining, "aria-label": "Redrive progress" }),
    h("p", { class: !cursor && (redriven && !failed ? "good" : "warning") }, cursor ? `${text} ${count(remaining)} remaining.` : `Done. ${text}`),
    failed > 0 && failureTable,
  ].filter(Boolean);
}

/** Names the source of a redrive, which for an AMQP queue can be its dead-letter queue, and counts its messages. */
const REDRIVE_COUNT = {
  options: ["--time-limit-ms", STEP_MS],
  describe([{ from, vhost, redriven, remaining, failed, targets }]) {
    const amount = `${remaining ? "up to " : ""}${records(redriven + remaining)}`;
    const names = targets.map((target) => target.queue ?? target.topic).join(", ");
    const effect = vhost ? `move ${amount} out of the queue ${from}` : `copy ${amount} from the topic ${from}`;
    return `This will ${effect}${names && ` to ${names}`}.${failed ? ` ${records(failed)} cannot be redriven.` : ""}`;
  },
};

/** Returns the action that moves the messages of an AMQP queue. */
export const redriveQueue = (vhost, queue) =>
  action("Redrive", "Redrive the messages that have failed", {
    warning: "Each message is removed from its queue once its target has stored it.",
    count: REDRIVE_COUNT,
    fields: [
      { name: "to", label: "Target queue", placeholder: "the queue that dead-lettered each message" },
      { name: "message_id", label: "Message ID", placeholder: "any" },
      ...(queue.startsWith("amq.dlq.") ? [{ name: "expired", label: "Include expired messages", type: "checkbox" }] : []),
      ...REDRIVE_FIELDS,
    ],
    args: (form) =>
      command(
        "redrive",
        [],
        option("--queue", queue),
        option("--vhost", vhost),
        option("--to", form.to),
        option("--msg-id", form.message_id),
        option("--include-expired", form.expired),
        option("--rate", form.rate),
        option("--skip-failed", form.skip),
      ),
    stepMs: STEP_MS,
    report(results) {
      // Skipped messages stay in the queue, so the latest step has counted all of them.
      const totals = { ...results.at(-1), redriven: sum(results, (result) => result.redriven) };
      return redriveProgress(totals, [{ key: "message_id", title: "Message ID" }]);
    },
  });

function redriveAll(topic, { title, targets, effect }) {
  function report(results) {
    const totals = { ...results.at(-1), failures: results.flatMap((result) => result.failures) };
    for (const key of ["redriven", "failed", "unmatched"]) totals[key] = sum(results, (result) => result[key]);
    return redriveProgress(totals, ["partition", "offset"]);
  }
  return action("Redrive all", `Redrive all ${title.toLowerCase()} in ${topic}`, {
    warning:
      `The ${title.toLowerCase()} that have not been redriven yet are sent back to ${targets}. ${effect} ` +
      "If you stop the redrive, the next one continues from there.",
    count: REDRIVE_COUNT,
    fields: [
      { ...FILTER_FIELD, help: "With a filter, the dead letters that do not match remain for a later redrive." },
      ...REDRIVE_FIELDS,
    ],
    args: (form) =>
      command(
        "redrive",
        [],
        option("--from", topic),
        option("--filter", form.filter.trim()),
        option("--rate", form.rate),
        option("--skip-failed", form.skip),
      ),
    stepMs: STEP_MS,
    report,
  });
}

/** Returns the panel for the records that the group gave up without a dead-letter topic. */
function revivablePanel(group) {
  const text = h("p");
  const revive = action("Deliver again", `Deliver again the records that ${group} gave up`, {
    warning: "The group's consumers receive these records again, with their delivery counts reset.",
    count: { describe: ([{ revived }]) => `This will deliver ${records(revived)} again.` },
    args: () => command("redrive", [], option("--group", group), "--dead"),
    report: ([{ revived }]) => [h("p", { class: "good" }, `Done. ${records(revived)} will be delivered again.`)],
  });
  const heading = h("div", { class: "bar" }, h("h2", {}, "Records that were given up"), revive);
  const columns = [
    { title: "Actions", show: ({ letter, ...preview }) => reviveRecord(group, letter.origin, preview) },
    { key: "origin", show: (row) => h("a", { href: recordRoute(row.letter.origin) }, row.origin) },
    ...CONTENT_COLUMNS,
  ];
  const list = table("Latest records that were given up", columns, { narrow: ["key", "value"] });
  const node = h("section", { hidden: true }, heading, text);
  list.hidden = true;
  async function load(read, { queues, dead_letter_topic }) {
    const revivable = sum(queues, (row) => row.revivable);
    [node.hidden, revive.hidden] = [!revivable && !!dead_letter_topic, !revivable];
    const settings = h("a", { href: route("queues", group, "settings") }, "Set errors.deadletterqueue.topic.name");
    patch(text, [
      h(
        "span",
        {},
        `${revivable ? records(revivable) : "No records"} can be delivered again. Without a dead-letter topic, the `,
        "broker remembers the last 10,000 records per partition that were rejected or reached the delivery limit, ",
        "for as long as their topic retains them. ",
        dead_letter_topic
          ? []
          : [settings, " and errors.deadletterqueue.copy.record.enable to keep copies of them. ", TOPIC_HINT],
      ),
    ]);
    list.hidden = !revivable || !!dead_letter_topic;
    if (list.hidden) return;
    const [page] = await read(command("queue dead-letters", [group], "--protocol", "kafka", "--count", PAGE_RECORDS));
    list.show(page.dead_letters.map(toRow));
  }
  return { parts: [node, list], load };
}

function showDeadLetter(letter) {
  const { origin, content } = letter;
  const facts = {
    Reason: letter.message ?? "unknown",
    Deliveries: count(letter.delivery_count),
    Origin: origin ? h("a", { href: recordRoute(origin) }, originText(origin)) : "unknown",
    Content: { copied: "copied into the dead letter", origin: "read from the origin" }[content] ?? letter.error,
  };
  const lines = Object.entries(facts).map(([name, value]) => h("p", {}, h("small", {}, `${name}: `), value));
  showRecord(letter, h("div", {}, lines));
}

function deadLetterTable(kind, tools) {
  const actions = ({ letter, ...preview }) => [
    h(
      "button",
      {
        "aria-label": `Open offset ${letter.offset} of partition ${letter.partition}`,
        onclick: () => showDeadLetter(letter),
      },
      "Open",
    ),
    letter.redriven ? h("span", { class: "good" }, "Redriven") : redriveRecord(letter, letter.origin?.topic, preview),
  ];
  const columns = [
    { title: "Actions", show: actions },
    { key: "time", title: "Time (UTC)" },
    ...kind.columns,
    "origin",
    ...CONTENT_COLUMNS,
  ];
  return table(kind.title, columns, { empty: `No ${kind.title.toLowerCase()}.`, tools, narrow: ["reason", "key", "value"] });
}

const toRow = (letter) => ({
  letter,
  time: time(letter.timestamp),
  reason: Object.hasOwn(REASONS, letter.reason) ? REASONS[letter.reason] : letter.reason,
  group: letter.group,
  deliveries: letter.delivery_count,
  origin: letter.origin && originText(letter.origin),
  key: formatField(letter, "key", "Text", PREVIEW_BYTES_MAX),
  value: formatField(letter, "value", "Text", PREVIEW_BYTES_MAX),
});

/** Returns a table that follows the newest records until the user pages back. `load` runs the command `verb`. */
function pagedTable(kind, verb, name) {
  let [cursor, olderCursor] = [null, null];
  const turnTo = (select) => () => {
    cursor = select();
    dispatchEvent(new Event("changed"));
  };
  const [newest, older] = [
    h("button", { type: "button", hidden: true, onclick: turnTo(() => null) }, "Newest"),
    h("button", { type: "button", hidden: true, onclick: turnTo(() => olderCursor) }, "Older"),
  ];
  const topicTools = h("div", { class: "bar" });
  const list = deadLetterTable(kind, [topicTools, newest, older]);
  list.hidden = true;
  async function load(read, options = []) {
    const limits = ["--count", PAGE_RECORDS, "--time-limit-ms", STEP_MS];
    const [page] = await read(command(verb, [name], options, limits, option("--cursor", cursor)));
    list.hidden = !page.topic;
    if (page.topic) patch(topicTools, [link("topics", page.topic), redriveAll(page.topic, kind)]);
    [olderCursor, older.hidden, newest.hidden] = [page.cursor, !page.cursor, !cursor];
    list.show(page.dead_letters.map(toRow));
  }
  return { list, load, isPaused: () => cursor !== null };
}

/** Returns the tab for a group's dead letters. Only a share group has records that can be revived. */
export function deadLetters(group, { isShareGroup = true } = {}) {
  const { list, load, isPaused } = pagedTable(DEAD_LETTERS, "queue dead-letters", group);
  const revivable = revivablePanel(group);
  async function refresh(read, description) {
    const topic = description.dead_letter_topic;
    list.hidden = !topic;
    if (isShareGroup) await revivable.load(read, description);
    if (topic) await load(read, option("--topic", topic));
  }
  return { parts: isShareGroup ? [...revivable.parts, list] : [list], refresh, isPaused };
}

/** Returns the list of a topic's parked half messages, which is hidden until there are any. */
export function parkedHalfMessages(topic) {
  const { list, load, isPaused } = pagedTable(PARKED, "half parked", topic);
  return { parts: [list], refresh: (read) => load(read), isPaused };
}
