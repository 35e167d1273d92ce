"""Defines the columns, charts and text of the report that `compare` writes without --peers."""

from . import workloads
from .report import Report
from .targets import TARGETS

# (metric, heading, decimal places)
COLUMNS = [
    ("MB_s", "MB/s", 1),
    ("rec_s", "records/s", 0),
    ("requests_s", "requests/s", 0),
    ("cpu_us_per_request", "broker CPU µs/request", 2),
    ("cpu_s_per_gb", "broker CPU s/GB", 2),
    ("cpu_s_per_million", "broker CPU s/million records", 1),
    ("p50_ms", "p50 ms", 2),
    ("p99_ms", "p99 ms", 2),
    ("p999_ms", "p99.9 ms", 1),
    ("s", "seconds", 3),
    ("peak_mb", "peak RSS MB", 0),
    ("rss_mb", "RSS MB", 0),
    ("start_mb", "RSS MB after startup", 1),
    ("connection_kb", "KB per connection", 1),
    ("partitions_mb", "MB for 100,000 partitions", 0),
    ("idle_cpu_share", "idle CPU, cores", 4),
    ("device_flushes", "device flushes", 0),
    ("client_cpu_s", "client CPU s", 1),
    ("other_cpu_s", "other CPU s", 1),
    ("stolen_percent", "steal time %", 1),
]

RESOURCE_NOTE = (
    "Broker CPU is user plus system time, per 10⁹ bytes of payload or per million records. "
    "Peak RSS excludes the page cache, on which Kafka relies."
)


def charted_metrics(workload):
    """Returns the metrics that get a chart for `workload`."""
    if isinstance(workload, (workloads.Startup, workloads.CrashRecovery)):
        return ["s", "rss_mb"]
    if isinstance(workload, workloads.Idle):
        return ["start_mb", "connection_kb"]
    if isinstance(workload, (workloads.EndToEnd, workloads.CatchUpRead)) and workload.name != "tail":
        return ["p50_ms", "p99_ms", "cpu_s_per_million"]
    return ["MB_s", "cpu_s_per_gb", "peak_mb"]


def open_report(directory, date, setup, corelane_version):
    """Creates or reopens the report. `setup["kafka"]` is the Kafka version."""
    report = Report(directory, f"Corelane compared with Kafka, {date}", COLUMNS, {"script": "compare", **setup})
    report.manifest["text"].append(
        f"The client is librdkafka {setup['host']['librdkafka']}. Producers use acks=all, with linger.ms=5 in "
        f"throughput tests and linger.ms=0 in latency tests. {RESOURCE_NOTE} Throughput also depends on the client "
        "and on other load on the host."
    )
    report.set_variant("corelane", about=f"{corelane_version}; acknowledges after fsync (default, verified per topic)")
    report.set_variant("corelane-beside", about="Corelane during a catch-up read")
    report.set_variant("kafka", about=f"{setup['kafka']}; acknowledges from the page cache (default)")
    report.set_variant("kafka-beside", about="Kafka during a catch-up read")
    report.set_variant("kafka-sync", about="Kafka with flush.messages=1")
    for workload in workloads.WORKLOADS:
        report.set_row(workload.name, workload.title, charted_metrics(workload), targets=TARGETS.get(workload.name, []))
    return report
