// The parts of which pages are made. Texts are only ever nodes of text: no name or record becomes markup.

const ROWS_A_PAGE = 50;
const SAMPLES_MAX = 900;
const numbers = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const order = new Intl.Collator("en", { numeric: true }).compare;

export function h(tag, attributes = {}, ...children) {
  const node = document.createElementNS(["svg", "polyline"].includes(tag) ? "http://www.w3.org/2000/svg" : "http://www.w3.org/1999/xhtml", tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node[name] = value;
    else if (value != null && value !== false) node.setAttribute(name, value === true ? "" : value);
  }
  node.append(...children.flat().filter((child) => child != null && child !== false));
  return node;
}

export const count = (number) => (number == null ? "–" : numbers.format(number));
export const sum = (rows, of) => rows.reduce((all, row) => all + (of(row) ?? 0), 0);
export const address = (...parts) => "#/" + parts.map(encodeURIComponent).join("/");
export const link = (page, name) => h("a", { href: address(page, name), title: name }, name);
export const verdict = (isGood, text) => h("span", { class: isGood ? "good" : "bad" }, text);

export function size(bytes) {
  if (bytes == null) return "–";
  const step = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${count(bytes / 1024 ** step)} ${["B", "KiB", "MiB", "GiB", "TiB"][step]}`;
}

export function duration(ms) {
  const [unit, name] = [[864e5, "d"], [36e5, "h"], [6e4, "min"], [1e3, "s"]].find(([unit]) => ms >= unit) ?? [1, "ms"];
  return ms == null ? "–" : `${count(ms / unit)} ${name}`;
}

export function share(part, whole) {
  const bar = h("span", { class: "share" });
  bar.style.setProperty("--share", `${whole ? Math.round((100 * part) / whole) : 0}%`);
  return bar;
}

/** Changes only the children that differ, so that focus and selection outlive a refresh. */
export function patch(parent, children) {
  children.forEach((child, at) => {
    const old = parent.children[at];
    if (!old) parent.append(child);
    else if (child.tagName === "TR") patch(old, [...child.children]);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.children.length > children.length) parent.lastChild.remove();
}

export function tiles() {
  const node = h("dl", { class: "tiles" });
  node.show = (all) => patch(node, Object.entries(all).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));
  return node;
}

/** A label with its control. `choices` makes it a list, `lines` a larger one. */
export function field({ label, choices, lines, value, ...rest }) {
  const options = (choices ?? []).map((choice) => h("option", {}, choice));
  const control = h(choices ? "select" : lines ? "textarea" : "input", { autocomplete: "off", autocapitalize: "off", spellcheck: "false", rows: lines, ...rest }, options);
  if (value != null) control.value = value;
  return h("label", {}, rest.type === "checkbox" ? [control, label] : [label, control]);
}

export const valuesOf = (form) => Object.fromEntries([...form.elements].map((each) => [each.name, each.type === "checkbox" ? each.checked : each.value]));

function cell({ key, show, bar }, row, most) {
  const value = row[key];
  if (show) return show(row);
  if (typeof value !== "number") return (Array.isArray(value) ? value.join(", ") : value) || "–";
  const text = /_bytes$/.test(key) ? size(value) : /_rate$/.test(key) ? `${size(value)}/s` : /_ms$/.test(key) ? duration(value) : count(value);
  return [text, bar && share(value, most)];
}

/**
 * Rows that are filtered, sorted and paged here; `show(rows)` gives it others. A column is a key, whose end is its unit, or
 * `{key, title, show(row), bar}`. `onfilter` is for who has more rows than he gives.
 */
export function table(title, columns, { empty = "There are none.", tools = [], onfilter } = {}) {
  columns = columns.map((each) => (typeof each === "string" ? { key: each } : each));
  let [rows, page, sorted, way] = [[], 0, null, 1];
  const changing = (change) => () => {
    change();
    draw();
  };
  const sortBy = (key) => changing(() => ([page, sorted, way] = [0, key, sorted === key ? -way : typeof rows[0]?.[key] === "number" ? -1 : 1]));
  const heads = columns.map(({ key, title }) => {
    const name = title ?? key[0].toUpperCase() + key.slice(1).replace(/_(bytes|ms)$/, "").replaceAll("_", " ");
    return h("th", { scope: "col" }, key ? h("button", { type: "button", onclick: sortBy(key) }, name) : name);
  });
  const filter = h("input", { type: "search", placeholder: "Filter", "aria-label": `Filter ${title}`, hidden: true });
  filter.oninput = changing(() => {
    page = 0;
    onfilter?.(filter.value);
  });
  const [back, next] = [["Previous", -1], ["Next", 1]].map(([name, step]) => h("button", { type: "button", hidden: true, onclick: changing(() => (page += step)) }, name));
  const [body, told] = [h("tbody"), h("small")];
  const all = h("div", { class: "rows", tabindex: 0, role: "group", "aria-label": title, hidden: true }, h("table", {}, h("thead", {}, h("tr", {}, heads)), body));

  function draw() {
    const wanted = filter.value.toLowerCase();
    const kept = rows.filter((row) => !wanted || columns.some(({ key }) => String(row[key] ?? "").toLowerCase().includes(wanted)));
    if (sorted) kept.sort(({ [sorted]: a }, { [sorted]: b }) => way * (typeof (a ?? b) === "number" ? a - b : order(a ?? "", b ?? "")));
    page = Math.max(0, Math.min(page, Math.ceil(kept.length / ROWS_A_PAGE) - 1));
    const [first, end] = [page * ROWS_A_PAGE, Math.min(kept.length, (page + 1) * ROWS_A_PAGE)];
    const kinds = columns.map(({ key }) => (kept.some((row) => typeof row[key] === "number") ? "number" : ""));
    const most = columns.map(({ key, bar }) => bar && rows.reduce((most, row) => Math.max(most, row[key] ?? 0), 0));
    const whole = (value) => typeof value === "string" && value.length > 24 && value.slice(0, 1000);
    const line = (row) => columns.map((column, at) => h("td", { class: kinds[at], title: whole(row[column.key]) }, cell(column, row, most[at])));
    patch(body, kept.slice(first, end).map((row) => h("tr", {}, line(row))));
    heads.forEach((head, at) => Object.assign(head, { className: kinds[at], ariaSort: columns[at].key !== sorted ? null : way > 0 ? "ascending" : "descending" }));
    [all.hidden, back.disabled, next.disabled] = [!kept.length, !page, end === kept.length];
    filter.hidden &&= rows.length < 10;
    back.hidden = next.hidden = kept.length <= ROWS_A_PAGE;
    told.textContent = !kept.length ? (wanted ? "None matches." : empty) : next.hidden ? "" : `${count(first + 1)} to ${count(end)} of ${count(kept.length)}`;
  }

  const node = h("section", {}, h("div", { class: "bar" }, h("h2", {}, title), filter, tools), all, h("div", { class: "bar" }, back, next, told));
  node.show = (others) => changing(() => (rows = others))();
  return node;
}

/** One or two lines over time. `add(...values)` is what they are now, null for nothing; `samples` outlive the page. */
export function chart(title, names, format, samples) {
  const [now, plot] = [h("div", { class: "bar" }), h("div")];
  function draw() {
    const last = samples.at(-1) ?? { at: 0, values: [] };
    const span = Math.max(2000, last.at - (samples[0]?.at ?? 0));
    const top = Math.max(0, ...samples.flatMap((each) => each.values));
    const line = (_, series) => {
      const known = samples.filter(({ values }) => values[series] != null);
      const points = known.map(({ at, values }) => `${100 - (100 * (last.at - at)) / span},${100 - (100 * values[series]) / (top || 1)}`);
      return h("polyline", { class: `series-${series}`, points: [samples.length > 1 ? points[0] : points[0]?.replace("100", "0"), ...points].join(" ") });
    };
    const legend = (name, at) => h("b", { class: `series-${at}` }, `${["━", "┅"][at]} ${name} ${last.values[at] == null ? "–" : format(last.values[at])}`);
    patch(now, [h("h2", {}, title), ...names.map(legend)]);
    plot.replaceChildren(
      h("small", {}, format(top)),
      h("svg", { class: "plot", viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title}: ${format(top)} at most` }, names.map(line)),
      h("small", { class: "axis" }, h("span", {}, `${duration(span)} ago`), h("span", {}, "now")),
    );
  }
  const node = h("section", {}, now, plot);
  node.add = (...values) => {
    note(samples, values);
    draw();
  };
  draw();
  return node;
}

export function note(samples, values) {
  if (samples.push({ at: Date.now(), values }) > SAMPLES_MAX) samples.shift();
}
