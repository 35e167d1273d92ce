// Whatever changes something asks first, and shows the command that does the same.

import { attempt, commandLine } from "./call.js";
import { field, h, table, valuesOf } from "./view.js";

export function dialog(title, ...children) {
  const form = h("form", {}, h("h2", { id: "asked" }, title), ...children);
  const node = h("dialog", { "aria-labelledby": "asked" }, form);
  node.addEventListener("close", () => node.remove());
  document.body.append(node);
  node.showModal();
  return node;
}

export const closer = (name) => h("button", { type: "button", onclick: ({ target }) => target.closest("dialog").close() }, name);

/**
 * A button. `words(values, shown)` and `input(values)` make the command of its `fields`. With `preview`, the columns of a dry run,
 * that comes first, and its rows are `shown`. `warning` says what cannot be undone; `then` is where to go afterwards.
 */
export function action(name, title, what) {
  return h("button", { type: "button", class: what.warning && "grave", "aria-label": title.startsWith(name) && title, onclick: () => ask(name, title, what) }, name);
}

function ask(name, title, { fields = [], words, input, preview, warning, then }) {
  const [line, problem, outcome] = [h("pre"), h("p", { class: "problem", role: "alert" }), h("div", { class: "stack", role: "status" })];
  const [submit, close] = [h("button", { type: "submit", class: warning && "grave" }), closer("Cancel")];
  const asked = h("div", { class: "stack" }, warning && h("p", {}, warning), (fields.call?.() ?? fields).map(field));
  const node = dialog(title, asked, h("small", {}, "The same in a terminal:"), line, outcome, problem, h("div", { class: "bar" }, close, submit));
  const form = node.firstChild;
  let shown;
  const isDry = () => preview && !shown;
  function prepare(rows) {
    shown = rows;
    submit.textContent = isDry() ? "Show what would change" : name;
    line.textContent = commandLine(words(valuesOf(form), shown), input?.(valuesOf(form)));
  }
  asked.oninput = () => {
    outcome.replaceChildren();
    prepare(null);
  };
  asked.oninput();
  form.onsubmit = async (event) => {
    event.preventDefault();
    submit.disabled = asked.inert = true;
    const run = attempt(words(valuesOf(form), shown), { input: input?.(valuesOf(form)), id: Math.floor(Math.random() * 2 ** 53) });
    const { code, said, values } = await run.catch((error) => ({ said: error.message }));
    submit.disabled = asked.inert = false;
    problem.textContent = code === 0 ? "" : said;
    queueMicrotask(() => close.scrollIntoView({ block: "nearest" }));
    // A key that is held must not answer the next question.
    close.focus();
    if (code !== 0) return;
    if (isDry()) {
      const changes = table("What would change", preview, { empty: "Nothing." });
      prepare(values.flat().filter((each) => !each.message));
      changes.show(shown);
      return outcome.replaceChildren(changes);
    }
    outcome.replaceChildren(...values.flatMap(told));
    asked.remove();
    submit.remove();
    close.textContent = "Close";
    node.addEventListener("close", () => (then ? (location.hash = then) : dispatchEvent(new Event("changed"))));
  };
}

function told({ message, password, sent }) {
  if (password) return [h("p", {}, "The password, which is shown only now:"), h("pre", {}, password)];
  return message || sent ? [h("p", { class: "good" }, `Done: ${message ?? "the record is stored"}.`)] : [];
}
