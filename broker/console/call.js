// All that the console shows or does is a command of `corelane`, which the admin port runs with --json.

export const PLACES = "beginning, end, an offset, -10, 2h, yesterday, 2026-01-31T08:30";

/** The login lives here and nowhere else: it ends with the page. */
export const session = { about: null, login: null };

/** Never throws for a command that fails: gives its exit code (null: cut off), what it has said, and the values that it has printed. */
export async function attempt(words, { input, id, signal } = {}) {
  const body = JSON.stringify({ words: words.map(String), login: session.login, input, id });
  const answer = await fetch("console/call", { method: "POST", headers: { "content-type": "application/json" }, body, signal }).catch(() => {
    throw new Error("The broker does not answer.");
  });
  const text = await answer.text();
  if (!answer.ok) throw new Error(text);
  const [{ code, said }, ...values] = text.split("\n").slice(0, -1).map((line) => JSON.parse(line));
  const cut = code === null ? "The command was cut off: it takes too long, or is too large, for the console. Run it in a terminal." : "";
  return { code, values, said: (said.replace(/^corelane: /gm, "") + cut).trim() };
}

/** An option, unless it is empty. */
export const option = (name, value) => (value === "" || value == null || value === false ? [] : value === true ? [name] : /^-/.test(value) ? [`${name}=${value}`] : [name, value]);

/** Names are chosen by clients, and one that looks like an option must not be taken for one. */
export const command = (verb, names = [], ...options) =>
  names.some((name) => /^-/.test(name)) ? [...verb.split(" "), ...options.flat(), "--", ...names] : [...verb.split(" "), ...names, ...options.flat()];

/** As a shell takes it. */
export function commandLine(words, input) {
  const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${String(word).replaceAll("'", "'\\''")}'`);
  const end = words.includes("--") ? words.indexOf("--") : words.length;
  const all = ["corelane", ...words.toSpliced(end, 0, "-s", session.about.server)].map(quoted).join(" ");
  return input === undefined ? all : `printf %s ${quoted(input)} | ${all}`;
}
