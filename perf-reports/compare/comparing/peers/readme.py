"""Writes the README's tables of wins and losses. The rows are fixed, and the results decide which table each is in.

A row is a loss if any of its brokers is ahead, however slightly. It is a win only if Corelane's lead over each of them
exceeds the noise. The other rows are named below the tables, without figures.
"""

import json
import statistics

from ..report import run_file_name

BEGIN, END = "<!-- begin-tables -->", "<!-- end-tables -->"
# Maps each other broker's variant to its name and to the variant of Corelane that it is compared with.
BROKERS = {
    "kafka": ("Kafka", "corelane"),
    "nats": ("NATS", "corelane"),
    "rabbitmq-durable": ("RabbitMQ", "corelane-amqp"),
}
# The smallest ratio of medians that counts as a win. Smaller ones change from one run of the report to the next.
WIN_RATIO_MIN = 1.3
# (label, workload, metric, variants)
ROWS = [
    ("Default Java producer, MB/s", "java-1", "MB_s", ["kafka"]),
    ("Small idempotent batches, MB/s", "idempotent", "MB_s", ["kafka"]),
    ("Small batches, 1 ms syncs, MB/s", "slow-sync", "MB_s", ["kafka"]),
    ("Small batches, `durability=async`, MB/s", "idempotent-async", "MB_s", ["kafka"]),
    ("Sustained large batches, CPU s/GB", "produce-1k", "cpu_s_per_gb", ["kafka"]),
    ("Burst after idling, MB/s", "produce-burst", "MB_s", ["kafka"]),
    ("Three replicas, TLS, CPU s/GB", "replicated-tls", "cpu_s_per_gb", ["kafka"]),
    ("Default Java consumer, MB/s", "java-1-consume", "MB_s", ["kafka"]),
    ("Lagging consumers, CPU s/GB", "lagging-groups", "cpu_s_per_gb", ["kafka"]),
    ("Rereading 2 GB, MB/s", "consume-again", "MB_s", ["kafka"]),
    ("Median latency at 1,000/s, ms", "end-to-end", "p50_ms", ["kafka", "nats"]),
    ("p99 latency at 1,000/s, ms", "end-to-end", "p99_ms", ["kafka", "nats"]),
    ("Confirmed AMQP publishes/s", "produce-1k", "rec_s", ["rabbitmq-durable"]),
    ("Java producer's write amplification", "java-1", "write_amplification", ["kafka"]),
    ("AMQP write amplification", "produce-1k", "write_amplification", ["rabbitmq-durable"]),
    ("Memory after startup, MB", "memory", "start_mb", ["kafka", "nats"]),
    ("Memory under load, MB", "produce-1k", "peak_mb", ["kafka", "nats"]),
]


def values_by_round(report, row, variant, metric):
    runs = (json.loads(path.read_bytes()) for path in report.directory.glob(f"runs/{row}.{variant}.*.json"))
    results = {run["notes"]["round"]: run["parts"][0]["results"] for run in runs}
    return {round_id: each[metric] for round_id, each in results.items() if metric in each}


def median_text(values):
    median = statistics.median(values.values())
    return f"{median:,.{0 if median >= 10 else 1 if median >= 2 else 2}f}"


def is_lost(ours, theirs, metric):
    """As in the report's list of losses, the other broker wins with the better median or with most rounds."""
    sign = 1 if metric.endswith("_per_s") else -1
    lost = [sign * ours[round_id] < sign * theirs[round_id] for round_id in ours.keys() & theirs.keys()]
    gap = statistics.median(theirs.values()) - statistics.median(ours.values())
    return sign * gap > 0 or 2 * sum(lost) > len(lost)


def is_won(ours, theirs, metric):
    """Corelane wins if its worst round beats the other broker's best, and the medians are far enough apart."""
    higher, lower = (ours.values(), theirs.values()) if metric.endswith("_per_s") else (theirs.values(), ours.values())
    return min(higher) > max(lower) and statistics.median(higher) >= WIN_RATIO_MIN * statistics.median(lower)


def with_tables(readme, report):
    """Returns the text `readme` with the part between its markers replaced."""
    tables, undecided = {"wins": [], "loses": []}, []
    for label, row, metric, variants in ROWS:
        metric = run_file_name(metric)
        (baseline,) = {BROKERS[variant][1] for variant in variants}
        ours = values_by_round(report, row, baseline, metric)
        others = {BROKERS[variant][0]: values_by_round(report, row, variant, metric) for variant in variants}
        others = {name: theirs for name, theirs in others.items() if theirs}
        if not ours or not others:
            continue
        figures = ", ".join(f"{name}: {median_text(theirs)}" for name, theirs in others.items())
        line = f"| {label} | {median_text(ours)} | {figures} |"
        if any(is_lost(ours, theirs, metric) for theirs in others.values()):
            tables["loses"].append(line)
        elif all(is_won(ours, theirs, metric) for theirs in others.values()):
            tables["wins"].append(line)
        else:
            undecided.append(label)
    lines = [BEGIN, ""]
    for outcome, table in tables.items():
        lines += [f"| Where Corelane {outcome} | Corelane | Others |", "|---|---:|---|", *table, ""]
    if undecided:
        lines += [f"Within the noise: {'; '.join(undecided)}.", ""]
    return readme[: readme.index(BEGIN)] + "\n".join([*lines, readme[readme.index(END) :]])
