"""Sends the same random operations to RabbitMQ and to Corelane, and compares the results.

After each operation, both must have the same result, queue lengths and dead letters. Each sequence has its own virtual
host, so that all of them can share the restarts. SEED is the seed of the first one, and SEQUENCES is their number.

These differences are intended. The code that avoids or ignores one refers to its number.

1. A quorum queue without a delivery limit or a dead-letter exchange moves a poison message back. RabbitMQ drops it.
   With a negative limit, it also does so when a channel closes. RabbitMQ then returns it to the front.
2. `reject-publish` is exact on a quorum queue. RabbitMQ exceeds the limit, and then rejects until 80% of it.
3. A restart returns the requeued messages of a quorum queue to their original positions, and starts a new round of
   its priorities.
4. Neither broker delivers an expired message, but they remove one that is not next in line at different times.
5. Messages that die together can reach the dead-letter queue in another order.
6. A classic queue with `reject-publish` keeps its messages if it is above its limit. RabbitMQ drops the excess at a
   restart, and when one policy brings both the limit and `reject-publish`.
7. After a graceful restart, only delivered messages have `redelivered`. RabbitMQ marks a classic queue's whole backlog.
8. Settling a delivery of a deleted queue has no effect. RabbitMQ applies it to a new queue with the same name.
9. A closed channel requeues its `basic.get` deliveries in order. RabbitMQ's quorum queues sort their tags as text, so
   that 10 precedes 9.
10. If a shutdown requeues more than a quorum queue's length limit, the excess is dead-lettered. RabbitMQ can lose it.
"""

import os
import random
import unittest

from client import DEAD, QUEUES, Client
from sequences import Generator

from testkit.cases import Broker, LocalRabbitMq
from testkit.environment import log, unique
from testkit.polling import TimedOut, eventually

SEED = int(os.environ.get("SEED") or random.randrange(1 << 32))
SEQUENCES = int(os.environ.get("SEQUENCES", "20"))
RESTARTS = 1
OPERATIONS_BETWEEN_RESTARTS = 70
# The operations that may take effect after they have returned. After a `get`, the next message may expire.
ASYNCHRONOUS = ("get", "settle", "close_channel", "set_policy", "delete_policy")


class Sequence:
    """The operations of one seed, with a client for each broker."""

    def __init__(self, seed, rabbitmq, corelane):
        self.seed, self.generator, self.trace, vhost = seed, Generator(seed), [], unique(str(seed))
        self.clients = self.rabbitmq, self.corelane = Client(rabbitmq, vhost), Client(corelane, vhost)

    def run(self):
        for operation in self.generator.operations(OPERATIONS_BETWEEN_RESTARTS):
            self.step(*operation)

    def prepare_restart(self):
        for queue in QUEUES:
            if self.generator.arguments[queue].get("x-overflow", "drop-head") != "drop-head":  # (6)
                self.step("close_channel")
                self.step("drain", queue)
            elif self.generator.kinds[queue] == "quorum" and self.generator.may_have_length_limit(queue):  # (10)
                self.step("close_channel")

    def resume(self):
        self.trace.append("restart")
        for client in self.clients:
            client.connect()
            client.flush()
        self.compare_queues()
        for queue in QUEUES:
            if self.generator.kinds[queue] == "quorum":  # (3)
                self.step("drain", queue)
                self.step("purge", queue)

    def finish(self):
        self.step("close_channel")
        for queue in QUEUES:
            while isinstance(self.step("get", queue, True), dict):
                pass

    def step(self, *operation):
        result = self.apply(*operation)
        if operation[0] in ASYNCHRONOUS:
            for client in self.clients:
                client.flush()
        self.compare_queues()
        return result

    def apply(self, name, *arguments):
        expected, actual = (client.apply(name, *arguments) for client in self.clients)
        self.trace.append(f"{name}({', '.join(map(repr, arguments))})")
        if expected != actual:
            self.fail("results", expected, actual)
        self.trace[-1] += "" if expected is None else f" -> {summary(expected)}"
        return expected

    def compare_queues(self):
        def agreed_depths():
            expected, actual = (client.depths() for client in self.clients)
            return expected == actual and expected

        try:
            depths = eventually(agreed_depths)
        except TimedOut:
            self.fail("queue lengths", self.rabbitmq.depths(), self.corelane.depths())
        self.trace[-1] += f"  [{' '.join(f'{queue}={depths[queue]}' for queue in QUEUES)}]"
        if depths[DEAD]:
            self.apply("drain", DEAD)  # (5)

    def fail(self, what, expected, actual):
        lines = ["the brokers differ after these operations:", *self.trace, f"The {what} differ."]
        lines += [f"RabbitMQ: {expected}", f"Corelane: {actual}", f"Repeat with SEED={self.seed} SEQUENCES=1."]
        raise AssertionError("\n".join(lines)) from None


def summary(result):
    if isinstance(result, list):
        return ", ".join(map(summary, result))
    if isinstance(result, dict):
        note = result.get("x-last-death-reason", "redelivered" if result.get("redelivered") else "")
        return f"{result['body']} {note}".strip()
    return str(result)


class DifferentialTest(unittest.TestCase):
    def test_random_sequences_have_the_same_results(self):
        log(f"SEED={SEED} SEQUENCES={SEQUENCES}")
        brokers = rabbitmq, corelane = LocalRabbitMq(), Broker()
        self.addCleanup(rabbitmq.wipe)
        self.addCleanup(corelane.destroy)
        for broker in brokers:
            broker.start()
        sequences = [Sequence(seed, *brokers) for seed in range(SEED, SEED + SEQUENCES)]
        for _ in range(RESTARTS):
            sequences = self.advance(self.advance(sequences, Sequence.run), Sequence.prepare_restart)
            for broker in brokers:
                for node in broker.nodes:
                    node.stop()
                broker.start()
            sequences = self.advance(sequences, Sequence.resume)
        self.advance(self.advance(sequences, Sequence.run), Sequence.finish)
        corelane.check_alive()

    def advance(self, sequences, phase):
        """Runs one phase of each sequence, and returns the sequences that have not failed."""
        passed = []
        for sequence in sequences:
            with self.subTest(seed=sequence.seed):
                phase(sequence)
                passed.append(sequence)
        return passed
