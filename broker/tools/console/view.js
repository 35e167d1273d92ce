// UI components shared by the pages. Strings are always inserted as text nodes, so names and records cannot
// inject markup.

const PAGE_SIZE = 50;
/** How long to wait for further keystrokes before searching on the server. */
export const TYPING_PAUSE_MS = 200;
const SAMPLES_MAX = 900;
/** Column titles for JSON keys whose default title would not be Kafka's term. */
const COLUMN_TITLES = {
  client_id: "Client ID",
  end: "End offset",
  from: "Source",
  in_sync: "In-sync replicas",
  instance_id: "Instance ID",
  lag_seconds: "Time lag",
  leads: "Leaders",
  new_position: "New offset",
  new_start: "New start offset",
  position: "Committed offset",
  since_commit_ms: "Since last commit",
  start: "Start offset",
  vhost: "Virtual host",
};
/** The columns for the traffic of a topic or partition. */
export const RATE_COLUMNS = [
  { key: "in_byte_rate", title: "In" },
  { key: "records_per_second", title: "Records/s" },
  { key: "out_byte_rate", title: "Out" },
];
const numberFormat = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const compareText = new Intl.Collator("en", { numeric: true }).compare;

/** Creates an element. Attributes that start with "on" become handlers; null and false values are skipped. */
export const h = (tag, ...content) => fill(document.createElement(tag), ...content);
/** Creates an SVG element, with the same arguments as `h`. */
export const svg = (tag, ...content) => fill(document.createElementNS("http://www.w3.org/2000/svg", tag), ...content);

function fill(node, attributes = {}, ...children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node[name] = value;
    else if (value != null && value !== false) node.setAttribute(name, value === true ? "" : value);
  }
  node.append(...children.flat().filter((child) => child != null && child !== false));
  return node;
}

export const count = (number) => (number == null ? "–" : numberFormat.format(number));
export const sum = (rows, select) => rows.reduce((total, row) => total + (select(row) ?? 0), 0);
/** Adds up a column. The result is null if any of its values is unknown. */
export const columnTotal = (rows, key) => (rows.some((row) => row[key] == null) ? null : sum(rows, (row) => row[key]));
export const route = (...parts) => "#/" + parts.map(encodeURIComponent).join("/");
export const link = (page, name) => h("a", { href: route(page, name), title: name }, name);
export const statusLabel = (isGood, text) => h("span", { class: isGood ? "good" : "bad" }, text);
export const warningCount = (number) => h("span", { class: number > 0 && "warning" }, count(number));

/** Returns a column that is shown only while some row has a value other than zero in it. */
export const optionalColumn = (key, rest) => ({ key, isRelevant: Boolean, ...rest });

/** The help of a field that accepts a time. */
export const TIME_HELP = "A date or time is in UTC, unless it has an offset as in 2026-01-31T08:30-05:00.";

export const internalTopicsNote = () => h("small", {}, "Counts include internal topics.");

export function size(bytes) {
  if (bytes == null) return "–";
  const step = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${count(bytes / 1024 ** step)} ${["B", "KiB", "MiB", "GiB", "TiB"][step]}`;
}

export function duration(ms) {
  const [unit, name] = [
    [864e5, "d"],
    [36e5, "h"],
    [6e4, "min"],
    [1e3, "s"],
  ].find(([unit]) => ms >= unit) ?? [1, "ms"];
  return ms == null ? "–" : `${count(ms / unit)} ${name}`;
}

export const seconds = (value) => (value == null ? "–" : value < 1 ? "0 s" : duration(1000 * value));

export function usageBar(part, total) {
  const bar = h("span", { class: "usage-bar" });
  bar.style.setProperty("--usage", `${total ? Math.round((100 * part) / total) : 0}%`);
  return bar;
}

/** Replaces only the children that changed, so that focus and text selection survive a refresh. */
export function patch(parent, children) {
  children.forEach((child, index) => {
    const old = parent.children[index];
    if (!old) parent.append(child);
    else if (child.matches("tr, .entry")) patch(old, [...child.children]);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
    else {
      // Buttons that look the same can act on different objects, such as rules in two virtual hosts.
      const [kept, fresh] = [old, child].map((node) => [node, ...node.querySelectorAll("button")]);
      kept.forEach((node, position) => (node.onclick = fresh[position].onclick));
    }
  });
  while (parent.children.length > children.length) parent.lastChild.remove();
}

/** Returns a row of summary tiles. `show(values)` updates it from an object of labels and values. */
export function tiles() {
  const node = h("dl", { class: "tiles" });
  node.show = (values) =>
    patch(
      node,
      Object.entries(values).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))),
    );
  return node;
}

/**
 * Returns a labeled form control: a select if `choices` is set, a text area if `lines` is set, a group of
 * checkboxes named `NAME_OPTION` if `checkboxes` is set, otherwise an input. `units` adds a select named
 * `NAME_unit` with `unit` selected, and `help` adds an explanation.
 */
export function field({ label, choices, lines, value, checkboxes, units, unit, help, ...rest }) {
  if (checkboxes) {
    const box = (option) => field({ name: `${rest.name}_${option}`, label: option, type: "checkbox" });
    return h("fieldset", { class: "bar" }, h("legend", {}, label), checkboxes.map(box));
  }
  const options = (choices ?? []).map((choice) => h("option", {}, choice));
  const control = h(
    choices ? "select" : lines ? "textarea" : "input",
    { autocomplete: "off", autocapitalize: "off", spellcheck: "false", rows: lines, ...rest },
    options,
  );
  if (value != null) control.value = value;
  let node = h("label", {}, rest.type === "checkbox" ? [control, label] : [label, control]);
  if (units) {
    const select = field({ name: `${rest.name}_unit`, label: "Unit", choices: units, value: unit });
    select.oninput = () => (control.disabled = select.control.value === "unlimited");
    select.oninput();
    node = h("div", { class: "bar" }, node, select);
  }
  return help ? h("div", { class: "stack" }, h("small", {}, help), node) : node;
}

export const formValues = (form) =>
  Object.fromEntries(
    [...form.elements].map((item) => [item.name, item.type === "checkbox" ? item.checked : item.value]),
  );

/** The formats of numbers, by the suffix of their key. */
const FORMATS = { bytes: size, rate: (bytes) => `${size(bytes)}/s`, ms: duration, seconds };

function cell({ key, show, bar }, row, max) {
  const value = row[key];
  if (show) return show(row);
  if (typeof value !== "number") return (Array.isArray(value) ? value.join(", ") : value) || "–";
  const format = FORMATS[key.match(/_([a-z]+)$/)?.[1]] ?? count;
  return [format(value), bar && usageBar(value, max)];
}

/**
 * Returns a table with client-side filtering, sorting and paging. `show(rows)` replaces its rows, and `reset()` clears
 * its filter and page for rows that answer another question.
 *
 * A column is either a key or `{key, title, show(row), bar}`. The key's suffix selects one of `FORMATS`. A column
 * with `isRelevant(value)` is hidden unless that holds for some row. `onfilter` lets a caller that has loaded only
 * some rows filter on the server. `empty` is the text for a table without rows, or a function that returns it.
 *
 * On a phone, a table with `narrow` fits the screen. It shows its first column, the columns with these keys and the
 * columns without a key, such as actions, until the user asks for all.
 *
 * If `isRemote` is set, the server also sorts and pages. The caller then loads the page that `query()`
 * describes, and passes it to `show(rows, total)` with the number of matching rows.
 */
export function table(title, columns, { empty = "No entries.", tools = [], onfilter, isRemote, narrow } = {}) {
  columns = columns.map((item) => (typeof item === "string" ? { key: item } : item));
  let [rows, page, sortKey, direction] = [[], 0, null, 1];
  let [remoteTotal, reloadTimer] = [0];
  const withRedraw = (change, delayMs) => () => {
    change();
    if (!isRemote) return draw();
    clearTimeout(reloadTimer);
    reloadTimer = setTimeout(() => dispatchEvent(new Event("changed")), delayMs);
  };
  const sortBy = (key) =>
    withRedraw(
      () =>
        ([page, sortKey, direction] = [
          0,
          key,
          sortKey === key ? -direction : typeof rows[0]?.[key] === "number" ? -1 : 1,
        ]),
    );
  const headers = columns.map(({ key, title }) => {
    const name =
      title ??
      COLUMN_TITLES[key] ??
      key[0].toUpperCase() +
        key
          .slice(1)
          .replace(/_(bytes|ms)$/, "")
          .replaceAll("_", " ");
    return h("th", { scope: "col" }, key ? h("button", { type: "button", onclick: sortBy(key) }, name) : name);
  });
  const filter = h("input", { type: "search", placeholder: "Filter", "aria-label": `Filter ${title}`, hidden: true });
  filter.oninput = withRedraw(() => {
    page = 0;
    onfilter?.(filter.value);
  }, TYPING_PAUSE_MS);
  const [previous, next] = [
    ["Previous", -1],
    ["Next", 1],
  ].map(([name, step]) =>
    h("button", { type: "button", hidden: true, onclick: withRedraw(() => (page = Math.max(0, page + step))) }, name),
  );
  const [body, pageInfo] = [h("tbody"), h("small")];
  const allColumns = h("button", { type: "button", class: "all-columns", "aria-pressed": "false", hidden: true }, "All columns");
  allColumns.onclick = () => (allColumns.ariaPressed = !container.classList.toggle("fitted"));
  const container = h(
    "div",
    { class: narrow ? "rows fitted" : "rows", tabindex: 0, role: "group", "aria-label": title, hidden: true },
    h("table", {}, h("thead", {}, h("tr", {}, headers)), body),
  );

  function matchingRows() {
    const query = filter.value.toLowerCase();
    const matches = (row) => columns.some(({ key }) => String(row[key] ?? "").toLowerCase().includes(query));
    return rows.filter((row) => isRemote || !query || matches(row));
  }

  function draw() {
    const [query, matching] = [filter.value, matchingRows()];
    if (sortKey && !isRemote)
      matching.sort(
        ({ [sortKey]: a }, { [sortKey]: b }) =>
          direction * (typeof (a ?? b) === "number" ? a - b : compareText(a ?? "", b ?? "")),
      );
    const total = isRemote ? remoteTotal : matching.length;
    page = Math.max(0, Math.min(page, Math.ceil(total / PAGE_SIZE) - 1));
    const [first, end] = [page * PAGE_SIZE, Math.min(total, (page + 1) * PAGE_SIZE)];
    const cellClasses = columns.map(({ key, isRelevant }, index) => {
      if (isRelevant && !rows.some((row) => isRelevant(row[key]))) return "unused";
      const isMinor = narrow && index > 0 && key && !narrow.includes(key);
      return [matching.some((row) => typeof row[key] === "number") && "number", isMinor && "minor"].filter(Boolean).join(" ");
    });
    const maxima = columns.map(({ key, bar }) => bar && rows.reduce((max, row) => Math.max(max, row[key] ?? 0), 0));
    const tooltip = (value) => typeof value === "string" && value.length > 24 && value.slice(0, 1000);
    const cells = (row) =>
      columns.map((column, index) =>
        h("td", { class: cellClasses[index], title: tooltip(row[column.key]) }, cell(column, row, maxima[index])),
      );
    patch(
      body,
      (isRemote ? matching : matching.slice(first, end)).map((row) => h("tr", {}, cells(row))),
    );
    headers.forEach((head, index) =>
      Object.assign(head, {
        className: cellClasses[index],
        ariaSort: columns[index].key !== sortKey ? null : direction > 0 ? "ascending" : "descending",
      }),
    );
    [container.hidden, previous.disabled, next.disabled] = [!total, !page, end === total];
    allColumns.hidden = !total || !cellClasses.some((names) => names.includes("minor"));
    filter.hidden &&= rows.length < 10;
    previous.hidden = next.hidden = total <= PAGE_SIZE;
    pageInfo.textContent = !total
      ? query
        ? `No matches${isRemote ? "" : " among the loaded rows"}.`
        : (empty.call?.() ?? empty)
      : next.hidden
        ? ""
        : `${count(first + 1)} to ${count(end)} of ${count(total)}`;
  }

  const node = h(
    "section",
    {},
    h("div", { class: "bar" }, h("h2", {}, title), filter, tools, allColumns),
    container,
    h("div", { class: "bar" }, previous, next, pageInfo),
  );
  node.show = (newRows, total) => {
    [rows, remoteTotal] = [newRows, total];
    draw();
  };
  node.reset = () => ([filter.value, page] = ["", 0]);
  node.matchingRows = matchingRows;
  node.query = () => ({ text: filter.value, page, pageSize: PAGE_SIZE, sortKey, isDescending: direction < 0 });
  return node;
}

/**
 * Returns a time series chart with one or two lines. If `format` is an array, each line has its own unit and scale.
 * `add(...values)` appends a sample, with null for a missing value, and `show(samples)` replaces all samples.
 */
export function chart(title, names, format) {
  const [header, plot] = [h("div", { class: "bar" }), h("div")];
  const hasScales = Array.isArray(format);
  const formats = hasScales ? format : names.map(() => format);
  let samples = [];
  function draw() {
    const last = samples.at(-1) ?? { at: 0, values: [] };
    const span = Math.max(2000, last.at - (samples[0]?.at ?? 0));
    const peaks = names.map((_, series) => Math.max(0, ...samples.map((sample) => sample.values[series] ?? 0)));
    const tops = hasScales ? peaks : [Math.max(...peaks)];
    const topLabels = tops.map((top, series) => formats[series](top));
    // The first sample is drawn as a level line, so that a new chart does not look empty.
    const drawn = samples.length === 1 ? [{ ...last, at: last.at - span }, last] : samples;
    // A line is interrupted where values are missing.
    function lines(_, series) {
      const [runs, top] = [[[]], tops[series] ?? tops[0]];
      for (const { at, values } of drawn) {
        if (values[series] == null) runs.push([]);
        else runs.at(-1).push(`${100 - (100 * (last.at - at)) / span},${100 - (100 * values[series]) / (top || 1)}`);
      }
      // The first point is repeated, so that a run of one point is drawn as a dot.
      const line = (points) => svg("polyline", { class: `series-${series}`, points: [points[0], ...points].join(" ") });
      return runs.filter((points) => points.length).map(line);
    }
    const legend = (name, index) =>
      h(
        "b",
        { class: `series-${index}` },
        `${["━", "┅"][index]} ${name} ${last.values[index] == null ? "–" : formats[index](last.values[index])}`,
      );
    const times = samples.length ? [`${duration(span)} ago`, "now"] : ["No history yet"];
    patch(header, [h("h2", {}, title), ...names.map(legend)]);
    plot.replaceChildren(
      h("small", { class: "axis" }, topLabels.map((text, series) => h("span", { class: hasScales && `series-${series}` }, text))),
      svg(
        "svg",
        {
          class: "plot",
          viewBox: "0 0 100 100",
          preserveAspectRatio: "none",
          role: "img",
          "aria-label": `${title}: maximum ${topLabels.join(", ")}`,
        },
        names.flatMap(lines),
      ),
      h("small", { class: "axis" }, times.map((text) => h("span", {}, text))),
    );
  }
  const node = h("section", {}, header, plot);
  node.add = (...values) => {
    if (samples.push({ at: Date.now(), values }) > SAMPLES_MAX) samples.shift();
    draw();
  };
  node.show = (newSamples) => {
    samples = newSamples;
    draw();
  };
  draw();
  return node;
}
