// The Users page, and the page of one user with its rights in all protocols.

import { action } from "./action.js";
import { UNKNOWN_USER_FIELD, command, option } from "./call.js";
import { forwardTable } from "./forwards.js";
import { h, link, route, statusLabel, table, tiles } from "./view.js";

const RIGHTS = ["read", "write", "manage"];
const TAGS = ["management", "policymaker", "monitoring", "administrator", "impersonator"];
const KINDS = ["topic", "queue", "exchange", "mqtt-topic", "group", "transactional-id"];
const VHOST_FIELD = { name: "vhost", label: "Virtual host of a queue, exchange or MQTT topic", placeholder: "/" };
const TRANSFER_FIELD = { name: "heir", label: "Transfer its forwards to", placeholder: "Another user" };
const REMOVAL_FIELDS = [
  TRANSFER_FIELD,
  { name: "force", label: "Force, even for an unknown name or the last administrator, or if forwards pause", type: "checkbox" },
];
const OBJECT_COLUMNS = ["kind", { key: "vhost", title: "Virtual host" }, "name"];

const state = (user) => statusLabel(!user.disabled, user.disabled ? "Disabled" : "Enabled");
const withObject = (row) => ({ ...row, ...row.object });
const paragraphs = (label, texts = []) => texts.map((text) => h("p", {}, h("b", {}, `${label}: `), text));
const objectArgs = ({ kind, name, vhost }) =>
  kind === "cluster" ? ["--cluster"] : [...option(`--${kind}`, name), ...option("--vhost", vhost)];

/** Describes a change of access, with the forwards that it affects. */
function report([{ message, paused = [], transferred = [], still_allowed_by: stillAllowed, notes }]) {
  const ids = (forwards) => (forwards.length ? [forwards.map((forward) => forward.id).join(", ")] : []);
  return [
    h("p", { class: "good" }, `Done: ${message}.`),
    ...paragraphs("Transferred", ids(transferred)),
    ...paragraphs("Paused until they are transferred", ids(paused)),
    ...paragraphs("Still allowed", stillAllowed),
    ...paragraphs("Note", notes),
  ];
}

const resetPassword = (user) =>
  action("Reset password", `Reset password for ${user}`, {
    warning: "Earlier passwords stop working, unless you keep the current one. Connections stay open unless you disable the user.",
    fields: [{ name: "keep", label: "Keep the current password valid until I discard it", type: "checkbox" }],
    args: ({ keep }) => command("user password", [user], option("--keep-old", keep)),
  });

const discardPassword = (user) =>
  action("Discard old password", `Discard the old password of ${user}`, {
    warning: "A client that still has the old password fails at its next connection.",
    args: () => command("user password", [user], "--discard-old"),
  });

const removal = (verb, user, spec) =>
  action(verb, `${verb} user ${user}`, {
    count: true,
    fields: REMOVAL_FIELDS,
    args: ({ heir, force }) =>
      command(`user ${verb.toLowerCase()}`, [user], option("--transfer-to", heir), option("--force", force)),
    report,
    ...spec,
  });

const disable = (user) =>
  removal("Disable", user, {
    warning: "Its connections close in every protocol, and its forwards pause. It keeps its password and rights.",
  });

const enable = (user) => action("Enable", `Enable user ${user}`, { args: () => command("user enable", [user]) });

const remove = (user, redirect) =>
  removal("Delete", user, {
    warning: "Its password, rights, quotas and MQTT sessions are deleted, and its connections close. Its DENY ACLs remain.",
    redirect,
  });

export function users(name) {
  if (name) return userPage(name);
  const create = action("Create", "Create a user", {
    fields: [{ name: "user", label: "Name", required: true }],
    args: (form) => command("user create", [form.user]),
  });
  const lookUp = action("Look up", "Look up the user of a certificate or token", {
    fields: [{ name: "user", label: "Name", placeholder: "CN=checkout", required: true }],
    args: (form) => command("user describe", [form.user], "--force"),
    report: ([{ user }]) => [
      h("p", { onclick: ({ target }) => target.closest("dialog").close() }, "Open the page of ", link("users", user)),
    ],
  });
  const actions = ({ user, disabled }) => [resetPassword(user), disabled ? enable(user) : disable(user), remove(user)];
  const list = table("All users", [
    { key: "user", show: (row) => link("users", row.user) },
    { key: "disabled", title: "State", show: state },
    { key: "administrator", show: (row) => (row.administrator ? "Yes" : "No") },
    "tags",
    { title: "Actions", show: actions },
  ]);
  const refresh = async (read) => list.show(...(await read(["user", "list"])));
  return { title: "Users", tools: [create, lookUp], parts: [list], refresh };
}

function userPage(user) {
  const grant = action("Grant", `Grant rights to ${user}`, {
    fields: [
      { name: "right", label: "Rights", checkboxes: RIGHTS },
      { name: "kind", label: "Kind", choices: KINDS },
      { name: "name", label: "Name", placeholder: "* covers all names", required: true },
      { name: "prefix", label: "Cover all names with this prefix, including later ones", type: "checkbox" },
      { name: "group", label: "Consumer group", placeholder: "Kafka and RocketMQ consumers need one" },
      VHOST_FIELD,
      UNKNOWN_USER_FIELD,
    ],
    args: (form) =>
      command(
        "user grant",
        [user, RIGHTS.filter((right) => form[`right_${right}`]).join()],
        objectArgs(form),
        option("--group", form.group),
        option("--prefix", form.prefix),
        option("--force", form.force),
      ),
    report,
  });
  const check = action("Check", `Check what ${user} may do`, {
    fields: [
      { name: "operation", label: "Operation", choices: [...RIGHTS, "login"] },
      { name: "kind", label: "Kind", choices: [...KINDS, "cluster"] },
      { name: "name", label: "Name" },
      VHOST_FIELD,
      { name: "host", label: "Client address", placeholder: "For ACLs that name a host" },
      { name: "client", label: "MQTT client ID", placeholder: "For filters with {client_id}" },
    ],
    args: (form) =>
      command(
        "user can",
        [user, form.operation],
        objectArgs(form),
        option("--host", form.host),
        option("--client-id", form.client),
        "--force",
      ),
    report: ([rows]) =>
      rows.map(({ protocol, operation, allowed, rule }) =>
        h("p", {}, statusLabel(allowed, allowed ? "Allowed" : "Denied"), ` to ${operation} (${protocol}): ${rule}`),
      ),
  });
  const revoke = (row) =>
    row.source === "grant" &&
    action("Revoke", `Revoke ${row.operations} on ${row.kind} ${row.name}${row.vhost ? ` in ${row.vhost}` : ""}`, {
      warning: "The change takes effect immediately, including for connected clients.",
      fields: [{ name: "rights", label: "Rights", value: row.operations.join(), required: true }, TRANSFER_FIELD],
      args: (form) => command("user revoke", [user, form.rights], objectArgs(row), option("--transfer-to", form.heir)),
      report,
    });
  const addTag = action("Add tag", `Add a management tag to ${user}`, {
    fields: [{ name: "tag", label: "Tag for RabbitMQ's management API", choices: TAGS }],
    args: (form) => command("user grant", [user], option("--tag", form.tag)),
    report,
  });
  function revokeOther({ source, operations, name, vhost }) {
    const [what, options] =
      {
        tags: [`the tags ${operations}`, option("--tag", operations.join())],
        role: [`the role in ${name}`, option("--namespace", name)],
        "vhost permission": [`all patterns in ${vhost}`, ["--patterns", ...option("--vhost", vhost)]],
      }[source] ?? [];
    return (
      what &&
      action("Revoke", `Revoke ${what}`, {
        warning: "The change takes effect immediately, including for connected clients.",
        args: () => command("user revoke", [user], options),
        report,
      })
    );
  }
  const rights = table(
    "Rights",
    [
      { key: "effect", show: (row) => statusLabel(row.effect === "allow", row.effect) },
      "operations",
      ...OBJECT_COLUMNS,
      "protocols",
      "source",
      { title: "Actions", show: (row) => revoke(row) || revokeOther(row) || false },
    ],
    { tools: [grant, check, addTag], empty: "The user has no rights." },
  );
  const [summary, notes, forwards] = [tiles(), h("div", { class: "stack" }), forwardTable("Forwards of this user")];
  const [disableButton, enableButton, discardButton] = [disable(user), enable(user), discardPassword(user)];
  async function refresh(read) {
    const [row] = await read(command("user describe", [user], "--force"));
    summary.show({
      State: state(row),
      Administrator: row.administrator ? "Yes" : "No",
      Password: row.has_old_password ? "New and old" : row.has_password ? "Yes" : "No",
      ...(row.has_access_key && { "RocketMQ access key": "Yes" }),
      Tags: row.tags.join(", ") || "None",
    });
    [disableButton.hidden, enableButton.hidden] = [row.disabled, !row.disabled];
    discardButton.hidden = !row.has_old_password;
    notes.replaceChildren(...paragraphs("Note", row.notes));
    rights.show(row.rights.map(withObject));
    [notes.hidden, forwards.hidden] = [!row.notes.length, !row.forwards.length];
    forwards.show(row.forwards);
  }
  return {
    title: `User ${user}`,
    tools: [resetPassword(user), discardButton, disableButton, enableButton, remove(user, route("users"))],
    parts: [summary, notes, rights, forwards],
    refresh,
  };
}
