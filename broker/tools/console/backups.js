// The Backups page, which shows the cluster backups in the object store and the operations on them.

import { action } from "./action.js";
import { command, option } from "./call.js";
import { duration, h, size, statusLabel, table, tiles } from "./view.js";

const source = (row) => ["--cluster", "--no-wait", `--id=${row.id}`, `--source-cluster=${row.cluster}`];

function backupActions(row) {
  const check = action("Check", `Check backup ${row.id}`, { args: () => command("backup check", [], source(row)) });
  const restore = action("Restore", `Restore backup ${row.id}`, {
    details: h("p", {}, "A cluster that is in use needs topics or a queue. Groups that have members keep their offsets."),
    fields: [
      { name: "topics", label: "Topics", placeholder: "A regular expression" },
      { name: "queue", label: "Or an AMQP queue" },
      { name: "vhost", label: "Virtual host of the queue", placeholder: "/" },
      { name: "as", label: "Restore under the name", placeholder: "the same name" },
    ],
    args: (form) => command("backup restore", [], source(row), ...["topics", "queue", "vhost", "as"].map((key) => option(`--${key}`, form[key]))),
  });
  const remove = action("Delete", `Delete backup ${row.id}`, {
    warning: "The backup cannot be restored afterwards.",
    details: row.topics != null && h("p", {}, h("b", {}, `Created: ${row.created}. Topics: ${row.topics}. Size: ${size(row.size_bytes)}.`)),
    args: () => command("backup delete", [String(row.id)], ["--no-wait"]),
  });
  return h("span", {}, check, " ", restore, " ", row.own ? remove : "");
}

export function backups() {
  const create = action("Back up now", "Create a cluster backup", {
    fields: [{ name: "full", label: "Upload all records again", type: "checkbox" }],
    args: (form) => command("backup create", [], ["--cluster", "--no-wait"], option("--full", form.full)),
  });
  const cancel = (row) =>
    ["preparing", "running", "retrying"].includes(row.state)
      ? action("Cancel", `Cancel operation ${row.number}`, {
          warning: "Canceling a restore deletes the topics that it has created.",
          dismiss: "Close",
          args: () => ["backup", "cancel", row.number],
        })
      : "";
  const summary = tiles();
  const operations = table("Operations", [
    "number",
    "operation",
    "backup",
    { key: "state", show: (row) => statusLabel(!row.error, row.state) },
    "started",
    { title: "Progress", show: (row) => `${size(row.done_bytes)} of ${size(row.total_bytes)}` },
    "error",
    { title: "Actions", show: cancel },
  ]);
  const cluster = { key: "cluster", show: (row) => (row.own ? "This cluster" : row.cluster) };
  const scheduled = { key: "scheduled", show: (row) => (row.error ? "" : row.scheduled ? "Yes" : "No") };
  const columns = [cluster, "id", "created", scheduled, "topics", "size_bytes", "added_bytes", "error"];
  const list = table("Backups", [...columns, { title: "Actions", show: backupActions }], {
    empty: "No backups. Cluster backups are stored at remote.log.storage.url.",
  });
  const time = (text, fallback) => (text ? `${text.slice(0, 19).replace("T", " ")} UTC` : fallback);
  const notes = table("Notes of restores", ["number", "note"]);
  notes.hidden = true;
  let listedAfter;
  return {
    title: "Backups",
    tools: [create],
    parts: [summary, list, operations, notes],
    async refresh(read) {
      const [status] = await read(["backup", "status"]);
      summary.show({
        "Last backup": time(status.last_backup, "None"),
        "Next backup": time(status.next_backup, "Not scheduled"),
        Interval: duration(status.interval_ms),
        "Scheduled backups to keep": String(status.keep),
      });
      operations.show(status.operations);
      const noted = status.operations.flatMap(({ number, notes = [] }) => notes.map((note) => ({ number, note })));
      notes.show(noted);
      notes.hidden = !noted.length;
      // Object stores charge for requests, so the backups are listed again only after an operation has advanced.
      const latest = `${status.operations[0]?.number} ${status.operations[0]?.state}`;
      if (latest !== listedAfter) list.show(status.url ? (await read(["backup", "list"]))[0] : []);
      listedAfter = latest;
    },
  };
}
