// Confirmation dialogs. Every change is confirmed first, and the dialog shows the equivalent CLI command.

import { runCommand, commandLine, option } from "./call.js";
import { field, h, table, formValues } from "./view.js";

/** Opens a modal dialog, which is removed from the DOM when it closes. */
export function dialog(title, ...children) {
  const form = h("form", {}, h("h2", { id: "dialog-title" }, title), ...children);
  const node = h("dialog", { "aria-labelledby": "dialog-title" }, form);
  node.addEventListener("close", () => node.remove());
  document.body.append(node);
  node.showModal();
  return node;
}

export const closeButton = (name) =>
  h("button", { type: "button", onclick: ({ target }) => target.closest("dialog").close() }, name);

/**
 * Returns a button that opens a confirmation dialog for a CLI command. `spec` has these properties:
 *
 * - `fields`: the form fields, or a function that returns them.
 * - `args(values, previewRows)`: builds the command's arguments from the form values.
 * - `input(values)`: builds the command's standard input.
 * - `preview`: columns for the result of a dry run. If set, the first submit runs `args` without
 *   `previewRows` and displays the result, and the second submit passes the displayed rows. With `report`, which
 *   then displays the result, it is just `true`.
 * - `warning`: describes effects that cannot be undone.
 * - `prepare()`: loads current facts before the dialog opens, and returns `fields` and the elements `details`.
 * - `stepMs`: runs the command in steps of this length, each with the `cursor` that the previous one printed,
 *   until there is no cursor or the dialog closes.
 * - `report(results)`: returns the elements that describe the values that the command has printed so far.
 * - `redirect`: the route to open after success.
 * - `dismiss`: the name of the button that closes the dialog without a change, "Cancel" by default.
 */
export function action(name, title, spec) {
  async function onclick({ target }) {
    if (!spec.prepare) return confirmAction(name, title, spec);
    if (target.ariaBusy) return;
    target.ariaBusy = "true";
    const prepared = await spec.prepare().catch((error) => ({ details: h("p", { class: "warning" }, error.message) }));
    target.ariaBusy = null;
    if (target.isConnected) confirmAction(name, title, { ...spec, ...prepared });
  }
  return h(
    "button",
    {
      type: "button",
      class: spec.warning && "danger",
      "aria-label": title.startsWith(name) && title,
      onclick,
    },
    name,
  );
}

function confirmAction(name, title, spec) {
  const { fields = [], args, input, preview, warning, details, stepMs, report, redirect, dismiss = "Cancel" } = spec;
  const [commandText, errorBox, outcome] = [
    h("pre"),
    h("p", { class: "error", role: "alert" }),
    h("div", { class: "stack", role: "status" }),
  ];
  const [submit, close] = [h("button", { type: "submit", class: warning && "danger" }), closeButton(dismiss)];
  const inputs = h("div", { class: "stack" }, warning && h("p", {}, warning), details, (fields.call?.() ?? fields).map(field));
  const node = dialog(
    title,
    inputs,
    h("small", {}, "Equivalent command:"),
    commandText,
    outcome,
    errorBox,
    h("div", { class: "bar" }, close, submit),
  );
  const form = node.firstChild;
  let previewRows;
  const isDryRun = () => preview && !previewRows;
  function updateCommand(rows) {
    previewRows = rows;
    submit.textContent = isDryRun() ? "Preview changes" : name;
    commandText.textContent = commandLine(args(formValues(form), previewRows), input?.(formValues(form)));
  }
  inputs.oninput = () => {
    outcome.replaceChildren();
    updateCommand(null);
  };
  inputs.oninput();
  async function run() {
    const [entered, values] = [formValues(form), []];
    for (;;) {
      const step = [...option("--time-limit-ms", stepMs), ...option("--cursor", values.at(-1)?.cursor)];
      const id = Math.floor(Math.random() * 2 ** 53);
      const result = await runCommand([...args(entered, previewRows), ...step], { input: input?.(entered), id });
      values.push(...result.values);
      if (report && values.length) outcome.replaceChildren(...report(values));
      if (!stepMs || result.code !== 0 || !values.at(-1).cursor || !node.open) return { ...result, values };
    }
  }
  form.onsubmit = async (event) => {
    event.preventDefault();
    submit.disabled = inputs.inert = true;
    if (stepMs) close.textContent = "Stop";
    const { code, stderr, values } = await run().catch((error) => ({ stderr: error.message }));
    close.textContent = dismiss;
    submit.disabled = inputs.inert = false;
    errorBox.textContent = code === 0 ? "" : stderr;
    queueMicrotask(() => close.scrollIntoView({ block: "nearest" }));
    // Move the focus away from the submit button, so that a held key cannot confirm the next step.
    close.focus();
    if (code !== 0) return;
    if (isDryRun()) {
      updateCommand(values.flat().filter((item) => !item.message));
      if (report) return;
      const changes = table("Planned changes", preview, { empty: "No changes." });
      changes.show(previewRows);
      return outcome.replaceChildren(changes);
    }
    if (!report) outcome.replaceChildren(...values.flatMap(renderResult));
    inputs.remove();
    submit.remove();
    close.textContent = "Close";
    node.addEventListener("close", () => (redirect ? (location.hash = redirect) : dispatchEvent(new Event("changed"))));
  };
}

function renderResult({ message, password }) {
  if (password) return [h("p", {}, "Copy the password now. It will not be shown again:"), h("pre", {}, password)];
  return message ? [h("p", { class: "good" }, `Done: ${message}.`)] : [];
}
