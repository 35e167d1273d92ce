// The tabs of a topic for its pending delayed records and its undecided and parked half messages.

import { command, option } from "./call.js";
import { parkedHalfMessages } from "./dead-letters.js";
import { recordActions } from "./record-actions.js";
import { CONTENT_COLUMNS, ID_COLUMN, STATE_COLUMN, openButton, time, toRow } from "./records.js";
import { count, duration, field, formValues, h, size, table, tiles } from "./view.js";

/** The number of records that one command loads. */
const PAGE_RECORDS = 50;
/** How long one command may take. */
const STEP_MS = 2000;

/** Returns a tab that follows the first page of the command `verb` until the user turns to another. */
function listing(verb, topic, { title, empty, columns, figures }) {
  let [cursor, nextCursor, query] = [null, null, {}];
  const turnTo = (select) => () => {
    cursor = select();
    dispatchEvent(new Event("changed"));
  };
  const [first, next] = [
    h("button", { type: "button", hidden: true, onclick: turnTo(() => null) }, "First page"),
    h("button", { type: "button", hidden: true, onclick: turnTo(() => nextCursor) }, "Next page"),
  ];
  const buttons = { title: "Actions", show: (row) => [openButton(row), ...recordActions(row)] };
  const fields = [
    { name: "key", label: "Key", placeholder: "any", size: 14 },
    { name: "message_id", label: "Message ID", placeholder: "any", size: 14 },
  ];
  const form = h("form", { class: "bar" }, fields.map(field), h("button", { type: "submit" }, "Search"));
  const list = table(title, [buttons, ID_COLUMN, ...columns, ...CONTENT_COLUMNS], {
    empty: () =>
      nextCursor ? "None so far. Select Next page to search further." : query.key || query.message_id ? "No matches." : empty,
    tools: [first, next],
    narrow: ["due", "key", "value"],
  });
  list.firstChild.after(form);
  form.onsubmit = (event) => {
    event.preventDefault();
    query = formValues(form);
    list.reset();
    first.click();
  };
  const summary = tiles();
  async function refresh(read) {
    const limits = ["--count", PAGE_RECORDS, "--time-limit-ms", STEP_MS];
    const conditions = [...option("--key", query.key), ...option("--msg-id", query.message_id)];
    // The topic follows `--`, because it may have the name of a subcommand.
    const [page] = await read([...command(verb, [], conditions, limits, option("--cursor", cursor)), "--", topic]);
    [nextCursor, next.hidden, first.hidden] = [page.cursor, !page.cursor, !cursor];
    summary.show({ ...figures(page), "Kept beyond retention": size(page.pinned_bytes) });
    list.show(
      page.records.map((record) => ({
        ...toRow(record),
        due: time(record.due_timestamp ?? -1),
        appended: time(record.appended_timestamp ?? -1),
        group: record.half_group,
      })),
    );
  }
  return { parts: [summary, list], refresh, isPaused: () => cursor !== null };
}

export const timers = (topic) =>
  listing("timers", topic, {
    title: "Pending delayed records",
    empty: "No delayed record is pending.",
    columns: [{ key: "due", title: "Due (UTC)" }, STATE_COLUMN],
    figures: (page) => ({
      Pending: count(page.pending),
      "Next due in": duration(page.next_due_timestamp && Math.max(0, page.next_due_timestamp - Date.now())),
      "Timer lag": duration(page.lag_ms),
    }),
  });

const undecided = (topic) =>
  listing("half list", topic, {
    title: "Undecided half messages",
    empty: "No half message is undecided.",
    columns: [{ key: "appended", title: "Sent (UTC)" }, "group"],
    figures: (page) => ({ Undecided: count(page.undecided) }),
  });

export function halfMessages(topic) {
  const lists = [undecided(topic), parkedHalfMessages(topic)];
  return {
    parts: lists.flatMap((list) => list.parts),
    refresh: (read) => Promise.all(lists.map((list) => list.refresh(read))),
    isPaused: () => lists.some((list) => list.isPaused()),
  };
}
