// The Overview page: cluster state from `corelane status`, and this node's rates, computed from consecutive
// scrapes of its metrics.

import { chart, count, duration, h, usageBar, size, sum, table, tiles, statusLabel } from "./view.js";

const history = { traffic: [], records: [], produce: [], disk: [] };

async function scrape() {
  const lines = (await (await fetch("metrics")).text()).split("\n").filter((line) => line.startsWith("corelane_"));
  return new Map(
    lines.map((line) => [
      line.slice("corelane_".length, line.lastIndexOf(" ")),
      Number(line.slice(line.lastIndexOf(" "))),
    ]),
  );
}

/** Estimates p50 and p99, in milliseconds, from the increase of a histogram's buckets between two scrapes. */
function quantiles(deltas, name, label = "") {
  const cumulative = new Map();
  for (const [series, delta] of deltas.filter(
    ([series]) => series.startsWith(`${name}_bucket`) && series.includes(label),
  )) {
    const bound = Number(series.match(/le="([^"]+)"/)[1].replace("Inf", "Infinity"));
    cumulative.set(bound, (cumulative.get(bound) ?? 0) + delta);
  }
  const buckets = [[0, 0], ...[...cumulative].sort(([a], [b]) => a - b)];
  return [0.5, 0.99].map((quantile) => {
    const rank = quantile * buckets.at(-1)[1];
    if (!rank) return null;
    const index = buckets.findIndex(([, count]) => count >= rank);
    const [[low, lowCount], [high, highCount]] = [buckets[index - 1], buckets[index]];
    return 1000 * (high === Infinity ? low : low + ((high - low) * (rank - lowCount)) / (highCount - lowCount));
  });
}

export function overview() {
  const summary = tiles();
  const traffic = chart("Throughput (this node)", ["in", "out"], (rate) => `${size(rate)}/s`, history.traffic);
  const records = chart("Record rate (this node)", ["in"], (rate) => `${count(rate)}/s`, history.records);
  const produce = chart("Produce latency", ["p50", "p99"], duration, history.produce);
  const disk = chart("fsync latency", ["p50", "p99"], duration, history.disk);
  const diskUsage = ({ free_bytes, disk_bytes }) =>
    disk_bytes
      ? [`${size(free_bytes)} free of ${size(disk_bytes)}`, usageBar(disk_bytes - free_bytes, disk_bytes)]
      : "–";
  const brokers = table("Brokers", [
    "broker",
    "address",
    { key: "leads", bar: true },
    { key: "records_bytes", title: "Data" },
    { key: "free_bytes", title: "Disk", show: diskUsage },
  ]);
  let previous;
  async function refresh(read) {
    const [[status], metrics] = await Promise.all([read(["status"]), scrape().catch(() => new Map())]);
    const issue = [
      [status.leaderless, "Offline partitions"],
      [metrics.get("nodes_fenced"), "Node down"],
      [status.problems.length || !metrics.get("ready"), "Unhealthy"],
      [status.under_replicated, "Under-replicated"],
    ].find(([applies]) => applies)?.[1];
    summary.show({
      State: statusLabel(!issue, issue ?? "Healthy"),
      Topics: count(status.topics),
      Partitions: count(status.partitions),
      Groups: count(status.groups),
      Uptime: duration(1000 * (metrics.get("uptime_seconds") ?? 0)),
    });
    brokers.show(status.brokers);
    const seconds = metrics.get("uptime_seconds") - previous?.get("uptime_seconds");
    if (seconds > 0) {
      const deltas = [...metrics].map(([series, value]) => [series, Math.max(0, value - (previous.get(series) ?? 0))]);
      const rate = (name) => sum(deltas, ([series, delta]) => (series.startsWith(name) ? delta : 0)) / seconds;
      traffic.add(rate("appended_bytes_total"), rate("fetch_read_bytes_total"));
      records.add(rate("appended_records_total"));
      produce.add(...quantiles(deltas, "request_latency_seconds", 'api="Produce"'));
      disk.add(...quantiles(deltas, "commit_latency_seconds"));
    }
    previous = metrics;
  }
  return {
    title: "Overview",
    parts: [summary, h("div", { class: "charts" }, traffic, records, produce, disk), brokers],
    refresh,
  };
}
