"""Defines the columns, charts and text of the `compare --peers` report, and adds finished runs to it."""

from ..report import Report, run_file_name
from ..targets import Target, max_cpu, min_throughput
from . import headline
from .clients import LIBRDKAFKA_RELEASE
from .peer import REPORT_ORDER, STANDALONE
from .slow_disk import DIRTY_BYTES_MAX
from .workloads import WORKLOADS

# (metric, heading, decimal places)
COLUMNS = [
    ("records", "records", 0),
    ("s", "seconds", 3),
    ("start_mb", "RSS MB", 0),
    ("rec_s", "records/s", 0),
    ("MB_s", "MB/s", 1),
    ("cpu_s_per_gb", "broker CPU s/GB", 2),
    ("cpu_s_per_million", "broker CPU s/million records", 2),
    *((f"pass_{number}_cpu_s_per_gb", f"group {number}, broker CPU s/GB", 2) for number in (1, 2, 3)),
    ("kernel_cpu_s_per_gb", "of broker CPU: kernel workers, s/GB", 2),
    ("host_cpu_s_per_gb", "whole machine, CPU s/GB", 2),
    ("p50_ms", "p50 ms", 2),
    ("p99_ms", "p99 ms", 2),
    ("max_ms", "max ms", 1),
    ("mean_ms", "mean ms", 2),
    ("commit_p99_ms", "commit p99, at most ms", 1),
    ("commit_max_ms", "slowest commit, at most ms", 1),
    ("long_polls", "long polls", 0),
    ("preempted_polls", "preempted polls", 0),
    ("probe_sync_p99_ms", "probe: sync p99 ms", 2),
    ("probe_sync_max_ms", "probe: slowest sync ms", 1),
    ("probe_timer_delay_max_ms", "probe: longest timer delay ms", 1),
    ("zero_copy_percent", "zero-copy % of fetched bytes", 0),
    ("records_per_request", "records/request", 0),
    ("cpu_us_per_request", "broker CPU µs/request", 0),
    ("flushes_per_request", "device flushes/request", 2),
    ("wakeups_per_request", "broker wake-ups/request", 2),
    ("switches_per_request", "whole machine, context switches/request", 2),
    ("allocations_per_request", "allocations/request", 1),
    ("read_mb", "MB read from the disk", 0),
    ("device_sync_ms", "device: sync p50 ms", 2),
    ("device_mb_s", "device: MB/s", 0),
    ("device_used_percent", "device: % of its bandwidth used", 0),
    ("peak_mb", "peak RSS MB", 0),
    ("rss_mb", "final RSS MB", 0),
    ("page_cache_mb", "final page cache MB", 0),
    ("device_written_mb", "MB written to the disk", 0),
    ("write_amplification", "disk bytes/payload byte", 2),
    ("device_flushes", "device flushes", 0),
    ("jit_percent", "JIT % of broker CPU", 0),
    ("page_reports", "free page reports", 0),
    ("stolen_percent", "steal time %", 1),
]
# The metrics that get a chart and a ratio to Corelane, by workload. They are also searched for Corelane's losses.
LATENCY_ROWS = [workload.name for workload in WORKLOADS if workload.probed]
LATENCY_ROWS += ["timers", "timers-scattered", "jms-1", "jms-replicated-1"]
CHARTED = {
    "start": ["s"],
    "memory": ["start_mb"],
    "produce-1k": ["rec_s", "cpu_s_per_million", "peak_mb", "write_amplification"],
    **dict.fromkeys(
        ["java-1", "idempotent", "slow-sync", "saturated-disk"], ["rec_s", "cpu_s_per_million", "write_amplification"]
    ),
    **dict.fromkeys(LATENCY_ROWS, ["cpu_s_per_million", "p50_ms", "p99_ms"]),
    # Its CPU time is mostly the reader's.
    "beside-cold": ["p50_ms", "p99_ms"],
}
CHARTED_BY_DEFAULT = ["rec_s", "cpu_s_per_million"]
# The metrics to leave out of each table. The throughput of end-to-end is an input, not a result.
HIDDEN_FOR_LATENCY = ["s", "rec_s", "MB_s", "cpu_s_per_gb", "kernel_cpu_s_per_gb", "mean_ms", "zero_copy_percent"]
HIDDEN_FOR_LATENCY += [f"pass_{number}_cpu_s_per_gb" for number in (1, 2, 3)]
HIDDEN = {"start": [], **dict.fromkeys(LATENCY_ROWS, HIDDEN_FOR_LATENCY)}
HIDDEN_BY_DEFAULT = "s max_ms commit_p99_ms commit_max_ms long_polls preempted_polls device_written_mb".split()
# Left out where all brokers run, because few of their clients count requests. The run files have them.
DETAILS = [metric for metric, _, _ in COLUMNS if metric.endswith("_per_request")] + ["host_cpu_s_per_gb"]
NODE_MEMORY = Target("memory <= 150 MB", "peak_mb", at_most=150)
TARGETS = {
    "end-to-end": [Target("p50 <= 1 x kafka", "p50_ms", at_most=1, to="kafka")],
    "librdkafka-latency": [Target("p99 <= 1.2 x kafka", "p99_ms", at_most=1.2, to="kafka")],
    "lagging-groups": [
        Target(f"read {number}: broker CPU <= 1.2 x kafka", f"pass_{number}_cpu_s_per_gb", at_most=1.2, to="kafka")
        for number in (1, 2, 3)
    ],
    **dict.fromkeys(["java-1", "produce-burst", "produce-1k"], [min_throughput(2), max_cpu(0.3), NODE_MEMORY]),
    "java-tail": [min_throughput(1.6), max_cpu(0.4), NODE_MEMORY],
    "java-16": [min_throughput(1.2), max_cpu(0.35)],
    "idempotent": [min_throughput(1.1), max_cpu(0.5), NODE_MEMORY],
    **dict.fromkeys(["idempotent-async", "slow-sync-async"], [min_throughput(1.4)]),
    "replicated": [min_throughput(3), max_cpu(0.2), Target("memory <= 3 x 150 MB", "peak_mb", at_most=450)],
    "saturated-disk": [
        Target(f"{side} saturates the disk: >= 90% of its bandwidth", "device_used_percent", at_least=90, of=side)
        for side in ("corelane", "kafka")
    ],
    "replicated-tls": [max_cpu(0.4)],
    "memory": [Target("<= 50 MB", "start_mb", at_most=50)],
}
# The panels of chart.svg: (workload, metric, title, unit)
PANELS = [
    ("produce-1k", "MB_s", "Produce throughput, 1 KiB", "MB/s, higher is better"),
    ("produce-1k", "cpu_s_per_gb", "Broker CPU for produce", "s per GB, lower is better"),
    ("end-to-end", "p50_ms", "End-to-end p50 at 1,000/s", "ms, lower is better"),
    ("end-to-end", "p99_ms", "End-to-end p99 at 1,000/s", "ms, lower is better"),
]
# Indexed by a variant's "group" in the manifest.
LEGEND = [
    "Corelane: fsync before each acknowledgement",
    "durable settings: fsync before each acknowledgement",
    "recommended settings: may acknowledge before fsync",
]
INTRODUCTION = [
    "Each round runs every broker, and every second round reverses their order. A broker runs alone on the machine. "
    "RabbitMQ and RocketMQ are compared with corelane-amqp and corelane-rocketmq, which have the same clients. "
    "Ratios are Corelane's value divided by the other broker's, so a ratio above 1 favors Corelane for throughput, "
    "and a ratio below 1 favors it for CPU, time and memory.",
    "Broker CPU is user plus system time, per 10⁹ bytes of payload or per million records. It includes the kernel's "
    "workers, and the writeback of the pages that a workload leaves dirty. RSS excludes the page cache, which is shown "
    "for the broker's data directory. Device flushes and writes are counted by the kernel for the whole disk, and show "
    "which brokers fsync before acknowledging.",
    "Beside each latency row, a probe without a broker writes and syncs 4 KiB every 20 ms, and measures how late a "
    "timer fires on each core. A slow record is due to the host if a timer was as late, to the disk if a sync of the "
    "probe was as slow, and otherwise to the broker or its client. A virtual disk can stall while the guest returns "
    "free pages to its host, so these rows start once that has ended. Each of Corelane's run files holds its commit "
    "and reactor metrics.",
    "Wake-ups are the voluntary context switches of the broker's threads. The figures for the whole machine include "
    "the client, kernel workers and steal time. The kernel samples the whole machine's CPU time, which is therefore "
    "approximate. Only Corelane counts its allocations. Targets are judged by medians, even within the noise.",
    "The slow-sync rows use ext4 on an emulated device, which keeps its data in memory, delays each flush by 1 ms, and "
    "shares the cores too. Kafka does not fsync in these rows. In saturated-disk, the device delays nothing but "
    f"limits the bandwidth, and at most {DIRTY_BYTES_MAX >> 20} MiB of its pages may be dirty. That stands for a "
    "load that lasts until the page cache absorbs no more. The kernel's workers, and so broker CPU, include the loop "
    "device. In the replicated rows, all nodes share the cores and the disk, and each Corelane node has one shard.",
    "Every sample has a new broker, except that consumers read from the broker of their producer's row. The JVMs are "
    "warmed up with the kinds of load that are measured, and Kafka and Pulsar also with 2 GB. Before a throughput row, "
    "its client then writes 1 KiB records to new topics until compiling takes less than a tenth of the broker's CPU "
    "time, at most six times. The JIT column shows its share during the measurement. That time is not "
    "counted in their CPU per GB or per record. Corelane is warmed up with 0.5 GB (half as a cluster), "
    "both AMQP brokers with 100,000 messages, and NATS with 50,000, or 2,000 if durable. Directly before end-to-end, "
    "each also gets 5,000 records at 3,000 records/s.",
]
# How each peer is loaded. The report includes the entries for the peers that it contains.
CLIENT_NOTES = {
    "corelane": "Corelane and Kafka: loadgen with one thread, 128 KiB batches, 5 ms linger and 5 requests in flight. "
    "Latency counts from the intended send time at a fixed rate, and from the hand-off to the producer otherwise.",
    "kafka": "Java rows: clients/DefaultClients.java, in one warmed-up JVM with the library of the Kafka release. It "
    "sets only addresses, serializers, the group, the start position and TLS. Records have 1 KiB and no key. Topics "
    "have six partitions unless the title says otherwise. Connecting and joining a group are not timed. "
    f"The librdkafka rows use version {LIBRDKAFKA_RELEASE}.",
    "pulsar": "Pulsar: clients/PulsarClients.java, with the same records and partitions as the other Java rows. Its "
    "producer blocks when its buffer is full, and its consumer acknowledges every message. By default, Pulsar's "
    "producer waits 1 ms for a batch and Kafka's 5 ms, which java-latency includes. Pulsar's RSS is "
    "omitted, because its collector maps the heap three times.",
    "redis-streams": "Redis: redis-benchmark with 10 connections and pipelines of 100 commands, one entry per command, "
    "to six streams. The consume and end-to-end workloads use clients/redis.",
    "nats": "NATS: clients/nats, which uses the official Go library, with 1,000 publishes in flight.",
    "rabbitmq": "RabbitMQ and corelane-amqp: clients/amqp, which uses RabbitMQ's Go library, with one queue, one "
    "publisher with up to 1,000 unconfirmed messages, and one consumer that acknowledges 100 messages at a time.",
    "rocketmq": "RocketMQ and corelane-rocketmq: clients/rocketmq, which uses RocketMQ's Java library, with eight "
    "threads and 100 KB batches, and a consumer that acknowledges every batch. RocketMQ maps its files, so its RSS "
    "includes page cache. The latency of a timer runs from its due time to the consumer, and its CPU time excludes the "
    "scheduling. RocketMQ delivers up to a second early, which counts as no latency.",
    "artemis": "JMS rows: clients/JmsCommits.java, with Qpid JMS at its defaults, one connection per session and "
    "persistent messages of 1 KiB. A record is a transaction, and the latency is that of its commit.",
}


def charted_metrics(workload):
    return CHARTED.get(workload.name, CHARTED_BY_DEFAULT)


def open_report(directory, date, setup, go_version):
    """Creates or reopens the report."""
    title = f"Corelane compared with other brokers, {date}"
    report = Report(directory, title, COLUMNS, {"script": "compare --peers", **setup})
    report.manifest["text"][-1] += f" Go: {go_version}. Corelane's build profile: {setup['profile']}."
    report.manifest["text"] += INTRODUCTION
    report.manifest.setdefault("clients", [])
    report.manifest["headline"] = headline.manifest_entries()
    report.manifest["headline_text"] = headline.text(setup["profile"])
    report.manifest["overview"] = {
        "title": f"Single broker, {setup['host']['cores']} cores shared with the client; medians, log scale",
        "panels": [
            {"row": row, "figure": run_file_name(metric), "title": heading, "unit": unit}
            for row, metric, heading, unit in PANELS
        ],
        "legend": LEGEND,
    }
    for workload in WORKLOADS:
        name = workload.name
        hidden = HIDDEN.get(name, HIDDEN_BY_DEFAULT) + ([] if workload.variants else DETAILS)
        report.set_row(name, workload.title, charted_metrics(workload), hidden, TARGETS.get(name, []))
    return report


def add_variant(report, variant, description, commands, baseline=None, is_durable=False):
    """Adds a variant, keeping the variants in REPORT_ORDER with recommended settings before durable ones."""
    group = 0 if variant.startswith("corelane") else 1 if is_durable else 2
    report.set_variant(variant, about=description, commands=commands, group=group, baseline=baseline)
    rank = {name: index for index, name in enumerate(REPORT_ORDER)}
    variants = report.manifest["sides"]
    variants.sort(key=lambda entry: (rank.get(entry["name"].removesuffix("-durable"), len(rank)), entry["name"]))
    present = {entry["name"] for entry in variants}
    report.manifest["clients"] = [note for name, note in CLIENT_NOTES.items() if name in present]


def add_run(report, run, round_id, commit):
    """Adds the samples and failures of a PeerRun, replacing local paths with placeholders."""
    peer = run.peer
    program = peer.name.partition("-")[0]
    placeholders = {peer.config.work: "WORK", getattr(peer, "loadgen", None): "loadgen", peer.binary: program}

    def hide_paths(text):
        for path, placeholder in placeholders.items():
            text = text.replace(str(path), placeholder) if path else text
        return text

    commands = [hide_paths(" ".join(command)) for command in peer.commands]
    if peer.deployment == STANDALONE or "about" not in report.entry("sides", peer.variant):
        is_durable = peer.durable or peer.is_durable_by_default
        add_variant(report, peer.variant, f"{peer.version()}; {peer.settings}", commands, peer.baseline, is_durable)
    remark_prefix = f"{peer.variant}, round {round_id}: "
    # A retry replaces the remark about the earlier failure.
    for workload_name in [*(sample["row"] for sample in run.samples), *run.failures]:
        remarks = report.entry("rows", workload_name).get("remarks", [])
        remarks[:] = [remark for remark in remarks if not remark.startswith(remark_prefix)]
    for sample in run.samples:
        command = hide_paths(sample.get("command", ""))
        report.add_sample(sample["row"], peer.variant, round_id, {**sample, "command": command, "commit": commit})
    for workload_name, message in run.failures.items():
        remarks = report.entry("rows", workload_name).setdefault("remarks", [])
        remarks.append(remark_prefix + hide_paths(message))
    report.write_manifest()
