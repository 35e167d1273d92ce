// The Links page, which shows the topics and groups that are mirrored from other clusters.

import { action } from "./action.js";
import { command, option } from "./call.js";
import { count, duration, h, link, statusLabel, table, tiles } from "./view.js";

const TOPICS_FIELD = { name: "topics", label: "Topics", placeholder: "A regular expression; all topics if empty" };
const STATE_COLUMN = {
  key: "state",
  show: (row) => statusLabel(!row.reason && !row.error && !row.stopped && !row.skipped, row.state),
};

export const links = (name) => (name ? details(name) : overview());

function overview() {
  const create = action("Create", "Create a link", {
    fields: [
      { name: "link", label: "Name", required: true },
      { name: "from", label: "Source", placeholder: "kafka-1:9092", required: true },
      { name: "config", label: "Client properties", placeholder: "A file in link.config.dir, for TLS and SASL" },
      TOPICS_FIELD,
      { name: "groups", label: "Groups", placeholder: "A regular expression; all groups if empty" },
      { name: "prefix", label: "Topic prefix" },
      { name: "rate", label: "Rate limit", placeholder: "50MiB/s" },
      { name: "acls", label: "Copy ACLs", type: "checkbox" },
    ],
    args: (form) =>
      command(
        "link create",
        [form.link],
        ...["from", "config", "topics", "groups", "prefix", "rate", "acls"].map((key) => option(`--${key}`, form[key])),
      ),
  });
  const name = { key: "link", show: (row) => link("links", row.link) };
  const list = table("Links", [name, "source", STATE_COLUMN, "mirrors", "stopped", "skipped", "lag", "error"], {
    empty: "No links. A link mirrors topics from another Corelane or Kafka cluster.",
    narrow: ["state", "lag"],
  });
  return {
    title: "Links",
    tools: [create],
    parts: [list],
    refresh: async (read) => list.show(...(await read(["link", "list"]))),
  };
}

function details(name) {
  const change = (label, verb, { fields = [], options = () => [], ...rest } = {}) =>
    action(label, `${label} link ${name}`, {
      fields: [TOPICS_FIELD, ...fields],
      args: (form) => command(`link ${verb}`, [name], option("--topics", form.topics), options(form)),
      ...rest,
    });
  const topic = { key: "topic", show: (row) => link("topics", row.topic) };
  const tables = () => [
    table("Topics", [topic, STATE_COLUMN, "partitions", "lag", "reason"], { narrow: ["state", "lag"] }),
    table("Groups", ["group", STATE_COLUMN, "reason"]),
  ];
  const fill = ([topics, groups], status) => {
    topics.show(status.topics);
    groups.show(status.groups);
    return [topics, groups];
  };
  const report = ([status]) => fill(tables(), status);
  const [summary, error, lists] = [tiles(), h("p", { class: "error" }), tables()];
  return {
    title: `Link ${name}`,
    tools: [
      change("Pause", "pause"),
      change("Resume", "resume", {
        fields: [{ name: "skip", label: "Skip records that the source has deleted", type: "checkbox" }],
        options: (form) => option("--skip-gap", form.skip),
      }),
      change("Promote", "promote", {
        warning: "Stop the source's producers and consumers first. The topics become writable, and copying ends.",
        options: () => ["--wait", "8"],
        report,
      }),
      change("Fail over", "failover", {
        warning: "The topics become writable at once. Records that are not copied yet will never be copied.",
        count: true,
        report,
      }),
      change("Delete", "delete", { redirect: "#/links" }),
    ],
    parts: [summary, error, ...lists],
    async refresh(read) {
      const [status] = await read(command("link status", [name]));
      summary.show({
        State: status.state,
        Mirrors: count(status.mirrors),
        Lag: count(status.lag),
        "Last contact": duration(status.last_contact_ms),
        "Age of offsets": duration(status.offsets_age_ms),
      });
      error.textContent = status.error ?? "";
      fill(lists, status);
    },
  };
}
