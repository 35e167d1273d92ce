"""What the report of Corelane and Kafka shows and says."""

from . import rows
from .report import Report
from .targets import TARGETS

# Figure, heading, digits.
SHOWN = [
    ("MB_s", "MB/s", 1),
    ("rec_s", "records/s", 0),
    ("requests_s", "requests/s", 0),
    ("cpu_us_per_request", "broker CPU µs/request", 2),
    ("cpu_s_per_gb", "broker CPU s/GB", 2),
    ("cpu_s_per_million", "broker CPU s/million", 1),
    ("p50_ms", "p50 ms", 2),
    ("p99_ms", "p99 ms", 2),
    ("p999_ms", "p99.9 ms", 1),
    ("s", "s", 3),
    ("peak_mb", "peak MB", 0),
    ("rss_mb", "RSS MB", 0),
    ("start_mb", "MB after start", 1),
    ("connection_kb", "KB a connection", 1),
    ("partitions_mb", "MB of 100,000 partitions", 0),
    ("idle_cpu_share", "idle CPU share", 4),
    ("device_flushes", "device flushes", 0),
    ("client_cpu_s", "client CPU s", 1),
    ("other_cpu_s", "other CPU s", 1),
    ("stolen_percent", "stolen time %", 1),
]

CPU = (
    "CPU is user and system time of the broker, per 10⁹ bytes of payload or per million records. Peak MB is resident memory, "
    "without the page cache that Kafka lives from."
)


def chief(row):
    """The figures of a row that are drawn."""
    if isinstance(row, (rows.Starts, rows.AfterKill)):
        return ["s", "rss_mb"]
    if isinstance(row, rows.Idle):
        return ["start_mb", "connection_kb"]
    if isinstance(row, (rows.EndToEnd, rows.BesideColdReader)) and row.name != "tail":
        return ["p50_ms", "p99_ms", "cpu_s_per_million"]
    return ["MB_s", "cpu_s_per_gb", "peak_mb"]


def begin(folder, date, setup, corelane):
    """`corelane` and `setup["kafka"]` are the versions."""
    made = Report(folder, f"Corelane and Kafka side by side, {date}", SHOWN, {"script": "compare", **setup})
    made.head["text"].append(f"The client is librdkafka {setup['host']['librdkafka']}. {CPU} Rates are noise of neighbours and client as well.")
    made.side("corelane", about=f"{corelane}; acknowledges after the device has flushed (its default, read back from each topic)")
    made.side("corelane-beside", about="the same, beside a cold reader")
    made.side("kafka", about=f"{setup['kafka']}; acknowledges from the page cache (its default)")
    made.side("kafka-beside", about="the same, beside a cold reader")
    made.side("kafka-sync", about="the same with flush.messages=1")
    for row in rows.ROWS:
        made.row(row.name, row.title, chief(row), targets=TARGETS.get(row.name, []))
    return made
