"""transactions: transacted workers, while the nodes are killed --kills times.

Qpid JMS, Spring's listener container, pika and stomp.py take orders from two queues, and send each to a queue and to a
topic with a durable subscription. In turn, a node is killed and starts at once, a node is killed and stays down until
the others have taken over, and all nodes are killed together. Meanwhile, replicas move between shards.

The run also fails unless each order has exactly one of each output, or if a commit that was reported as rolled back has
taken effect. The report lists the errors that each client gave its application.
"""

import argparse
import itertools
import time

from testkit.relay import in_background

from attempts import Attempts
from mover import Mover
from scenario import Scenario, table
from transacted_workers import TransactedWorkers

FAULTS = ("restart", "fail over", "restart all")


class Transactions(Scenario):
    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__(options)
        self.workers = TransactedWorkers(self, Attempts(atomic_since=0), pause_ms=0)
        self.mover = Mover(self.broker, options.seed)

    def run(self) -> None:
        self.heal()
        in_background(self.sample)
        self.workers.start()
        self.workers.await_progress()
        in_background(self.mover.run, self.mover.move_replica)
        for fault in itertools.islice(itertools.cycle(FAULTS), self.options.kills):
            time.sleep(self.random.uniform(0.2, 1))
            numbers = list(self.nodes) if fault == "restart all" else [self.random.choice(list(self.nodes))]
            self.note(f"kill node {', '.join(map(str, numbers))}{', and wait for a failover' * (fault == 'fail over')}")
            for number in numbers:
                self.nodes[number].kill()
            if fault == "fail over":
                self.workers.await_progress()
            self.heal()
            self.workers.await_progress()

    def drain(self) -> None:
        self.mover.is_stopping = True
        self.failures += self.workers.finish()
        super().drain()

    def findings(self) -> list[str]:
        return [table(*self.workers.attempts.rows()), self.mover.summary()]

    def close(self) -> None:
        self.workers.stop()
        super().close()
