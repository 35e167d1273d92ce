// The grouped menu. The pages of features that the cluster does not use are listed under "More". A badge above it
// counts the entries of the list "Needs attention".

import { ownAttention } from "./attention.js";
import { runCommand } from "./call.js";
import { count, h } from "./view.js";

/** How long the menu relies on a status before it loads another. */
const STATUS_TTL_MS = 30_000;
/** The same while the page shows an entry of "Needs attention", which should go soon after its symptom. */
const OWN_ENTRY_TTL_MS = 5000;

/** Each entry has a path, a title, and the features of which one must be in use, if it is optional. */
const GROUPS = {
  "": [["overview", "Overview"]],
  Messages: [
    ["topics", "Topics"],
    ["queues", "Queues"],
    ["amqp/exchanges", "Exchanges", "amqp", "stomp"],
    ["functions", "Functions", "functions"],
    ["flow", "Flow"],
    ["route", "Route test", "amqp", "stomp", "mqtt"],
    ["where", "Find a message"],
    ["discards", "Discards"],
  ],
  Clients: [
    ["connections", "Connections"],
    ["top", "Top clients"],
    ["groups", "Groups"],
    ["transactions", "Transactions", "transactions"],
    ["amqp", "AMQP", "amqp", "stomp"],
    ["mqtt", "MQTT", "mqtt"],
  ],
  Access: [
    ["users", "Users"],
    ["acls", "ACLs", "acls"],
    ["forwards", "Forwards", "forwards"],
    ["quotas", "Quotas", "quotas"],
    ["namespaces", "Namespaces", "namespaces"],
  ],
  Cluster: [
    ["nodes", "Nodes"],
    ["links", "Links", "links"],
    ["tiering", "Tiered storage", "tiering"],
    ["backups", "Backups", "backups"],
    ["settings", "Settings"],
  ],
};

const [nav, toggle, badge] = ["header nav", "#menu", "#attention"].map((selector) => document.querySelector(selector));
const more = h("details", {}, h("summary", {}, "More"));
/** The features in use, or null if the user may not see them. */
let features = JSON.parse(sessionStorage.features ?? "[]");
let [currentPath, expiresAt] = [null, 0];

/** All pages. An entry has a link in its group and a link under "More", and one of them is hidden. */
export const MENU_ENTRIES = Object.entries(GROUPS).flatMap(([group, entries]) =>
  entries.map(([path, title, ...needs]) => {
    const [inGroup, inMore] = [0, 1].map(() => h("a", { href: `#/${path}` }, title));
    return { group, path, title, needs, inGroup, inMore };
  }),
);

/** Returns whether any of the features is in use, or may be. */
export const usesAny = (...names) => !features || names.some((name) => features.includes(name));
/** Returns whether the broker has reported that it serves none of the protocols. */
export const isDisabled = (...names) => "features" in sessionStorage && !usesAny(...names);
const isUnused = ({ needs }) => needs.length > 0 && !usesAny(...needs);

function draw() {
  for (const entry of MENU_ENTRIES) {
    const isCurrent = entry.path === currentPath;
    entry.inGroup.ariaCurrent = isCurrent ? "page" : null;
    entry.inGroup.hidden = isUnused(entry) && !isCurrent;
    entry.inMore.hidden = !entry.inGroup.hidden;
  }
  more.hidden = MENU_ENTRIES.every((entry) => entry.inMore.hidden);
}

/** Marks the entry of the current page, and folds the menu. */
export function selectMenuEntry(path) {
  // The user may have started to use a feature on its page.
  if (MENU_ENTRIES.some((entry) => entry.path === currentPath && isUnused(entry))) expiresAt = 0;
  [currentPath, more.open, toggle.ariaExpanded] = [path, false, "false"];
  draw();
}

/** Updates the menu and the badge from the output of `corelane status`. Without `features`, the menu lists every page. */
export function showStatus(status) {
  [features, expiresAt] = [status.features ?? null, Date.now() + STATUS_TTL_MS];
  const total = (status.attention?.length ?? 0) + (status.omitted ?? 0);
  [badge.hidden, badge.textContent] = [!total, `${count(total)} ${total === 1 ? "needs" : "need"} attention`];
  sessionStorage.features = JSON.stringify(features);
  ownAttention.show(status);
  draw();
}

/** Hides the badge, and lets the next refresh load the status, for example for another user. */
export function forgetStatus() {
  [badge.hidden, expiresAt] = [true, 0];
}

/** Loads the status, unless it is recent. If that fails, the menu stays as it is. */
export async function refreshMenu() {
  if (Date.now() < expiresAt - (ownAttention.hidden ? 0 : STATUS_TTL_MS - OWN_ENTRY_TTL_MS)) return;
  expiresAt = Date.now() + STATUS_TTL_MS;
  const { values } = await runCommand(["status"]).catch(() => ({ values: [] }));
  if (values.length) showStatus(values[0]);
}

for (const [group, entries] of Map.groupBy(MENU_ENTRIES, (entry) => entry.group)) {
  const links = entries.map((entry) => entry.inGroup);
  nav.append(group ? h("div", { role: "group", "aria-label": `${group} pages` }, h("small", {}, group), links) : links[0]);
}
more.append(...MENU_ENTRIES.map((entry) => entry.inMore));
nav.append(more);
toggle.onclick = () => (toggle.ariaExpanded = toggle.ariaExpanded !== "true");
