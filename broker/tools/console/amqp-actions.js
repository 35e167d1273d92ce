// The dialogs that declare, bind, unbind and publish. If `vhost` is empty, a dialog asks for the virtual host.

import { action } from "./action.js";
import { command, option, optionPerLine } from "./call.js";

const NAME = { name: "name", label: "Name", required: true };
const DEFAULT_TYPE = "default of the virtual host";

const vhostField = (vhost) => (vhost ? [] : [{ name: "vhost", label: "Virtual host", value: "/", required: true }]);
const vhostOption = (vhost, form) => option("--vhost", vhost || form.vhost);
const checkbox = (name, label) => ({ name, label, type: "checkbox" });
const tableField = (name, label, placeholder) => ({ name, label: `${label} (one per line)`, lines: 2, placeholder });
/** Returns an option for each of the fields, which are named after their options. */
const fieldOptions = (fields, form) => fields.flatMap(({ name }) => option(`--${name.replaceAll("_", "-")}`, form[name]));

function declare(noun, vhost, types, fields, example) {
  fields = [...fields, checkbox("transient", "Transient (not durable)"), checkbox("auto_delete", "Auto-delete")];
  const title = noun === "queue" ? "Declare AMQP queue" : "Declare exchange";
  return action(title, title, {
    fields: [
      ...vhostField(vhost),
      NAME,
      { name: "type", label: "Type", choices: types },
      ...fields,
      tableField("arguments", "Other arguments", example),
    ],
    args: (form) =>
      command(
        noun === "queue" ? "queue create" : "amqp exchange declare",
        [form.name],
        vhostOption(vhost, form),
        option("--type", form.type !== DEFAULT_TYPE && form.type),
        fieldOptions(fields, form),
        optionPerLine("--arg", form.arguments),
      ),
  });
}

export function declareQueue(vhost) {
  const fields = [
    { name: "message_ttl", label: "Message TTL", placeholder: "none, or 30s, 1h, 7d" },
    { name: "max_length", label: "Maximum length", type: "number", min: 0, placeholder: "unlimited" },
    { name: "dead_letter_exchange", label: "Dead-letter exchange", placeholder: "none" },
    { name: "dead_letter_routing_key", label: "Dead-letter routing key", placeholder: "that of each message" },
  ];
  return declare("queue", vhost, [DEFAULT_TYPE, "classic", "quorum", "stream", "jms"], fields, "x-max-priority=5");
}

export function declareExchange(vhost) {
  const fields = [
    { name: "alternate_exchange", label: "Alternate exchange", placeholder: "none" },
    checkbox("internal", "Internal (only other exchanges may publish to it)"),
  ];
  const types = ["direct", "topic", "fanout", "headers", "x-consistent-hash", "x-delayed-message"];
  return declare("exchange", vhost, types, fields, "x-delayed-type=direct");
}

/** Returns the action that creates a binding. It asks for the `exchange` or the `queue` unless that is given. */
export const bindAction = (vhost, { exchange, queue }) =>
  action("Bind", queue ? `Bind ${queue} to an exchange` : `Bind to ${exchange ?? "an exchange"}`, {
    fields: [
      ...vhostField(vhost),
      !exchange && { name: "exchange", label: "Exchange", required: true },
      !queue && { name: "destination", label: "Destination queue", required: true },
      !queue && checkbox("to_exchange", "The destination is an exchange"),
      { name: "key", label: "Routing key", placeholder: "empty" },
      tableField("arguments", "Arguments", "x-match=all"),
    ].filter(Boolean),
    args: (form) =>
      command(
        "amqp bind",
        [exchange ?? form.exchange, queue ?? form.destination],
        vhostOption(vhost, form),
        option("--to-exchange", form.to_exchange),
        option("--key", form.key),
        optionPerLine("--arg", form.arguments),
      ),
  });

export function unbindButton({ vhost, exchange, to, destination, routing_key, id }) {
  const args = command(
    "amqp unbind",
    [exchange, destination],
    option("--vhost", vhost),
    option("--to-exchange", to === "exchange"),
    option("--id", id),
  );
  return action("Unbind", `Unbind ${destination} from ${exchange}`, {
    warning: `Messages are no longer routed through the binding with the routing key "${routing_key}".`,
    args: () => args,
  });
}

/** Returns the action that publishes a message to an `exchange`, or directly to a `queue`. */
export const publishAction = (vhost, { exchange, queue }) =>
  action("Publish", `Publish a message to ${exchange ?? queue}`, {
    fields: [
      exchange && { name: "key", label: "Routing key", placeholder: "empty" },
      { name: "body", label: "Body", lines: 4 },
      checkbox("base64", "The body is in Base64"),
      tableField("headers", "Headers", "attempt=1"),
      tableField("properties", "Properties", "content_type=application/json"),
    ].filter(Boolean),
    args: (form) =>
      command(
        "amqp publish",
        [],
        option("--vhost", vhost),
        option("--exchange", exchange),
        option("--queue", queue),
        option("--key", form.key),
        option("--base64", form.base64),
        optionPerLine("--header", form.headers),
        optionPerLine("--property", form.properties),
      ),
    input: (form) => form.body,
  });
