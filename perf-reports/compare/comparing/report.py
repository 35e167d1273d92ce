"""A report's folder: a run file (loadgen/RUN_FORMAT.md) for each sample, and report.json, which says what to show of them.

No table, chart or page is made here: `perf-reports report FOLDER` makes them.
"""

import datetime
import json
import pathlib
import re
import subprocess
import sys
import time

from . import host

ROOT = pathlib.Path(__file__).resolve().parents[3]
# What the tools here call a figure, and what a run file does.
NAMES = {
    "n": "records",
    "s": "seconds",
    "MB_s": "value_mb_per_s",
    "rec_s": "records_per_s",
    "requests_s": "requests_per_s",
    "cpu_s_per_gb": "broker_cpu_s_per_gb",
    "cpu_s_per_million": "broker_cpu_s_per_million_records",
    "cpu_us_per_request": "broker_cpu_us_per_request",
    "peak_mb": "broker_resident_mb_max",
    "written_mb": "broker_written_mb",
    "p999_ms": "latency_p99.9_ms",
    **{name: f"latency_{name}" for name in ("p50_ms", "p99_ms", "max_ms", "mean_ms")},
}


class Mixed(RuntimeError):
    """The folder's report is of another script, machine or scale."""


def named(figure):
    return NAMES.get(figure, figure)


def add_options(parser, out="a new one under --work"):
    parser.add_argument("--out", type=pathlib.Path, help=f"folder of the report ({out})")
    parser.add_argument("--perf-reports", type=program, default=str(ROOT / "target/release/perf-reports"), help="the binary that makes the pages")


def program(path):
    """Better missed before an hour of measuring than after it."""
    if not pathlib.Path(path).is_file():
        sys.exit(f"{path} is missing: cargo build --release -p perf-reports, or say where it is with --perf-reports")
    return pathlib.Path(path).resolve()


def begin(arguments, title, figures, rows, sides):
    """The report of the script that runs. `rows`: name -> title and the figures to draw; `sides`: name -> what it is."""
    script = pathlib.Path(sys.argv[0]).name
    arguments.work.mkdir(parents=True, exist_ok=True)
    folder = arguments.out or arguments.work / f"{time.strftime('%Y-%m-%d-%H%M%S')}-{script}"
    made = Report(folder, f"{title}, {datetime.date.today()}", figures, {"script": script, "host": host.describe(arguments.work)})
    made.head["text"].append(f"Its options: {' '.join(sys.argv[1:]) or 'none'}.")
    for name, (words, chief) in rows.items():
        made.row(name, words, chief)
        made.forget(name)
    for name, about in sides.items():
        made.side(name, about=about)
    return made


class Report:
    """Calls into one folder gather there, if their `setup` (script, host, and scale where there is one) is the same."""

    def __init__(self, folder, title, figures, setup):
        self.folder, self.path, machine = folder, folder / "report.json", setup["host"]
        self.head = {"kind": "report", "format": 1, "title": title, "setup": setup, "sides": [], "rows": []}
        if self.path.exists():
            self.head = json.loads(self.path.read_text(encoding="utf-8"))
            if other := [name for name in setup if self.head["setup"].get(name) != setup[name]]:
                raise Mixed(f"{folder} has other runs ({', '.join(other)} differ); choose another folder with --out")
        self.head["figures"] = [(named(figure), heading, digits) for figure, heading, digits in figures]
        self.head["text"] = [
            f"Made by perf-reports/compare/{setup['script']} on {machine['cores']} cores ({machine['cpu']}), {machine['memory_mb']:,} MB, "
            f"Linux {machine['kernel']}, {machine['filesystem']} on {machine['device']}; clients and brokers share the cores. Java: {machine['java']}."
        ]
        if setup.get("scale", 1) != 1:
            self.head["text"].insert(0, f"A TRIAL, NOT A REPORT: records were scaled by {setup['scale']:g}.")

    def row(self, name, title, chief, without=(), targets=()):
        bounds = [{**vars(target), "figure": named(target.figure)} for target in targets]
        self.entry("rows", name).update(title=title, chief=list(map(named, chief)), without=list(map(named, without)), targets=bounds)

    def side(self, name, **what):
        self.entry("sides", name).update(what)

    def entry(self, among, name):
        if not any(entry["name"] == name for entry in self.head[among]):
            self.head[among].append({"name": name})
        return next(entry for entry in self.head[among] if entry["name"] == name)

    def forget(self, row):
        """A row that is run again takes the place of what there was."""
        for path in self.folder.glob(f"runs/{row}.*.*.json"):
            path.unlink()

    def add(self, row, side, of_round, sample):
        """Keeps a sample at once, should a later one break off."""
        self.side(side)
        self.write()
        name = ".".join(re.sub(r"[^\w-]+", "-", str(part)) for part in (row, side, of_round))
        run = run_file(self.head["setup"], {"row": row, "broker": side, "round": str(of_round)}, sample)
        (self.folder / f"runs/{name}.json").write_text(json.dumps(run, ensure_ascii=False) + "\n", encoding="utf-8")

    def write(self):
        (self.folder / "runs").mkdir(parents=True, exist_ok=True)
        self.path.write_text(json.dumps(self.head, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")

    def show(self, perf_reports):
        """Has the pages made and the tables printed."""
        self.write()
        subprocess.run([perf_reports, "report", self.folder], check=True)
        print(f"\n{self.folder / 'index.html'}")


def run_file(setup, notes, sample):
    """The numbers of a sample are the results, all else is notes. Unless it says when it `started`, it has just ended."""
    sample, machine = {name: value for name, value in sample.items() if value is not None}, setup["host"]
    started = sample.pop("started", time.time() - sample.get("wall_s", 0))
    # A payload of a thousand letters says nothing.
    line = re.sub("x{90,}", lambda payload: f"<{len(payload[0])}B>", sample.pop("command", "")).split()
    results = {named(name): value for name, value in sample.items() if type(value) in (int, float)}
    said = {name: value if isinstance(value, str) else json.dumps(value) for name, value in sample.items() if named(name) not in results}
    return {
        "format": 1,
        "tool": {"name": "compare", "version": setup["script"]},
        "command": notes["row"],
        "command_line": line,
        "started_at": datetime.datetime.fromtimestamp(started, datetime.timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "started_unix_ms": int(started * 1000),
        "notes": {**said, **notes},
        "host": {"name": "unknown", "kernel": machine["kernel"], "cpu_model": machine["cpu"], "cores": machine["cores"], "memory_bytes": machine["memory_mb"] * 10**6},
        "broker": {},
        "parts": [{"name": notes["row"], "settings": {"scale": setup.get("scale", 1)}, "results": results}],
        "usage": {},
    }
