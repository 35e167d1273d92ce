"""The rows on the report's first screen and in the project's README. They are fixed before the measurement."""

from ..report import run_file_name

# Maps each peer to its name, the variant of Corelane that has the same client, its default mode and its durable mode.
PEERS = {
    "kafka": ("Kafka", "corelane", "kafka", "kafka-durable"),
    "pulsar": ("Pulsar", "corelane", "pulsar", "pulsar"),
    "rabbitmq": ("RabbitMQ", "corelane-amqp", "rabbitmq", "rabbitmq-durable"),
    "nats": ("NATS", "corelane", "nats", "nats-durable"),
}
# (peer, label, workload, metric)
ROWS = [
    ("kafka", "default Java producer, MB/s", "java-1", "MB_s"),
    ("kafka", "default Java consumer, MB/s", "java-1-consume", "MB_s"),
    ("kafka", "small idempotent batches, MB/s", "idempotent", "MB_s"),
    ("kafka", "large batches, CPU s/GB", "produce-1k", "cpu_s_per_gb"),
    ("kafka", "p99 latency, ms", "end-to-end", "p99_ms"),
    ("kafka", "memory under load, MB", "produce-1k", "peak_mb"),
    ("pulsar", "default Java producer, MB/s", "java-1", "MB_s"),
    ("pulsar", "Java p99 latency, ms", "java-latency", "p99_ms"),
    ("rabbitmq", "confirmed publishes/s", "produce-1k", "rec_s"),
    ("rabbitmq", "p99 latency, ms", "end-to-end", "p99_ms"),
    ("nats", "p99 latency, ms", "end-to-end", "p99_ms"),
    ("nats", "memory under load, MB", "produce-1k", "peak_mb"),
]
# The text above and below the table. It counts toward the README's word limit.
TEXT = {
    "modes": "All brokers are single nodes. Corelane and the durable modes fsync before acknowledging: Kafka with "
    "log.flush.interval.messages=1 (it recommends replication instead), Pulsar with its cluster defaults, RabbitMQ "
    "with a quorum queue, and NATS with sync_interval=always.",
    "loads": "Latency is at 1,000 records/s. Our loadgen drives Kafka's last three rows, and Corelane against NATS. "
    "Against Pulsar, Corelane uses Kafka's client, which lingers 4 ms longer. Memory is the peak while writing 2 GB "
    "(durable NATS: 0.05 GB).",
}
WORKLOAD_NAMES = {workload for _, _, workload, _ in ROWS}


def manifest_entries():
    """Returns the rows as `headline` in report.json lists them."""
    entries = []
    for peer, label, workload, metric in ROWS:
        name, ours, default, durable = PEERS[peer]
        sides = {"ours": ours, "default": default, "durable": durable}
        entries.append({"label": f"{name}: {label}", "row": workload, "figure": run_file_name(metric), **sides})
    return entries
