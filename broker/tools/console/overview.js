// The Overview page: the cluster's state from `corelane status`, and its history from the node that serves the
// console.

import { attentionPanel, backlogChart, backlogTable } from "./attention.js";
import { fetchJson } from "./call.js";
import { healthLabel, stateLabel } from "./health.js";
import { showStatus } from "./menu.js";
import { PROTOCOL_COLUMN } from "./resources.js";
import {
  RATE_COLUMNS,
  chart,
  count,
  duration,
  h,
  internalTopicsNote,
  link,
  patch,
  route,
  size,
  table,
  tiles,
  usageBar,
  warningCount,
} from "./view.js";

/** Returns a section with one bar for each core, grouped by node. */
function coreLoads() {
  const rows = h("div", { class: "cores" });
  const node = h("section", { hidden: true }, h("h2", {}, "Load per core"), rows);
  const core = ({ shard, load }) =>
    h("small", {}, `Shard ${shard}`, usageBar(load, 1), h("b", {}, ` ${Math.round(100 * load)}%`));
  node.show = (cores = []) => {
    node.hidden = !cores.length;
    const byNode = [...Map.groupBy(cores, (row) => row.node)];
    patch(
      rows,
      byNode.map(([id, own]) => h("div", { class: "bar" }, h("span", {}, `Node ${id}`), own.map(core))),
    );
  };
  return node;
}

function protocolTable() {
  // Fetched Kafka records are not counted, so that cell has only the bytes.
  const traffic = (side, title) => ({
    key: `bytes_${side}`,
    title,
    show: ({ [`bytes_${side}`]: bytes, [`messages_${side}`]: messages }) => [
      `${size(bytes)}/s`,
      messages != null && h("small", { class: "wrapped" }, `${count(messages)} messages/s`),
    ],
  });
  const discarded = (row) => (row.discarded ? h("a", { href: route("discards") }, count(row.discarded)) : count(row.discarded));
  const columns = [
    PROTOCOL_COLUMN,
    traffic("in", "In"),
    traffic("out", "Out"),
    { key: "discards", title: "Discards/s", show: (row) => warningCount(row.discards) },
    { key: "discarded", title: "Discarded in total", show: discarded },
  ];
  const node = table("Traffic by protocol", columns, { narrow: ["bytes_in", "bytes_out"] });
  node.hidden = true;
  return node;
}

/** Returns a chart of the summed message rates of some protocols in the whole cluster. `load()` updates it. */
export function messageRateChart(...protocols) {
  const node = chart("Message rates of the cluster", ["Publish", "Deliver"], (rate) => `${count(rate)}/s`);
  node.load = async () => {
    const history = await fetchJson("console/history");
    const total = (rates, side) => protocols.reduce((sum, name) => sum + rates[history.protocols.indexOf(name)][side], 0);
    const values = (rates) => (rates ? [total(rates, 0), total(rates, 1)] : []);
    node.show((history?.samples ?? []).map((sample) => ({ at: sample[0], values: values(sample[6]) })));
  };
  return node;
}

/** Returns a tile for the forwards in each state that needs attention. */
function forwardTiles(forwards) {
  const tile = (total, style) => h("a", { class: style, href: route("forwards") }, count(total));
  return {
    ...(forwards?.paused > 0 && { "Paused forwards": tile(forwards.paused, "bad") }),
    ...(forwards?.unowned > 0 && { "Unowned forwards": tile(forwards.unowned, "warning") }),
  };
}

export function overview() {
  const [summary, protocols, cores] = [tiles(), protocolTable(), coreLoads()];
  const [attention, backlogs, totalBacklog] = [attentionPanel(), backlogTable(), backlogChart("Total backlog")];
  backlogs.hidden = totalBacklog.hidden = true;
  // Each chart selects its values from a sample of console/history.
  const charts = [
    [chart("Throughput", ["in", "out"], (rate) => `${size(rate)}/s`), (sample) => sample.slice(1, 3)],
    [chart("Record rate", ["in"], (rate) => `${count(rate)}/s`), (sample) => [sample[3]]],
    [chart("Produce latency", ["p50", "p99"], duration), (sample) => sample[4] ?? []],
    [chart("fsync latency", ["p50", "p99"], duration), (sample) => sample[5] ?? []],
  ];
  const diskUsage = ({ free_bytes: free, disk_bytes: total }) =>
    total ? h("span", { class: "wrapped" }, `${size(free)} free of ${size(total)}`, usageBar(total - free, total)) : "–";
  const brokers = table(
    "Brokers",
    [
      "broker",
      { key: "state", show: (row) => stateLabel(row.state) },
      "address",
      { key: "io_backend", title: "I/O backend" },
      { key: "leads", bar: true },
      { key: "records_bytes", title: "Data" },
      { key: "free_bytes", title: "Disk", show: diskUsage },
    ],
    { tools: [internalTopicsNote()], narrow: ["state", "free_bytes"] },
  );
  const slowPaths = table("Slow paths", [
    "broker",
    "path",
    { key: "reason", show: (row) => h("span", { class: "wrapped" }, row.reason) },
  ]);
  slowPaths.hidden = true;
  const singleCopies = table("Topics with a single copy", [{ key: "topic", show: (row) => link("topics", row.topic) }], {
    tools: [h("small", {}, "A failed node loses their records. To add replicas, run corelane cluster balance --replicas N.")],
  });
  singleCopies.hidden = true;
  const busiest = table(
    "Busiest topics",
    [{ key: "topic", show: (row) => link("topics", row.topic) }, ...RATE_COLUMNS],
    {
      empty: "No traffic in the last few seconds.",
      narrow: ["in_byte_rate", "out_byte_rate"],
    },
  );
  async function refreshCharts() {
    const history = await fetchJson("console/history");
    for (const [node, select] of charts)
      node.show((history?.samples ?? []).map((sample) => ({ at: sample[0], values: select(sample) })));
  }
  async function refreshStatus(read) {
    const [status] = await read(["status", "--history"]).catch((error) => {
      // Do not leave an earlier verdict on display.
      summary.show({ Health: healthLabel("unknown") });
      attention.show(null);
      throw error;
    });
    const internal =
      status.internal_partitions > 0 && h("small", {}, ` + ${count(status.internal_partitions)} internal`);
    const asyncCounts = [
      status.async_topics > 0 && `${count(status.async_topics)} with async durability`,
      status.async_replication_topics > 0 && `${count(status.async_replication_topics)} with async replication`,
    ].filter(Boolean);
    const asyncTopics = asyncCounts.length > 0 && h("small", {}, ` (${asyncCounts.join(", ")})`);
    summary.show({
      Health: healthLabel(status.health),
      "Brokers running": `${status.brokers.filter((row) => row.state !== "down").length} of ${status.brokers.length}`,
      Topics: [count(status.topics), asyncTopics],
      Partitions: [count(status.partitions), internal],
      Groups: count(status.groups),
      ...(status.single_copy_topics > 0 && {
        "Topics with a single copy": h("span", { class: "warning" }, count(status.single_copy_topics)),
      }),
      ...forwardTiles(status.forwards),
    });
    showStatus(status);
    attention.show(status);
    [backlogs.hidden, totalBacklog.hidden] = [!status.backlogs, !status.history];
    backlogs.show(status.backlogs ?? []);
    totalBacklog.show(status.history, status.health === "unavailable" && { lag: null });
    const isUsed = ({ protocol, messages_in, discarded }) =>
      protocol === "kafka" || status.features?.includes(protocol) || messages_in > 0 || discarded > 0;
    protocols.hidden = !status.protocols?.length;
    protocols.show(status.protocols?.filter(isUsed) ?? []);
    brokers.show(status.brokers);
    const taken = status.brokers.flatMap((row) => (row.slow_paths ?? []).map((path) => ({ broker: row.broker, ...path })));
    slowPaths.hidden = !taken.length;
    slowPaths.show(taken);
    singleCopies.hidden = !status.single_copy_topics;
    singleCopies.show((status.single_copy_topic_names ?? []).map((topic) => ({ topic })));
    cores.show(status.cores);
    busiest.hidden = !status.busiest_topics;
    busiest.show(status.busiest_topics ?? []);
  }
  return {
    title: "Overview",
    parts: [
      attention,
      summary,
      totalBacklog,
      backlogs,
      protocols,
      h(
        "div",
        { class: "charts" },
        charts.map(([node]) => node),
      ),
      brokers,
      singleCopies,
      slowPaths,
      h("div", { class: "charts" }, busiest, cores),
    ],
    refresh: (read) => Promise.all([refreshStatus(read), refreshCharts()]),
    readsHealth: true,
  };
}
