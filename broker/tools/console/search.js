// The search box, an ARIA combobox. It finds resources with `corelane find`, and also pages and record IDs.

import { command, runCommand } from "./call.js";
import { MENU_ENTRIES } from "./menu.js";
import { RECORD_ID, kindLabel, resourceRoute } from "./resources.js";
import { TYPING_PAUSE_MS, h, route } from "./view.js";

const RESULTS_MAX = 12;

export const searchBox = document.querySelector("search");
const [input, popup, list, note] = ["input", ".results", "[role=listbox]", "small"].map((selector) =>
  searchBox.querySelector(selector),
);
let [selected, opensFirst, timer, inFlight] = [0, false];

function select(index) {
  const options = [...list.children];
  selected = options.length && (index + options.length) % options.length;
  for (const option of options) option.ariaSelected = option === options[selected];
  input.setAttribute("aria-activedescendant", options[selected]?.id ?? "");
  options[selected]?.scrollIntoView({ block: "nearest" });
}

function cancel() {
  clearTimeout(timer);
  inFlight?.abort();
  [inFlight, opensFirst] = [null, false];
}

function close() {
  cancel();
  show([], "");
}

function show(results, message) {
  function onclick() {
    input.value = "";
    input.blur();
  }
  const option = ({ name, label, href }, index) =>
    h("a", { role: "option", id: `result-${index}`, tabindex: -1, href, onclick }, h("span", {}, name), h("small", {}, label));
  list.replaceChildren(...results.map(option));
  [note.textContent, note.hidden, list.hidden] = [message, !message, !results.length];
  [popup.hidden, input.ariaExpanded] = [list.hidden && note.hidden, !list.hidden];
  select(0);
}

async function find(text, signal) {
  const args = command("find", [text], "--count", RESULTS_MAX + 1);
  const { stderr, values } = await runCommand(args, { signal }).catch((error) => ({ stderr: error.message }));
  if (signal.aborted) return;
  const [found, lowerCase] = [values?.[0] ?? [], text.toLowerCase()];
  const pages = MENU_ENTRIES.filter(({ title }) => title.toLowerCase().includes(lowerCase));
  const results = [
    ...found.slice(0, RESULTS_MAX).map((ref) => ({ name: ref.name, label: kindLabel(ref), href: resourceRoute(ref) })),
    ...(RECORD_ID.test(text) ? [{ name: text, label: "Record", href: route("where", text) }] : []),
    ...pages.map(({ title, path }) => ({ name: title, label: "Page", href: `#/${path}` })),
  ];
  const exactness = ({ name }) => (name === text) + (name.toLowerCase() === lowerCase);
  results.sort((a, b) => exactness(b) - exactness(a));
  const hint = found.length > RESULTS_MAX ? "More names match. Keep typing." : results.length ? "" : "No resource has such a name.";
  // Connections can be too numerous to search at every keystroke.
  results.push({ name: `Connections that match ${text}`, label: "Search", href: route("connections", "", "", text) });
  inFlight = null;
  show(results, stderr || hint);
  if (opensFirst) list.firstChild?.click();
}

input.oninput = input.onfocus = () => {
  const text = input.value.trim();
  if (!text) return close();
  cancel();
  if (list.hidden) show([], "Searching…");
  inFlight = new AbortController();
  timer = setTimeout(find, TYPING_PAUSE_MS, text, inFlight.signal);
};
input.onkeydown = (event) => {
  if (event.isComposing) return;
  if (event.key === "ArrowDown") select(selected + 1);
  else if (event.key === "ArrowUp") select(selected - 1);
  else if (event.key === "Escape") input.blur();
  // While a search runs, the visible results belong to an earlier text.
  else if (event.key === "Enter" && inFlight) opensFirst = true;
  else if (event.key === "Enter") list.children[selected]?.click();
  else return;
  event.preventDefault();
};
input.onblur = close;
// The input must keep the focus, or the results would close before the click.
popup.onmousedown = (event) => event.preventDefault();
addEventListener("keydown", (event) => {
  if (event.key !== "k" || !(event.ctrlKey || event.metaKey)) return;
  event.preventDefault();
  input.focus();
  input.select();
});
