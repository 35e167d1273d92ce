// Confirmation dialogs. Every change is confirmed first, and the dialog shows the equivalent CLI command.

import { runCommand, commandLine, option } from "./call.js";
import { inFormTerms } from "./field-labels.js";
import { TYPING_PAUSE_MS, field, h, table, formValues } from "./view.js";

const RECOUNTED = "Nothing was done, because the count has changed. If you confirm again, later arrivals are included too.";
const OUTCOME_UNKNOWN = "The action may or may not have taken effect.";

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
 * - `count`: makes the dialog show what the command would affect, by running it with `--dry-run` and `count.options`.
 *   `count.describe(values)` replaces the printed message and warnings by one sentence. The count is repeated on
 *   submit, and the first time that it differs, it must be confirmed again.
 * - `warning`: describes effects that cannot be undone.
 * - `prepare()`: loads current facts before the dialog opens, and returns `fields` and the elements `details`.
 * - `stepMs`: runs the command in steps of this length, each with the `cursor` that the previous one printed,
 *   until there is no cursor or the user stops it.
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

/** Adds options to a command, before the names that follow `--`. */
const withOptions = (words, ...options) =>
  words.toSpliced(words.includes("--") ? words.indexOf("--") : words.length, 0, ...options);

/** Returns the elements that show what a successful command has printed to standard error. */
function warnings(stderr) {
  const lines = [...new Set(stderr.split("\n"))].filter(Boolean).map((line) => line.replace(/^warning: /, ""));
  const heading = h("h2", { class: "warning" }, lines.length === 1 ? "Warning" : "Warnings");
  return lines.length ? [h("section", { class: "problems" }, heading, h("ul", {}, lines.map((line) => h("li", {}, line))))] : [];
}

/** Returns an element that shows the effect of the command `words()`. `load()` resolves to whether that has changed. */
function countPanel(words, { options = [], describe }) {
  const node = h("div", { class: "stack count", role: "status" });
  let [shown, request] = [];
  node.clear = () => {
    request?.abort();
    node.replaceChildren(h("p", {}, "Counting…"));
  };
  node.load = async () => {
    const { signal } = (request = new AbortController());
    const end = words().indexOf("--");
    const unconfirmed = words().filter((word, index) => word !== "--yes" || (end >= 0 && index > end));
    const { code, stderr, values } = await runCommand(withOptions(unconfirmed, "--dry-run", ...options), { signal }).catch(
      (error) => ({ stderr: error.message }),
    );
    if (signal.aborted) return null;
    const summary = () => describe?.(values) ?? `${values[0].message.replace(/^would/, "This will")}.`;
    const [before, text] = [shown, code === 0 ? summary() : `The effect is unknown: ${stderr}`];
    shown = text;
    node.replaceChildren(h("p", { class: code !== 0 && "warning" }, h("b", {}, text)), ...(code || describe ? [] : warnings(stderr)));
    return text !== before;
  };
  return node;
}

/** Returns the elements that show the rows of a dry run, and the time that the command has understood. */
function plannedChanges(columns, rows) {
  const [changes, time] = [table("Planned changes", columns, { empty: "No changes." }), rows[0]?.time];
  changes.show(rows);
  if (!time) return [changes];
  const local = new Date(time).toLocaleString([], { dateStyle: "medium", timeStyle: "long" });
  return [h("p", {}, h("b", {}, `The time is ${time.slice(0, 19).replace("T", " ")} UTC, which is ${local} for you.`)), changes];
}

function confirmAction(name, title, spec) {
  const { fields = [], args, input, preview, warning, details, stepMs, report, redirect, dismiss = "Cancel" } = spec;
  const [commandText, errorBox, outcome] = [
    h("pre"),
    h("p", { class: "error", role: "alert" }),
    h("div", { class: "stack", role: "status" }),
  ];
  const [submit, close] = [h("button", { type: "submit", class: warning && "danger" }), h("button", { type: "button" }, dismiss)];
  const inputs = h("div", { class: "stack" }, warning && h("p", {}, warning), details, (fields.call?.() ?? fields).map(field));
  const counted = spec.count ? countPanel(() => args(formValues(form)), spec.count) : null;
  const node = dialog(
    title,
    inputs,
    counted,
    h("small", {}, "Equivalent command:"),
    commandText,
    outcome,
    errorBox,
    h("div", { class: "bar" }, close, submit),
  );
  const [form, page] = [node.firstChild, location.hash];
  let [previewRows, countTimer, isRecounted, isRunning, isStopping, hasRun, isDone] = [];
  const isDryRun = () => preview && !previewRows;
  function updateCommand(rows) {
    previewRows = rows;
    submit.textContent = isDryRun() ? "Preview changes" : name;
    commandText.textContent = commandLine(args(formValues(form), previewRows), input?.(formValues(form)));
  }
  inputs.oninput = (event) => {
    outcome.replaceChildren();
    errorBox.textContent = "";
    updateCommand(null);
    if (!counted) return;
    [submit.disabled, isRecounted] = [true, false];
    counted.clear();
    clearTimeout(countTimer);
    countTimer = setTimeout(async () => (submit.disabled = (await counted.load()) === null), event ? 2 * TYPING_PAUSE_MS : 0);
  };
  inputs.oninput();
  // A command that has been sent cannot be taken back, so its dialog stays open for the outcome.
  close.onclick = node.oncancel = (event) => {
    event.preventDefault();
    if (isRunning) isStopping = close.disabled = true;
    else node.close();
  };
  node.addEventListener("close", () => {
    if (isRunning) return (isStopping = true);
    if (isDone && redirect && location.hash === page) location.hash = redirect;
    else if (hasRun) dispatchEvent(new Event("changed"));
  });
  async function run() {
    const [entered, values, notes] = [formValues(form), [], []];
    for (;;) {
      const step = [...option("--time-limit-ms", stepMs), ...option("--cursor", values.at(-1)?.cursor)];
      const id = Math.floor(Math.random() * 2 ** 53);
      const result = await runCommand(withOptions(args(entered, previewRows), ...step), { input: input?.(entered), id });
      values.push(...result.values);
      notes.push(result.stderr);
      if (report && values.length) outcome.replaceChildren(...report(values));
      if (result.code !== 0) return { ...result, values };
      if (!stepMs || !values.at(-1).cursor || isStopping || !node.isConnected) return { code: 0, stderr: notes.join("\n"), values };
    }
  }
  function showOutcome({ code, stderr, values }) {
    errorBox.textContent = code === 0 ? "" : code == null && hasRun ? `${stderr} ${OUTCOME_UNKNOWN}` : stderr;
    if (code !== 0) return report || outcome.replaceChildren(...(values ?? []).flatMap((value) => renderResult(value, true)));
    if (!report) outcome.replaceChildren(...(isDryRun() ? [] : values.flatMap((value) => renderResult(value))));
    if (isDryRun()) {
      updateCommand(values.flat().filter((item) => !item.message));
      if (!report) outcome.append(...plannedChanges(preview, previewRows));
    } else {
      for (const part of [inputs, counted, submit]) part?.remove();
      if (stepMs && values.at(-1).cursor) outcome.append(h("p", { class: "warning" }, "Stopped."));
      [close.textContent, isDone] = ["Close", true];
    }
    outcome.append(...warnings(stderr));
  }
  form.onsubmit = async (event) => {
    event.preventDefault();
    submit.disabled = inputs.inert = true;
    const hasChanged = counted && !isRecounted && (await counted.load());
    if (!node.open || !node.isConnected) return;
    let result = { code: 1, stderr: RECOUNTED };
    if (hasChanged) isRecounted = true;
    else {
      [isRunning, isStopping, hasRun] = [!isDryRun(), false, hasRun || !isDryRun()];
      [close.textContent, close.disabled] = [stepMs ? "Stop" : dismiss, isRunning && !stepMs];
      submit.textContent = "Running…";
      result = await run().catch((error) => ({ stderr: error.message }));
    }
    // The browser's Back button, or a repeated Escape, has closed the dialog.
    if (isRunning && !(node.open && node.isConnected)) {
      node.open = false;
      document.body.append(node);
      node.showModal();
    }
    isRunning = close.disabled = submit.disabled = inputs.inert = false;
    close.textContent = dismiss;
    updateCommand(previewRows);
    showOutcome({ ...result, stderr: inFormTerms(result.stderr, form, args) });
    queueMicrotask(() => (node.scrollTop = node.scrollHeight));
    // Move the focus away from the submit button, so that a held key cannot confirm the next step.
    close.focus();
  };
}

function renderResult({ message, password }, hasFailed) {
  // The command prints a password before it sets it.
  const advice = hasFailed ? "The command failed. If it set a password first, that is:" : "Copy the password now. It will not be shown again:";
  if (password) return [h("p", {}, advice), h("pre", {}, password)];
  return message ? [h("p", { class: "good" }, `Done: ${message}.`)] : [];
}
