// Displays the cluster's health verdict and its reasons.

import { h, patch, route } from "./view.js";

const CLASSES = { healthy: "good", degraded: "warning", unavailable: "bad", unknown: "warning" };
const capitalize = (text) => text[0].toUpperCase() + text.slice(1);

export const healthLabel = (health) => h("span", { class: `verdict ${CLASSES[health]}` }, capitalize(health));

/**
 * Returns a panel that is hidden while the cluster is healthy. `show` takes the `health` and `problems`
 * that `corelane status` prints, or null to hide the panel. Without `hasDetails`, the panel links to the
 * Overview page.
 */
export function healthPanel() {
  const node = h("section", { class: "health", role: "status", hidden: true });
  node.show = (status, { hasDetails }) => {
    node.hidden = !status || status.health === "healthy";
    if (node.hidden) return node.replaceChildren();
    node.dataset.health = status.health;
    const details = !hasDetails && h("a", { href: route("overview") }, "Details");
    patch(node, [
      h(
        "div",
        { class: "bar" },
        h("h2", { class: CLASSES[status.health] }, `The cluster${status.health === "unknown" ? "'s health" : ""} is ${status.health}`),
        details,
      ),
      h(
        "ul",
        {},
        status.problems.map((problem) => h("li", {}, problem)),
      ),
    ]);
  };
  return node;
}

/** Returns the label for a node whose `state` is up, down or out. */
export const stateLabel = (state, suffix = "") =>
  h(
    "span",
    { class: { up: "good", out: "warning", down: "bad" }[state] },
    (state === "out" ? "out of service" : state) + suffix,
  );
