// The Tiered storage page: each node's access to the bucket, and where the records of each tiered partition are.

import { action } from "./action.js";
import { command, option } from "./call.js";
import { columnTotal, count, h, link, size, statusLabel, sum, table, tiles } from "./view.js";

const NO_BUCKET =
  "No bucket is configured. To set one up, restart every node with --set remote.log.storage.system.enable=true --set remote.log.storage.url=s3://BUCKET/PREFIX.";
const KEEP = { "Report them": null, "Keep the local records": "local", "Keep the records in the bucket": "bucket" };
const state = { key: "problem", title: "State", show: ({ problem }) => statusLabel(!problem, problem ?? "OK") };

function checkReport([result]) {
  const partitions = result?.partitions ?? [];
  const problems = partitions.flatMap((row) => row.problems.map((text) => `${row.topic}-${row.partition}: ${text}`));
  const summary = `Objects checked: ${count(sum(partitions, (row) => row.objects))}. Problems: ${problems.length}.`;
  return [summary, ...problems].map((text) => h("p", {}, text));
}

export function tiering() {
  const check = action("Check", "Check the objects in the bucket", {
    fields: [{ name: "topic", label: "Topic", placeholder: "all tiered topics" }],
    args: (form) => command("remote check", form.topic ? [form.topic] : []),
    report: checkReport,
  });
  const adopt = action("Adopt", "Adopt the bucket", {
    warning:
      "Every other copy of this cluster is fenced, and this one may delete objects that they need. Never adopt the bucket from a trial copy.",
    fields: [{ name: "keep", label: "Conflicts", choices: Object.keys(KEEP) }],
    args: (form) => command("remote adopt", [], option("--keep", KEEP[form.keep]), ["--yes"]),
  });
  const [location, summary] = [h("p"), tiles()];
  const nodes = table("Access to the bucket", ["node", state]);
  const partitions = table(
    "Tiered partitions",
    [
      { key: "topic", show: (row) => link("topics", row.topic) },
      "partition",
      "start",
      "local_start",
      "remote_end",
      "end",
      { key: "remote_bytes", title: "In the bucket" },
      { key: "local_bytes", title: "On the leader" },
      state,
    ],
    { empty: "No topic has remote.storage.enable=true.", narrow: ["partition", "problem"] },
  );
  async function refresh(read) {
    const [status] = await read(["remote", "status"]);
    location.textContent = status.url ? `Bucket: ${status.url}` : NO_BUCKET;
    for (const part of [check, adopt, nodes]) part.hidden = !status.url;
    summary.show({
      "In the bucket": size(sum(status.partitions, (row) => row.remote_bytes)),
      "On the leaders": size(columnTotal(status.partitions, "local_bytes")),
      "Stalled partitions": count(status.partitions.filter((row) => row.problem).length),
    });
    nodes.show(status.nodes);
    partitions.show(status.partitions);
  }
  return { title: "Tiered storage", tools: [check, adopt], parts: [location, summary, nodes, partitions], refresh };
}
