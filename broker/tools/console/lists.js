// Parts of the lists that cover all protocols: their selectors, and a table with a limit on its rows.

import { command } from "./call.js";
import { count, field, h, table } from "./view.js";

const ROWS_MAX = 10_000;

/**
 * Returns a select that goes to `routeOf(value)`, where the empty value stands for all. `show(values)` adds choices,
 * which `format` names. The select stays hidden while there is nothing to choose.
 */
export function selector(label, selected, routeOf, format = (value) => value) {
  const [node, known] = [field({ label, choices: [] }), new Set([""])];
  node.className = "selector";
  node.control.append(h("option", { value: "" }, "All"));
  node.control.onchange = () => (location.hash = routeOf(node.control.value));
  node.show = (values) => {
    for (const value of [...new Set(values)].filter((value) => value && !known.has(value)).sort()) {
      known.add(value);
      node.control.append(h("option", { value, selected: value === selected }, format(value)));
    }
    node.hidden = !selected && known.size <= 2;
  };
  node.show([selected]);
  return node;
}

/**
 * Returns a table for a command that takes a text and `--count`. `load(read, verb, ...options)` returns its rows.
 * Once there have been too many to load, the table's filter is passed to the command. A given `text` always is.
 */
export function cappedTable(title, columns, { tools = [], text, ...rest }) {
  let isLarge = false;
  const note = h("small", { hidden: true }, `Only ${count(ROWS_MAX)} rows are listed and sorted. Filter to find others.`);
  const onfilter = () => isLarge && dispatchEvent(new Event("changed"));
  const node = table(title, columns, { ...rest, tools: [...tools, note], onfilter });
  node.load = async (read, verb, ...options) => {
    const wanted = text || (isLarge && node.query().text);
    const [rows] = await read(command(verb, wanted ? [wanted] : [], ...options, "--count", ROWS_MAX + 1));
    note.hidden = rows.length <= ROWS_MAX;
    isLarge ||= !note.hidden;
    return rows.slice(0, ROWS_MAX);
  };
  return node;
}
