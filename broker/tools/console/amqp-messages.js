// Shows the next messages of an AMQP queue with `corelane queue peek`, which does not change their state.

import { closeButton, dialog } from "./action.js";
import { command, option, runCommand } from "./call.js";
import { lastDeath, redriveMessage } from "./record-actions.js";
import { FORMAT_FIELD, PREVIEW_BYTES_MAX, amqpProperties, codeColumn, copyButton, formatField } from "./records.js";
import { count, field, h, optionalColumn, size, table } from "./view.js";

export const BODY_BYTES_MAX = 32 << 10;
/** The number of messages of a peek, and the bytes of each body. The console limits the output of a command. */
const PEEK_SIZES = [
  { messages: 50, bodyBytes: BODY_BYTES_MAX },
  { messages: 1000, bodyBytes: 2 << 10 },
  { messages: 10_000, bodyBytes: 256 },
];

/** Returns a message's body in the form that `formatField` expects. */
export function body({ value, value_base64, size_bytes }, bodyBytes) {
  if (value != null) return { value };
  if (size_bytes <= bodyBytes) return { value_base64 };
  // Text that was truncated in the middle of a character is not binary.
  try {
    const bytes = Uint8Array.from(atob(value_base64), (char) => char.charCodeAt(0));
    return { value: new TextDecoder("utf-8", { fatal: true }).decode(bytes, { stream: true }) };
  } catch {
    return { value_base64 };
  }
}

function showMessage({ message, number, bodyBytes }) {
  showBody(`Message ${number}`, body(message, bodyBytes), message.size_bytes, amqpProperties(message), bodyBytes);
}

/** Opens a dialog with the start of a message body, which has `sizeBytes` in all, below the optional `details`. */
export function showBody(title, content, sizeBytes, details = "", shownBytes = BODY_BYTES_MAX) {
  const [choice, text, isTruncated] = [field(FORMAT_FIELD), h("pre"), sizeBytes > shownBytes];
  choice.oninput = () => (text.textContent = formatField(content, "value", choice.control.value, BODY_BYTES_MAX));
  choice.oninput();
  const extent = size(sizeBytes) + (isTruncated ? `, of which ${size(shownBytes)} are shown` : "");
  dialog(
    title,
    details,
    choice,
    h("div", {}, h("small", {}, `Body (${extent})`), text),
    h("div", { class: "bar" }, closeButton("Close"), !isTruncated && copyButton("Copy body", content.value)),
  );
}

export function messages(vhost, queue, ...tools) {
  let isStream = false;
  const buttons = (row) => [
    h("button", { "aria-label": `Open message ${row.number}`, onclick: () => showMessage(row) }, "Open"),
    row.record && !isStream && redriveMessage({ vhost, name: queue }, row.record, row.properties, { value: row.body }),
  ];
  const columns = [
    { title: "Message", show: buttons },
    codeColumn("body"),
    optionalColumn("reason"),
    optionalColumn("origin", { title: "Died in" }),
    optionalColumn("message_id", { title: "Message ID" }),
    "routing_key",
    "exchange",
    "size_bytes",
    { key: "redelivered", show: (row) => (row.redelivered ? "yes" : "no") },
  ];
  const peek = h("button", { type: "button" }, "Peek");
  const more = h("button", { type: "button", hidden: true }, "Load more");
  const empty = "The queue has no ready messages, apart from any that wait for redelivery.";
  const list = table("Next messages", columns, { tools: [...tools, peek, more], empty, narrow: ["body", "reason"] });
  const hint = h("small", {}, "Peek shows the next ready messages, and leaves them in the queue.");
  let sizeIndex = 0;
  more.onclick = () => {
    sizeIndex = Math.min(sizeIndex + 1, PEEK_SIZES.length - 1);
    peek.onclick();
  };
  const errorBox = h("p", { class: "error", role: "alert" });
  list.firstChild.after(hint, errorBox);
  let [hasPeeked, figures] = [false];
  /** Peeks again if the description of the queue shows that its messages may have changed. */
  list.follow = async ({ ready, in_flight, deliver_per_second, type }) => {
    isStream = type === "stream";
    const previous = figures;
    figures = `${ready} ${in_flight}`;
    const isOld = figures !== previous || deliver_per_second > 0 || errorBox.textContent;
    if (hasPeeked && isOld) await peek.onclick();
  };
  peek.onclick = async () => {
    hasPeeked = true;
    peek.disabled = true;
    const { messages: wanted, bodyBytes } = PEEK_SIZES[sizeIndex];
    const limits = ["--count", wanted, "--truncate", bodyBytes];
    const args = command("queue peek", [queue], option("--vhost", vhost), limits);
    const { code, stderr, values } = await runCommand(args).catch((error) => ({ stderr: error.message }));
    [peek.disabled, errorBox.textContent] = [false, code === 0 ? "" : stderr];
    if (code !== 0) return;
    more.hidden = values.length < wanted || sizeIndex === PEEK_SIZES.length - 1;
    hint.textContent = `Peek shows the next ready messages, at most ${count(wanted)} or 16 MiB, and leaves them in the queue.`;
    // Remove the old rows first, or their buttons would remain and open the old messages.
    list.show([]);
    list.show(
      values.map((message, index) => ({
        ...message,
        message,
        number: index + 1,
        bodyBytes,
        reason: lastDeath(message.properties)?.reason.replaceAll("_", " "),
        origin: lastDeath(message.properties)?.queue,
        message_id: message.properties.message_id,
        exchange: message.exchange || "amq.default",
        body: formatField(body(message, bodyBytes), "value", "Text", PREVIEW_BYTES_MAX),
      })),
    );
  };
  return list;
}
