// The readers and writers of a topic, and the dialog that names its dependents before deleting it.

import { action } from "./action.js";
import { command, option, runCommand } from "./call.js";
import { RESOURCE_COLUMNS, kindLabel } from "./resources.js";
import { h, route, table } from "./view.js";

const INCOMPLETE = "There may be more: there are too many to list, or a node did not respond.";

/** Returns the tab that lists the readers and writers in all protocols. */
export function usage() {
  const resources = (title, empty) => table(title, RESOURCE_COLUMNS, { empty, narrow: ["kind"] });
  const writers = resources("Writers", "No connected client, binding or rule writes to this topic.");
  const readers = resources("Readers", "No group, queue, view or connected client reads this topic.");
  const note = h("small", { hidden: true }, INCOMPLETE);
  function refresh(_, topic) {
    writers.show(topic.writers);
    readers.show(topic.readers);
    note.hidden = topic.usage_complete;
  }
  return { parts: [writers, readers, note], refresh };
}

async function describeDependents(name) {
  const { stderr, values } = await runCommand(command("topic describe", [name]));
  if (!values.length) throw new Error(`Cannot list the dependents of this topic: ${stderr}`);
  const [{ dependents, usage_complete: isComplete }] = values;
  const item = (row) => h("li", {}, row.kind !== "hidden" && `${kindLabel(row)} `, h("b", {}, row.name), ` ${row.effect}.`);
  const heading = h("h2", { class: "warning" }, "Other resources depend on this topic");
  const consent = { name: "force", label: "Accept these effects on queues", type: "checkbox", required: true };
  return {
    details: [
      dependents.length > 0 && h("section", { class: "problems" }, heading, h("ul", {}, dependents.map(item))),
      !dependents.length && h("p", {}, "No dependent group, queue, view or rule was found."),
      !isComplete && h("small", {}, INCOMPLETE),
    ],
    fields: dependents.some((row) => row.needs_force) ? [consent] : [],
  };
}

export const deleteTopic = (name) =>
  action("Delete", `Delete ${name}`, {
    warning: "The topic and all records that it stores are deleted permanently.",
    // The details already name the dependents, of which the command warns.
    count: { describe: ([{ message }]) => `${message.replace(/^would/, "This will")}.` },
    prepare: () => describeDependents(name),
    args: (form) => command("topic delete", [name], option("--force", form.force)),
    redirect: route("topics"),
  });
