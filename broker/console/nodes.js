// The nodes with a map of replicas, and settings.

import { action } from "./action.js";
import { command } from "./call.js";
import { h, link, table, verdict } from "./view.js";

/** Of one topic on one node. */
const REPLICAS_DRAWN_MAX = 64;
const STATES = { behind: "not in sync", leads: "leading", follows: "following" };

function replicas(partitions, node) {
  const stateOf = (each) => (each.leader === node ? "leads" : each.in_sync.includes(node) ? "follows" : "behind");
  const here = Object.groupBy(partitions.filter((each) => each.replicas.includes(node)), stateOf);
  const states = Object.keys(STATES).filter((state) => here[state]);
  const all = states.flatMap((state) => here[state]);
  const drawn = all.slice(0, REPLICAS_DRAWN_MAX).map((each) => h("span", { class: `replica ${stateOf(each)}`, title: `partition ${each.partition}: ${STATES[stateOf(each)]}` }));
  const words = states.map((state) => `${here[state].length} ${STATES[state]}`).join(", ") || "none";
  return h("div", { class: "replicas", role: "img", "aria-label": words }, drawn, all.length > drawn.length && h("small", {}, `+${all.length - drawn.length}`));
}

export function nodes() {
  const state = { key: "up", title: "State", show: (row) => verdict(row.up, (row.up ? "up" : "down") + (row.leaving ? ", being removed" : "")) };
  const all = table("All nodes", ["node", state, "address", "role", "rack", { key: "leads", bar: true }, "replicas", "in_sync"]);
  const legend = Object.entries(STATES).map(([state, words]) => h("small", {}, h("span", { class: `replica ${state}` }), ` ${words}`));
  const balance = action("Balance", "Balance replicas and leaders", {
    words: (_, shown) => command("cluster balance", [], shown ? [] : "--dry-run"),
    preview: ["topic", "partition", "replicas", "new_replicas"],
  });
  const map = h("div");
  async function refresh(read) {
    const [{ nodes, partitions }] = await read(["cluster", "status"]);
    all.show(nodes);
    const ids = nodes.map((each) => each.node);
    if (map.dataset.nodes !== ids.join()) {
      map.dataset.nodes = ids.join();
      const columns = ids.map((id) => ({ title: `Node ${id}`, show: (row) => replicas(row.partitions, id) }));
      map.replaceChildren(table("Map of replicas", [{ key: "topic", show: (row) => link("topics", row.topic) }, ...columns], { tools: legend }));
    }
    const isShort = (each) => each.in_sync.length < each.replicas.length;
    const topics = [...Map.groupBy(partitions, (each) => each.topic)].map(([topic, partitions]) => ({ topic, partitions, isShort: partitions.some(isShort) }));
    map.firstChild.show(topics.sort((a, b) => b.isShort - a.isShort || a.topic.startsWith("__") - b.topic.startsWith("__")));
  }
  return { title: "Nodes", tools: [balance], parts: [all, map], refresh };
}

/** Of what these options of `corelane config` name. */
export function settingsOf(whose) {
  let rows = [];
  const actions = ({ setting, changeable, from }) => [
    changeable && action("Change", `Change ${setting}`, {
      fields: () => [{ name: "value", label: "Value", value: rows.find((row) => row.setting === setting).value }],
      words: (to) => command("config set", [`${setting}=${to.value}`], whose),
    }),
    from === (whose.length ? "topic" : "cluster") && action("Unset", `Unset ${setting}`, { words: () => command("config unset", [setting], whose) }),
  ];
  const all = table("All settings", ["setting", "value", "from", { title: "Actions", show: actions }]);
  async function refresh(read) {
    [rows] = await read(command("config get", [], "--all", whose));
    all.show(rows.sort((a, b) => (a.from === "default") - (b.from === "default")));
  }
  return { parts: [all], refresh };
}

export const settings = () => ({ title: "Settings", ...settingsOf([]) });
