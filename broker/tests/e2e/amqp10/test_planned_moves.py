"""Transactions and selectors while queues and their share coordinator move as planned."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

from testkit.amqp10 import ACCEPTED, selector, source
from testkit.cases import slow
from testkit.cluster import leader_of

from amqp10_harness import Amqp10Test
from test_consume import counts


class Relay:
    """Moves numbers between two new queues in transactions, and checks that each is delivered only once."""

    def __init__(self, test, node, **arguments):
        self.name, self.numbers, session = test.unique(), range(0), test.session(node)
        first, second = test.declare(self.name, **arguments), test.declare(test.unique())
        self.test, self.coordinator = test, session.coordinator()
        self.producer, self.receiver, self.sender = session.sender(first), session.receiver(first), session.sender(second)
        self.odd, self.even = (session.receiver(source(second, filter=selector(f"parity = {n}"))) for n in (1, 0))
        self.selected = []

    def begin(self):
        self.numbers = range(self.numbers.stop, self.numbers.stop + 4)
        self.producer.send(*self.numbers)
        deliveries, self.transaction = [self.receiver.receive(), *self.receiver.drain(10)], self.coordinator.declare()
        self.test.assertEqual(counts(deliveries), [(number, 0) for number in self.numbers])
        for number in self.numbers:
            self.sender.send(number, headers={"parity": number % 2}, transaction=self.transaction)
        for delivery in deliveries + self.selected:
            delivery.settle(transaction=self.transaction)

    def commit(self):
        self.test.assertEqual(self.coordinator.discharge(self.transaction), ACCEPTED)
        self.selected = [link.receive() for link in (self.even, self.odd) * 2]
        self.test.assertEqual(counts(self.selected), [(number, 0) for number in self.numbers])

    def advance(self):
        self.commit()
        self.begin()


@slow
class PlannedMoves(Amqp10Test):
    nodes, settings = 3, {"share.coordinator.state.topic.num.partitions": 1}

    def test_transactions_and_selectors_keep_their_deliveries(self):
        self.drain(self.declare())
        coordinator, is_done = leader_of(self.broker, "__share_group_state"), Event()
        gateway, other = (node for node in self.broker.nodes if node is not coordinator)

        def relay_from(host, **arguments):
            relays = (Relay(self, gateway, **arguments) for _ in range(30))
            relay = next(it for it in relays if leader_of(self.broker, it.name) is host)
            relay.begin()
            relay.advance()
            return relay

        def work(relay):
            while not is_done.wait(0.1):
                relay.advance()

        # Each idle relay keeps one transaction open during a restart and the moves that follow it.
        idle = [relay_from(host, max_priority=9) for host in self.broker.nodes]
        busy = [relay_from(host, queue_type="quorum") for host in self.broker.nodes]
        with ThreadPoolExecutor(len(busy)) as pool:
            workers = pool.map(work, busy)
            try:
                for node in coordinator, other:
                    self.assertEqual(node.stop(), 0)
                    self.broker.start()
                    self.broker.cli("cluster", "wait")
                    self.broker.cli("cluster", "balance")
                    for relay in idle:
                        relay.advance()
            finally:
                is_done.set()
            list(workers)
        self.assertEqual(gateway.metric("corelane_amqp10_drain_timeouts_total"), 0)
