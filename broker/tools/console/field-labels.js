// Rewrites the messages of commands for a form, whose user sees labeled fields instead of command-line options.

import { formValues } from "./view.js";

/** @typedef {(values: Record<string, string | boolean>) => unknown[]} Args Builds a command from a form's values. */

/**
 * Returns the label of the field that supplies each option. The option of a field is the one that appears when only that
 * field is filled in, so no form has to declare it.
 * @param {HTMLFormElement} form
 * @param {Args} args
 * @returns {Map<string, string>}
 */
function labelsByOption(form, args) {
  const [values, labels] = [formValues(form), new Map()];
  /** @type {(name: string, value: string | boolean) => string[]} */
  const options = (name, value) =>
    args({ ...values, [name]: value }).flatMap((word) => String(word).match(/^--[a-z-]+/) ?? []);
  for (const control of /** @type {NodeListOf<HTMLInputElement>} */ (form.querySelectorAll("input, textarea"))) {
    const isCheckbox = control.type === "checkbox";
    const without = options(control.name, isCheckbox ? false : "");
    const added = options(control.name, isCheckbox || control.value || "1").filter((name) => !without.includes(name));
    for (const name of added) labels.set(name, control.labels?.[0]?.textContent);
  }
  // Advice with this option is about a setting, and often for another command.
  labels.delete("--config");
  return labels;
}

/**
 * Replaces the options in a message with the labels of their fields. Suggested commands, which are in backticks, and the
 * options that the form lacks stay as they are.
 * @param {string} message
 * @param {HTMLFormElement} form
 * @param {Args} args
 * @returns {string}
 */
export function inFormTerms(message, form, args) {
  const labels = labelsByOption(form, args);
  return message
    .replace(/^error: |\s*(Usage: corelane .*\s*)?For more information, try '--help'\.$/g, "")
    .replace(/`[^`]*`|'(--[a-z-]+) <[^>]*>'|(?<![\w'-])(add )?(--[a-z-]+)/g, (text, quoted, verb, bare) => {
      const label = labels.get(quoted ?? bare);
      return label ? `${verb ? "use " : ""}“${label}”` : text;
    });
}
