// Who is connected, who may log in and do what, and how fast.

import { action } from "./action.js";
import { command, option } from "./call.js";
import { table, verdict } from "./view.js";

const RESOURCES = { Topic: "--topic", Group: "--group", TransactionalId: "--transactional-id", Cluster: "--cluster" };
const resource = (of) => [...option(RESOURCES[of.resource], of.resource === "Cluster" || of.name), ...option("--prefix", of.prefix), ...option("--host", of.host)];
/** An empty name is a name, and not the lack of one. */
const limited = (of) => [["--user", of.user], ["--client-id", of.client_id]].flatMap(([name, value]) => (value === "" ? [name, ""] : option(name, value)));

export function connections() {
  const all = table("Connections of clients", ["address", "user", "client_id", "broker", "listener", "age_ms", "idle_ms", { key: "traffic_bytes", bar: true }]);
  const refresh = async (read) => all.show((await read(["connection", "list"]))[0].sort((a, b) => b.traffic_bytes - a.traffic_bytes));
  return { title: "Connections", parts: [all], refresh };
}

export function users() {
  const ofUser = ({ user }) => [
    action("New password", `New password for ${user}`, { warning: "The old one lets nobody in any more.", words: () => command("user password", [user]) }),
    action("Delete", `Delete user ${user}`, { warning: "It cannot log in any more. Its ACLs stay.", words: () => command("user delete", [user]) }),
  ];
  const create = action("Create", "Create a user", { fields: [{ name: "user", label: "Name", required: true }], words: (to) => command("user create", [to.user]) });
  const all = table("Users", ["user", "mechanisms", { title: "Actions", show: ofUser }], { tools: [create] });
  const add = action("Add", "Add an ACL", {
    fields: [
      { name: "user", label: "User", placeholder: "* is everybody", required: true },
      { name: "permission", label: "Permission", choices: ["allow", "deny"] },
      { name: "operations", label: "Operations", placeholder: "read,write,create,delete,alter,describe or all", required: true },
      { name: "resource", label: "Resource", choices: Object.keys(RESOURCES) },
      { name: "name", label: "Its name", placeholder: "* is all" },
      { name: "prefix", label: "And all that begin so", type: "checkbox" },
      { name: "host", label: "From address", placeholder: "any" },
    ],
    words: (to) => command(`acl ${to.permission}`, [to.user, to.operations.replaceAll(" ", "")], resource(to)),
  });
  const nameOf = (acl) => acl.name + (acl.prefix ? "…" : "");
  const ofAcl = (acl) =>
    action("Delete", `Delete ACL: ${acl.permission} ${acl.user} ${acl.operation} on ${acl.resource} ${nameOf(acl)} from ${acl.host}`, {
      warning: "It counts at once, also for who is connected.",
      words: () => command("acl delete", [acl.user, acl.operation], option("--deny", acl.permission === "Deny"), resource(acl)),
    });
  const permission = { key: "permission", show: (acl) => verdict(acl.permission === "Allow", acl.permission) };
  const acls = table("ACLs", ["user", permission, "operation", "resource", { key: "name", show: nameOf }, "host", { title: "Actions", show: ofAcl }], { tools: [add] });
  async function refresh(read) {
    all.show(...(await read(["user", "list"])));
    acls.show(...(await read(["acl", "list"])));
  }
  return { title: "Users and ACLs", parts: [all, acls], refresh };
}

export function quotas() {
  const set = action("Set", "Set a quota", {
    fields: [
      { name: "user", label: "User", placeholder: "* is each without a quota of its own" },
      { name: "client", label: "Client id", placeholder: "* is each without a quota of its own" },
      { name: "produce", label: "Produce", placeholder: "10MiB/s" },
      { name: "consume", label: "Consume", placeholder: "50MiB/s" },
    ],
    words: (to) => command("quota set", [], option("--user", to.user), option("--client-id", to.client), option("--produce", to.produce), option("--consume", to.consume)),
  });
  const remove = (row) => action("Delete", `Delete the quota of ${limited(row).join(" ").replaceAll("--", "")}`, { words: () => command("quota delete", [], limited(row)) });
  const rates = [{ key: "producer_byte_rate", title: "Produce" }, { key: "consumer_byte_rate", title: "Consume" }];
  const all = table("Rates on each node", ["user", "client_id", ...rates, { title: "Actions", show: remove }]);
  return { title: "Quotas", tools: [set], parts: [all], refresh: async (read) => all.show(...(await read(["quota", "list"]))) };
}
