"""The rows on the report's first screen and in the project's README. They are fixed before the measurement."""

import dataclasses

from ..report import run_file_name
from .workloads import Workload

# Maps each peer to its name, the variant of Corelane that has the same client, its default mode and its durable mode.
PEERS = {
    "kafka": ("Kafka", "corelane", "kafka", "kafka-durable"),
    "rabbitmq": ("RabbitMQ", "corelane-amqp", "rabbitmq", "rabbitmq-durable"),
    "nats": ("NATS", "corelane", "nats", "nats-durable"),
}
# The first table: (peer, label, workload, metric). Labels and text count toward the README's word limit.
ROWS = [
    ("kafka", "Java producer, MB/s", "java-1", "MB_s"),
    ("kafka", "Java p99 latency, ms", "java-latency", "p99_ms"),
    ("kafka", "memory, MB", "produce-1k", "peak_mb"),
    ("rabbitmq", "confirmed publishes/s", "produce-1k", "rec_s"),
    ("rabbitmq", "p99 latency, ms", "end-to-end", "p99_ms"),
    ("nats", "p99 latency, ms", "end-to-end", "p99_ms"),
    ("nats", "memory, MB", "produce-1k", "peak_mb"),
]
# The second table, which has the rate and the broker's CPU time against Kafka's default mode: (label, workload)
KAFKA_ROWS = [
    ("Java, three replicas, TLS", "replicated-tls"),
    ("Java, tailing consumer", "java-tail"),
    ("Java, saturated disk", "saturated-disk"),
    ("librdkafka, small idempotent batches", "idempotent"),
]
# These are not on the first screen. `--headline` measures them too, because Corelane has lost or nearly lost them.
OTHER_WORKLOAD_NAMES = {"start", "memory", "java-1-consume", "consume", "slow-sync"}
WORKLOAD_NAMES = {row[2] for row in ROWS} | {row[1] for row in KAFKA_ROWS} | OTHER_WORKLOAD_NAMES
# Durable Kafka takes a minute per sample, so `--headline` runs it only for these.
DURABLE_KAFKA_WORKLOAD_NAMES = {"java-1", "java-1-consume"}


def shortened(workload: Workload) -> Workload:
    """Returns a workload as `--headline` runs it."""
    is_complete = workload.name in DURABLE_KAFKA_WORKLOAD_NAMES
    return workload if is_complete else dataclasses.replace(workload, skipped=("kafka-durable",))


def text(profile: str) -> dict[str, str]:
    """Returns the text above and below the tables."""
    return {
        "modes": f"Corelane ({profile} build) and the durable modes fsync before acknowledging: Kafka with "
        "log.flush.interval.messages=1 (it recommends replication instead), RabbitMQ with a quorum queue, and NATS "
        "with sync_interval=always. Brokers are single nodes unless replicated.",
        "loads": "Java clients have default settings. Our loadgen drives Kafka's memory row, and Corelane against "
        "NATS. CPU is the brokers'. Latency is at 1,000 records/s. Memory is the peak while writing 2 GB (durable "
        "NATS: 0.05 GB).",
    }


def manifest_entries():
    """Returns the rows as `headline` in report.json lists them."""

    def entry(peer: str, label: str, workload: str, metric: str) -> dict[str, str]:
        _, ours, default, durable = PEERS[peer]
        sides = {"ours": ours, "default": default, "durable": durable}
        return {"label": label, "row": workload, "figure": run_file_name(metric), **sides}

    cpu = {"cpu": run_file_name("cpu_s_per_gb")}
    return [
        *(entry(peer, f"{PEERS[peer][0]}: {label}", workload, metric) for peer, label, workload, metric in ROWS),
        *(entry("kafka", label, workload, "MB_s") | cpu for label, workload in KAFKA_ROWS),
    ]
