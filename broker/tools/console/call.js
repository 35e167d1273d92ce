// Runs CLI commands through the admin port. The console reads and changes cluster state by running `corelane`
// commands with --json.

/** While a request is pending, the node is probed at this interval. A command may take much longer. */
const PROBE_INTERVAL_MS = 2000;
/** How long the node may take to respond to a probe. A change gets longer, because giving up can interrupt it. */
const [PROBE_TIMEOUT_MS, CHANGE_PROBE_TIMEOUT_MS] = [5000, 20_000];

/** The failure of a request to which the node gave no response. */
export class Unreachable extends Error {}

/** Examples of the positions that --from, --to and --before accept. */
export const POSITION_HINT = "beginning, end, an offset, -10, 2h, yesterday, 2026-01-31T08:30 (UTC)";

/** The form field for --force in the commands that name a user. */
export const UNKNOWN_USER_FIELD = {
  name: "force",
  label: "Accept an unknown user, such as that of a certificate or token",
  type: "checkbox",
};

/** The form field for --filter. */
export const FILTER_FIELD = {
  name: "filter",
  label: "Filter expression",
  placeholder: "tag = 'paid' AND amount > 10",
  title: "An SQL92 selector on headers and JSON fields such as customer.country, or tags such as paid||refunded.",
};

/**
 * Server information and the current login, which is a user name and a session token. The password is sent
 * once and is never stored in the browser. The login survives a reload, but not the closing of the tab.
 */
export const session = {
  about: null,
  get login() {
    return JSON.parse(sessionStorage.login ?? "null");
  },
};

/** Returns the headers of a request. A management listener checks the session before it reads the body. */
const headers = () => ({
  "content-type": "application/json",
  ...(session.login && { "x-console-session": session.login.token }),
});

/** Checks credentials and starts a session. Throws if they are rejected. */
export async function logIn(login) {
  const { code, stderr, token } = await call({ login, remember: true });
  if (code !== 0) throw new Error(stderr);
  sessionStorage.login = JSON.stringify({ user: login.user, token });
}

export async function logOut() {
  const request = { method: "POST", headers: headers(), body: JSON.stringify({ session: session.login?.token }) };
  delete sessionStorage.login;
  await fetch("console/logout", { ...request, signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) }).catch(() => {});
}

/** The pending probes, by their timeout. Requests share them, because a browser opens only six connections. */
const probes = new Map();

/** Returns whether the node responds in time. */
function probe(timeoutMs) {
  if (!probes.has(timeoutMs)) {
    const response = fetch("console/about", { signal: AbortSignal.timeout(timeoutMs) }).then((it) => it.text());
    const isAlive = response.then(() => true).catch(() => false);
    probes.set(timeoutMs, isAlive.finally(() => probes.delete(timeoutMs)));
  }
  return probes.get(timeoutMs);
}

/** Sends a request and returns the body of its response. It waits only as long as the node responds to probes. */
async function send(path, { signal, isChange, ...init }) {
  const [token, watchdog] = [session.login?.token, new AbortController()];
  const timer = setInterval(async () => {
    if (!(await probe(isChange ? CHANGE_PROBE_TIMEOUT_MS : PROBE_TIMEOUT_MS))) watchdog.abort();
  }, PROBE_INTERVAL_MS);
  let response, text;
  try {
    const signals = signal ? [signal, watchdog.signal] : [watchdog.signal];
    response = await fetch(path, { ...init, headers: headers(), signal: AbortSignal.any(signals) });
    text = await response.text();
  } catch {
    const problem = watchdog.signal.aborted ? "The broker does not respond." : "Cannot reach the broker.";
    throw new Unreachable(isChange ? `${problem} Check whether the command took effect.` : problem);
  } finally {
    clearInterval(timer);
  }
  if (response.status === 401 && token && token === session.login?.token) {
    delete sessionStorage.login;
    dispatchEvent(new Event("loggedout"));
  }
  if (!response.ok) throw new Error(text);
  return text;
}

/** Fetches a JSON document from the admin port. Throws if that fails. */
export const fetchJson = async (path, signal) => JSON.parse(await send(path, { signal }));

/**
 * Runs a command and returns its exit code (null if it exceeded a limit), its standard error and the JSON
 * values that it printed. Throws if the HTTP request fails, but not if the command fails.
 */
export const runCommand = (args, { input, id, signal } = {}) =>
  call({ words: args.map(String), session: session.login?.token, input, id }, signal);

async function call(request, signal) {
  const body = JSON.stringify(request);
  const text = await send("console/call", { method: "POST", body, signal, isChange: request.id !== undefined });
  const [{ code, said, session: token }, ...values] = text
    .split("\n")
    .slice(0, -1)
    .map((line) => JSON.parse(line));
  const limitNotice =
    code === null ? "The command exceeded the console's time or size limit. Run it in a terminal instead." : "";
  return { code, values, token, stderr: (said.replace(/^corelane: /gm, "") + limitNotice).trim() };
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

/** Repeats option `name` for each non-empty line of a text area. */
export const optionPerLine = (name, lines) => lines.split("\n").flatMap((line) => option(name, line.trim()));

/**
 * Builds an argument list. Clients choose the names, so names that start with a dash are placed after `--`.
 */
export const command = (verb, names = [], ...options) =>
  names.some((name) => /^-/.test(name))
    ? [...verb.split(" "), ...options.flat(), "--", ...names]
    : [...verb.split(" "), ...names, ...options.flat()];

/**
 * Quotes one word for a POSIX shell. The shell produces the control characters, because a terminal would act on them
 * when they are pasted. A newline stays as it is.
 * @param {string | number} word
 * @returns {string}
 */
function shellQuote(word) {
  const text = String(word);
  if (/^(?!=)[\w@%+=:,./-]+$/.test(text)) return text;
  /** @type {(character: string) => string} */
  const octal = (character) => [...new TextEncoder().encode(character)].map((byte) => `\\${byte.toString(8)}`).join("");
  const escaped = text.replaceAll("'", "'\\''").replace(/[^\P{Cc}\n]/gu, (it) => `'"$(printf '${octal(it)}')"'`);
  return `'${escaped}'`;
}

/** Formats a command so that it can be pasted into a shell. */
export function commandLine(args, input) {
  // A shell would drop a NUL, and so name another object.
  if ([...args, input].join().includes("\0")) return "# no command can take this, because it contains a NUL character";
  const end = args.includes("--") ? args.indexOf("--") : args.length;
  const line = ["corelane", ...args.toSpliced(end, 0, "-s", session.about.server)].map(shellQuote).join(" ");
  return input === undefined ? line : `printf %s ${shellQuote(input)} | ${line}`;
}
