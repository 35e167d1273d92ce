"""Parses the output of each load generator into a common set of metrics.

The metrics are records, requests, seconds, rec_s, MB_s (10⁶ bytes of payload per second), p50_ms, p99_ms, p999_ms,
max_ms and mean_ms. Metrics that a tool does not report are omitted.
"""

import csv
import json


class ParseError(Exception):
    """A load generator's output is malformed or reports a failed run."""


def throughput(records, seconds, size):
    """Returns the throughput metrics for `records` records of `size` bytes in `seconds`."""
    if records <= 0 or seconds <= 0:
        raise ParseError(f"{records} records in {seconds} s")
    return {
        "records": records,
        "seconds": seconds,
        "rec_s": records / seconds,
        "MB_s": records * size / 1e6 / seconds,
    }


def loadgen(text, size):
    """Parses a loadgen run file that has a single part."""
    run = json.loads(text)
    if run.get("format") != 1:
        raise ParseError(f"unsupported run file format {run.get('format')}, expected 1")
    if run["failed"] or run["interrupted"]:
        raise ParseError(f"the run failed or was interrupted: {run['faults']}")
    results = run["parts"][0]["results"]
    if results["errors"]:
        raise ParseError(f"{results['errors']} errors")
    due = results.get("records_due")
    if due is not None and results["records"] < due:
        raise ParseError(f"{results['records']} of {due} records were acknowledged")
    metrics = throughput(results["records"], results["seconds"], size)
    metrics["requests"] = results["requests"]
    if due:
        metrics["records_due"] = due
    for latency in run["parts"][0]["latencies"]:
        if latency["name"] in ("latency", "end_to_end"):
            name = latency["name"]
            for percent in ("50", "99", "99.9"):
                metrics[f"p{percent.replace('.', '')}_ms"] = results[f"{name}_p{percent}_ms"]
            metrics.update(max_ms=latency["max_ms"], mean_ms=latency["mean_ms"], latency_from=latency["from"])
    return metrics


def bundled_client(text, size, fixed_rate=False):
    """Parses the JSON line that the programs in clients/ print. At a fixed rate they measure from the intended time."""
    lines = [line for line in text.splitlines() if line.startswith("{")]
    if not lines:
        raise ParseError(f"no JSON results in {text[-300:]!r}")
    results = json.loads(lines[-1])
    if results["bytes"] < results["records"] * size:
        raise ParseError(f"only {results['bytes']} bytes for {results['records']} records of {size} bytes")
    metrics = throughput(results["records"], results["seconds"], size)
    if "requests" in results:
        metrics["requests"] = results["requests"]
    latencies = {name: results[name] for name in ("p50_ms", "p99_ms", "p999_ms", "max_ms") if name in results}
    if latencies:
        metrics.update(latencies, latency_from="intended time" if fixed_rate else "sending")
    return metrics


def rkperf(text):
    """Parses the JSON line of rkperf. The latency of `produce` is omitted, because it is mostly the client's queue."""
    results = json.loads(text.splitlines()[-1])
    if results["errors"]:
        raise ParseError(f"{results['errors']} errors")
    metrics = throughput(results["n"], results["s"], results["size"])
    if results["mode"] == "e2e":
        metrics.update({name: results[name] for name in ("p50_ms", "p99_ms", "p999_ms", "max_ms")})
    return metrics | {name: results[name] for name in ("requests", "librdkafka")}


def redis_benchmark(text, records, size):
    """Parses `redis-benchmark --csv` for one command. Its latency is per pipeline and counts from the send time."""
    start = text.find('"test"')
    rows = list(csv.DictReader(text[start:].splitlines())) if start >= 0 else []
    if len(rows) != 1 or not rows[0].get("rps"):
        raise ParseError(f"expected one result but found {len(rows)} in {text[-300:]!r}")
    row = {name: float(value) for name, value in rows[0].items() if name != "test"}
    if row["rps"] <= 0:
        raise ParseError("throughput is zero")
    metrics = throughput(records, records / row["rps"], size)
    metrics.update(
        p50_ms=row["p50_latency_ms"],
        p99_ms=row["p99_latency_ms"],
        max_ms=row["max_latency_ms"],
        mean_ms=row["avg_latency_ms"],
        latency_from="sending",
    )
    return metrics
