"""Runs all protocols on three nodes through a rolling restart and faults, and accounts for every message.

In a run of 60 minutes (other durations scale):

  0-10   Kafka, AMQP 0-9-1, MQTT and STOMP, while the nodes restart one at a time, and upgrade with --upgrade-from
  10     RocketMQ, a transacted AMQP 1.0 relay with selectors, and a topic that all six protocols share
  10-60  a kill, pause, partition or planned restart every 90 seconds
  20-60  node 1 is no longer restarted, because restarts hide leaks
  36-60  its median resource use may grow by at most 10% from the first half of this period to the second

Throughout, a random replica moves to another shard every second, unless a fault holds up the previous move.

The run also fails if an acknowledged message is missing, a message is corrupt or discarded, a node crashes, a client
stalls, or few moves complete. Runs below 30 minutes report growth without failing, since retention and caches need
time to settle.
"""

import argparse
import collections
import contextlib
import itertools
import random
import subprocess
import sys
import time
import traceback

from testkit.cases import Broker
from testkit.environment import BINARY, CACHE, ROOT, log
from testkit.network import Network
from testkit.polling import TimedOut, eventually
from testkit.ports import free_port
from testkit.relay import in_background
from testkit.servers import start_all

from adapters import LISTENERS, Amqp091, Amqp10, Kafka, Mqtt, RocketMq, Stomp, declare_queue, share_topic
from resources import MIB, Resources
from workload import Workload

FAULTS = ("kill", "pause", "isolate", "restart", "cut a link of")
# The time that the cluster and its clients get to recover. It allows for a busy machine.
RECOVERY_SECONDS = 180
SAMPLE_SECONDS = 5
SURVIVOR = 1
MOVE_SECONDS = 1
# The share of the planned moves that must complete. Faults, elections and a pending upgrade prevent the others.
MOVES_COMPLETED_MIN = 0.2
EXPECTED_DISCARDS = {"retention", "compaction"}
# With these, a modest load fills every cache and log within minutes.
SETTINGS = {
    "commit.log.bytes": 8 * MIB,
    "dirty.bytes": 2 * MIB,
    "tail.bytes": MIB,
    "log.retention.ms": 360_000,
    "log.retention.check.interval.ms": 10_000,
    "log.roll.ms": 60_000,
    "producer.id.expiration.ms": 360_000,
    "producer.id.expiration.check.interval.ms": 10_000,
    "offsets.topic.segment.bytes": MIB,
    "offsets.topic.num.partitions": 3,
    "share.coordinator.state.topic.num.partitions": 3,
}


class Soak:
    def __init__(self, options):
        self.options, self.random = options, random.Random(options.seed)
        self.broker = Broker(3, SETTINGS, secure=False, protocols=[it for it in LISTENERS if it != "ROCKETMQ"])
        self.nodes, self.network = dict(enumerate(self.broker.nodes, 1)), Network(self.broker.nodes)
        self.workload, self.resources = Workload(self.broker), Resources()
        self.started_at, self.events, self.levels, self.failures = time.monotonic(), [], [], []
        self.moves, self.is_moving = collections.Counter(), True
        proxies = {number: free_port() for number in self.nodes}
        for number, node in self.nodes.items():
            self.network.add_proxy(node, proxies[number])
            node.settings["advertised.listeners"] = f"PLAINTEXT://127.0.0.1:{proxies[number]}"
            node.settings["cluster"] = ",".join(f"127.0.0.1:{port}" for port in proxies.values())
            node.binary = ROOT / (options.upgrade_from or BINARY)

    @property
    def minute(self):
        return (time.monotonic() - self.started_at) / 60

    def wait_until(self, minute):
        time.sleep(max(0, minute - self.minute) * 60)

    def note(self, text):
        log(f"minute {self.minute:.1f}: {text}")
        self.events.append((self.minute, text))

    def run(self):
        minutes = self.options.minutes
        self.heal()
        in_background(self.sample)
        self.start_first_flows()
        self.heal()
        in_background(self.move_replicas)
        for number, node in self.nodes.items():
            self.wait_until(minutes * number / 24)
            self.note(f"{'upgrade' if self.options.upgrade_from else 'restart'} node {number}")
            self.stop(node)
            node.binary = BINARY
            node.add_listener("ROCKETMQ", node.rocketmq_port)
            self.heal()
        self.wait_until(minutes / 6)
        self.note(self.retry("cluster", "upgrade").strip())
        self.start_later_flows()
        self.heal()
        for fault in itertools.cycle(self.random.sample(FAULTS, len(FAULTS))):
            next_minute = self.minute + min(1.5, minutes / 10)
            self.inject(fault, spares_survivor=self.minute > minutes / 3)
            self.heal()
            self.wait_until(min(next_minute, minutes))
            if self.minute >= minutes:
                break
        self.levels = list(self.resources.levels(SURVIVOR, self.minute * 0.6, self.minute))
        if self.moves["completed"] < MOVES_COMPLETED_MIN * self.minute * 60 / MOVE_SECONDS:
            self.failures.append(f"too few moves have completed: {dict(self.moves)}")
        if minutes >= 30:
            self.failures += [f"{title} does not level off" for title, *_, is_level in self.levels if not is_level]

    def sample(self):
        while True:
            for number, node in self.nodes.items():
                self.resources.sample(self.minute, number, node)
            time.sleep(SAMPLE_SECONDS)

    def move_replicas(self):
        choices = random.Random(self.options.seed)
        while self.is_moving:
            next_move = time.monotonic() + MOVE_SECONDS
            try:
                topic = choices.choice(self.broker.json("topic", "list"))["topic"]
                source = choices.choice(self.broker.json("topic", "shards", topic)["shards"])
                replica = "--node", source["node"], "--partition", choices.choice(source["partitions"])
                target = (source["shard"] + 1) % source["node_shards"]
                self.broker.cli("topic", "move", topic, *replica, "--shard", target)
                self.moves["completed"] += 1
            except (AssertionError, subprocess.TimeoutExpired) as error:
                self.moves["failed"] += 1
                log(f"  a move has failed: {str(error).strip():.300}")
            time.sleep(max(0, next_move - time.monotonic()))

    def start_flow(self, adapter, address):
        journal = self.workload.add_journal(address)
        self.workload.add_publisher(journal, adapter, address, self.options.rate, 1)
        self.workload.add_consumer(journal, adapter, address)

    def start_first_flows(self):
        self.broker.cli("topic", "create", "events", "--partitions", 3)
        for kind in "quorum", "classic":
            declare_queue(self.broker, kind, {"x-queue-type": kind})
        Mqtt(self.broker, self.broker.next_node(), "devices").create_session()
        for flow in (Kafka, "events"), (Amqp091, "quorum"), (Stomp, "classic"), (Mqtt, "devices"):
            self.start_flow(*flow)

    def start_later_flows(self):
        self.broker.cli("topic", "create", "orders", "--partitions", 1)
        self.start_flow(RocketMq, "orders")
        workload, rate = self.workload, self.options.rate
        declare_queue(self.broker, "input", {"x-queue-type": "quorum"})
        declare_queue(self.broker, "output", {})
        workload.add_publisher(journal := workload.add_journal("relayed"), Amqp10, "input", rate, 1)
        workload.add_client("relay", Amqp10, "input", lambda client, link: link.relay("output", client.progress))
        for parity in 0, 1:
            workload.add_consumer(journal, Amqp10, "output", parity)
        journal, addresses = workload.add_journal("shared"), share_topic(self.broker, "shared")
        for adapter, (target, source) in addresses.items():
            workload.add_publisher(journal, adapter, target, rate, len(addresses))
            workload.add_consumer(journal, adapter, source)

    def stop(self, node):
        assert node.stop() == 0, f"a planned stop failed: {node.log_tail()}"

    def inject(self, fault, spares_survivor):
        spared = SURVIVOR if spares_survivor and fault in ("kill", "restart") else None
        number, seconds = self.random.choice([it for it in self.nodes if it != spared]), self.random.randint(2, 20)
        self.broker.check_alive()
        self.note(f"{fault} node {number} for {seconds} s")
        node = self.nodes[number]
        match fault:
            case "kill":
                node.kill()
            case "pause":
                node.pause()
            case "restart":
                self.stop(node)
            case _:
                others = [other for other in self.broker.nodes if other is not node]
                for other in self.random.sample(others, 2 if fault == "isolate" else 1):
                    self.network.cut(node, other)
        time.sleep(seconds)

    def retry(self, *command):
        def attempt():
            self.broker.check_alive()
            return self.broker.cli(*command)

        return eventually(attempt, f"corelane {command}", RECOVERY_SECONDS, 1, tolerate=AssertionError)

    def heal(self):
        """Ends all faults, and waits for the replicas and for every client."""
        self.network.heal()
        start_all([node for node in self.broker.nodes if not node.is_serving])
        self.retry("cluster", "wait", "--timeout", 30)
        # Leaders would otherwise gather on the survivor, which would look like a leak.
        self.broker.cli("cluster", "balance", check=False)
        now, stalled = time.monotonic(), self.workload.stalled_since
        eventually(lambda: not stalled(now), lambda: f"progress of {stalled(now)}", RECOVERY_SECONDS, 0.5)
        self.resources.write(self.options.out, self.events)

    def drain(self):
        self.is_moving = False
        for publisher in self.workload.publishers:
            publisher.is_stopping = True
        for publisher in self.workload.publishers:
            publisher.thread.join(RECOVERY_SECONDS)
        with contextlib.suppress(TimedOut):
            eventually(lambda: not self.workload.violations(), timeout=RECOVERY_SECONDS, interval=2)
        for client in self.workload.clients.values():
            client.is_stopping = True
        self.failures += self.workload.violations()
        self.failures += [f"messages were discarded: {it}" for it in self.resources.discard_reasons - EXPECTED_DISCARDS]
        self.failures += [f"node {number} crashed" for number, node in self.nodes.items() if node.has_crashed]

    def report(self):
        journals = self.workload.journals
        sent, acknowledged = sum(it.sent for it in journals), sum(len(it.acknowledged) for it in journals)
        parts = [
            f"# Soak test: {'FAILED' if self.failures else 'passed'}",
            f"{self.minute:.0f} minutes with seed {self.options.seed}: {acknowledged:,} of {sent:,} messages acknowledged.",
            f"{self.moves['completed']:,} replicas moved to another shard, and {self.moves['failed']:,} attempts failed.",
            *self.failures,
            table(*self.workload.rows()),
            table((f"Median of node {SURVIVOR}", "Fourth fifth of the run", "Last fifth", "Level"), *self.levels),
            "![Resource use](resources.svg)",
            table(("Minute", "Event"), *((f"{minute:.1f}", text) for minute, text in self.events)),
        ]
        self.resources.write(self.options.out, self.events)
        (self.options.out / "report.md").write_text(text := "\n\n".join(parts) + "\n")
        print(text)


def table(heading, *rows):
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (heading, ["---"] * len(heading), *rows))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--upgrade-from", metavar="BINARY", help="start with this binary of the previous release")
    parser.add_argument("--rate", type=int, default=8, help="messages per second in each of the seven flows")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="repeats the choice of faults")
    parser.add_argument("--out", type=ROOT.joinpath, default=CACHE / "soak", help="for the report, plots and logs")
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    log(f"seed {options.seed}; writing to {options.out}")
    soak = Soak(options)
    try:
        try:
            soak.run()
        except Exception:
            soak.failures.append(traceback.format_exc())
            log(soak.failures[-1])
        soak.drain()
        soak.report()
    finally:
        for number, node in soak.nodes.items():
            (options.out / f"node{number}.log").write_text(node.log_text())
        soak.broker.destroy()
    return 1 if soak.failures else 0


if __name__ == "__main__":
    sys.exit(main())
