// Which page is shown, and when it asks again.
//
// A page is a function of the rest of its address that gives `{title, tools, parts, refresh(read)}`; `read(words)` gives the values
// that a command prints, and sees to it that what it complains of is shown.

import { attempt, session } from "./call.js";
import { connections, quotas, users } from "./clients.js";
import { groups, transactions } from "./groups.js";
import { nodes, settings } from "./nodes.js";
import { overview } from "./overview.js";
import { topics } from "./topics.js";
import { address, field, h, valuesOf } from "./view.js";

const REFRESH_MS = 2000;
const PAGES = { overview, topics, groups, transactions, connections, users, quotas, nodes, settings };
const [main, nav, pause, theme, leave, about] = ["main", "nav", "#pause", "#theme", "#leave", "#about"].map((each) => document.querySelector(each));
let [running, timer, shown] = [];

function show() {
  document.querySelector("dialog")?.remove();
  const [asked, ...rest] = location.hash.slice(2).split("/").map((part) => new URLSearchParams(`part=${part}`).get("part"));
  const name = Object.hasOwn(PAGES, asked) ? asked : "overview";
  const isOut = session.about.mechanisms.length > 0 && !session.login;
  const page = isOut ? login() : PAGES[name](...rest);
  const heading = h("h1", { tabindex: -1 }, page.title);
  shown = { page, problem: h("p", { class: "problem", role: "alert" }), remark: h("p", { class: "remark" }) };
  [nav.hidden, leave.hidden, document.title] = [isOut, !session.login, `${page.title} · Corelane`];
  about.textContent = [session.login?.user, session.about.server, session.about.version].filter(Boolean).join(" · ");
  for (const each of nav.children) each.ariaCurrent = each.hash === address(name) ? "page" : null;
  main.replaceChildren(h("div", { class: "bar" }, heading, page.tools ?? []), shown.problem, shown.remark, ...page.parts);
  (isOut ? main.querySelector("input") : heading).focus();
  changed();
}

function changed() {
  main.ariaBusy = "true";
  refresh();
}

async function refresh() {
  running?.abort();
  clearTimeout(timer);
  const [{ signal }, { page, problem, remark }, began] = [(running = new AbortController()), shown, performance.now()];
  const [problems, remarks] = [new Set(), new Set()];
  async function read(words) {
    const { code, said, values } = await attempt(words, { signal });
    if (code !== 0 && !values.length) throw new Error(said);
    (code === 0 ? remarks : problems).add(said);
    return values;
  }
  await page.refresh?.(read).catch((error) => problems.add(error.message));
  if (signal.aborted) return;
  for (const [node, all] of [[problem, problems], [remark, remarks]]) {
    const text = [...all].join("\n").trim();
    if (node.textContent !== text) node.textContent = text;
  }
  main.ariaBusy = null;
  // A page that is dear asks less often.
  const wait = Math.max(REFRESH_MS, Math.min(10 * (performance.now() - began), 10 * REFRESH_MS));
  const rests = () => document.hidden || pause.ariaPressed === "true" || document.querySelector("dialog") || page.rests?.();
  const again = () => (timer = setTimeout(() => (rests() ? again() : refresh()), wait));
  again();
}

function login() {
  const fields = [
    { name: "user", label: "User", autocomplete: "username", required: true },
    { name: "password", label: "Password or token", type: "password", autocomplete: "current-password", required: true },
    { name: "mechanism", label: "Mechanism", choices: session.about.mechanisms },
  ];
  const form = h("form", { class: "stack" }, fields.map(field), h("button", { type: "submit" }, "Log in"));
  form.onsubmit = async (event) => {
    event.preventDefault();
    session.login = valuesOf(form);
    const trial = attempt(["topic", "list", "--count", 0]).catch((error) => ({ said: error.message }));
    const tried = session.login;
    session.login = null;
    const { code, said } = await trial;
    if (code !== 0) return void (shown.problem.textContent = said);
    session.login = tried;
    show();
  };
  return { title: "Log in", parts: [h("section", { class: "login" }, form)], rests: () => true };
}

const { style } = document.documentElement;
style.colorScheme = localStorage.theme ?? "";
theme.onclick = () => {
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = style.colorScheme = isDark ? "light" : "dark";
};
pause.onclick = () => (pause.ariaPressed = pause.ariaPressed !== "true");
leave.onclick = () => location.reload();
nav.append(...Object.keys(PAGES).map((name) => h("a", { href: address(name) }, name === "users" ? "Users and ACLs" : name[0].toUpperCase() + name.slice(1))));
session.about = await (await fetch("console/about")).json();
addEventListener("hashchange", show);
addEventListener("changed", changed);
show();
