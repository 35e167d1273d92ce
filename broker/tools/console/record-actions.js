// The actions on a single dead letter, delayed record or half message. Every table that shows such a record has them.

import { action } from "./action.js";
import { command, option } from "./call.js";
import { h } from "./view.js";

/**
 * @typedef {{ vhost: string, name: string }} Queue An AMQP queue.
 * @typedef {{ headers?: Record<string, any> }} Properties The properties of an AMQP message.
 * @typedef {object} FoundRecord A record as `search`, `timers` or `queue dead-letters` prints it.
 * @property {string} topic
 * @property {number} partition
 * @property {number} offset
 * @property {number} timestamp
 * @property {{ key: string, value?: string }[]} headers
 * @property {string} [state]
 * @property {number | null} [due_timestamp]
 * @property {{ properties: Properties }} [amqp]
 * @typedef {{ key?: string | null, value?: string | null }} Preview The start of a record's key and value.
 */

export const OTHER_GROUPS_WARNING = "Every group that reads the target topic receives the redriven records as new ones.";
export const UNDECIDED_WARNING = "Redriven half messages are undecided, and get check-backs again.";

/**
 * Returns a button that runs `args`, and whose dialog shows the record.
 * @param {string} name
 * @param {string} title
 * @param {Preview} preview
 * @param {{ args: (form: Record<string, string>) => string[], [option: string]: unknown }} spec
 * @returns {HTMLElement}
 */
function recordAction(name, title, { key, value }, spec) {
  const lines = [key != null && `Key: ${key}`, value != null && `Value: ${value}`].filter(Boolean);
  const button = action(name, title, { details: h("div", {}, lines.map((line) => h("p", {}, h("code", {}, line)))), ...spec });
  // A refresh keeps a button that equals its replacement, so the buttons of different records must differ.
  button.dataset.command = JSON.stringify(spec.args({}));
  return button;
}

/**
 * Returns the newest entry of the header `x-death`, which a client may also have written.
 * @param {Properties | undefined} properties
 * @returns {{ queue: string, reason: string } | undefined}
 */
export function lastDeath(properties) {
  const death = properties?.headers?.["x-death"]?.[0];
  return typeof death?.queue === "string" ? { queue: death.queue, reason: String(death.reason ?? "") } : undefined;
}

/** @type {(results: { redriven: number, targets: { queue?: string, topic?: string }[] }[]) => HTMLElement[]} */
const reportRedrive = ([{ redriven, targets }]) =>
  redriven ? [h("p", { class: "good" }, `Done. Redrove 1 record to ${targets[0].queue ?? targets[0].topic}.`)] : [];

/**
 * Returns the action that moves one message of an AMQP queue. Unless the message has died in another queue, the user must
 * name the target, as for the error queues that frameworks fill themselves.
 * @param {Queue} queue
 * @param {string} record The message's offset, or its name from `queue peek`.
 * @param {Properties | undefined} properties
 * @param {Preview} preview
 * @returns {HTMLElement}
 */
export function redriveMessage({ vhost, name }, record, properties, preview) {
  const origin = lastDeath(properties)?.queue;
  const isDeadLetter = origin !== undefined && origin !== name;
  const verb = isDeadLetter ? "Redrive" : "Move";
  const source = [...option("--queue", name), ...option("--vhost", vhost), "--record", record];
  return recordAction(verb, `${verb} offset ${record.split("@")[0]} of ${name}`, preview, {
    warning: `This message leaves ${name} once its target has stored it.`,
    fields: [{ name: "to", label: "Target queue", placeholder: isDeadLetter && origin, required: !isDeadLetter }],
    args: (form) => command("redrive", [], source, option("--to", form.to)),
    report: reportRedrive,
  });
}

/**
 * Returns the action that copies one record of a dead-letter topic to its `origin`, or to a topic that the user names.
 * @param {FoundRecord} record
 * @param {string | undefined} origin
 * @param {Preview} preview
 * @returns {HTMLElement}
 */
export function redriveRecord({ topic, partition, offset, headers }, origin, preview) {
  return recordAction("Redrive", `Redrive offset ${offset} of partition ${partition}`, preview, {
    warning: headers.some(({ key }) => key === "x-half") ? UNDECIDED_WARNING : OTHER_GROUPS_WARNING,
    fields: [{ name: "to", label: "Target topic", placeholder: origin ?? "the topic that it came from" }],
    args: (form) => command("redrive", [], option("--from", topic), "--record", `${partition}/${offset}`, option("--to", form.to)),
    report: reportRedrive,
  });
}

/**
 * Returns the action that delivers one record again which a share group gave up without a dead-letter topic.
 * @param {string} group
 * @param {{ topic: string, partition: number, offset: number }} record
 * @param {Preview} preview
 * @returns {HTMLElement}
 */
export function reviveRecord(group, { topic, partition, offset }, preview) {
  const source = [...option("--queue", group), "--protocol", "kafka", ...option("--record", `${topic}/${partition}/${offset}`)];
  return recordAction("Revive", `Revive ${topic}-${partition}-${offset} in ${group}`, preview, {
    warning: "Only this group receives the record again, with its delivery count reset.",
    args: () => command("redrive", [], source),
    report: () => [h("p", { class: "good" }, "Done. 1 record will be delivered again.")],
  });
}

/**
 * Returns the actions that the state of a record allows.
 * @param {{ id: string, record: FoundRecord } & Preview} row
 * @param {Queue[]} queues The AMQP queues that may hold the record.
 * @returns {HTMLElement[]}
 */
export function recordActions(row, queues = []) {
  const { id, record } = row;
  // The timestamp keeps a stale page from deciding about another record that has reused the offset.
  /** @type {(name: string, verb: string, warning: string, dismiss?: string) => HTMLElement} */
  const decision = (name, verb, warning, dismiss) =>
    recordAction(name, `${name} ${id}`, row, { warning, dismiss, args: () => command(verb, [`${id}@${record.timestamp}`]) });
  if (record.state === "delayed" || (record.state === "uncommitted" && record.due_timestamp))
    return [decision("Cancel delivery", "timers cancel", "The record is never delivered.", "Keep")];
  if (record.state === "undecided")
    return [
      decision("Commit", "half commit", "Consumers receive the message. The decision is final."),
      decision("Roll back", "half rollback", "The message is never delivered. The decision is final."),
    ];
  if (record.state !== "visible") return [];
  const origin = record.headers.findLast(({ key }) => key === "__dlq.errors.topic")?.value;
  // RocketMQ's dead letters are in GROUP.DLQ.
  if (origin || record.topic.endsWith(".DLQ")) return [redriveRecord(record, origin, row)];
  const death = lastDeath(record.amqp?.properties);
  const holders = queues.filter(({ name }) => death && death.queue !== name);
  return holders.map((queue) => redriveMessage(queue, String(record.offset), record.amqp?.properties, row));
}
