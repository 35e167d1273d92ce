"""Writes the README's tables of wins and losses. The rows are fixed, and the results decide which table each is in."""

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
# (label, workload, metric, variants)
ROWS = [
    ("Default Java producer, MB/s", "java-1", "MB_s", ["kafka"]),
    ("Default Java producer, CPU s/GB", "java-1", "cpu_s_per_gb", ["kafka"]),
    ("Small idempotent batches, MB/s", "idempotent", "MB_s", ["kafka"]),
    ("Small batches, 1 ms syncs, MB/s", "slow-sync", "MB_s", ["kafka"]),
    ("Small batches, `durability=async`, MB/s", "idempotent-async", "MB_s", ["kafka"]),
    ("Large batches, CPU s/GB", "produce-1k", "cpu_s_per_gb", ["kafka"]),
    ("Three replicas, TLS, CPU s/GB", "replicated-tls", "cpu_s_per_gb", ["kafka"]),
    ("Lagging consumers, CPU s/GB", "lagging-groups", "cpu_s_per_gb", ["kafka"]),
    ("Rereading 2 GB, MB/s", "consume-again", "MB_s", ["kafka"]),
    ("Median latency at 1,000/s, ms", "end-to-end", "p50_ms", ["kafka", "nats"]),
    ("Confirmed AMQP publishes/s", "produce-1k", "rec_s", ["rabbitmq-durable"]),
    ("AMQP write amplification", "produce-1k", "write_amplification", ["rabbitmq-durable"]),
    ("Memory after startup, MB", "memory", "start_mb", ["kafka"]),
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


def with_tables(readme, report):
    """Returns the text `readme` with the part between its markers replaced."""
    tables = {"wins": {}, "loses": {}}
    for label, row, metric, variants in ROWS:
        metric = run_file_name(metric)
        for variant in variants:
            name, baseline = BROKERS[variant]
            ours, theirs = (values_by_round(report, row, side, metric) for side in (baseline, variant))
            if ours and theirs:
                table = tables["loses" if is_lost(ours, theirs, metric) else "wins"]
                table.setdefault(f"{label} | {median_text(ours)}", []).append(f"{name}: {median_text(theirs)}")
    lines = [BEGIN, ""]
    for outcome, table in tables.items():
        lines += [f"| Where Corelane {outcome} | Corelane | Other broker |", "|---|---:|---|"]
        lines += [*(f"| {ours} | {', '.join(others)} |" for ours, others in table.items()), ""]
    return readme[: readme.index(BEGIN)] + "\n".join([*lines, readme[readme.index(END) :]])
