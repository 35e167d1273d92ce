// The Nodes page with its replica map.

import { action } from "./action.js";
import { command } from "./call.js";
import { stateLabel } from "./health.js";
import { recentMoves } from "./shards.js";
import { count, h, internalTopicsNote, link, size, table, usageBar } from "./view.js";

/** Maximum number of replicas drawn per topic and node. */
const REPLICAS_DRAWN_MAX = 64;
const DISK_CLASSES = { online: "good", "read-only": "warning", offline: "bad" };
const STATES = { lagging: "out of sync", leader: "leader", follower: "follower", unknown: "unknown" };

/** Returns the cell of a figure with its share of `total`. A node that does not respond has none. */
const usage = (value, total, text) => (value == null ? "–" : [text, usageBar(value, total)]);
const RESOURCE_COLUMNS = [
  "node",
  { key: "cpu_percent", title: "CPU", show: (row) => usage(row.cpu_percent, 100, `${row.cpu_percent}%`) },
  { key: "memory_bytes", show: (row) => usage(row.memory_bytes, row.memory_limit_bytes, size(row.memory_bytes)) },
  "memory_limit_bytes",
  "cores",
  "uptime_ms",
  "version",
];

/** Draws one marker for each replica that `node` hosts among `partitions`. */
function replicas({ partitions, isKnown }, node) {
  function stateOf(partition) {
    if (!isKnown) return "unknown";
    return partition.leader === node ? "leader" : partition.in_sync.includes(node) ? "follower" : "lagging";
  }
  const byState = Object.groupBy(
    partitions.filter((partition) => partition.replicas.includes(node)),
    stateOf,
  );
  const states = Object.keys(STATES).filter((state) => byState[state]);
  const hosted = states.flatMap((state) => byState[state]);
  const drawn = hosted.slice(0, REPLICAS_DRAWN_MAX).map((partition) =>
    h("span", {
      class: `replica ${stateOf(partition)}`,
      title: `partition ${partition.partition}: ${STATES[stateOf(partition)]}`,
    }),
  );
  const label = states.map((state) => `${byState[state].length} ${STATES[state]}`).join(", ") || "none";
  return h(
    "div",
    { class: "replicas", role: "img", "aria-label": label },
    drawn,
    hosted.length > drawn.length && h("small", {}, `+${hosted.length - drawn.length}`),
  );
}

/** Describes the output of `cluster balance`: the load of each node, the reassignments and the closing message. */
function balanceReport(results) {
  const summary = results.find((result) => result.nodes);
  if (!summary) return [];
  const change = (key, title, format) => ({
    key,
    title,
    show: (row) => [...new Set([row[key], row[`new_${key}`]].map(format))].join(" → "),
  });
  const toCopy = { key: "copy_bytes", title: "To copy" };
  const loads = table("Load before and after", [
    "node",
    change("replicas", "Replicas", count),
    change("leaders", "Leaders", count),
    change("stored_bytes", "Stored", size),
    change("traffic_byte_rate", "Traffic per second", size),
    toCopy,
  ]);
  loads.classList.add("wide");
  loads.show(summary.nodes);
  const changes = table("Planned changes", ["topic", "partition", "leader", "new_leader", "replicas", "new_replicas", toCopy], {
    empty: "No changes.",
  });
  changes.show(results.filter((result) => result.topic));
  const notes = summary.notes.map((note) => h("p", { class: "warning" }, `Note: ${note}.`));
  const messages = results.filter((result) => result.message).map(({ message }) => h("p", {}, `${message}.`));
  return [loads, changes, ...notes, ...messages];
}

export function nodes() {
  const state = { key: "state", show: (row) => stateLabel(row.state, row.leaving ? ", decommissioning" : "") };
  const list = table(
    "All nodes",
    ["node", state, "address", "role", "rack", { key: "leads", bar: true }, "replicas", "in_sync", "catching_up"],
    { tools: [internalTopicsNote()], narrow: ["state", "in_sync", "catching_up"] },
  );
  const resources = table("Resources", RESOURCE_COLUMNS, { narrow: ["cpu_percent", "memory_bytes"] });
  const diskState = { key: "state", show: (row) => h("span", { class: DISK_CLASSES[row.state] }, row.state) };
  const diskList = table("Disks", ["broker", "directory", diskState, "replicas", "stored_bytes", "free_bytes"], {
    narrow: ["state", "free_bytes"],
  });
  const legend = Object.entries(STATES).map(([state, label]) =>
    h("small", {}, h("span", { class: `replica ${state}` }), ` ${label}`),
  );
  const balance = action("Balance", "Balance the nodes", {
    args: (_, previewRows) => command("cluster balance", [], previewRows ? [] : "--dry-run"),
    preview: true,
    report: balanceReport,
  });
  const clear = action("Clear", "Clear loss reports", {
    count: true,
    args: () => command("cluster clear-losses", [], "--yes"),
    warning: "The reports are removed and no longer degrade the health. The files with the records are kept.",
  });
  const lossList = table(
    "Records that may have been lost",
    ["topic", "partition", "first_offset", "last_offset", "known_committed", "acknowledged_at_most", "node", "saved"],
    { tools: [clear] },
  );
  const losses = h("div", { hidden: true }, lossList);
  const [map, moves] = [h("div"), recentMoves()];
  const omitted = h("p", { hidden: true });
  async function refresh(read) {
    const [{ nodes, disks, partitions, partitions_omitted, controller, loss_reports }] = await read([
      "cluster",
      "status",
    ]);
    if (loss_reports) lossList.show((await read(["cluster", "losses"]))[0].reports);
    losses.hidden = !loss_reports;
    list.show(nodes);
    resources.show(nodes);
    omitted.hidden = !partitions_omitted;
    const shown = `${count(partitions.length)} of ${count(partitions.length + partitions_omitted)}`;
    omitted.textContent = `The map shows ${shown} partitions, including one of every replication state.`;
    diskList.show(disks);
    const ids = nodes.map((row) => row.node);
    if (map.dataset.nodes !== ids.join()) {
      map.dataset.nodes = ids.join();
      const columns = ids.map((id) => ({ title: `Node ${id}`, show: (row) => replicas(row, id) }));
      map.replaceChildren(
        table("Replica map", [{ key: "topic", show: (row) => link("topics", row.topic) }, ...columns], {
          tools: legend,
        }),
      );
    }
    const underReplicated = (partition) => partition.in_sync.length < partition.replicas.length;
    const topics = [...Map.groupBy(partitions, (partition) => partition.topic)].map(([topic, partitions]) => ({
      topic,
      partitions,
      isKnown: controller !== null,
      underReplicated: partitions.some(underReplicated),
    }));
    map.firstChild.show(
      topics.sort(
        (a, b) => b.underReplicated - a.underReplicated || a.topic.startsWith("__") - b.topic.startsWith("__"),
      ),
    );
    // An unresponsive node delays this list, so the page does not wait for it.
    moves.load(read);
  }
  const parts = [list, resources, losses, diskList, omitted, map, moves];
  return { title: "Nodes", tools: [balance], parts, refresh, readsHealth: true };
}
