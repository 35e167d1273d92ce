"""Turns two scrapes of Corelane's metrics into the figures of a sample.

A scrape maps each series, such as `corelane_reactor_polls_total{shard="0"}`, to its value.
"""

import collections
import re

KEPT_PREFIXES = tuple(f"corelane_{area}_" for area in ("commit", "reactor", "fetch", "writeback", "checkpoints"))
CUMULATIVE_SUFFIXES = ("_total", "_bucket", "_sum", "_count")
# Maps Corelane's metrics to the names of counts per request.
COUNTERS = {
    "corelane_reactor_allocations_total": "allocations",
    "corelane_commit_size_bytes_count": "commits",
    "corelane_reactor_wakes_sent_total": "shard_wakes",
    "corelane_reactor_polls_total": "polls",
    "corelane_reactor_receives_total": "receives",
    "corelane_produce_pipelined_total": "pipelined",
}


def parse(page):
    """Returns the scrape of a page in Prometheus's text format, with only the series that a sample keeps."""
    lines = (line.rpartition(" ") for line in page.splitlines() if line.startswith((*KEPT_PREFIXES, *COUNTERS)))
    return {series: float(value) for series, _, value in lines}


def name_of(series):
    return series.partition("{")[0]


def changes(before, after):
    """Returns the increase of each counter and histogram, and the last value of each gauge."""
    return {
        series: value - before.get(series, 0) if name_of(series).endswith(CUMULATIVE_SUFFIXES) else value
        for series, value in after.items()
    }


def total(changed, name):
    return sum(value for series, value in changed.items() if name_of(series) == name)


def counts(changed):
    """Returns the counts that are reported per request."""
    present = set(map(name_of, changed))
    return {count: total(changed, name) for name, count in COUNTERS.items() if name in present}


def buckets(changed, histogram):
    """Returns the cumulative (upper bound, count) pairs of a histogram over all shards, in ascending order."""
    merged = collections.Counter()
    for series, value in changed.items():
        if name_of(series) == f"{histogram}_bucket":
            merged[float(re.search(r'\ble="([^"]+)"', series)[1])] += value
    return sorted(merged.items())


def figures(changed):
    """Returns the figures that tell a slow disk from a stalled shard, and under "broker_metrics" what they summarize.

    Commit latencies are the upper bounds of histogram buckets, and so are up to twice the true value.
    """
    if not changed:
        return {}
    found = {
        "long_polls": total(changed, "corelane_reactor_long_polls_total"),
        "preempted_polls": total(changed, "corelane_reactor_preempted_polls_total"),
    }
    latencies = buckets(changed, "corelane_commit_latency_seconds")
    if latencies and (commits := latencies[-1][1]):
        # JSON has no infinity, so the last bucket is reported as the one that would follow the others.
        latencies[-1] = 2 * latencies[-2][0], commits
        for name, quantile in ("p99", 0.99), ("max", 1):
            found[f"commit_{name}_ms"] = 1000 * next(bound for bound, count in latencies if count >= quantile * commits)
    if fetched := total(changed, "corelane_fetch_read_bytes_total"):
        found["zero_copy_percent"] = 100 * total(changed, "corelane_fetch_zero_copy_bytes_total") / fetched
    return found | {"broker_metrics": {series: value for series, value in changed.items() if value}}
