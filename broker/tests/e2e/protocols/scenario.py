"""What all modes of the soak test share: the cluster, the flows of each protocol, the final checks and the report."""

import contextlib
import random
import time

from testkit.adapters import LISTENERS, Amqp091, Amqp10, Kafka, Mqtt, RocketMq, Stomp, declare_queue, share_topic
from testkit.cases import Broker
from testkit.environment import log
from testkit.polling import TimedOut, eventually
from testkit.servers import start_all

from resources import MIB, Resources
from workload import Workload

# The time that the cluster and its clients get to recover. It allows for a busy machine.
RECOVERY_SECONDS = 180
SAMPLE_SECONDS = 5
# How long consumers continue after their last expected message, so that they see late duplicates.
LINGER_SECONDS = 3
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


class Scenario:
    """Three nodes with clients. A subclass implements `run`, and adds what goes wrong to `failures`."""

    expected_discards = frozenset({"retention", "compaction"})
    # The number of batches in which a publisher sends the messages of one second.
    batches_per_second = 1

    def __init__(self, options, settings=None, protocols=LISTENERS):
        self.options, self.random = options, random.Random(options.seed)
        self.broker = Broker(3, SETTINGS | (settings or {}), secure=False, protocols=protocols)
        self.nodes = dict(enumerate(self.broker.nodes, 1))
        self.workload, self.resources = Workload(self.broker), Resources()
        self.started_at, self.events, self.failures = time.monotonic(), [], []

    def run(self):
        raise NotImplementedError

    def findings(self):
        """Returns the paragraphs that this mode adds to the report."""
        return []

    def close(self):
        for number, node in self.nodes.items():
            (self.options.out / f"node{number}.log").write_text(node.log_text())
        self.broker.destroy()

    @property
    def minute(self):
        return (time.monotonic() - self.started_at) / 60

    def wait_until(self, minute):
        time.sleep(max(0, minute - self.minute) * 60)

    def note(self, text):
        log(f"minute {self.minute:.1f}: {text}")
        self.events.append((self.minute, text))

    def sample(self):
        while True:
            for number, node in self.nodes.items():
                self.resources.sample(self.minute, number, node)
            time.sleep(SAMPLE_SECONDS)

    def add_publisher(self, journal, adapter, address, share=1, **options):
        """Adds a publisher that sends `share` of the messages of a flow."""
        batch = max(1, self.options.rate // self.batches_per_second)
        self.workload.add_publisher(journal, adapter, address, batch, batch / self.options.rate / share, **options)

    def start_flow(self, adapter, address):
        journal = self.workload.add_journal(address)
        self.add_publisher(journal, adapter, address)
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
        workload = self.workload
        declare_queue(self.broker, "input", {"x-queue-type": "quorum"})
        declare_queue(self.broker, "output", {})
        self.add_publisher(journal := workload.add_journal("relayed"), Amqp10, "input")
        workload.add_client("relay", Amqp10, "input", lambda client, link: link.relay("output", client.progress))
        for parity in 0, 1:
            workload.add_consumer(journal, Amqp10, "output", parity)
        journal, addresses = workload.add_journal("shared"), share_topic(self.broker, "shared")
        for adapter, (target, source) in addresses.items():
            self.add_publisher(journal, adapter, target, 1 / len(addresses))
            workload.add_consumer(journal, adapter, source)

    def stop(self, node):
        assert node.stop() == 0, f"a planned stop failed: {node.log_tail()}"

    def retry(self, *command):
        def attempt():
            self.broker.check_alive()
            return self.broker.cli(*command)

        return eventually(attempt, f"corelane {command}", RECOVERY_SECONDS, 1, tolerate=AssertionError)

    def heal(self):
        """Starts all nodes, and waits for the replicas and for every client."""
        start_all([node for node in self.broker.nodes if not node.is_serving])
        self.retry("cluster", "wait", "--timeout", 30)
        # Leaders would otherwise gather on a node that never restarts, which would look like a leak.
        self.broker.cli("cluster", "balance", check=False)
        now, stalled = time.monotonic(), self.workload.stalled_since
        eventually(lambda: not stalled(now), lambda: f"progress of {stalled(now)}", RECOVERY_SECONDS, 0.5)
        self.resources.write(self.options.out, self.events)

    def drain(self):
        # Consumers time out once the publishers have stopped.
        self.failures += self.workload.lost_connections()
        for publisher in self.workload.publishers:
            publisher.is_stopping = True
        for publisher in self.workload.publishers:
            publisher.thread.join(RECOVERY_SECONDS)
        with contextlib.suppress(TimedOut):
            eventually(self.workload.is_delivered, timeout=RECOVERY_SECONDS, interval=2)
        time.sleep(LINGER_SECONDS)
        for client in self.workload.clients.values():
            client.is_stopping = True
        self.failures += self.workload.violations()
        discards = self.resources.discard_reasons - self.expected_discards
        self.failures += [f"messages were discarded: {reason}" for reason in discards]
        self.failures += [f"node {number} crashed" for number, node in self.nodes.items() if node.has_crashed]

    def report(self):
        journals = self.workload.journals
        sent, acknowledged = sum(it.sent for it in journals), sum(len(it.acknowledged) for it in journals)
        flows = [f"{acknowledged:,} of {sent:,} messages were acknowledged.", table(*self.workload.rows())]
        parts = [
            f"# Soak test ({self.options.mode}): {'FAILED' if self.failures else 'passed'}",
            f"{self.minute:.0f} minutes with seed {self.options.seed}.",
            *self.failures,
            *(flows if journals else []),
            *self.findings(),
            "![Resource use](resources.svg)",
            table(("Minute", "Event"), *((f"{minute:.1f}", text) for minute, text in self.events)),
        ]
        self.resources.write(self.options.out, self.events)
        (self.options.out / "report.md").write_text(text := "\n\n".join(parts) + "\n")
        print(text)


def table(heading, *rows):
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (heading, ["---"] * len(heading), *rows))
