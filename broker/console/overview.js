// The cluster by `corelane status`, and this node's rates from two looks at its metrics.

import { chart, count, duration, h, share, size, sum, table, tiles, verdict } from "./view.js";

const history = { traffic: [], records: [], produce: [], disk: [] };

async function scrape() {
  const lines = (await (await fetch("metrics")).text()).split("\n").filter((line) => line.startsWith("corelane_"));
  return new Map(lines.map((line) => [line.slice("corelane_".length, line.lastIndexOf(" ")), Number(line.slice(line.lastIndexOf(" ")))]));
}

/** In ms, of a histogram whose bounds double. */
function quantiles(growth, name, label = "") {
  const below = new Map();
  for (const [series, more] of growth.filter(([series]) => series.startsWith(`${name}_bucket`) && series.includes(label))) {
    const bound = Number(series.match(/le="([^"]+)"/)[1].replace("Inf", "Infinity"));
    below.set(bound, (below.get(bound) ?? 0) + more);
  }
  const buckets = [[0, 0], ...[...below].sort(([a], [b]) => a - b)];
  return [0.5, 0.99].map((part) => {
    const rank = part * buckets.at(-1)[1];
    if (!rank) return null;
    const at = buckets.findIndex(([, count]) => count >= rank);
    const [[low, before], [high, until]] = [buckets[at - 1], buckets[at]];
    return 1000 * (high === Infinity ? low : low + ((high - low) * (rank - before)) / (until - before));
  });
}

export function overview() {
  const figures = tiles();
  const traffic = chart("Traffic of this node", ["in", "out"], (rate) => `${size(rate)}/s`, history.traffic);
  const records = chart("Records", ["in"], (rate) => `${count(rate)}/s`, history.records);
  const produce = chart("Latency of produce", ["p50", "p99"], duration, history.produce);
  const disk = chart("Sync of the disk", ["p50", "p99"], duration, history.disk);
  const used = ({ free_bytes, disk_bytes }) => (disk_bytes ? [`${size(free_bytes)} free of ${size(disk_bytes)}`, share(disk_bytes - free_bytes, disk_bytes)] : "–");
  const brokers = table("Brokers", ["broker", "address", { key: "leads", title: "Leads partitions", bar: true }, { key: "records_bytes", title: "Data" }, { key: "free_bytes", title: "Disk", show: used }]);
  let before;
  async function refresh(read) {
    const [[status], now] = await Promise.all([read(["status"]), scrape().catch(() => new Map())]);
    const trouble = [
      [status.leaderless, "No leader"],
      [now.get("nodes_fenced"), "Node down"],
      [status.problems.length || !now.get("ready"), "Unwell"],
      [status.under_replicated, "Out of sync"],
    ].find(([is]) => is)?.[1];
    figures.show({
      State: verdict(!trouble, trouble ?? "Well"),
      Topics: count(status.topics),
      Partitions: count(status.partitions),
      Groups: count(status.groups),
      "Up for": duration(1000 * (now.get("uptime_seconds") ?? 0)),
    });
    brokers.show(status.brokers);
    const seconds = now.get("uptime_seconds") - before?.get("uptime_seconds");
    if (seconds > 0) {
      const growth = [...now].map(([series, value]) => [series, Math.max(0, value - (before.get(series) ?? 0))]);
      const rate = (name) => sum(growth, ([series, more]) => (series.startsWith(name) ? more : 0)) / seconds;
      traffic.add(rate("appended_bytes_total"), rate("fetch_read_bytes_total"));
      records.add(rate("appended_records_total"));
      produce.add(...quantiles(growth, "request_latency_seconds", 'api="Produce"'));
      disk.add(...quantiles(growth, "commit_latency_seconds"));
    }
    before = now;
  }
  return { title: "Overview", parts: [figures, h("div", { class: "charts" }, traffic, records, produce, disk), brokers], refresh };
}
