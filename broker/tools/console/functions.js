// The Functions page. It shows functions, but cannot start one: a program runs only where its user starts it.

import { action } from "./action.js";
import { backlogChart } from "./attention.js";
import { command } from "./call.js";
import { deadLetters } from "./dead-letters.js";
import { count, h, link, route, statusLabel, table, tiles } from "./view.js";

const COUNT_COLUMNS = [{ key: "lag", bar: true }, "lag_seconds", "processed", "written", "dead_letters"];

const state = (row) => (row.state === "stopped" ? row.state : statusLabel(row.state === "running", row.state));
const topicLinks = (names) => names.flatMap((name) => [", ", link("topics", name)]).slice(1);

export const functions = (name) => (name ? details(name) : overview());

function overview() {
  const columns = [
    { key: "function", show: (row) => link("functions", row.function) },
    { key: "state", show: state },
    "runners",
    { key: "from", title: "From", show: (row) => topicLinks(row.from) },
    { key: "to", show: (row) => topicLinks(row.to) },
  ];
  const list = table("Functions", [...columns, ...COUNT_COLUMNS], {
    empty: "No functions. Start one in a terminal: corelane function run NAME --from TOPIC --to TOPIC -- PROGRAM",
    narrow: ["state", "lag"],
  });
  return {
    title: "Functions",
    parts: [list],
    refresh: async (read) => list.show(...(await read(["function", "list"]))),
  };
}

function details(name) {
  const group = `${name}.corelane-function`;
  const [summary, lag] = [tiles(), backlogChart()];
  const partitions = table("Partitions", ["partition", "position", ...COUNT_COLUMNS, "error"], { narrow: ["lag", "error"] });
  const runners = table("Runners", ["member", "host", "partitions"], { empty: "No runner is connected." });
  const letters = deadLetters(group, { isShareGroup: false });
  const remove = action("Delete", `Delete function ${name}`, {
    warning: "Stop its runners first. If the function is started again, it processes all records again.",
    count: true,
    args: () => command("function delete", [name]),
    redirect: "#/functions",
  });
  return {
    title: `Function ${name}`,
    tools: [h("a", { href: route("groups", group) }, "Consumer group"), remove],
    parts: [summary, lag, partitions, runners, ...letters.parts],
    isPaused: letters.isPaused,
    async refresh(read, isPaused) {
      const [description] = await read(command("function describe", [name]));
      summary.show({
        State: state(description),
        From: topicLinks(description.from),
        To: topicLinks(description.to),
        Lag: count(description.lag),
        Processed: count(description.processed),
        Written: count(description.written),
        "Dead letters": count(description.dead_letters),
      });
      partitions.show(description.partitions);
      runners.show(description.members);
      const [[{ history }]] = await Promise.all([
        read(command("group describe", [group], "--history")),
        isPaused || letters.refresh(read, description),
      ]);
      lag.show(history, description);
    },
  };
}
