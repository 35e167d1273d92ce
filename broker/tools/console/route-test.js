// The Route test page, at #/route/TAB/QUERY. It shows where a message would go, and sends none.

import { command, commandLine, option, optionPerLine } from "./call.js";
import { usesAny } from "./menu.js";
import { RESOURCE_COLUMNS } from "./resources.js";
import { field, formValues, h, patch, route, table } from "./view.js";

const TITLES = { exchange: "Routing key", mqtt: "MQTT topic" };
/** The fields of each tab, which are named after their options. */
const FIELDS = {
  exchange: [
    { name: "exchange", label: "Exchange", placeholder: "amq.topic", required: true },
    { name: "key", label: "Routing key", placeholder: "empty" },
    { name: "header", label: "Headers (one per line)", lines: 1, placeholder: "name=value" },
  ],
  mqtt: [{ name: "mqtt-topic", label: "MQTT topic", placeholder: "sensors/7/temperature", size: 40, required: true }],
};
const VHOST_FIELD = { name: "vhost", label: "Virtual host", placeholder: "/", size: 12 };

const testRoute = (tab, values) => route("route", tab, new URLSearchParams(values).toString());
export const routeTestButton = (vhost, exchange) =>
  h("a", { class: "button", href: testRoute("exchange", { vhost, exchange }) }, "Test route");

export function routeTest(requestedTab, query) {
  const defaultTab = usesAny("mqtt") && !usesAny("amqp", "stomp") ? "mqtt" : "exchange";
  const tab = Object.hasOwn(TITLES, requestedTab) ? requestedTab : defaultTab;
  const links = Object.entries(TITLES).map(([name, title]) =>
    h("a", { href: route("route", name), "aria-current": name === tab && "page" }, title),
  );
  const fields = [...FIELDS[tab], VHOST_FIELD];
  let entered = new URLSearchParams(query);
  const controls = fields.map((spec) => field({ ...spec, value: entered.get(spec.name) }));
  const form = h("form", { class: "bar" }, controls, h("button", { type: "submit" }, "Test"));
  const [commandText, notes] = [h("pre"), h("div", { class: "stack" })];
  const list = table("Destinations", RESOURCE_COLUMNS, { empty: "The message would reach no queue, topic or session." });
  form.onsubmit = () => {
    entered = new URLSearchParams(fields.map(({ name }) => [name, formValues(form)[name]]));
    history.replaceState(null, "", testRoute(tab, entered));
    dispatchEvent(new Event("changed"));
    return false;
  };
  async function refresh(read, isPaused) {
    if (isPaused) return;
    list.hidden = notes.hidden = true;
    if (!fields.every(({ name }) => entered.has(name))) return;
    const options = fields.map(({ name, lines }) => (lines ? optionPerLine : option)(`--${name}`, entered.get(name)));
    const args = command("route", [], ...options);
    commandText.textContent = commandLine(args);
    const [result] = await read(args);
    const sentences = [...result.notes, ...(result.truncated ? ["There are more destinations than are listed."] : [])];
    patch(notes, sentences.map((sentence) => h("p", { class: "notice" }, sentence)));
    list.show([...result.queues, ...result.topics, ...result.sessions]);
    list.hidden = notes.hidden = false;
  }
  const help = h("small", {}, "See which queues, topics and MQTT sessions a message would reach. No message is sent.");
  return {
    title: "Route test",
    parts: [h("nav", { "aria-label": "Route test tabs" }, links), h("section", {}, help, form, commandText), list, notes],
    refresh,
    isPaused: () => true,
  };
}
