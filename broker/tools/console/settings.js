// The settings table of a topic, a group or the cluster, and the form fields for durations and sizes.

import { action } from "./action.js";
import { command, option } from "./call.js";
import { h, table } from "./view.js";

const LONG_MAX = "9223372036854775807";
const UNLIMITED = "unlimited";
/** The units of settings whose names end in each suffix, largest first. */
const UNITS = {
  ms: { days: 864e5, hours: 36e5, minutes: 6e4, seconds: 1e3, ms: 1 },
  bytes: { TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, bytes: 1 },
};
/** The settings that have such a suffix but hold a list. */
const LISTS = ["share.redelivery.backoff.ms"];

/** The settings whose change can delete stored records. */
const DELETING = /^(log\.)?(retention\.|cleanup\.policy|message\.ttl\.ms|remote\.storage\.enable)/;

const unitsOf = (setting) =>
  LISTS.includes(setting) ? undefined : UNITS[setting.match(/\.(ms|bytes)(\.max|\.min)?$/)?.[1]];

/** Returns the value that turns off a setting's limit, if it has one. */
function unlimitedValue(setting) {
  if (/^((log\.)?retention\.(ms|bytes)|message\.ttl\.ms)$/.test(setting)) return "-1";
  return /flush\.|max\.compaction\.lag|timestamp\.(before|after)\.max/.test(setting) ? LONG_MAX : undefined;
}

/** Splits a value into an amount and the largest unit that expresses it exactly. */
function withUnit(setting, value) {
  if (value === LONG_MAX || value === unlimitedValue(setting)) return ["", UNLIMITED];
  const [number, units] = [Number(value), Object.entries(unitsOf(setting) ?? {})];
  if (!Number.isSafeInteger(number) || number <= 0) return [value, units.at(-1)?.[0]];
  const [unit, factor] = units.find(([, factor]) => number % factor === 0) ?? [undefined, 1];
  return [number / factor, unit];
}

function readable({ setting, value, sensitive }) {
  if (sensitive) return "hidden";
  if (value == null || value === "") return "not set";
  const [amount, unit] = withUnit(setting, value);
  if (unit === UNLIMITED) return unit;
  if (!unit || amount < 0) return value;
  return `${amount.toLocaleString("en")} ${amount === 1 && unit !== "ms" ? unit.replace(/s$/, "") : unit}`;
}

/** Returns the form field for a duration or size: an amount and its unit. Without a `value`, it is optional. */
export function quantityField(name, label, setting, value) {
  const [amount, unit] = value == null ? ["", "days" in unitsOf(setting) ? "days" : "GiB"] : withUnit(setting, value);
  const units = [
    ...Object.keys(unitsOf(setting)),
    ...(unlimitedValue(setting) || unit === UNLIMITED ? [UNLIMITED] : []),
  ];
  const optional = value == null && { placeholder: "broker default", required: false };
  return { name, label, type: "number", step: "any", max: LONG_MAX, value: amount, units, unit, required: true, ...optional };
}

/** Returns the raw value that a `quantityField` holds, or an empty string if it is empty. */
export function quantityValue(form, name, setting) {
  const [amount, unit] = [form[name], form[`${name}_unit`]];
  if (unit === UNLIMITED) return unlimitedValue(setting) ?? LONG_MAX;
  // A negative value is a code, such as -1 for no limit, and has no unit.
  if (amount === "" || amount < 0) return amount;
  const value = Math.round(amount * unitsOf(setting)[unit]);
  return Number.isFinite(value) ? BigInt(value).toString() : amount;
}

/**
 * Returns the settings table for `scope` (topic, group or cluster), which `scopeArgs` selects. `refresh` reads
 * the rows, and `show` takes them from the caller.
 */
export function settingsPanel(scopeArgs, scope) {
  let rows = [];
  function fields(setting) {
    const { value, choices, description } = rows.find((row) => row.setting === setting);
    const field = unitsOf(setting)
      ? quantityField("value", "Value", setting, value ?? "")
      : { name: "value", label: "Value", value, choices };
    return [{ ...field, help: description }];
  }
  const valueOf = (form, setting) => (unitsOf(setting) ? quantityValue(form, "value", setting) : form.value);
  function actions({ setting, changeable, from }) {
    const count = DELETING.test(setting);
    return [
      changeable &&
        action("Change", `Change ${setting}`, {
          fields: () => fields(setting),
          count,
          args: (form) => command("config set", [`${setting}=${valueOf(form, setting)}`], scopeArgs, option("--yes", count)),
        }),
      from === scope &&
        action("Unset", `Unset ${setting}`, {
          count,
          args: () => command("config unset", [setting], scopeArgs, option("--yes", count)),
        }),
    ];
  }
  const columns = [
    { key: "setting", show: (row) => h("div", { class: "described" }, row.setting, h("small", {}, row.description)) },
    { key: "value", show: (row) => h("span", { title: row.value }, readable(row)) },
    "from",
    { title: "Actions", show: actions },
  ];
  const list = table("All settings", columns, { narrow: ["value"] });
  function show(newRows) {
    rows = newRows.sort((a, b) => (a.from === "default") - (b.from === "default"));
    list.show(rows);
  }
  const refresh = async (read) => show((await read(command("config get", [], "--all", scopeArgs)))[0]);
  return { parts: [list], refresh, show };
}

export const settings = () => ({ title: "Settings", ...settingsPanel([], "cluster") });

/**
 * Returns the buttons that protect a topic or queue and lift that. `words(verb)` builds their command. `show(isProtected)`
 * displays the button that applies, and disables the `guarded` actions while the broker would reject them.
 * @param {string} name
 * @param {(verb: string) => string[]} words
 * @param {HTMLButtonElement[]} guarded
 */
export function protectionTools(name, words, guarded) {
  const protect = action("Protect", `Protect ${name}`, {
    details: h("p", {}, "No client can then delete, trim or purge it, or shorten its retention. The current retention still applies."),
    args: () => words("protect"),
  });
  const unprotect = action("Unprotect", `Unprotect ${name}`, {
    details: h("p", {}, "Anyone with the permission can then delete, trim or purge it."),
    args: () => words("unprotect"),
  });
  protect.hidden = unprotect.hidden = true;
  /** @param {boolean | null | undefined} isProtected Missing if it is unknown or does not apply. */
  function show(isProtected) {
    [protect.hidden, unprotect.hidden] = [isProtected !== false, !isProtected];
    for (const button of guarded) [button.disabled, button.title] = [Boolean(isProtected), isProtected ? `${name} is protected` : ""];
  }
  return { buttons: [protect, unprotect], show };
}

/** @param {{protected?: boolean | null}} description */
export const protectionTile = (description) => description.protected && { Protected: "Yes" };
