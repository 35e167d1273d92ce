// Runs CLI commands through the admin port. The console reads and changes cluster state by running `corelane`
// commands with --json.

/** Examples of the positions that --from, --to and --before accept. */
export const POSITION_HINT = "beginning, end, an offset, -10, 2h, yesterday, 2026-01-31T08:30";

/**
 * Server information and the user's credentials. Credentials are kept only in memory, so a reload logs out.
 */
export const session = { about: null, login: null };

/**
 * Runs a command and returns its exit code (null if it exceeded a limit), its standard error and the JSON
 * values that it printed. Throws if the HTTP request fails, but not if the command fails.
 */
export async function runCommand(args, { input, id, signal } = {}) {
  const body = JSON.stringify({ words: args.map(String), login: session.login, input, id });
  const response = await fetch("console/call", {
    method: "POST",
    headers: { "content-type": "application/json" },
    body,
    signal,
  }).catch(() => {
    throw new Error("Cannot reach the broker.");
  });
  const text = await response.text();
  if (!response.ok) throw new Error(text);
  const [{ code, said }, ...values] = text
    .split("\n")
    .slice(0, -1)
    .map((line) => JSON.parse(line));
  const limitNotice =
    code === null ? "The command exceeded the console's time or size limit. Run it in a terminal instead." : "";
  return { code, values, stderr: (said.replace(/^corelane: /gm, "") + limitNotice).trim() };
}

/** Returns the arguments for a command-line option, or none if its value is empty or false. */
export const option = (name, value) =>
  value === "" || value == null || value === false
    ? []
    : value === true
      ? [name]
      : /^-/.test(value)
        ? [`${name}=${value}`]
        : [name, value];

/**
 * Builds an argument list. Clients choose the names, so names that start with a dash are placed after `--`.
 */
export const command = (verb, names = [], ...options) =>
  names.some((name) => /^-/.test(name))
    ? [...verb.split(" "), ...options.flat(), "--", ...names]
    : [...verb.split(" "), ...names, ...options.flat()];

/** Formats a command so that it can be pasted into a shell. */
export function commandLine(args, input) {
  const shellQuote = (arg) => (/^[\w@%+=:,./-]+$/.test(arg) ? arg : `'${String(arg).replaceAll("'", "'\\''")}'`);
  const end = args.includes("--") ? args.indexOf("--") : args.length;
  const line = ["corelane", ...args.toSpliced(end, 0, "-s", session.about.server)].map(shellQuote).join(" ");
  return input === undefined ? line : `printf %s ${shellQuote(input)} | ${line}`;
}
