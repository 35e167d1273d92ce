// Routing, login and periodic refresh.
//
// A page is a function that takes the remaining segments of the route and returns `{title, tools, parts,
// refresh(read, isPaused), isPaused(), readsHealth, menu}`. `read(args)` runs a command, returns the JSON values that it
// printed, and displays its errors and warnings above the page. `menu` is the path of the page's menu entry, if
// that is not the first segment of the route. While `isPaused()` holds, a periodic refresh must leave the page's list
// as it is, and update only its summary.
//
// A page keeps its figures if a refresh fails or is overdue, but is then marked as old.
//
// Every page shows the cluster's health problems. They come from the page's own status command if it sets
// `readsHealth`, and otherwise from the node, which does not name topics or settings.

import { amqp } from "./amqp.js";
import { ownAttention } from "./attention.js";
import { backups } from "./backups.js";
import { Unreachable, fetchJson, logIn, logOut, runCommand, session } from "./call.js";
import { acls, connections, quotas, topClients } from "./clients.js";
import { discards } from "./discards.js";
import { flow } from "./flow.js";
import { forwards } from "./forwards.js";
import { functions } from "./functions.js";
import { links } from "./links.js";
import { groups, transactions } from "./groups.js";
import { healthPanel } from "./health.js";
import { forgetStatus, refreshMenu, selectMenuEntry } from "./menu.js";
import { mqtt } from "./mqtt.js";
import { namespaces } from "./namespaces.js";
import { nodes } from "./nodes.js";
import { overview } from "./overview.js";
import { where } from "./trace.js";
import { queues } from "./queues.js";
import { routeTest } from "./route-test.js";
import { searchBox } from "./search.js";
import { settings } from "./settings.js";
import { tiering } from "./tiering.js";
import { topics } from "./topics.js";
import { users } from "./users.js";
import { duration, field, h, formValues } from "./view.js";

const REFRESH_MS = 2000;
/** How long a refresh may be overdue before the page is marked as old. */
const OVERDUE_MS = 5000;
const PAGES = {
  overview, topics, queues, functions, flow, route: routeTest, where, discards,
  connections, top: topClients, groups, transactions, amqp, mqtt,
  users, acls, forwards, quotas, namespaces,
  nodes, links, tiering, backups, settings,
};
const [main, nav, pause, theme, logout, about] = ["main", "nav", "#pause", "#theme", "#logout", "#about"].map((item) =>
  document.querySelector(item),
);
const banner = healthPanel();
const [age, oldNote] = [h("span", { "aria-hidden": "true" }), h("span")];
const oldBox = h("p", { class: "old", role: "alert", hidden: true }, oldNote, age);
let [inFlight, timer, current] = [];

function showPage(event) {
  const hasSessionEnded = event?.type === "loggedout";
  // The dialog may show the new password that has ended the session.
  if (hasSessionEnded) forgetStatus();
  else document.querySelector("dialog")?.remove();
  const [requested, ...rest] = location.hash
    .slice(2)
    .split("/")
    .map((part) => new URLSearchParams(`part=${part}`).get("part"));
  const name = Object.hasOwn(PAGES, requested) ? requested : session.about.management ? "amqp" : "overview";
  const needsLogin = (session.about.management || session.about.mechanisms.length > 0) && !session.login;
  const page = needsLogin ? login(hasSessionEnded) : PAGES[name](...rest);
  const heading = h("h1", { tabindex: -1 }, page.title);
  current = { page, errorBox: h("p", { class: "error", role: "alert" }), noticeBox: h("p", { class: "notice" }) };
  // The Overview page updates the menu from its own status command.
  current.refreshesMenu = !needsLogin && name !== "overview";
  [nav.hidden, logout.hidden, document.title] = [needsLogin, !session.login, `${page.title} · Corelane`];
  about.textContent = [session.login?.user, session.about.server, session.about.version].filter(Boolean).join(" · ");
  searchBox.hidden = needsLogin;
  selectMenuEntry(page.menu ?? name);
  ownAttention.show();
  main.replaceChildren(
    h("div", { class: "bar" }, heading, page.tools ?? []),
    ...(needsLogin ? [] : [oldBox, banner, ownAttention]),
    current.errorBox,
    current.noticeBox,
    ...page.parts,
  );
  (needsLogin ? main.querySelector("input") : heading).focus();
  markAge();
  refreshNow();
}

function refreshNow() {
  main.ariaBusy = "true";
  refresh();
}

const clock = (ms) => new Date(ms).toLocaleTimeString();

/** Marks the page as old if its refresh has failed or is overdue. */
function markAge() {
  const { updatedAt, oldAt } = current;
  oldBox.hidden = !(updatedAt && Date.now() >= oldAt);
  document.body.classList.toggle("is-old", !oldBox.hidden);
  if (oldBox.hidden) return;
  const text = `These figures are old. They were last updated at ${clock(updatedAt)}`;
  if (oldNote.textContent !== text) oldNote.textContent = text;
  age.textContent = `, ${duration(1000 * Math.ceil((Date.now() - updatedAt) / 1000))} ago.`;
}

async function refreshHealth(signal) {
  if (!banner.isConnected) return;
  const status = await fetchJson("console/health", signal).catch((error) => {
    if (!signal.aborted) banner.show(null, {});
    throw error;
  });
  banner.show(status ?? { health: "unknown", problems: [] }, { hasDetails: current.page.readsHealth });
}

async function refresh(isPaused = false) {
  inFlight?.abort();
  clearTimeout(timer);
  const [{ signal }, { page, errorBox, noticeBox }, startedAt] = [
    (inFlight = new AbortController()),
    current,
    performance.now(),
  ];
  const [errors, notices] = [new Set(), new Set()];
  let [hasReadHealth, hasRead, failure, healthFailure] = [false, false, null, null];
  if (current.refreshesMenu) refreshMenu();
  async function read(args) {
    const { code, stderr, values } = await runCommand(args, { signal });
    if (code !== 0 && !values.length) throw new Error(stderr);
    hasRead = true;
    if (page.readsHealth && values[0].health) {
      hasReadHealth = true;
      banner.show(values[0], { hasDetails: true });
      for (const line of stderr.split("\n")) if (!values[0].problems.includes(line)) notices.add(line);
    } else (code === 0 ? notices : errors).add(stderr);
    return values;
  }
  const updateHealth = () => refreshHealth(signal).catch((error) => (healthFailure = error));
  await Promise.all([page.refresh?.(read, isPaused).catch((error) => (failure = error)), page.readsHealth || updateHealth()]);
  if (page.readsHealth && !hasReadHealth && !signal.aborted) {
    if (failure instanceof Unreachable) banner.show(null, {});
    else await updateHealth();
  }
  if (signal.aborted) return;
  if (failure && !(failure instanceof Unreachable)) errors.add(failure.message);
  if (isPaused) {
    // The messages about the list stay as long as the list does.
    for (const text of current.listErrors) errors.add(text);
    for (const text of current.listNotices) notices.add(text);
  } else {
    [current.listErrors, current.listNotices, current.listedAt] = [[...errors], [...notices], hasRead && !failure && Date.now()];
  }
  if (current.listedAt && page.isPaused?.()) notices.add(`The list was loaded at ${clock(current.listedAt)}, and is not refreshed.`);
  for (const error of [failure, healthFailure]) if (error) errors.add(error.message);
  for (const [node, messages] of [
    [errorBox, errors],
    [noticeBox, notices],
  ]) {
    const text = [...messages].join("\n").trim();
    if (node.textContent !== text) node.textContent = text;
  }
  main.ariaBusy = null;
  // Pages that are slow to load refresh less often.
  const delayMs = Math.max(REFRESH_MS, Math.min(10 * (performance.now() - startedAt), 10 * REFRESH_MS));
  const nextOldAt = () => Date.now() + delayMs + OVERDUE_MS;
  // After a partial failure, some figures may still be those of the last complete refresh.
  if (current.updatedAt ? !failure : hasRead) [current.updatedAt, current.oldAt] = [Date.now(), nextOldAt()];
  else if (failure && !hasRead) current.oldAt = 0;
  markAge();
  function tick() {
    if (document.hidden || pause.ariaPressed === "true") return schedule();
    if (!document.querySelector("dialog")) return refresh(page.isPaused?.());
    // The dialog covers the page.
    if (oldBox.hidden) current.oldAt = nextOldAt();
    schedule();
  }
  const schedule = () => (timer = setTimeout(tick, delayMs));
  if (banner.isConnected) schedule();
}

function login(hasSessionEnded) {
  const hasSasl = session.about.mechanisms.length > 0;
  const fields = [
    { name: "user", label: "User", autocomplete: "username", required: true },
    {
      name: "password",
      label: hasSasl ? "Password or token" : "Password",
      type: "password",
      autocomplete: "current-password",
      required: true,
    },
    ...(hasSasl ? [{ name: "mechanism", label: "Mechanism", choices: session.about.mechanisms }] : []),
  ];
  const form = h("form", { class: "stack" }, fields.map(field), h("button", { type: "submit" }, "Log in"));
  form.onsubmit = (event) => {
    event.preventDefault();
    logIn(formValues(form)).then(() => showPage(), (error) => (current.errorBox.textContent = error.message));
  };
  const hint = h("p", {}, h("small", {}, "A user imported from RabbitMQ must first have its password set on Corelane."));
  const ended = hasSessionEnded && h("p", { class: "warning" }, "Your session has ended. Log in again.");
  return { title: "Log in", parts: [h("section", { class: "login" }, ended, form, hasSasl ? hint : [])] };
}

const { style } = document.documentElement;
style.colorScheme = localStorage.theme ?? "";
theme.onclick = () => {
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = style.colorScheme = isDark ? "light" : "dark";
};
pause.onclick = () => (pause.ariaPressed = pause.ariaPressed !== "true");
logout.onclick = () => logOut().finally(() => location.reload());
session.about = await (await fetch("console/about")).json();
addEventListener("hashchange", showPage);
addEventListener("loggedout", showPage);
addEventListener("changed", refreshNow);
showPage();
setInterval(markAge, 1000);
