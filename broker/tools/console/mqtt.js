// The MQTT section, at #/mqtt/TAB/VHOST/NAME/USER. NAME is a client ID, or the topic filter for retained messages.

import { action, closeButton, dialog } from "./action.js";
import { BODY_BYTES_MAX, body, showBody } from "./amqp-messages.js";
import { command, option, runCommand } from "./call.js";
import { isDisabled } from "./menu.js";
import { messageRateChart } from "./overview.js";
import { count, duration, field, formValues, h, route, seconds, size, statusLabel, table, tiles } from "./view.js";

const TABS = ["Sessions", "Retained", "Rules"];
const ROWS_MAX = 1000;
const VHOST = { key: "vhost", title: "Virtual host" };
const QOS = { key: "qos", title: "QoS" };
const CLIENT_ID = {
  key: "client_id",
  title: "Client ID",
  show: ({ vhost, client_id: id, user }) => h("a", { href: route("mqtt", "sessions", vhost, id, user), title: id }, id),
};
const yesOrNo = (flag) => (flag ? "yes" : "no");
const flagColumn = (key, title) => ({ key, title, show: (row) => yesOrNo(row[key]) });
const state = (row) => (row.state === "connected" ? statusLabel(true, row.state) : row.state);

/** Returns how much of its queue limit a session uses, highlighted from the threshold of the alert. */
function fullness({ percent_full: percent }) {
  if (percent === null) return "–";
  return percent < 80 ? `${percent}%` : statusLabel(false, `${percent}%`);
}

export function mqtt(requestedTab, vhost = "", name = "", user = "") {
  const tab = TABS.map((title) => title.toLowerCase()).find((title) => title === requestedTab) ?? "sessions";
  const page = { sessions: name ? session : sessions, retained, rules }[tab](vhost, name, user);
  const links = TABS.map((title) => {
    const isCurrent = title.toLowerCase() === tab;
    return h("a", { href: route("mqtt", title.toLowerCase(), vhost), "aria-current": isCurrent && "page" }, title);
  });
  const clients = h("a", { href: route("connections", "mqtt", vhost) }, "Connected clients");
  const tabs = h("div", { class: "bar tabs" }, h("nav", { "aria-label": "MQTT tabs" }, links), clients);
  return { title: "MQTT", ...page, parts: [tabs, ...page.parts] };
}

/** Returns a form that goes to another virtual host and, if their fields are given, to another name and user. */
function selector(tab, vhost, nameField, userField) {
  function onsubmit(event) {
    event.preventDefault();
    const form = formValues(event.target);
    location.hash = route("mqtt", tab, form.vhost || (form.selected ? "/" : ""), form.selected ?? "", form.user ?? "");
  }
  const vhostField = field({ name: "vhost", label: "Virtual host", value: vhost, placeholder: "All" });
  const name = nameField && field({ name: "selected", ...nameField });
  const user = userField && field({ name: "user", ...userField });
  return h("form", { class: "bar", onsubmit }, vhostField, name, user, h("button", {}, "Show"));
}

/** Returns a page with the first rows that `corelane mqtt NOUN list` prints. */
function listPage(form, list, noun, vhost, names = []) {
  const note = h("small", { hidden: true }, `Only ${count(ROWS_MAX)} rows are shown. The command line lists more.`);
  async function refresh(read) {
    const [rows] = await read(command(`mqtt ${noun} list`, names, option("--vhost", vhost), ["--count", ROWS_MAX + 1]));
    note.hidden = rows.length <= ROWS_MAX;
    list.show(rows.slice(0, ROWS_MAX));
  }
  return { parts: [form, list, note], refresh };
}

function sessions(vhost) {
  const full = { key: "percent_full", title: "Full", show: fullness };
  const backlog = ["subscriptions", "queued", "lag_seconds", "size_bytes", full, "expires_in_ms"];
  const columns = [CLIENT_ID, VHOST, "user", { key: "state", show: state }, flagColumn("persistent"), ...backlog];
  const empty = () => `No sessions.${isDisabled("mqtt") ? " To accept MQTT clients, start the broker with --enable mqtt." : ""}`;
  const form = selector("sessions", vhost, { label: "Client ID" }, { label: "User", placeholder: "If several have this ID" });
  const rows = table("Sessions", columns, { empty, narrow: ["state", "queued", "percent_full"] });
  const [rates, list] = [messageRateChart("mqtt"), listPage(form, rows, "session", vhost)];
  return { parts: [...list.parts, rates], refresh: (read) => Promise.all([list.refresh(read), rates.load()]) };
}

function session(vhost, clientId, user) {
  const args = (verb) => command(`mqtt session ${verb}`, [clientId], option("--vhost", vhost), option("--user", user));
  const remove = action("Delete", `Delete session ${clientId}`, {
    warning: "Its subscriptions and queued messages are deleted, and its client is disconnected.",
    count: true,
    args: () => args("delete"),
    redirect: route("mqtt", "sessions", vhost),
  });
  const options = [flagColumn("no_local"), flagColumn("retain_as_published"), "identifier"];
  const [summary, backlog, subscriptions] = [tiles(), tiles(), table("Subscriptions", ["filter", QOS, ...options])];
  async function refresh(read) {
    const [row] = await read(args("describe"));
    summary.show({
      State: state(row),
      User: row.user,
      "Expires in": duration(row.expires_in_ms),
      Will: yesOrNo(row.will),
    });
    backlog.show({
      Queued: count(row.queued),
      "In flight": count(row.in_flight),
      "Time lag": seconds(row.lag_seconds),
      Size: size(row.size_bytes),
      "Message limit": row.queued_limit === null ? "none" : count(row.queued_limit),
      "Size limit": row.size_limit_bytes === null ? "none" : size(row.size_limit_bytes),
      Full: fullness(row),
    });
    subscriptions.show(row.filters);
  }
  return { title: `Session ${clientId}`, tools: [remove], parts: [summary, backlog, subscriptions], refresh };
}

function retained(selectedVhost, selectedFilter) {
  const [vhost, filter] = [selectedVhost || "/", selectedFilter || "#"];
  const clear = (label, title, topics) =>
    action(label, title, {
      warning: "New subscribers no longer receive them. Current subscribers are not notified.",
      count: true,
      async prepare() {
        const args = command("mqtt retained clear", topics(), option("--vhost", vhost));
        return { args: () => args };
      },
    });
  // The broker does not know the table's filter, so the rows that it leaves are named one by one.
  const clearAll = clear("Clear all matches", `Clear the retained messages that match ${filter} and the table's filter`, () =>
    list.query().text ? list.matchingRows().map((row) => row.topic) : [filter],
  );
  async function open(row) {
    // A list without wildcards has more of the payload.
    const args = command("mqtt retained list", [row.topic], option("--vhost", vhost));
    const { stderr, values = [] } = await runCommand(args).catch((error) => ({ stderr: error.message }));
    const [title, message] = [`Retained message of ${row.topic}`, values[0]?.[0]];
    if (!message) return dialog(title, h("p", { class: "error" }, stderr || "The message is gone."), closeButton("Close"));
    const { preview, preview_base64: value_base64, size_bytes } = message;
    showBody(title, body({ value: value_base64 ? null : preview, value_base64, size_bytes }, BODY_BYTES_MAX), size_bytes);
  }
  const openButton = (row) => h("button", { "aria-label": `Open ${row.topic}`, onclick: () => open(row) }, "Open");
  const actions = { title: "Actions", show: (row) => [openButton(row), clear("Clear", `Clear the retained messages of ${row.topic}`, () => [row.topic])] };
  const list = table("Retained messages", ["topic", QOS, "size_bytes", "expires_in_ms", "preview", actions], {
    narrow: ["preview"],
    onfilter: () => (clearAll.disabled = !list.matchingRows().length),
  });
  const form = selector("retained", vhost, { label: "Topic filter", value: filter });
  return { ...listPage(form, list, "retained", vhost, [filter]), tools: [clearAll] };
}

function rules(vhost) {
  const owner = { name: "owner", label: "Owner", placeholder: "Yourself" };
  const topic = { name: "topic", label: "Kafka topic", required: true };
  const create = (label, verb, ends, setting, settingArgs) =>
    action(label, label, {
      fields: [
        { name: "rule", label: "Name", required: true },
        { name: "vhost", label: "Virtual host", value: vhost || "/" },
        ...ends,
        setting,
        owner,
      ],
      args(form) {
        const options = [option("--vhost", form.vhost), settingArgs(form), option("--owner", form.owner)];
        return command(`mqtt rule ${verb}`, [form.rule, ...ends.map((end) => form[end.name])], ...options);
      },
    });
  const toKafka = create(
    "Create rule to Kafka",
    "to-kafka",
    [{ name: "filter", label: "MQTT topic filter", placeholder: "sensors/#", required: true }, topic],
    { name: "level", label: "Topic level to use as the key, from 1", type: "number", min: 1, placeholder: "The whole topic" },
    (form) => option("--key-level", form.level),
  );
  const fromKafka = create(
    "Create rule from Kafka",
    "from-kafka",
    [topic, { name: "template", label: "MQTT topic", placeholder: "devices/{key}/{header:NAME}", required: true }],
    { name: "beginning", label: "Also publish existing records", type: "checkbox" },
    (form) => option("--from-beginning", form.beginning),
  );
  function actions(row) {
    const args = (verb, ...rest) => command(`mqtt rule ${verb}`, [row.name], option("--vhost", row.vhost), ...rest);
    const transfer = action("Transfer", `Transfer rule ${row.name}`, {
      fields: [owner],
      args: (form) => args("transfer", option("--owner", form.owner)),
    });
    const remove = action("Delete", `Delete rule ${row.name}`, {
      warning: "Its messages are no longer passed on. The Kafka topic stays.",
      args: () => args("delete"),
    });
    return h("div", { class: "bar" }, transfer, remove);
  }
  const status = (row) => statusLabel(!row.reason, row.reason ? `${row.state}: ${row.reason}` : row.state);
  const ends = ["direction", { key: "mqtt_topic", title: "MQTT topic" }, "kafka_topic", "key"];
  const columns = ["name", VHOST, ...ends, "owner", { key: "state", show: status }, "lag"];
  const list = table("Rules", [...columns, { title: "Actions", show: actions }], {
    empty: "No rules. A rule writes MQTT messages to a Kafka topic, or publishes Kafka records to devices.",
    narrow: ["state", "lag"],
  });
  const refresh = async (read) => list.show(...(await read(command("mqtt rule list", [], option("--vhost", vhost)))));
  return { tools: [toKafka, fromKafka], parts: [selector("rules", vhost), list], refresh };
}
