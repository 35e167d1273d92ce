"""moves: only moves between shards, which no client may be able to tell from a pause.

Every second, a partition of one of the job queues moves on all nodes, and so does a random replica of any topic. The
run also fails if a client loses its connection, or receives a message twice, out of order or with a raised delivery
count.

It has the flows of planned-restarts, and job queues: a share group with key order, an orderly POP group, a quorum queue
whose consumer requeues each job once, and queues with a time to live or a length limit of 0.
"""

import argparse

from testkit.adapters import (
    Amqp091,
    Amqp10,
    KeyedKafka,
    PopConsumer,
    RequeuingAmqp091,
    RocketMq,
    ShareConsumer,
    Stomp,
    WaitingAmqp091,
    declare_queue,
)
from testkit.relay import in_background

from mover import Mover
from planned_restarts import PlannedRestarts

# The share of the planned moves that must complete. A busy machine delays the others.
MOVES_COMPLETED_MIN = 0.2
# The flows with one publisher and one partition. A delay or a shared subscription may reorder the others.
ORDERED_FLOWS = {"quorum", "classic", "devices", "orders", "relayed", "unconfirmed", "QoS 2", "QoS 0"}
# The topics of the job queues, and of one queue for each of AMQP 0-9-1, STOMP and AMQP 1.0.
JOB_TOPICS = "steps", "popped", "requeued", "ttl-0", "length-0", "quorum", "classic", "input", "output"


class Moves(PlannedRestarts):
    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__(options)
        self.mover = Mover(self.broker, options.seed)

    def run(self) -> None:
        self.start_flows(self.random.choice(list(self.nodes)))
        self.start_job_flows()
        self.heal()
        started = self.minute
        in_background(self.mover.run, self.move)
        self.wait_until(started + self.options.minutes)
        self.failures += self.mover.shortfall(self.options.minutes, MOVES_COMPLETED_MIN)

    def move(self) -> None:
        self.mover.move_partition(JOB_TOPICS[self.mover.counts.total() % len(JOB_TOPICS)])
        self.mover.move_replica()

    def start_job_flows(self) -> None:
        workload, cli = self.workload, self.broker.cli
        for topic in "steps", "popped":
            cli("topic", "create", topic, "--partitions", 1)
        cli("queue", "create", "steps-workers", "--topic", "steps", "--ordering", "key")
        workload.add_consumer(journal := workload.add_journal("steps"), ShareConsumer, "steps", members=2)
        self.add_publisher(journal, KeyedKafka, "steps")
        self.connect("popped", (PopConsumer, "popped"), (RocketMq, "popped"))
        declare_queue(self.broker, "requeued", {"x-queue-type": "quorum"})
        self.connect("requeued", (RequeuingAmqp091, "requeued"), (Stomp, "requeued"))
        for queue, limit, publisher in ("ttl-0", "x-message-ttl", Amqp091), ("length-0", "x-max-length", Amqp10):
            declare_queue(self.broker, queue, {limit: 0})
            self.connect(queue, (WaitingAmqp091, queue), (publisher, queue))

    def drain(self) -> None:
        self.mover.is_stopping = True
        super().drain()
        for journal in self.workload.journals:
            self.failures += journal.redelivered
            if journal.name in ORDERED_FLOWS or journal.name in JOB_TOPICS:
                self.failures += journal.reordered(by_parity=journal.name == "steps")

    def findings(self) -> list[str]:
        return [self.mover.summary()]
