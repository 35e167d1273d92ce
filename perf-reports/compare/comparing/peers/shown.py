"""What the report of `compare --peers` shows and says, and how a turn gets into it."""

from ..report import Report, named
from ..shown import CPU
from .peer import ORDER
from .turns import ROWS

# Figure, heading, digits.
COLUMNS = [
    ("s", "s", 3),
    ("start_mb", "MB", 0),
    ("rec_s", "records/s", 0),
    ("MB_s", "MB/s", 1),
    ("cpu_s_per_gb", "broker CPU s/GB", 2),
    ("cpu_s_per_million", "broker CPU s/million", 2),
    ("p50_ms", "p50 ms", 2),
    ("p99_ms", "p99 ms", 2),
    ("mean_ms", "mean ms", 2),
    ("records_per_request", "records/request", 0),
    ("peak_mb", "peak MB", 0),
    ("device_flushes", "device flushes", 0),
    ("stolen_percent", "stolen %", 1),
]
# These are drawn, and have a ratio to Corelane's; the rate of a paced row is given, not found.
CHIEF = {"start": ["s"], "memory": ["start_mb"], "end-to-end": ["cpu_s_per_million", "p50_ms", "p99_ms"]}
FLAT_OUT = ["rec_s", "cpu_s_per_million"]
WITHOUT = {"start": [], "end-to-end": ["s", "rec_s", "MB_s", "cpu_s_per_gb", "mean_ms"]}
PANELS = [
    ("produce-1k", "MB_s", "Produce, 1 KiB", "MB/s, more is better"),
    ("produce-1k", "cpu_s_per_gb", "Broker CPU of it", "s per GB, less is better"),
    ("end-to-end", "p99_ms", "End to end at 1,000/s, p99", "ms, less is better"),
]
LEGEND = [
    "Corelane: on disk before it acknowledges",
    "durable settings: synced before it acknowledges",
    "recommended settings: all but RabbitMQ acknowledge before the disk has it",
]
TEXT = [
    "A round begins with Corelane; in its turn each broker has the machine to itself and starts on an empty folder. With a ratio "
    "above 1 Corelane has more of it: for a rate that is good, for CPU, time and memory it is bad.",
    f"{CPU} RocketMQ maps its files: part of its memory is page cache. Device flushes are counted by the kernel on the whole disk: they "
    "tell who syncs before an acknowledgement and who does not. Dirty pages are written back before each row, and not counted.",
]
CLIENTS = """The tools are not the same, and some of what differs is theirs.
Corelane and Kafka: loadgen, one thread, batches of 128 KiB that wait for 5 ms at most, 5 requests in flight. Its latency when flat out is from handing over, at a rate from the intended time.
Redis: redis-benchmark, 10 connections with pipelines of 100, to six streams; one entry of 1 KiB is one command. Reading and pacing by a small client of ours (clients/redis).
NATS: a small client of ours on its own Go library (clients/nats), 1,000 publishes in flight.
RabbitMQ: PerfTest, one sender, 1,000 unconfirmed, one message a frame; one reader that acknowledges 100 together. Its latency is from sending: a sender that is held up sends later, and nobody counts that.
RocketMQ: its BatchProducer, eight senders, 100 KB a batch, for 12.5 s, of which the last ten count for the rate; it gives no percentiles. Reading and pacing by a small client of ours on its Java library (clients/rocketmq). Its consumer acknowledges each batch.
"""


def begin(folder, date, setup, go):
    made = Report(folder, f"Corelane and its peers side by side, {date}", COLUMNS, {"script": "compare --peers", **setup})
    made.head["text"][-1] += f" Go: {go}."
    made.head["text"] += TEXT
    made.head["clients"] = CLIENTS.splitlines()
    made.head["overview"] = {
        "title": f"One broker each, {setup['host']['cores']} cores shared with the client, medians; logarithmic",
        "panels": [{"row": row, "figure": named(figure), "title": title, "unit": unit} for row, figure, title, unit in PANELS],
        "legend": LEGEND,
    }
    for row in ROWS:
        made.row(row.name, row.title, CHIEF.get(row.name, FLAT_OUT), WITHOUT.get(row.name, ["s"]))
    return made


def add_side(made, variant, about, commands):
    """Corelane first; the durable settings of each after the recommended ones."""
    made.side(variant, about=about, commands=commands, group=0 if variant == "corelane" else 1 if variant.endswith("-durable") else 2)
    known = {name: index for index, name in enumerate(ORDER)}
    made.head["sides"].sort(key=lambda side: (known.get(side["name"].removesuffix("-durable"), len(known)), side["name"]))


def add_turn(made, peer, turn, of_round, commit):
    places = {peer.place.work: "WORK", getattr(peer, "loadgen", None): "loadgen", peer.binary: peer.name}

    def clean(text):
        for place, name in places.items():
            text = text.replace(str(place), name) if place else text
        return text

    add_side(made, peer.variant, f"{peer.version()}; {peer.settings}", [" ".join(map(clean, command)) for command in peer.commands])
    for sample in turn.samples:
        made.add(sample["row"], peer.variant, of_round, {**sample, "command": clean(sample.get("command", "")), "commit": commit})
    for one in turn.cannot:
        made.entry("rows", one["row"]).setdefault("remarks", []).append(f"{peer.variant}, round {of_round}: {clean(one['sentence'])}")
    made.write()
