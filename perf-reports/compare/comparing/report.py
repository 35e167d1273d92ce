"""Writes a report directory, from which `perf-reports report DIR` generates tables and charts.

The directory holds one run file per sample in runs/ (see loadgen/RUN_FORMAT.md) and a manifest, report.json, that
describes the layout. The manifest calls workloads "rows", variants "sides" and metrics "figures".
"""

import datetime
import json
import pathlib
import re
import subprocess
import sys
import time

from . import host, script

# Maps the metric names of these scripts to those of run files.
RUN_FILE_NAMES = {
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


class SetupMismatch(RuntimeError):
    """The directory already holds a report from another script, machine or scale."""


def run_file_name(metric):
    return RUN_FILE_NAMES.get(metric, metric)


def write_json(path, value, indent=None):
    """Replaces a file atomically, so that an interrupted script can resume."""
    staging = path.with_suffix(".part")
    staging.write_text(json.dumps(value, indent=indent, ensure_ascii=False) + "\n", encoding="utf-8")
    staging.replace(path)


def add_report_options(parser, default_out="a new directory under --work"):
    parser.add_argument("--out", type=pathlib.Path, help=f"report directory ({default_out})")
    parser.add_argument(
        "--perf-reports",
        type=script.binary,
        default=str(script.RELEASE_DIR / "perf-reports"),
        help="perf-reports binary, which generates the pages (target/release/perf-reports)",
    )


def open_script_report(args, title, columns, rows, variants):
    """Opens the running script's report and discards earlier samples of `rows`.

    `rows` maps each row name to (title, charted metrics), and `variants` maps each variant name to a description.
    """
    name = pathlib.Path(sys.argv[0]).name
    args.work.mkdir(parents=True, exist_ok=True)
    directory = args.out or args.work / f"{time.strftime('%Y-%m-%d-%H%M%S')}-{name}"
    setup = {"script": name, "host": host.describe(args.work)}
    report = Report(directory, f"{title}, {datetime.date.today()}", columns, setup)
    report.manifest["text"].append(f"Command-line options: {' '.join(sys.argv[1:]) or 'none'}.")
    for row, (row_title, charted) in rows.items():
        report.set_row(row, row_title, charted)
        report.discard_samples(row)
    for variant, description in variants.items():
        report.set_variant(variant, about=description)
    return report


class Report:
    """A report directory. Several invocations can add to it if their `setup` (script, host, scale) is the same."""

    def __init__(self, directory, title, columns, setup):
        self.directory, self.manifest_path, machine = directory, directory / "report.json", setup["host"]
        self.manifest = {"kind": "report", "format": 1, "title": title, "setup": setup, "sides": [], "rows": []}
        if self.manifest_path.exists():
            self.manifest = json.loads(self.manifest_path.read_text(encoding="utf-8"))
            if different := [key for key in setup if self.manifest["setup"].get(key) != setup[key]]:
                raise SetupMismatch(
                    f"{directory} holds runs with a different {', '.join(different)}; delete it or choose another --out"
                )
        self.manifest["figures"] = [(run_file_name(metric), heading, digits) for metric, heading, digits in columns]
        self.manifest["text"] = [
            f"Measured by perf-reports/compare/{setup['script']} on {machine['cores']} cores ({machine['cpu']}) with "
            f"{machine['memory_mb']:,} MB of memory, Linux {machine['kernel']}, and {machine['filesystem']} on "
            f"{machine['device']}. Clients and brokers share the cores. Java: {machine['java']}."
        ]
        if setup.get("scale", 1) != 1:
            self.manifest["text"].insert(0, f"TRIAL RUN: record counts were scaled by {setup['scale']:g}.")

    def set_row(self, name, title, charted, hidden=(), targets=()):
        """Defines a row. `charted` metrics get a chart, and `hidden` metrics are left out of its table."""
        self.entry("rows", name).update(
            title=title,
            chief=list(map(run_file_name, charted)),
            without=list(map(run_file_name, hidden)),
            targets=[{**vars(target), "figure": run_file_name(target.figure)} for target in targets],
        )

    def set_variant(self, name, **fields):
        self.entry("sides", name).update(fields)

    def entry(self, section, name):
        """Returns the named entry of "rows" or "sides" in the manifest, adding it if necessary."""
        if not any(entry["name"] == name for entry in self.manifest[section]):
            self.manifest[section].append({"name": name})
        return next(entry for entry in self.manifest[section] if entry["name"] == name)

    def discard_samples(self, row):
        for path in self.directory.glob(f"runs/{row}.*.*.json"):
            path.unlink()

    def sample_path(self, row, variant, round_id):
        name = ".".join(re.sub(r"[^\w-]+", "-", str(part)) for part in (row, variant, round_id))
        return self.directory / f"runs/{name}.json"

    def add_sample(self, row, variant, round_id, sample):
        """Writes the sample to disk immediately, so that it survives a later failure."""
        self.set_variant(variant)
        self.write_manifest()
        run = run_file(self.manifest["setup"], {"row": row, "broker": variant, "round": str(round_id)}, sample)
        write_json(self.sample_path(row, variant, round_id), run)

    def write_manifest(self):
        (self.directory / "runs").mkdir(parents=True, exist_ok=True)
        write_json(self.manifest_path, self.manifest, indent=1)

    def render(self, perf_reports, *options):
        """Runs `perf-reports report`, which writes the pages and prints the tables."""
        self.write_manifest()
        subprocess.run([perf_reports, "report", self.directory, *options], check=True)
        print(f"\n{self.directory / 'index.html'}")


def run_file(setup, notes, sample):
    """Converts a sample to a run file. Numbers become results, and all other values become notes.

    A sample without a "started" timestamp is assumed to have just finished.
    """
    sample, machine = {name: value for name, value in sample.items() if value is not None}, setup["host"]
    started = sample.pop("started", time.time() - sample.get("wall_s", 0))
    started_at = datetime.datetime.fromtimestamp(started, datetime.timezone.utc).isoformat(timespec="milliseconds")
    # redis-benchmark takes its payload on the command line. Record only the payload's length.
    command_line = re.sub("x{90,}", lambda payload: f"<{len(payload[0])}B>", sample.pop("command", "")).split()
    results = {run_file_name(name): value for name, value in sample.items() if type(value) in (int, float)}
    sample_notes = {
        name: value if isinstance(value, str) else json.dumps(value)
        for name, value in sample.items()
        if run_file_name(name) not in results
    }
    return {
        "format": 1,
        "tool": {"name": "compare", "version": setup["script"]},
        "command": notes["row"],
        "command_line": command_line,
        "started_at": started_at.replace("+00:00", "Z"),
        "started_unix_ms": int(started * 1000),
        "notes": {**sample_notes, **notes},
        "host": {
            "name": "unknown",
            "kernel": machine["kernel"],
            "cpu_model": machine["cpu"],
            "cores": machine["cores"],
            "memory_bytes": machine["memory_mb"] * 10**6,
        },
        "broker": {},
        "parts": [{"name": notes["row"], "settings": {"scale": setup.get("scale", 1)}, "results": results}],
        "usage": {},
    }
